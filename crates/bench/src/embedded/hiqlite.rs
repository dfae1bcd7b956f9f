//! A cache on hiqlite, which is its fastest replicated state. Its log is on disk.

use hiqlite::{CacheVariants, Client, LogSync, Node, NodeConfig, RaftConfig};

use super::{
    NODES, System,
    host::{Map, Options, START_TIMEOUT},
};
use crate::{payload, process::Failure};

/// The only cache.
#[derive(Debug)]
struct Values;

impl CacheVariants for Values {
    fn hiqlite_cache_index(&self) -> usize {
        0
    }

    fn hiqlite_cache_variants() -> &'static [(usize, &'static str)] {
        &[(0, "Values")]
    }
}

#[derive(Clone)]
pub(super) struct Hiqlite(Client);

impl Map for Hiqlite {
    async fn start(options: &Options) -> Result<Hiqlite, Failure> {
        let address = |at: usize| format!("127.0.0.1:{}", options.ports[at]);
        let node = |at: usize| Node { id: at as u64 + 1, addr_raft: address(at), addr_api: address(NODES + at) };
        // It protects only loopback ports during the benchmark, but is required.
        let secret = format!("{:?}", options.ports);
        let config = NodeConfig {
            node_id: options.node as u64 + 1,
            nodes: (0..NODES).map(node).collect(),
            listen_addr_api: "127.0.0.1".into(),
            listen_addr_raft: "127.0.0.1".into(),
            data_dir: options.dir.display().to_string().into(),
            wal_sync: match options.system {
                System::HiqliteUnsynced => NodeConfig::default().wal_sync,
                _ => LogSync::Immediate,
            },
            cache_storage_disk: true,
            // The same interval between snapshots as Coracle's, and room for all clients in one message.
            raft_config: RaftConfig { max_payload_entries: 4096, ..NodeConfig::default_raft_config(100_000) },
            secret_raft: secret.clone(),
            secret_api: secret,
            ..NodeConfig::default()
        };
        let client = hiqlite::start_node_with_cache::<Values>(config).await?;
        client.wait_until_healthy_cache_timeout(START_TIMEOUT).await?;
        Ok(Hiqlite(client))
    }

    async fn is_leader(&self) -> bool {
        self.0.is_leader_cache().await
    }

    async fn put(&self, key: String) -> Result<(), Failure> {
        Ok(self.0.put_bytes(Values, key, payload().into(), None).await?)
    }
}

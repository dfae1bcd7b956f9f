//! A cache on hiqlite, which is its fastest replicated state, and a ledger in its database. The logs are on disk.

use std::ops::Range;

use coracle::core::Rng;
use hiqlite::{CacheVariants, Client, LogSync, Node, NodeConfig, Params, RaftConfig};

use super::{
    NODES, System,
    host::{Application, Options, START_TIMEOUT, map_key},
    sql,
};
use crate::{
    bank::{OPENING_BALANCE, Transfer, key},
    payload,
    process::Failure,
};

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

fn config(options: &Options) -> NodeConfig {
    let address = |at: usize| format!("127.0.0.1:{}", options.ports[at]);
    let node = |at: usize| Node { id: at as u64 + 1, addr_raft: address(at), addr_api: address(NODES + at) };
    // It protects only loopback ports during the benchmark, but is required.
    let secret = format!("{:?}", options.ports);
    NodeConfig {
        node_id: options.node as u64 + 1,
        nodes: (0..NODES).map(node).collect(),
        listen_addr_api: "127.0.0.1".into(),
        listen_addr_raft: "127.0.0.1".into(),
        data_dir: options.dir.display().to_string().into(),
        wal_sync: match options.system {
            System::HiqliteUnsynced | System::HiqliteSqliteUnsynced => NodeConfig::default().wal_sync,
            _ => LogSync::Immediate,
        },
        cache_storage_disk: true,
        // The same interval between snapshots as Coracle's, and room for all clients in one message.
        raft_config: RaftConfig { max_payload_entries: 4096, ..NodeConfig::default_raft_config(100_000) },
        secret_raft: secret.clone(),
        secret_api: secret,
        ..NodeConfig::default()
    }
}

#[derive(Clone)]
pub(super) struct Map(Client);

impl Application for Map {
    async fn start(options: &Options) -> Result<Map, Failure> {
        let client = hiqlite::start_node_with_cache::<Values>(config(options)).await?;
        client.wait_until_healthy_cache_timeout(START_TIMEOUT).await?;
        Ok(Map(client))
    }

    async fn is_leader(&self) -> bool {
        self.0.is_leader_cache().await
    }

    async fn request(&self, keys: u64, rng: &mut Rng) -> Result<(), Failure> {
        Ok(self.0.put_bytes(Values, map_key(keys, rng), payload().into(), None).await?)
    }
}

#[derive(Clone)]
pub(super) struct Ledger(Client);

impl Ledger {
    async fn transact(&self, statements: Vec<(&'static str, Params)>) -> Result<(), Failure> {
        for changes in self.0.txn(statements).await? {
            if changes? != 1 {
                return Err("an account is missing".into());
            }
        }
        Ok(())
    }
}

impl Application for Ledger {
    async fn start(options: &Options) -> Result<Ledger, Failure> {
        let client = hiqlite::start_node(config(options)).await?;
        client.wait_until_healthy_db_timeout(START_TIMEOUT).await?;
        Ok(Ledger(client))
    }

    async fn is_leader(&self) -> bool {
        self.0.is_leader_db().await
    }

    async fn load(&self, numbers: Range<u64>) -> Result<(), Failure> {
        for result in self.0.batch(sql::SCHEMA).await? {
            result?;
        }
        let open = |number: u64| (sql::OPEN, vec![key(number).into(), OPENING_BALANCE.cast_signed().into()]);
        self.transact(numbers.map(open).collect()).await
    }

    async fn request(&self, accounts: u64, rng: &mut Rng) -> Result<(), Failure> {
        let Transfer { from, to, amount } = Transfer::among(accounts, rng);
        let amount = amount.cast_signed();
        let debit = (sql::ADD, vec![(-amount).into(), from.as_str().into()]);
        let credit = (sql::ADD, vec![amount.into(), to.as_str().into()]);
        self.transact(vec![debit, credit, (sql::RECORD, vec![from.into(), to.into(), amount.into()])]).await
    }
}

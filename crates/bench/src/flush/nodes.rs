//! Three nodes in this process, with the default storage.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use coracle::{Node, level::store::Kv, transport::Address};
use coracle_storage_file::{FileOptions, FileStore};
use coracle_storage_redb::{RedbEngine, RedbOptions};
use tempfile::TempDir;
use tokio::task::JoinSet;

use crate::cluster::Failure;

const NODES: usize = 3;
/// Maximum time without a leader.
const LEADER_WAIT: Duration = Duration::from_secs(60);

/// Running nodes.
pub(super) struct Nodes {
    nodes: Vec<Node>,
    /// Dropped last, which deletes the data.
    dir: TempDir,
}

impl Nodes {
    /// Starts nodes with empty directories in `dir`, and connects them by Unix sockets.
    pub(super) async fn start(dir: &Path, options: &RedbOptions) -> Result<Nodes, Failure> {
        let dir = tempfile::Builder::new().prefix("coracle-bench-").tempdir_in(dir)?;
        let mut addresses = Vec::new();
        for node in 0..NODES {
            addresses.push(Address::unix(&dir.path().join(format!("n{node}.sock")).display().to_string())?);
        }
        let mut starting = JoinSet::new();
        for (node, address) in addresses.iter().enumerate() {
            let path = data(dir.path(), node);
            fs::create_dir(&path)?;
            let engine = RedbEngine::open(&path.join("state.redb"), options.clone())?;
            let store = FileStore::open_with(&path, FileOptions::default(), Arc::new(engine))?;
            let builder = Node::builder().address(address).peers(&addresses).store(Arc::new(store));
            starting.spawn(async move { (node, builder.build().await) });
        }
        let mut nodes = Vec::new();
        for (node, started) in starting.join_all().await {
            nodes.push((node, started?));
        }
        nodes.sort_by_key(|(node, _)| *node);
        Ok(Nodes { nodes: nodes.into_iter().map(|(_, node)| node).collect(), dir })
    }

    /// Waits for a leader. Returns its store, and the directory with its data.
    pub(super) async fn leader(&self) -> Result<(Arc<dyn Kv>, PathBuf), Failure> {
        let leader = self.nodes[0].wait_for_leader(LEADER_WAIT).await.ok_or("no leader was elected in time")?;
        let leader = self.nodes.iter().position(|node| node.id() == leader).ok_or("the leader is unknown")?;
        Ok((self.nodes[leader].kv(), data(self.dir.path(), leader)))
    }

    /// Shuts all nodes down, which ends their commits, and deletes the data.
    pub(super) async fn stop(self) {
        let mut stopping = JoinSet::new();
        for node in self.nodes {
            stopping.spawn(async move { node.shutdown().await });
        }
        stopping.join_all().await;
    }
}

/// Returns the directory of a node.
fn data(dir: &Path, node: usize) -> PathBuf {
    dir.join(format!("n{node}"))
}

//! Clusters whose nodes have different storages, and the operations that both kinds of clusters support.

pub(crate) mod in_process;
pub(crate) mod processes;

use std::path::Path;

use coracle::level::Level;
use coracle_tests::{redis::Redis, state::State};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Tcp,
    TcpOverTls,
    Grpc,
    GrpcOverTls,
    Unix,
    Memory,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Storage {
    Redis,
    Sled,
    File,
    FileAndMemory,
    /// All data is lost in a crash, so the node can only return as a new one.
    Memory,
}

/// Storage of each node, in the order of their crashes.
///
/// Redis is the first one: after a crash of a process, the next one waits 10 s for its namespace, and the other nodes
/// crash in the meantime.
pub(crate) const STORAGES: [Storage; 5] =
    [Storage::Redis, Storage::Sled, Storage::File, Storage::FileAndMemory, Storage::Memory];

impl Storage {
    /// Returns the storage URL of a node. Without a Redis server, files take its place.
    fn url(self, data: &Path, redis: Option<&Redis>, namespace: &str) -> String {
        let data = data.display();
        match self {
            Storage::Redis => redis.map_or_else(|| format!("file:{data}"), |redis| redis.url(namespace)),
            Storage::Sled => format!("sled:{data}"),
            Storage::File => format!("file:{data}"),
            Storage::FileAndMemory => format!("file:{data}?state=memory"),
            Storage::Memory => "memory:".to_owned(),
        }
    }
}

/// Cluster with a node for each storage.
pub(crate) trait TestCluster {
    /// Transfers leadership to a node.
    async fn make_leader(&self, node: usize);
    /// Returns a handle that writes through this node, or through any node, and retries for as long as tests wait.
    fn level(&self, node: usize) -> Level;
    /// Stops a node without a transfer of leadership.
    async fn crash(&mut self, node: usize);
    /// Starts a crashed node again. If it has lost its data, it joins as a new member.
    async fn restart(&mut self, node: usize);
    /// Waits until all nodes run and vote.
    fn wait_for_voters(&mut self);
    /// Cuts all connections between a node and the others.
    fn isolate(&self, node: usize);
    /// Restores the connections.
    fn heal(&self, node: usize);
    /// Waits until a node has exactly this state.
    async fn wait_for_state(&self, node: usize, expected: &State);
}

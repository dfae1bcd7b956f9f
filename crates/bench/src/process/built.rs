//! Three in-memory nodes from `Node::builder()`.

use coracle::{MemoryNetwork, prelude::*};

use super::{Failure, Settings, ours::DEADLINE};

const ADDRESSES: [&str; 3] = ["/memory/1", "/memory/2", "/memory/3"];

/// The nodes, with the leader first.
pub(super) struct Nodes([Node; 3]);

impl Nodes {
    /// Starts the nodes, and waits for a leader.
    pub(super) async fn start(settings: &Settings, configure: fn(Builder) -> Builder) -> Result<Nodes, Failure> {
        let network = MemoryNetwork::new();
        let start = |at: usize| {
            configure(Node::builder())
                .address(ADDRESSES[at])
                .peers(ADDRESSES)
                .network(&network)
                .storage("memory:")
                .heartbeat_interval(settings.heartbeat)
                .election_timeout(settings.election_timeout.0..=settings.election_timeout.1)
                .options(|options| {
                    options.replica.log_entries_max = settings.snapshot_every;
                    options.replica.log_entries_kept = settings.entries_kept;
                })
                .build()
        };
        let mut nodes: [Node; 3] = tokio::try_join!(start(0), start(1), start(2))?.into();
        let leader = nodes[0].wait_for_leader(DEADLINE).await.ok_or("no leader was elected in time")?;
        nodes.sort_by_key(|node| node.id() != leader);
        Ok(Nodes(nodes))
    }

    pub(super) fn leader(&self) -> &Node {
        &self.0[0]
    }

    pub(super) async fn stop(self) {
        let [first, second, third] = &self.0;
        tokio::join!(first.shutdown(), second.shutdown(), third.shutdown());
    }
}

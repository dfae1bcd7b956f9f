//! Three nodes from `Node::builder()`.

use std::net::{Ipv4Addr, TcpListener};

use coracle::{MemoryNetwork, prelude::*};
use tempfile::TempDir;

use super::{Failure, Medium, Settings, ours::DEADLINE};

pub(super) struct Nodes {
    /// The nodes, with the leader first.
    pub(super) all: [Node; 3],
    _data: TempDir,
}

impl Nodes {
    /// Starts the nodes, and waits for a leader.
    pub(super) async fn start(settings: &Settings, configure: impl Fn(Builder) -> Builder) -> Result<Nodes, Failure> {
        let network = MemoryNetwork::new();
        let data = TempDir::new()?;
        let addresses = match settings.medium {
            Medium::Memory => (1..=3).map(|number| format!("/memory/{number}")).collect(),
            Medium::Disk => free_addresses()?,
        };
        let start = |at: usize| {
            let builder = match settings.medium {
                Medium::Memory => Node::builder().network(&network).storage("memory:"),
                Medium::Disk => Node::builder().storage(format!("file:{}/{at}", data.path().display())),
            };
            configure(builder)
                .address(&addresses[at])
                .peers(&addresses)
                .heartbeat_interval(settings.heartbeat)
                .election_timeout(settings.election_timeout.0..=settings.election_timeout.1)
                .options(|options| {
                    options.replica.log_entries_max = settings.snapshot_every;
                    options.replica.log_entries_kept = settings.entries_kept;
                })
                .build()
        };
        let mut all: [Node; 3] = tokio::try_join!(start(0), start(1), start(2))?.into();
        let leader = all[0].wait_for_leader(DEADLINE).await.ok_or("no leader was elected in time")?;
        all.sort_by_key(|node| node.id() != leader);
        Ok(Nodes { all, _data: data })
    }

    pub(super) fn leader(&self) -> &Node {
        &self.all[0]
    }

    pub(super) async fn stop(self) {
        let [first, second, third] = &self.all;
        tokio::join!(first.shutdown(), second.shutdown(), third.shutdown());
    }
}

fn free_addresses() -> Result<Vec<String>, Failure> {
    let listeners: Vec<_> = (0..3).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect::<Result<_, _>>()?;
    listeners.iter().map(|it| Ok(format!("/ip4/127.0.0.1/tcp/{}", it.local_addr()?.port()))).collect()
}

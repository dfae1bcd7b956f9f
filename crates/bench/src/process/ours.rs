//! Three nodes of Coracle, with network, store and state machine in memory.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_node::{BootstrapMode, Consistency, Group, NodeOptions, StartOptions};
use coracle_storage::{InMemory, Machine};
use coracle_storage_memory::MemoryStore;
use coracle_transport::Address;
use coracle_transport_memory::MemoryNetwork;
use tokio::task::JoinSet;

use super::{Failure, Running, Settings, Subject};
use crate::{ENTRY_BYTES, payload};

/// Maximum time for the first election.
pub(super) const DEADLINE: Duration = Duration::from_secs(30);

/// A state machine that adds up the sizes of its commands.
#[derive(Default)]
struct Sum(u64);

impl Machine for Sum {
    fn apply(&mut self, command: &[u8]) -> Bytes {
        self.0 += command.len() as u64;
        Bytes::new()
    }

    fn query(&self, _: &[u8]) -> Bytes {
        self.save()
    }

    fn save(&self) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_be_bytes())
    }

    fn load(&mut self, state: &[u8]) -> Result<(), String> {
        self.0 = u64::from_be_bytes(state.try_into().map_err(|_| "a sum has 8 bytes")?);
        Ok(())
    }
}

/// Three nodes of Coracle.
pub(super) struct Ours {
    nodes: Vec<Group>,
    /// Node to which clients send their proposals.
    leader: Group,
}

impl Subject for Ours {
    async fn start(settings: &Settings) -> Result<Ours, Failure> {
        let network = MemoryNetwork::new();
        let mut starting = JoinSet::new();
        for at in 1..=3 {
            let options = options(settings, at);
            let (store, transport) = (Arc::new(MemoryStore::new()), Arc::new(network.transport()));
            starting.spawn(async move {
                Group::start(
                    options,
                    StartOptions::default(),
                    store,
                    transport,
                    Box::new(InMemory::new(Sum::default()).inline()),
                )
                .await
            });
        }
        let nodes: Result<Vec<Group>, _> = starting.join_all().await.into_iter().collect();
        let nodes = nodes?;
        let elected = nodes[0].wait_for_leader(DEADLINE).await.ok_or("no leader was elected in time")?;
        let leader =
            nodes.iter().find(|node| node.id() == elected).cloned().ok_or("the leader is not one of the nodes")?;
        Ok(Ours { nodes, leader })
    }
}

impl Running for Ours {
    type Client = (Group, Bytes);

    fn client(&self, _: usize) -> (Group, Bytes) {
        (self.leader.clone(), payload())
    }

    async fn request((leader, command): &mut (Group, Bytes)) -> Result<(), Failure> {
        leader.propose(command.clone()).await?;
        Ok(())
    }

    async fn finish(self, sent: &[u64]) -> Result<(), Failure> {
        let expected = Sum(sent.iter().sum::<u64>() * ENTRY_BYTES as u64).save();
        for node in &self.nodes {
            if node.query(Bytes::new(), Consistency::Linearizable).await?.data != expected {
                return Err("a replica has lost or repeated a command".into());
            }
        }
        let mut stopping = JoinSet::new();
        for node in self.nodes {
            stopping.spawn(async move { node.shutdown().await });
        }
        stopping.join_all().await;
        Ok(())
    }
}

fn options(settings: &Settings, at: u64) -> NodeOptions {
    let mut options = NodeOptions::new("bench", vec![Address::memory(at)]);
    options.founding = BootstrapMode::Peers((1..=3).map(Address::memory).collect());
    let raft = &mut options.replica.raft;
    raft.heartbeat_interval = settings.heartbeat;
    (raft.election_timeout_min, raft.election_timeout_max) = settings.election_timeout;
    options.replica.log_entries_max = settings.snapshot_every;
    options.replica.log_entries_kept = settings.entries_kept;
    options
}

//! Three nodes of openraft, with a state machine in memory.
//!
//! openraft is used in its fastest way. Each client calls `client_write` once for each operation, and openraft combines
//! them into batches, which it pipelines.

mod log;
mod network;

use std::{
    collections::BTreeMap,
    fmt::{self, Display},
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use openraft::{
    BasicNode, Config, EntryPayload, OptionalSend, Raft, RaftSnapshotBuilder, SnapshotPolicy,
    storage::{EntryResponder, RaftStateMachine},
    type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf},
};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use self::{log::Log, network::Network};
use super::{
    Failure, Medium, Running, Settings, Subject,
    tally::{Caller, Tally},
};

/// Maximum time for the first election.
const DEADLINE: Duration = Duration::from_secs(30);

/// Maximum number of entries in a message. It is larger than the number of proposals in flight.
const MESSAGE_ENTRIES_MAX: u64 = 4096;

openraft::declare_raft_types!(
    /// Types for openraft. All others are its defaults.
    pub(super) Types:
        D = Command,
        R = u64,
);

type Node = Raft<Types, Machine>;
type Entry = EntryOf<Types>;
type LogId = LogIdOf<Types>;
type Vote = VoteOf<Types>;
type Snapshot = SnapshotOf<Types, Tally>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Command(Bytes);

impl Display for Command {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} bytes", self.0.len())
    }
}

/// Three nodes of openraft, with the leader first.
pub(super) struct OpenRaft(Vec<(Node, Machine)>);

impl Subject for OpenRaft {
    async fn start(settings: &Settings) -> Result<OpenRaft, Failure> {
        let config = Arc::new(config(settings).validate()?);
        let network = Network { nodes: Arc::new([const { OnceLock::new() }; 3]), medium: settings.medium };
        let mut nodes = Vec::new();
        for (id, cell) in (1..).zip(network.nodes.iter()) {
            let log = if settings.medium == Medium::Disk { Log::on_disk()? } else { Log::default() };
            let machine = Machine::default();
            let node = Raft::new(id, config.clone(), network.clone(), log, machine.clone()).await?;
            nodes.push((cell.get_or_init(|| node).clone(), machine));
        }
        let members: BTreeMap<u64, BasicNode> = (1..=3).map(|id| (id, BasicNode::default())).collect();
        nodes[0].0.initialize(members).await?;
        // A leader refuses writes until a quorum has answered it.
        nodes[0].0.wait(Some(DEADLINE)).applied_index_at_least(Some(1), "the first node leads").await?;
        Ok(OpenRaft(nodes))
    }
}

impl Running for OpenRaft {
    type Client = (Node, Caller);

    fn client(&self, number: usize) -> (Node, Caller) {
        (self.0[0].0.clone(), Caller::new(number))
    }

    async fn request((leader, caller): &mut (Node, Caller)) -> Result<(), Failure> {
        let reply = leader.client_write(Command(caller.command.clone())).await?.data;
        caller.check(reply)
    }

    async fn finish(self, sent: &[u64]) -> Result<(), Failure> {
        let last = self.0[0].1.lock().applied.map(|applied| applied.index);
        let mut replicas = Vec::new();
        for (node, machine) in &self.0 {
            node.wait(Some(DEADLINE)).applied_index_at_least(last, "the node catches up").await?;
            replicas.push(machine.lock().tally.clone());
        }
        for (node, _) in &self.0 {
            node.shutdown().await?;
        }
        Tally::check(&replicas, sent)
    }
}

fn config(settings: &Settings) -> Config {
    let millis = |duration: Duration| duration.as_millis() as u64;
    Config {
        heartbeat_interval: millis(settings.heartbeat),
        election_timeout_min: millis(settings.election_timeout.0),
        election_timeout_max: millis(settings.election_timeout.1),
        // A stall on a busy machine must not take the leader from its clients.
        enable_elect: false,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(settings.snapshot_every),
        max_in_snapshot_log_to_keep: settings.entries_kept,
        replication_lag_threshold: settings.snapshot_every * 2,
        purge_batch_size: 1024,
        max_payload_entries: MESSAGE_ENTRIES_MAX,
        ..Config::default()
    }
}

/// A state machine. Clones share the same state.
#[derive(Clone, Default)]
pub(super) struct Machine(Arc<Mutex<State>>);

#[derive(Clone, Default)]
struct State {
    tally: Tally,
    applied: Option<LogId>,
    membership: StoredMembershipOf<Types>,
}

impl Machine {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    fn snapshot(&self) -> Snapshot {
        let State { tally, applied, membership } = self.lock().clone();
        Snapshot {
            meta: SnapshotMetaOf::<Types> { last_log_id: applied, last_membership: membership },
            snapshot: tally,
        }
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = Tally;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        Ok(self.snapshot())
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Tally;
    type SnapshotBuilder = Machine;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembershipOf<Types>)> {
        let state = self.lock();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some((Entry { log_id, payload }, responder)) = entries.try_next().await? {
            let mut state = self.lock();
            state.applied = Some(log_id);
            let mut reply = 0;
            match payload {
                EntryPayload::Normal(command) => reply = state.tally.apply(log_id.index, &command.0),
                EntryPayload::Membership(membership) => {
                    state.membership = StoredMembershipOf::<Types>::new(Some(log_id), membership);
                }
                EntryPayload::Blank => {}
            }
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Machine {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, tally: Tally) -> io::Result<()> {
        *self.lock() = State { tally, applied: meta.last_log_id, membership: meta.last_membership.clone() };
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(Some(self.snapshot()))
    }
}

//! Three nodes of openraft. The network calls the other node directly, and store and state machine are in memory.
//!
//! openraft is used in its fastest way. Each client calls `client_write` once for each operation, and openraft combines
//! them into batches, which it pipelines. The log is a queue whose appends are complete when they return.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt::{self, Debug, Display},
    io,
    ops::{Bound, RangeBounds},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt};
use openraft::{
    BasicNode, Config, EntryPayload, LogState, OptionalSend, Raft, RaftLogReader, RaftNetworkFactory, RaftNetworkV2,
    RaftSnapshotBuilder, SnapshotPolicy,
    base::{BoxFuture, BoxStream},
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse},
    storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine},
    type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf},
};
use parking_lot::{Mutex, MutexGuard};

use super::{Failure, Settings, Subject};

/// Maximum time for the first election.
const DEADLINE: Duration = Duration::from_secs(30);

/// Maximum number of entries in a message. It is larger than the number of proposals in flight.
const MESSAGE_ENTRIES_MAX: u64 = 4096;

openraft::declare_raft_types!(
    /// Types for openraft. All others are its defaults.
    pub(super) Types:
        D = Command,
        R = Bytes,
);

type Node = Raft<Types, Machine>;
type Entry = EntryOf<Types>;
type LogId = LogIdOf<Types>;
type Vote = VoteOf<Types>;
/// A snapshot, whose data is the sum itself.
type Snapshot = SnapshotOf<Types, u64>;
type Answered<T> = Result<T, RPCError<Types>>;

#[derive(Clone, Debug)]
pub(super) struct Command(Bytes);

impl Display for Command {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} bytes", self.0.len())
    }
}

/// Three nodes of openraft. Clones share the same nodes.
#[derive(Clone)]
pub(super) struct OpenRaft {
    nodes: Arc<[Node]>,
    /// Index of the node to which clients send their proposals.
    leader: Arc<AtomicUsize>,
}

impl Subject for OpenRaft {
    type Client = OpenRaft;

    async fn start(settings: &Settings) -> Result<OpenRaft, Failure> {
        let config = Arc::new(config(settings).validate()?);
        let ways: Arc<Vec<OnceLock<Node>>> = Arc::new((0..3).map(|_| OnceLock::new()).collect());
        let mut nodes = Vec::new();
        for (id, way) in (1..).zip(ways.iter()) {
            let network = Network(ways.clone());
            let node = Raft::new(id, config.clone(), network, Log::default(), Machine::default()).await?;
            // Setting it cannot fail, because each cell is set once.
            let _ = way.set(node.clone());
            nodes.push(node);
        }
        let members: BTreeMap<u64, BasicNode> = (1..=3).map(|id| (id, BasicNode::default())).collect();
        nodes[0].initialize(members).await?;
        // A leader refuses writes until a quorum has answered it.
        nodes[0].wait(Some(DEADLINE)).applied_index_at_least(Some(1), "the first node leads").await?;
        Ok(OpenRaft { nodes: nodes.into(), leader: Arc::default() })
    }

    fn client(&self) -> OpenRaft {
        self.clone()
    }

    async fn request(client: &OpenRaft, command: Bytes) -> Result<(), Failure> {
        match client.nodes[client.leader.load(Relaxed)].client_write(Command(command)).await {
            Ok(_) => Ok(()),
            Err(error) => {
                let leader = error.forward_to_leader().and_then(|to| to.leader_id);
                if let Some(id) = leader {
                    client.leader.store(id as usize - 1, Relaxed);
                }
                Err(error.into())
            }
        }
    }

    async fn stop(self) {
        for node in self.nodes.iter() {
            // A node whose task has ended needs no shutdown.
            let _ = node.shutdown().await;
        }
    }
}

fn config(settings: &Settings) -> Config {
    let millis = |duration: Duration| duration.as_millis() as u64;
    Config {
        heartbeat_interval: millis(settings.heartbeat),
        election_timeout_min: millis(settings.election_timeout.0),
        election_timeout_max: millis(settings.election_timeout.1),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(settings.snapshot_every),
        max_in_snapshot_log_to_keep: settings.entries_kept,
        replication_lag_threshold: settings.snapshot_every * 2,
        purge_batch_size: 1024,
        max_payload_entries: MESSAGE_ENTRIES_MAX,
        ..Config::default()
    }
}

/// The log of a node, in memory. Clones share the same log.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<LogData>>);

#[derive(Default)]
struct LogData {
    vote: Option<Vote>,
    purged: Option<LogId>,
    /// Entries after `purged`.
    entries: VecDeque<Entry>,
}

impl LogData {
    /// Returns the index of the first entry, or of the next one if the log is empty.
    fn first(&self) -> u64 {
        self.purged.map_or(0, |purged| purged.index + 1)
    }

    fn place(&self, index: u64) -> usize {
        (index.saturating_sub(self.first()) as usize).min(self.entries.len())
    }
}

impl Log {
    fn lock(&self) -> MutexGuard<'_, LogData> {
        self.0.lock()
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let data = self.lock();
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        let (start, end) = (data.place(start), data.place(end));
        Ok(data.entries.range(start..end.max(start)).cloned().collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.lock().vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let data = self.lock();
        let last_log_id = data.entries.back().map(|entry| entry.log_id).or(data.purged);
        Ok(LogState { last_purged_log_id: data.purged, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.lock().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.lock().entries.extend(entries);
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let mut data = self.lock();
        let place = last.map_or(0, |last| data.place(last.index + 1));
        data.entries.truncate(place);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let mut data = self.lock();
        let place = data.place(log_id.index + 1);
        data.entries.drain(..place);
        data.purged = Some(log_id);
        Ok(())
    }
}

/// A state machine that adds up the sizes of its commands. Clones share the same state.
#[derive(Clone, Default)]
pub(super) struct Machine(Arc<Mutex<State>>);

#[derive(Clone, Default)]
struct State {
    sum: u64,
    applied: Option<LogId>,
    membership: StoredMembershipOf<Types>,
}

impl Machine {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    fn snapshot(&self) -> Snapshot {
        let State { sum, applied, membership } = self.lock().clone();
        Snapshot { meta: SnapshotMetaOf::<Types> { last_log_id: applied, last_membership: membership }, snapshot: sum }
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = u64;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        Ok(self.snapshot())
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = u64;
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
            match payload {
                EntryPayload::Normal(command) => state.sum += command.0.len() as u64,
                EntryPayload::Membership(membership) => {
                    state.membership = StoredMembershipOf::<Types>::new(Some(log_id), membership);
                }
                EntryPayload::Blank => {}
            }
            if let Some(responder) = responder {
                responder.send(Bytes::new());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Machine {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, sum: u64) -> io::Result<()> {
        *self.lock() = State { sum, applied: meta.last_log_id, membership: meta.last_membership.clone() };
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(Some(self.snapshot()))
    }
}

/// Access to all nodes.
#[derive(Clone)]
struct Network(Arc<Vec<OnceLock<Node>>>);

/// Connection to one node, which calls it directly.
struct Way {
    nodes: Network,
    to: u64,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Way;

    async fn new_client(&mut self, target: u64, _: &BasicNode) -> Way {
        Way { nodes: self.clone(), to: target }
    }
}

impl Way {
    fn node(&self) -> Answered<&Node> {
        let node = self.nodes.0.get(self.to as usize - 1).and_then(OnceLock::get);
        node.ok_or_else(|| unreachable(io::Error::other("the node has not started")))
    }
}

fn unreachable(error: impl std::error::Error + 'static) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&error))
}

impl RaftNetworkV2<Types> for Way {
    type SnapshotData = u64;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Answered<AppendResult<Types>> {
        self.node()?.append_entries(request).await.map_err(unreachable)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Answered<BoxStream<'s, Answered<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move { Ok(self.node()?.stream_append(requests).map_err(unreachable).boxed()) })
    }

    async fn vote(&mut self, request: VoteRequest<Types>, _: RPCOption) -> Answered<VoteResponse<Types>> {
        self.node()?.vote(request).await.map_err(unreachable)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        Ok(self.node()?.install_full_snapshot(vote, snapshot).await.map_err(unreachable)?)
    }
}

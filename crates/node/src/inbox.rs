//! The event loop's input queue.

use std::{
    collections::BTreeSet,
    mem,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use coracle_core::{Body, Config, Index, Membership, Message, NodeId, RejectReason, Term, WallTime};
use coracle_replica::{
    Completion, Input, LongQuery, RequestError, RequestId,
    internal::{KeptSnapshots, StateView},
};
use coracle_storage::{LoadedState, SnapshotSource, StorageError};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::{pacing::CampaignPermit, request::Request};

/// A signal that shared state has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Control {
    /// Another node sent a membership hint.
    PeersHinted,
    /// A peer rejected this node as a non-member.
    Rejected,
    /// The group's companion has removed this node.
    CompanionRemoved,
    /// A peer's supported cluster format has changed.
    PeerFormatChanged,
    /// A cluster that began with one member has learned more about its listed peers, or of another cluster.
    LoneClusterChanged,
    /// A member has moved.
    PeerMoved,
    /// A peer rejected this node as a copy.
    Copied,
    /// An external state call has failed and is being retried.
    StateFailing,
    /// A member wants a loaded state's position confirmed.
    StateQuestioned,
    /// The store's files were deleted.
    StorageLost,
    /// A successor has asked to replace a member, whose silence a hibernating leader would not notice.
    SuccessorWaiting,
    /// The upload that a shutdown waits for has ended.
    Uploaded,
}

/// Work for the group's archive (C40).
pub(crate) enum ArchiveStep {
    ReadDate(oneshot::Sender<WallTime>),
    AppendDate(oneshot::Sender<Option<Index>>),
    /// Replaces the archive record if it is still `old`. Answered with the entry's term and index.
    SetRecord {
        old: Bytes,
        new: Bytes,
        reply: oneshot::Sender<Option<(Term, Index)>>,
    },
    Pin(oneshot::Sender<Result<Pinned, StorageError>>),
    /// The state worker's response to `Pin`.
    Pinned(Result<Option<StateView>, StorageError>),
}

/// A state from which a snapshot can be read for any length of time.
pub enum Pinned {
    /// A view of the state itself.
    View {
        /// The last entry in the state.
        index: Index,
        /// That entry's term.
        term: Term,
        /// The membership at that entry.
        membership: Membership,
        /// The snapshot.
        source: Box<dyn SnapshotSource>,
    },
    /// The state has no such view, so the caller has to store a snapshot, which this keeps.
    Stored(KeptSnapshots),
}

pub(crate) enum Item {
    Request(Request),
    Cancel(RequestId),
    /// Any other input for the replica.
    Input(Input),
    Control(Control),
    /// A configuration with new timeouts.
    Timeouts(Box<Config>),
    /// Free space beyond the disk reserve, once the entries up to `applied` are stored.
    DiskRoom {
        room: coracle_storage::internal::DiskRoom,
        applied: coracle_core::Index,
    },
    /// A peer's process has stopped responding or has come back, or the peer's replica has stopped.
    PeerProcess {
        peer: NodeId,
        is_down: bool,
    },
    LeaderPriority(u8),
    /// The process has room for this group's campaign.
    MayCampaign(CampaignPermit),
    /// The balancer wants this voter to lead the group.
    HandOver(NodeId),
    /// The upcoming snapshot request with this ID only needs to reclaim space.
    Reclaim(RequestId),
    /// The upcoming snapshot request leaves the log to its usual limits.
    KeepLog,
    CompactFirstEntry,
    Refresh(Box<RefreshStep>),
    Archive(Box<ArchiveStep>),
    /// Progress from a query that runs on its own thread.
    LongQuery(Box<QueryStep>),
    /// An event from outside the event loop.
    Event(Box<crate::NodeEvent>),
    /// An external state has returned an error for a query.
    QueryFailed {
        request: RequestId,
        error: String,
    },
}

/// Inbox limits. Storage completions need no limit, since the replica bounds its outstanding work.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InboxLimits {
    pub(crate) messages_max: usize,
    pub(crate) message_bytes_max: usize,
    pub(crate) requests_max: usize,
    pub(crate) request_bytes_max: usize,
}

/// A node's lifecycle phases, in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lifecycle {
    /// The replica does not exist yet. Messages are dropped: a node without a cluster accepts none (C2).
    #[default]
    Starting,
    Running,
    /// In-flight requests may complete, but new requests are rejected.
    ShuttingDown,
    /// The event loop has exited.
    Closed,
}

#[derive(Default)]
struct State {
    lifecycle: Lifecycle,
    items: Vec<Item>,
    unreachable: BTreeSet<NodeId>,
    messages: usize,
    message_bytes: usize,
    requests: usize,
    request_bytes: usize,
    messages_dropped: u64,
    has_crashed: bool,
    /// Whether anything has changed since the last [`Inbox::take`].
    is_ready: bool,
    /// The event loop's waker while the loop waits.
    waker: Option<Waker>,
}

/// Any thread may push items, and the event loop takes them all at once.
pub(crate) struct Inbox {
    state: Mutex<State>,
    limits: InboxLimits,
    /// Number of callers that were sent an outcome, and have not run yet. Until they have, requests do not wake the
    /// event loop, which would otherwise take the first ones alone.
    awaited_callers: AtomicUsize,
    next_request: AtomicU64,
}

impl Inbox {
    pub(crate) fn new(limits: InboxLimits) -> Inbox {
        Inbox { state: Mutex::default(), limits, awaited_callers: AtomicUsize::new(0), next_request: AtomicU64::new(0) }
    }

    /// Returns an ID that no other request to this replica has.
    pub(crate) fn next_request(&self) -> RequestId {
        RequestId(self.next_request.fetch_add(1, Ordering::Relaxed))
    }

    /// Wakes the event loop, at most once until it takes the items.
    fn wake(mut state: MutexGuard<'_, State>) {
        state.is_ready = true;
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Pushes requests in order until the inbox is full. The rest are rejected, and definitely have no effect.
    pub(crate) fn push_requests(&self, requests: impl IntoIterator<Item = Request>) {
        let mut state = self.state.lock();
        let mut rejection = (state.lifecycle != Lifecycle::Running).then_some(RejectReason::Stopped);
        let mut rejected = Vec::new();
        for request in requests {
            let bytes = state.request_bytes + request_len(&request.input);
            if state.requests >= self.limits.requests_max || bytes > self.limits.request_bytes_max {
                rejection.get_or_insert(RejectReason::Busy);
            }
            if rejection.is_some() {
                rejected.push(request.waiter);
                continue;
            }
            state.requests += 1;
            state.request_bytes = bytes;
            state.items.push(Item::Request(request));
        }
        if self.awaits_callers() {
            drop(state);
        } else {
            Self::wake(state);
        }
        let Some(reason) = rejection else { return };
        for waiter in rejected {
            waiter.complete(Err(RequestError::Rejected(reason)));
        }
    }

    /// Lets requests collect until `count` more callers have run.
    pub(crate) fn await_callers(&self, count: usize) {
        self.awaited_callers.fetch_add(count, Ordering::Relaxed);
    }

    pub(crate) fn awaits_callers(&self) -> bool {
        self.awaited_callers.load(Ordering::Relaxed) > 0
    }

    /// Records that a caller has its outcome. One that was not awaited only ends the wait early.
    #[inline]
    pub(crate) fn note_caller(&self) {
        if self.awaited_callers.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)) == Ok(1) {
            self.wake_for_collected();
        }
    }

    pub(crate) fn stop_awaiting_callers(&self) {
        self.awaited_callers.store(0, Ordering::Relaxed);
        self.wake_for_collected();
    }

    /// Requests check the number of callers under the lock, so each is either seen here or wakes the loop itself.
    fn wake_for_collected(&self) {
        let state = self.state.lock();
        if !state.items.is_empty() {
            Self::wake(state);
        }
    }

    pub(crate) fn cancel(&self, requests: impl IntoIterator<Item = RequestId>) {
        self.push(requests.into_iter().map(Item::Cancel));
    }

    pub(crate) fn push_control(&self, control: Control) {
        self.push([Item::Control(control)]);
    }

    /// Pushes an input that is exempt from the limits: a storage completion or an admin command.
    pub(crate) fn push_input(&self, input: Input) {
        self.push([Item::Input(input)]);
    }

    pub(crate) fn push(&self, items: impl IntoIterator<Item = Item>) {
        let mut state = self.state.lock();
        let waiting = state.items.len();
        if state.lifecycle < Lifecycle::Closed {
            state.items.extend(items);
        }
        // Every disconnecting client cancels its requests, but most have none in flight.
        if state.items.len() > waiting {
            Self::wake(state);
        }
    }

    /// Pushes peer messages until the inbox is full. The rest are dropped, which Raft tolerates.
    pub(crate) fn push_messages(&self, messages: impl Iterator<Item = Message>) {
        let mut state = self.state.lock();
        if !matches!(state.lifecycle, Lifecycle::Running | Lifecycle::ShuttingDown) {
            return;
        }
        for message in messages {
            let bytes = state.message_bytes + message_size(&message.body);
            if state.messages >= self.limits.messages_max || bytes > self.limits.message_bytes_max {
                state.messages_dropped += 1;
                continue;
            }
            state.messages += 1;
            state.message_bytes = bytes;
            state.items.push(Item::Input(Input::Message(message)));
        }
        Self::wake(state);
    }

    pub(crate) fn push_unreachable(&self, peer: NodeId) {
        let mut state = self.state.lock();
        if matches!(state.lifecycle, Lifecycle::Running | Lifecycle::ShuttingDown) {
            state.unreachable.insert(peer);
        }
        Self::wake(state);
    }

    /// Moves all items into `items`, which must be empty. Returns the lifecycle phase, and the peers that have become
    /// unreachable.
    pub(crate) fn take(&self, items: &mut Vec<Item>) -> (Lifecycle, BTreeSet<NodeId>) {
        debug_assert!(items.is_empty());
        let mut state = self.state.lock();
        mem::swap(items, &mut state.items);
        state.is_ready = false;
        (state.messages, state.message_bytes, state.requests, state.request_bytes) = (0, 0, 0, 0);
        (state.lifecycle, mem::take(&mut state.unreachable))
    }

    /// Releases capacity left over from earlier bursts.
    pub(crate) fn shrink(&self) {
        self.state.lock().items.shrink_to_fit();
    }

    pub(crate) fn len(&self) -> usize {
        self.state.lock().items.len()
    }

    /// Returns the number of messages dropped because the inbox was full.
    pub(crate) fn messages_dropped(&self) -> u64 {
        self.state.lock().messages_dropped
    }

    /// Stops the node as if its process had been killed: without a leadership transfer, and without a flush.
    pub(crate) fn crash(&self) {
        self.state.lock().has_crashed = true;
        let what = "the test crashed this node".to_owned();
        self.push_input(Input::Done(Completion::Failed { what, is_log: false, is_damage: false }));
    }

    pub(crate) fn has_crashed(&self) -> bool {
        self.state.lock().has_crashed
    }

    /// Closes the inbox and rejects the queued requests. The replica has not seen them, so they definitely have no
    /// effect.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.lifecycle = Lifecycle::Closed;
        let left = mem::take(&mut state.items);
        drop(state);
        for item in left {
            if let Item::Request(Request { waiter, .. }) = item {
                waiter.complete(Err(RequestError::Rejected(RejectReason::Stopped)));
            }
        }
    }

    /// Advances the node to `lifecycle`, unless it is already in a later phase.
    pub(crate) fn advance(&self, lifecycle: Lifecycle) {
        let mut state = self.state.lock();
        state.lifecycle = state.lifecycle.max(lifecycle);
        Self::wake(state);
    }

    pub(crate) fn lifecycle(&self) -> Lifecycle {
        self.state.lock().lifecycle
    }

    pub(crate) fn is_running(&self) -> bool {
        self.lifecycle() == Lifecycle::Running
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state.lock().lifecycle == Lifecycle::Closed
    }

    /// Returns `Ready` if anything has changed since the last [`take`](Inbox::take). Otherwise wakes the caller, which
    /// must be the event loop, at the next change.
    pub(crate) fn poll_ready(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        if state.is_ready {
            return Poll::Ready(());
        }
        match &mut state.waker {
            Some(waker) => waker.clone_from(context.waker()),
            none => *none = Some(context.waker().clone()),
        }
        Poll::Pending
    }
}

/// Returns the size that a request counts toward the byte limit.
fn request_len(input: &Input) -> usize {
    match input {
        Input::Propose { command: data, .. } | Input::Query { query: data, .. } => data.len(),
        _ => 0,
    }
}

/// Estimates a message's size in memory.
fn message_size(body: &Body) -> usize {
    const FIXED: usize = 64;
    FIXED
        + match body {
            Body::AppendEntries { entries, .. } => entries.iter().map(coracle_core::EntryBatch::size).sum(),
            Body::InstallSnapshot(piece) => piece.data.len(),
            Body::Propose { commands, .. } => commands.iter().map(|command| FIXED + command.len()).sum(),
            Body::ProposeResponse { outcomes, .. } => outcomes.len() * FIXED,
            _ => 0,
        }
}

/// A long query's progress, as reported to the event loop.
pub(crate) enum QueryStep {
    Begun(LongQuery),
    Paused(LongQuery),
    /// Carries the query, because its state must not be rebuilt before the replica has seen a failure (C31).
    Ended(Completion, Option<LongQuery>),
}

/// A refresh step's result, as reported to the event loop.
pub(crate) enum RefreshStep {
    /// The state machine has looked for a newer state.
    Loaded(Result<Option<LoadedState>, StorageError>),
    /// The leader has confirmed the state, or given a reason for refusing it.
    Checked(LoadedState, Result<ConfirmedMembership, String>),
}

/// The membership in effect at a confirmed position, and its log index.
pub(crate) type ConfirmedMembership = (Index, Membership);

#[cfg(test)]
mod tests {
    use std::{
        sync::{
            Arc,
            atomic::{AtomicUsize, Ordering},
        },
        task::Wake,
    };

    use coracle_core::Term;
    use tokio::sync::oneshot;

    use super::*;
    use crate::request::Origin;
    use crate::request::{Outcome, Waiter};

    const LIMITS: InboxLimits =
        InboxLimits { messages_max: 2, message_bytes_max: 1000, requests_max: 2, request_bytes_max: 100 };

    fn inbox() -> Inbox {
        let inbox = Inbox::new(LIMITS);
        inbox.advance(Lifecycle::Running);
        inbox
    }

    fn heartbeat() -> Message {
        let body = Body::HeartbeatResponse { round: 1, promise: 0 };
        Message { from: NodeId(1), to: NodeId(2), term: Term(1), body }
    }

    /// Pushes a proposal, and returns its outcome if it completes immediately.
    fn propose(inbox: &Inbox, len: usize) -> Option<Outcome> {
        let (waiter, mut outcome) = oneshot::channel();
        let input = Input::Propose { request: RequestId(1), command: vec![0; len].into() };
        inbox.push_requests([Request { origin: Origin::Client, input, waiter: Waiter::One(waiter) }]);
        outcome.try_recv().ok()
    }

    fn rejected(reason: RejectReason) -> Option<Outcome> {
        Some(Err(RequestError::Rejected(reason)))
    }

    #[test]
    fn requests_beyond_a_limit_are_rejected_until_the_loop_takes_the_others() {
        let inbox = inbox();
        assert_eq!(propose(&inbox, 101), rejected(RejectReason::Busy));
        assert_eq!((propose(&inbox, 50), propose(&inbox, 50)), (None, None));
        assert_eq!(propose(&inbox, 0), rejected(RejectReason::Busy));
        let mut items = Vec::new();
        inbox.take(&mut items);
        assert_eq!(items.len(), 2);
        assert_eq!(propose(&inbox, 50), None);
    }

    #[test]
    fn messages_beyond_a_limit_are_dropped_and_counted() {
        let inbox = inbox();
        inbox.push_messages((0..5).map(|_| heartbeat()));
        let mut items = Vec::new();
        inbox.take(&mut items);
        assert_eq!((items.len(), inbox.messages_dropped()), (2, 3));
    }

    #[test]
    fn c02_a_starting_node_drops_messages_and_rejects_requests() {
        let inbox = Inbox::new(LIMITS);
        inbox.push_messages([heartbeat()].into_iter());
        assert_eq!(propose(&inbox, 1), rejected(RejectReason::Stopped));
        inbox.advance(Lifecycle::Running);
        let mut items = Vec::new();
        inbox.take(&mut items);
        assert!(items.is_empty());
    }

    #[test]
    fn c21_waiting_requests_are_rejected_when_the_inbox_closes() {
        let inbox = inbox();
        let (waiter, mut outcome) = oneshot::channel();
        let input = Input::TakeSnapshot { request: RequestId(1) };
        inbox.push_requests([Request { origin: Origin::Client, input, waiter: Waiter::One(waiter) }]);
        inbox.close();
        assert_eq!(outcome.try_recv().ok(), rejected(RejectReason::Stopped));
        assert_eq!(propose(&inbox, 1), rejected(RejectReason::Stopped));
        inbox.cancel([RequestId(1)]);
        let mut items = Vec::new();
        assert_eq!(inbox.take(&mut items).0, Lifecycle::Closed);
        assert!(items.is_empty());
    }

    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn the_loop_is_woken_once_for_many_items_and_misses_none() {
        let inbox = inbox();
        let counter = Arc::new(WakeCounter::default());
        let waker = Waker::from(counter.clone());
        let count = || counter.0.load(Ordering::SeqCst);
        let mut context = Context::from_waker(&waker);
        let take = || inbox.take(&mut Vec::new());
        take();
        assert!(inbox.poll_ready(&mut context).is_pending());
        assert_eq!(propose(&inbox, 1), None);
        inbox.push_messages([heartbeat()].into_iter());
        assert_eq!(count(), 1);
        // Items that arrived while the loop was busy make the inbox ready.
        assert!(inbox.poll_ready(&mut context).is_ready());
        take();
        let pushes: [&dyn Fn(); 4] = [
            &|| inbox.cancel([RequestId(1)]),
            &|| inbox.push_unreachable(NodeId(2)),
            &|| inbox.push_messages([heartbeat()].into_iter()),
            &|| inbox.advance(Lifecycle::ShuttingDown),
        ];
        for push in pushes {
            let before = count();
            assert!(inbox.poll_ready(&mut context).is_pending());
            push();
            assert_eq!(count(), before + 1);
            take();
        }
        assert!(inbox.poll_ready(&mut context).is_pending());
        inbox.cancel([]);
        assert_eq!(count(), 5, "nothing was added");
    }

    #[test]
    fn a_node_that_shuts_down_rejects_new_requests() {
        let inbox = inbox();
        inbox.advance(Lifecycle::ShuttingDown);
        inbox.advance(Lifecycle::Running);
        assert_eq!(propose(&inbox, 1), rejected(RejectReason::Stopped));
    }
}

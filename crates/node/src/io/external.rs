//! State machines that keep their state outside the node's store.

use std::{
    any::Any,
    error::Error,
    future::ready,
    io,
    ops::RangeInclusive,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::{BufMut, Bytes, BytesMut};
use coracle_core::{ClusterId, EntryBatch, EntryKind, Index, Membership, Term};
use coracle_storage::{
    Applied, ExternalMachine, LoadedState, SnapshotReader, SnapshotSource, StateMachine, StatePosition, StorageError,
};
use parking_lot::{Condvar, Mutex};
use tokio::runtime::Handle;

use crate::{
    inbox::{Control, Inbox},
    observe::event::StateFailure,
};

/// Default time before a failed call is repeated: the first and the longest one.
const PAUSE: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(10);

/// Error returned by an [`ExternalState`]. Any error converts into it with `?`.
pub type ExternalError = Box<dyn Error + Send + Sync>;

/// State kept outside the node's store, such as in a file or a database. Wrap it in [`External`] to get a
/// [`StateMachine`].
///
/// The methods run one at a time on a dedicated thread, so they can wait or block without delaying consensus. A call
/// that fails is retried with the same arguments and exponential backoff, except for [`query`](ExternalState::query)
/// and [`refresh`](ExternalState::refresh). Later entries wait in the meantime, and
/// [`Node::state_failure`](crate::Node::state_failure) reports the error. A call that never returns blocks all later
/// entries, so put a timeout on every network request.
///
/// An invalid command is not an error. Report it in the reply, identically on every replica.
///
/// Commands take effect exactly once if [`apply`](ExternalState::apply) stores the position and the result atomically.
/// Otherwise, a crash between the two writes causes commands to be replayed or skipped on restart.
pub trait ExternalState: Send + 'static {
    /// Applies committed commands in order, stores the result together with `position`, and returns one reply per
    /// command. Everything must be durable before this returns, because the commands may then be compacted out of the
    /// log.
    ///
    /// Every replica applies the same commands in the same order, but batches them differently. The result must depend
    /// only on the state and the commands. `commands` is empty if only the position has advanced.
    ///
    /// A failed attempt may still have taken effect, for example if a database connection dropped. If the stored
    /// position already equals `position`, do not apply the commands again. Each still needs a reply, which may be
    /// empty.
    fn apply(
        &mut self,
        commands: &[(Index, Bytes)],
        position: &StatePosition,
    ) -> impl Future<Output = Result<Vec<Bytes>, ExternalError>>;

    /// Answers a query without changing the state. Errors reach the caller as
    /// [`RequestError::Query`](crate::RequestError::Query).
    fn query(&mut self, query: &[u8]) -> impl Future<Output = Result<Bytes, ExternalError>>;

    /// Serializes the whole state for a snapshot, which [`load`](ExternalState::load) restores on another node.
    /// For a large state, you can return the location of a copy that all nodes can reach.
    fn save(&mut self) -> impl Future<Output = Result<Bytes, ExternalError>>;

    /// Atomically replaces the state with one serialized by [`save`](ExternalState::save), and stores `position` with
    /// it.
    fn load(&mut self, state: &[u8], position: &StatePosition) -> impl Future<Output = Result<(), ExternalError>>;

    /// Fetches a newer state from elsewhere, such as a backup, without changing the current state.
    /// Called when the node is so far behind that the leader has compacted the entries it needs.
    ///
    /// If the leader confirms the state's cluster, term and index, and still has the entries that follow, the state is
    /// passed to [`load`](ExternalState::load). Otherwise, or if this call fails, the leader sends a snapshot.
    ///
    /// The default implementation returns `None`, so snapshots always come from the leader.
    fn refresh(&mut self) -> impl Future<Output = Result<Option<LoadedState>, ExternalError>> {
        ready(Ok(None))
    }

    /// Called after `apply` or `load` succeeds, before the replies are sent.
    fn updated(&mut self, position: &StatePosition) {
        let _ = position;
    }
}

/// Turns an [`ExternalState`] into a [`StateMachine`].
pub struct External<S> {
    state: S,
    /// Position of the last applied entry.
    position: StatePosition,
    /// Last index that is stored with the state. The entries after it have no commands.
    stored: Index,
    calls: Calls,
}

impl<S: ExternalState> External<S> {
    /// Creates a state machine from a state and the position stored with it. Pass the default position for a new state.
    ///
    /// The state's futures run on a dedicated thread, in the context of the current tokio runtime.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub fn new(state: S, position: StatePosition) -> External<S> {
        let calls = Calls { runtime: Handle::current(), pause: PAUSE, attempts_max: u32::MAX, link: Arc::default() };
        External { state, position, stored: position.index, calls }
    }

    /// Sets the retry backoff, which doubles from the start of the range up to its end. Default: 100 ms to 10 s.
    #[must_use]
    pub fn retry_pause(mut self, pause: RangeInclusive<Duration>) -> External<S> {
        self.calls.pause = pause;
        self
    }

    /// Sets the maximum number of attempts, after which the node stops with the last error. Default: unlimited.
    #[must_use]
    pub fn attempts_max(mut self, attempts_max: u32) -> External<S> {
        self.calls.attempts_max = attempts_max;
        self
    }

    fn store(&mut self, commands: &[(Index, Bytes)], position: StatePosition) -> Result<Vec<Bytes>, StorageError> {
        let mut attempts = self.calls.begin("apply", position.index);
        let replies = loop {
            let attempt = self.state.apply(commands, &position);
            if let Some(replies) = attempts.run(attempt)? {
                break replies;
            }
        };
        self.finish_update(position);
        Ok(replies)
    }

    fn finish_update(&mut self, position: StatePosition) {
        (self.position, self.stored) = (position, position.index);
        self.state.updated(&position);
    }
}

impl<S: ExternalState> StateMachine for External<S> {
    fn applied(&self) -> Applied {
        Applied { applied: self.position.index, flushed: self.stored }
    }

    fn apply(&mut self, entries: &[EntryBatch], replies: &mut Vec<Bytes>) -> Result<(), StorageError> {
        let Some(last) = entries.last() else { return Ok(()) };
        let mut position = StatePosition { term: last.term(), index: last.last(), ..self.position };
        let mut commands = Vec::new();
        for (index, entry) in entries.iter().flat_map(EntryBatch::iter) {
            match entry.kind {
                EntryKind::Command => commands.push((index, entry.data.clone())),
                // The first entry of each log is a membership, so a new state gets the cluster's ID.
                EntryKind::Membership => {
                    let membership = Membership::decode(entry.data.clone());
                    position.cluster = membership.map_or(position.cluster, |membership| membership.cluster);
                }
                EntryKind::Noop => {}
            }
        }
        if commands.is_empty() {
            // These entries can be applied again after a restart, so they need no write.
            self.position = position;
        } else {
            replies.extend(self.store(&commands, position)?);
        }
        Ok(())
    }

    fn query(&mut self, query: &[u8]) -> Result<Bytes, StorageError> {
        let answer = self.calls.runtime.block_on(self.state.query(query));
        answer.map_err(|error| StorageError::io("query the external state", io::Error::other(error)))
    }

    fn flush(&mut self) -> Result<Index, StorageError> {
        if self.stored < self.position.index {
            self.store(&[], self.position)?;
        }
        Ok(self.stored)
    }

    fn is_durable(&self) -> bool {
        true
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotSource>, StorageError> {
        let mut attempts = self.calls.begin("save", self.position.index);
        loop {
            let attempt = self.state.save();
            if let Some(state) = attempts.run(attempt)? {
                return Ok(Box::new(encode(&self.position, &state)));
            }
        }
    }

    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<(), StorageError> {
        let mut bytes = Vec::new();
        io::Read::read_to_end(snapshot, &mut bytes).map_err(|error| StorageError::io("read the snapshot", error))?;
        let foreign = || StorageError::damaged("the snapshot", "not an external state snapshot");
        let (position, state) = decode(index, &bytes).ok_or_else(foreign)?;
        let mut attempts = self.calls.begin("load", index);
        loop {
            let attempt = self.state.load(state, &position);
            if attempts.run(attempt)?.is_some() {
                break;
            }
        }
        self.finish_update(position);
        Ok(())
    }

    fn external(&mut self) -> Option<&mut dyn ExternalMachine> {
        Some(self)
    }
}

impl<S: ExternalState> ExternalMachine for External<S> {
    fn position(&self) -> StatePosition {
        self.position
    }

    /// Makes one attempt only, because the leader has a snapshot as well.
    fn refresh(&mut self) -> Result<Option<LoadedState>, StorageError> {
        let loaded = self.calls.runtime.block_on(self.state.refresh());
        let loaded = loaded.map_err(|error| StorageError::io("load a newer state", io::Error::other(error)))?;
        Ok(loaded.map(|LoadedState { position, state }| LoadedState { position, state: encode(&position, &state) }))
    }

    fn link(&self) -> Arc<dyn Any + Send + Sync> {
        self.calls.link.clone()
    }
}

/// First bytes of a snapshot. The cluster's ID, the term of the last entry (u64 each, little-endian) and the encoded
/// state follow.
const MARK: [u8; 8] = *b"external";

fn encode(position: &StatePosition, state: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(MARK.len() + 16 + state.len());
    out.put_slice(&MARK);
    out.put_u64_le(position.cluster.0);
    out.put_u64_le(position.term.0);
    out.put_slice(state);
    out.freeze()
}

/// Returns the position and the encoded state of a snapshot up to `index`.
fn decode(index: Index, snapshot: &[u8]) -> Option<(StatePosition, &[u8])> {
    let (cluster, rest) = snapshot.strip_prefix(&MARK)?.split_first_chunk()?;
    let (term, state) = rest.split_first_chunk()?;
    let (cluster, term) = (ClusterId(u64::from_le_bytes(*cluster)), Term(u64::from_le_bytes(*term)));
    Some((StatePosition { cluster, term, index }, state))
}

/// Runs the calls to an external state, and repeats those that fail.
struct Calls {
    runtime: Handle,
    pause: RangeInclusive<Duration>,
    attempts_max: u32,
    link: Arc<ExternalLink>,
}

impl Calls {
    fn begin(&self, operation: &'static str, index: Index) -> Attempts<'_> {
        Attempts { calls: self, operation, index, failed: 0, pause: *self.pause.start() }
    }
}

/// Attempts of one call.
struct Attempts<'a> {
    calls: &'a Calls,
    operation: &'static str,
    index: Index,
    failed: u32,
    /// Delay before the next attempt. This is not a `Backoff`, whose jitter would undercut the configured minimum.
    pause: Duration,
}

impl Attempts<'_> {
    /// Makes an attempt. Returns `None` if it has failed and another one is due.
    fn run<T>(&mut self, attempt: impl Future<Output = Result<T, ExternalError>>) -> Result<Option<T>, StorageError> {
        let Attempts { calls, operation, index, .. } = *self;
        let error = match calls.runtime.block_on(attempt) {
            Ok(done) => {
                if self.failed > 0 {
                    calls.link.set_failure(None);
                    tracing::info!(operation, %index, attempts = self.failed + 1, "external state recovered");
                }
                return Ok(Some(done));
            }
            Err(error) => error,
        };
        self.failed = self.failed.saturating_add(1);
        let attempts = self.failed;
        // Before the node runs, the caller of its start gets the error.
        if calls.link.inbox.get().is_some() && attempts < calls.attempts_max {
            if attempts.is_power_of_two() {
                tracing::warn!(operation, %index, attempts, %error, "external state call failed; retrying before applying more entries");
            }
            calls.link.set_failure(Some(StateFailure { operation, index, attempts, error: error.to_string() }));
            if calls.link.pause(self.pause) {
                self.pause = self.pause.saturating_mul(2).min(*calls.pause.end());
                return Ok(None);
            }
        }
        let what = format!("external state {operation} at index {index}, attempt {attempts}");
        Err(StorageError::io(what, io::Error::other(error)))
    }
}

/// Connection between an external state and its node.
#[derive(Default)]
pub(crate) struct ExternalLink {
    /// Inbox of the node, once it runs.
    inbox: OnceLock<Arc<Inbox>>,
    state: Mutex<LinkState>,
    ended: Condvar,
}

#[derive(Default)]
struct LinkState {
    failure: Option<StateFailure>,
    /// Whether the node shuts down. A failed call is not repeated any more.
    has_ended: bool,
}

impl ExternalLink {
    /// Returns the link of a state machine whose state is outside of the store.
    pub(crate) fn of(machine: &mut dyn StateMachine) -> Option<Arc<ExternalLink>> {
        machine.external()?.link().downcast().ok()
    }

    /// Connects the state with its running node. From now on, failed calls are repeated.
    pub(crate) fn attach(&self, inbox: Arc<Inbox>) {
        // A state machine belongs to one node.
        let _ = self.inbox.set(inbox);
    }

    /// Returns the call that has failed and is repeated.
    pub(crate) fn failure(&self) -> Option<StateFailure> {
        self.state.lock().failure.clone()
    }

    fn set_failure(&self, failure: Option<StateFailure>) {
        let is_new = failure.as_ref().is_some_and(|failure| failure.attempts == 1);
        self.state.lock().failure = failure;
        if is_new && let Some(inbox) = self.inbox.get() {
            inbox.push_control(Control::StateFailing);
        }
    }

    /// Ends the repetitions of failed calls, because the node shuts down.
    pub(crate) fn end(&self) {
        self.state.lock().has_ended = true;
        self.ended.notify_all();
    }

    /// Waits before the next attempt. Returns false if there must be none.
    fn pause(&self, pause: Duration) -> bool {
        let mut state = self.state.lock();
        self.ended.wait_while_for(&mut state, |state| !state.has_ended, pause);
        !state.has_ended
    }
}

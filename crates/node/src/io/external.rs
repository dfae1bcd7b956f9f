//! State machines that keep their state outside the node's store.

mod driver;
mod link;

use std::{
    any::Any,
    error::Error,
    future::ready,
    io::{Cursor, Read},
    ops::RangeInclusive,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use coracle_core::{EntryBatch, EntryKind, Index};
use coracle_storage::{
    Applied, ExternalMachine, LoadedState, MachineRoles, SnapshotReader, SnapshotSource, StateMachine, StatePosition,
    StorageError,
};

pub use self::driver::ExternalDriver;
pub(crate) use self::link::ExternalLink;

/// Returned by a state that does not support snapshots. Retrying cannot help, so it stops the node.
#[derive(Debug, thiserror::Error)]
#[error("snapshots are not supported: implement ExternalState::{0} or ExternalState::{0}_stream")]
struct NotImplemented(&'static str);

/// Error returned by an [`ExternalState`]. Any error converts into it with `?`.
pub type ExternalError = Box<dyn Error + Send + Sync>;

/// State kept outside the node's store, such as in a file or a database. Wrap it in [`External`] to get a
/// [`StateMachine`].
///
/// The methods run one at a time on a dedicated thread, so they can wait or block without delaying consensus. A call
/// that fails is retried with the same arguments and exponential backoff, except for [`query`](ExternalState::query)
/// and [`refresh`](ExternalState::refresh). Later entries wait in the meantime, and
/// [`Group::state_failure`](crate::Group::state_failure) reports the error. A call that never returns blocks all later
/// entries, so put a timeout on every network request.
///
/// An invalid command is not an error. Report it in the reply, identically on every replica.
///
/// Commands take effect exactly once if [`apply`](ExternalState::apply) stores the position and the result atomically.
/// Use one transaction or one file rename, for example.
///
/// | Mistake | After a crash |
/// |---|---|
/// | Storing the result before the position | Some commands may take effect twice |
/// | Storing the position before the result | Some commands may be skipped, and the replicas diverge |
/// | Returning before the result is durable | The commands may already be compacted, and the replicas diverge |
///
/// Proposals are not deduplicated, so a command that is proposed again after an unknown outcome may take effect twice.
///
/// For snapshots, implement either [`save`](ExternalState::save) and [`load`](ExternalState::load), which hold the
/// whole state in memory, or [`save_stream`](ExternalState::save_stream) and
/// [`load_stream`](ExternalState::load_stream).
///
/// A typed state machine has no counterpart to `refresh`, and cannot open the data that this trait has written.
pub trait ExternalState: Send + 'static {
    /// Applies committed commands in order, stores the result together with `position`, and returns one reply per
    /// command. Everything must be durable before this returns, because the commands may then be compacted away.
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
    fn save(&mut self) -> impl Future<Output = Result<Bytes, ExternalError>> {
        ready(Err(NotImplemented("save").into()))
    }

    /// Atomically replaces the state with one serialized by [`save`](ExternalState::save), and stores `position` with
    /// it.
    fn load(&mut self, state: &[u8], position: &StatePosition) -> impl Future<Output = Result<(), ExternalError>> {
        let _ = (state, position);
        ready(Err(NotImplemented("load").into()))
    }

    /// Returns a reader for a snapshot of the state as of this call, such as an open file or a read transaction.
    ///
    /// The node drains the reader on another thread while later commands are applied, and they must not change what it
    /// yields. An error from the reader stops the node, unless it is [`StorageFull`](std::io::ErrorKind::StorageFull).
    ///
    /// The default implementation calls [`save`](ExternalState::save).
    fn save_stream(&mut self) -> impl Future<Output = Result<Box<dyn Read + Send>, ExternalError>> {
        async { Ok(Box::new(Cursor::new(self.save().await?)) as Box<dyn Read + Send>) }
    }

    /// Atomically replaces the state with a snapshot from [`save_stream`](ExternalState::save_stream), and stores
    /// `position` with it.
    ///
    /// Read `state` to its end before making the replacement visible, because the last read verifies the checksum.
    /// A retry receives the snapshot from its beginning.
    ///
    /// The default implementation reads everything into memory and calls [`load`](ExternalState::load).
    fn load_stream(
        &mut self,
        state: &mut dyn Read,
        position: &StatePosition,
    ) -> impl Future<Output = Result<(), ExternalError>> {
        async {
            let mut bytes = Vec::new();
            state.read_to_end(&mut bytes)?;
            self.load(&bytes, position).await
        }
    }

    /// Fetches a newer state from elsewhere, such as a backup, without changing the current state.
    /// Called when the node is so far behind that the leader has compacted the entries it needs.
    ///
    /// If the leader confirms the state's cluster, term and index, and still has the entries that follow, the state is
    /// passed to [`load`](ExternalState::load). Otherwise, or if this call fails, the leader sends a snapshot.
    /// Observers receive a `StateRefused` warning with the reason for a refusal. For at least a minute after a refresh,
    /// snapshots come only from the leader.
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
///
/// While a call is failing, the node votes, commits and leads as usual, but its requests wait. Observers receive a
/// `StateFailing` warning, and the node logs attempts 1, 2, 4, 8 and so on. An error during startup is not retried, and
/// the node fails to start. A shutdown cancels the retries, and the same commands are applied again at the next start.
///
/// The node refuses to start if the stored position belongs to another cluster or does not match its log. A new node
/// must start with an empty state.
pub struct External<S> {
    state: S,
    /// Position of the last applied entry.
    position: StatePosition,
    /// Last index stored with the state. Later entries contain no commands.
    stored: Index,
    driver: ExternalDriver,
}

impl<S: ExternalState> External<S> {
    /// Creates a state machine from a state and the position stored with it. Pass the default position for a new state.
    ///
    /// The state's futures run on a dedicated thread, in the context of the current tokio runtime.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub fn new(state: S, position: StatePosition) -> External<S> {
        External { state, position, stored: position.index, driver: ExternalDriver::current() }
    }

    /// Sets the retry backoff, which doubles from the start of the range up to its end. Default: 100 ms to 10 s.
    #[must_use]
    pub fn retry_pause(mut self, pause: RangeInclusive<Duration>) -> External<S> {
        self.driver.pause = pause;
        self
    }

    /// Sets the maximum number of attempts, after which the node stops with the last error. Default: unlimited.
    #[must_use]
    pub fn attempts_max(mut self, attempts_max: u32) -> External<S> {
        self.driver.attempts_max = attempts_max;
        self
    }

    fn store(&mut self, commands: &[(Index, Bytes)], position: StatePosition) -> Result<Vec<Bytes>, StorageError> {
        let apply = async || self.state.apply(commands, &position).await;
        let replies = self.driver.retry("apply", position.index, apply)?;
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
        let position = ExternalDriver::position_after(self.position, entries);
        let commands = entries.iter().flat_map(EntryBatch::iter).filter(|(_, entry)| entry.kind == EntryKind::Command);
        let commands: Vec<_> = commands.map(|(index, entry)| (index, entry.data.clone())).collect();
        if commands.is_empty() {
            // These entries can be replayed after a restart, so they need no write.
            self.position = position;
        } else {
            replies.extend(self.store(&commands, position)?);
        }
        Ok(())
    }

    fn query(&mut self, query: &[u8]) -> Result<Bytes, StorageError> {
        self.driver.once("query the external state", self.state.query(query))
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
        self.driver.snapshot(self.position, async || self.state.save_stream().await)
    }

    fn install(&mut self, index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<(), StorageError> {
        let position = ExternalDriver::read_head(index, snapshot)?;
        self.driver.install(index, snapshot, async |state| self.state.load_stream(state, &position).await)?;
        self.finish_update(position);
        Ok(())
    }

    fn roles(&mut self) -> Option<&mut dyn MachineRoles> {
        Some(self)
    }
}

impl<S: ExternalState> MachineRoles for External<S> {
    fn inner(&mut self) -> Option<&mut dyn MachineRoles> {
        None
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
        let loaded = self.driver.once("load a newer state", self.state.refresh())?;
        Ok(loaded.map(|LoadedState { position, state }| LoadedState {
            position,
            state: [&driver::encode_head(&position)[..], &state].concat().into(),
        }))
    }

    fn link(&self) -> Arc<dyn Any + Send + Sync> {
        self.driver.link()
    }
}

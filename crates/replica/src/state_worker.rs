//! Worker that owns the state machine.

use std::{io, sync::Arc};

use bytes::{Buf, Bytes};
use coracle_core::{EntryBatch, EntryKind, Index, SnapshotMeta};
use coracle_storage::{
    Applied, MachineKind, MachineRoles, Queried, SnapshotSource, SnapshotStore, SnapshotWriter, StateMachine,
    StorageError,
};

use crate::{
    Completion, LongQuery, QueryWork, RequestId, SnapshotJob, SnapshotStreams, StateEffect, StateHealth, StateTime,
    internal::probes,
    state_health::StateGuard,
    streams::{Measuring, STREAMED},
};

/// Number of bytes that are read or written at once.
const PIECE_BYTES: usize = 1 << 20;
/// Size above which a snapshot is deleted as soon as a much smaller one replaces it.
const OVERSIZED_BYTES: u64 = 8 << 20;

/// Carries out [`StateEffect`]s sequentially.
pub struct StateWorker {
    machine: Box<dyn StateMachine>,
    snapshots: Arc<dyn SnapshotStore>,
    time: StateTime,
    guard: StateGuard,
    streams: SnapshotStreams,
    /// The reason for a suspension, after which the state machine takes no further calls.
    suspension: Option<String>,
}

/// A snapshot that is not stored, and its last index.
pub type StateView = (Index, Box<dyn SnapshotSource>);

/// Result of a [`StateEffect`].
#[derive(Debug)]
pub enum Work {
    /// The effect has completed.
    Done(Completion),
    /// The remaining work may run concurrently with later effects.
    Snapshot(SnapshotJob),
}

/// Snapshot that is being written to the store.
pub(crate) struct SnapshotWrite {
    source: Box<dyn SnapshotSource>,
    store: Arc<dyn SnapshotStore>,
    /// `None` before the first step.
    writer: Option<Box<dyn SnapshotWriter>>,
    hasher: crc32fast::Hasher,
    meta: SnapshotMeta,
    streams: SnapshotStreams,
}

impl StateWorker {
    /// Creates a worker for `machine`, which stores its snapshots in `snapshots`.
    pub fn new(mut machine: Box<dyn StateMachine>, snapshots: Arc<dyn SnapshotStore>) -> StateWorker {
        let time = StateTime::of(&mut *machine);
        let streams = SnapshotStreams::new(machine.receiver());
        StateWorker { guard: StateGuard::new(&mut *machine), machine, snapshots, time, streams, suspension: None }
    }

    /// Returns the state machine's time, for [`Replica::set_state_time`](crate::Replica::set_state_time).
    pub fn time(&self) -> StateTime {
        self.time.clone()
    }

    /// Returns the state machine's health, for [`Replica::set_state_health`](crate::Replica::set_state_health), or
    /// `None` if it does not support rebuilds.
    pub fn health(&self) -> Option<&StateHealth> {
        self.guard.health()
    }

    /// Returns the handle through which snapshots are sent and received without files.
    pub fn streams(&self) -> SnapshotStreams {
        self.streams.clone()
    }

    /// Returns the state machine.
    pub fn machine(&mut self) -> &mut dyn StateMachine {
        &mut *self.machine
    }

    /// Returns the completion for all work once the state machine has suspended the replica. Its state may then be in
    /// the middle of a batch or a snapshot, and must not be used.
    pub fn suspension(&self) -> Option<Completion> {
        self.suspension.clone().map(|reason| Completion::Suspended { reason })
    }

    /// Carries out an effect. Errors are returned as [`Completion::Failed`].
    pub fn run(&mut self, effect: StateEffect) -> Work {
        if let Some(completion) = self.intercept(&effect) {
            return Work::Done(completion);
        }
        let mut work = self.carry_out(effect);
        self.guard.watch(&mut work);
        work
    }

    fn carry_out(&mut self, effect: StateEffect) -> Work {
        let done = match effect {
            StateEffect::Apply { entries } => self.apply(&entries),
            StateEffect::Query { request, query } => {
                self.time.supply_current(&mut *self.machine);
                self.machine.query(&query).map(|answer| Completion::Answered { request, answer })
            }
            StateEffect::Barrier { request } => Ok(Completion::Answered { request, answer: Bytes::new() }),
            StateEffect::Check => {
                let checked = self.guard.check(&mut *self.machine);
                Ok(checked.map_or_else(|error| failed("the state machine", &error), Completion::Checked))
            }
            StateEffect::Reset(reset) => {
                let outcome = self.guard.reset(&reset, &mut *self.machine, &*self.snapshots);
                self.time.update(&mut *self.machine);
                Ok(Completion::Reset(outcome.into()))
            }
            StateEffect::Flush => match self.machine.roles().map_or(Ok(None), MachineRoles::begin_flush) {
                Ok(Some(job)) => return Work::Snapshot(SnapshotJob::flush(job)),
                Ok(None) => self.flush(),
                Err(error) => Err(error),
            },
            StateEffect::InstallSnapshot { meta } => self.install(&meta),
            StateEffect::TakeSnapshot { meta } => match self.take_snapshot(*meta) {
                Ok(job) => return Work::Snapshot(job),
                Err(error @ StorageError::SnapshotRefused(_)) => {
                    Ok(Completion::SnapshotRefused { why: error.to_string() })
                }
                Err(error) => Err(error),
            },
        };
        Work::Done(done.unwrap_or_else(|error| match error {
            StorageError::Application(what) => self.application_failed(what),
            StorageError::Suspended(reason) => Completion::Suspended { reason: self.suspension.insert(reason).clone() },
            error => failed("the state machine", &error),
        }))
    }

    /// Returns the completion for an effect that the application's code could not finish, for example because it
    /// panicked.
    pub fn application_failed(&self, what: String) -> Completion {
        self.time.note_application_failure(&what);
        Completion::Failed { what, is_log: false, is_damage: false }
    }

    /// Returns a snapshot of the current state, without storing it. Returns `None` if the snapshot
    /// is the application's own code, which may not expect to be read beside a later one.
    ///
    /// # Errors
    /// Fails if the state is suspended or damaged, or if the state machine fails.
    pub fn pin(&mut self) -> Result<Option<StateView>, StorageError> {
        if self.suspension.is_some() || self.health().is_some_and(StateHealth::is_fenced) {
            return Err(StorageError::Stopped("the state is suspended or damaged".to_owned()));
        }
        if self.machine.kind() == MachineKind::Custom || self.machine.external().is_some() {
            return Ok(None);
        }
        Ok(Some((self.machine.applied().applied, self.machine.snapshot()?)))
    }

    /// Carries out a [`StateEffect::Query`], but leaves most of a long query to the caller. Later effects need not wait
    /// for it.
    pub fn begin_query(&mut self, request: RequestId, query: Bytes) -> QueryWork {
        if let Some(completion) = self.suspension().or_else(|| self.guard.refusal()) {
            return QueryWork::Done(completion);
        }
        self.time.supply_current(&mut *self.machine);
        let completion = match self.machine.begin_query(&query) {
            Ok(Queried::Answer(answer)) => Completion::Answered { request, answer },
            Ok(Queried::Job(job)) => return QueryWork::Long(LongQuery { request, job, guard: self.guard.job() }),
            Err(error) => failed("the state machine", &error),
        };
        self.guard.note(&completion);
        QueryWork::Done(completion)
    }

    /// Returns the completion of an effect that must not reach the state machine.
    fn intercept(&self, effect: &StateEffect) -> Option<Completion> {
        match (effect, self.suspension()) {
            // A barrier does not use the state, and a reset replaces a damaged one.
            (StateEffect::Barrier { .. }, _) | (StateEffect::Reset(_), None) => None,
            (StateEffect::InstallSnapshot { meta }, Some(suspended)) => {
                let deleted = delete_older_snapshots(&*self.snapshots, &self.streams, meta.last_included_index);
                Some(deleted.map_or_else(|error| failed("the snapshot", &error), |()| suspended))
            }
            (_, suspended) => suspended.or_else(|| self.guard.refusal()),
        }
    }

    fn apply(&mut self, entries: &[EntryBatch]) -> Result<Completion, StorageError> {
        let commands =
            entries.iter().flat_map(EntryBatch::entries).filter(|entry| entry.kind == EntryKind::Command).count();
        let mut replies = Vec::with_capacity(commands);
        self.time.supply_current(&mut *self.machine);
        self.machine.apply(entries, &mut replies)?;
        self.time.update(&mut *self.machine);
        if replies.len() != commands {
            let what = format!("the state machine returned {} replies for {commands} commands", replies.len());
            return Err(StorageError::Invalid(what));
        }
        Ok(Completion::Applied { applied: self.machine.applied(), replies })
    }

    fn flush(&mut self) -> Result<Completion, StorageError> {
        let flushed = self.machine.flush()?;
        Ok(Completion::Flushed { applied: Applied { flushed, ..self.machine.applied() } })
    }

    fn install(&mut self, meta: &SnapshotMeta) -> Result<Completion, StorageError> {
        probes::SNAPSHOT_INSTALLATION.widen();
        if self.streams.receiver_for(meta).is_some_and(|receiver| receiver.received().as_ref() == Some(meta))
            && let Some(streamed) = self.machine.streamed()
        {
            streamed.install_received(meta.last_included_index)?;
            probes::SNAPSHOT_ROWS_INSTALLED.reach();
        } else {
            VerifyingReader::install(&*self.snapshots, meta, &mut *self.machine)?;
            probes::SNAPSHOT_FILE_INSTALLED.reach();
        }
        self.time.update(&mut *self.machine);
        delete_older_snapshots(&*self.snapshots, &self.streams, self.machine.applied().applied)?;
        Ok(Completion::SnapshotInstalled { applied: self.machine.applied() })
    }

    fn take_snapshot(&mut self, mut meta: SnapshotMeta) -> Result<SnapshotJob, StorageError> {
        let applied = self.machine.applied().applied;
        if applied != meta.last_included_index {
            let expected = meta.last_included_index;
            return Err(StorageError::Invalid(format!(
                "a snapshot was requested at index {expected}, but the state is at index {applied}"
            )));
        }
        delete_older_snapshots(&*self.snapshots, &self.streams, applied)?;
        let mut source = self.machine.snapshot()?;
        if meta.content == STREAMED {
            source = match Measuring::new(&self.streams, &meta, source) {
                Ok(measuring) => return Ok(SnapshotJob::stream(measuring)),
                Err(source) => source,
            };
        }
        meta.size = 0;
        Ok(SnapshotJob::snapshot(SnapshotWrite {
            source,
            store: self.snapshots.clone(),
            writer: None,
            hasher: crc32fast::Hasher::new(),
            meta,
            streams: self.streams.clone(),
        }))
    }
}

/// Deletes all complete snapshots except the newest, so that only two are kept for long. Deletes nothing if the newest
/// snapshot is ahead of `applied`, because it is yet to be installed.
fn delete_older_snapshots(
    store: &dyn SnapshotStore,
    streams: &SnapshotStreams,
    applied: Index,
) -> Result<(), StorageError> {
    // Waiting for a commit's syncs could stall the event loop, and the next cleanup makes up for this one.
    let Some(_no_commit) = streams.store_lock.try_lock().filter(|_| !streams.skip_cleanup()) else { return Ok(()) };
    match store.latest()? {
        Some(latest) if latest.last_included_index <= applied => {
            probes::SNAPSHOT_CLEANUP.widen();
            store.keep_only(latest.content)
        }
        _ => Ok(()),
    }
}

impl std::fmt::Debug for StateWorker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StateWorker").field("applied", &self.machine.applied()).finish_non_exhaustive()
    }
}

impl SnapshotWrite {
    /// Writes the next part. The last part returns the completion, and `step` must not be called again.
    pub(crate) fn step(&mut self) -> Option<Completion> {
        match self.write_piece() {
            Ok(true) => None,
            Ok(false) => Some(Completion::SnapshotTaken { meta: self.meta.clone().into() }),
            // Dropping the writer deletes the incomplete snapshot.
            Err(error) if is_no_space(&error) => {
                Some(Completion::SnapshotNotTaken { what: format!("the snapshot: {error}") })
            }
            Err(StorageError::SnapshotRefused(why)) => Some(Completion::SnapshotRefused { why }),
            // A snapshot without a file may have replaced the state.
            Err(StorageError::Stopped(what)) if self.streams.can_receive() => {
                Some(Completion::SnapshotNotTaken { what })
            }
            Err(error) => Some(failed("the snapshot", &error)),
        }
    }

    /// Writes the next part. Returns whether there is more.
    fn write_piece(&mut self) -> Result<bool, StorageError> {
        let mut writer = match self.writer.take() {
            Some(writer) => writer,
            None => self.store.begin()?,
        };
        let piece = match self.source.read(PIECE_BYTES) {
            Err(error @ StorageError::Stopped(_)) => return self.use_newer_snapshot(error),
            piece => piece?,
        };
        if let Some(piece) = piece {
            writer.write(&piece)?;
            self.hasher.update(&piece);
            self.meta.size += piece.len() as u64;
            self.writer = Some(writer);
            return Ok(true);
        }
        self.meta.checksum = self.hasher.clone().finalize();
        self.meta.content = content(&self.meta);
        probes::SNAPSHOT_COMMIT.widen();
        self.finish(writer)?;
        Ok(false)
    }

    /// Uses the newest stored snapshot after the state was replaced and can no longer be read. The installed snapshot
    /// that replaced it is newer.
    fn use_newer_snapshot(&mut self, error: StorageError) -> Result<bool, StorageError> {
        let latest = self.store.latest()?.filter(|it| it.last_included_index > self.meta.last_included_index);
        self.meta = latest.ok_or(error)?;
        Ok(false)
    }

    /// Commits the snapshot, unless the store has received a newer one from a peer in the meantime.
    fn finish(&mut self, writer: Box<dyn SnapshotWriter>) -> Result<(), StorageError> {
        match self.store.latest()? {
            Some(latest) if latest.last_included_index >= self.meta.last_included_index => {
                probes::OWN_SNAPSHOT_SUPERSEDED.reach();
                self.meta = latest;
            }
            latest => {
                let no_cleanup = self.streams.store_lock.lock();
                writer.commit(&self.meta)?;
                drop(no_cleanup);
                // The previous snapshot normally stays for transfers in progress, but they would now be faster with the
                // new one.
                if latest.is_some_and(|latest| latest.size > OVERSIZED_BYTES && latest.size / 2 > self.meta.size) {
                    delete_older_snapshots(&*self.store, &self.streams, self.meta.last_included_index)?;
                }
            }
        }
        Ok(())
    }
}

impl std::fmt::Debug for SnapshotWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotWrite").field("meta", &self.meta).finish_non_exhaustive()
    }
}

/// Reader of a stored snapshot that verifies the checksum.
pub(crate) struct VerifyingReader<'a> {
    store: &'a dyn SnapshotStore,
    /// Offset of the next read from the store.
    offset: u64,
    meta: &'a SnapshotMeta,
    buffered: Bytes,
    hasher: crc32fast::Hasher,
    is_damaged: bool,
}

impl<'a> VerifyingReader<'a> {
    /// Replaces the state by the snapshot. The state machine need not verify its input, so it does not get the last
    /// bytes before the checksum was verified.
    pub(crate) fn install(
        store: &'a dyn SnapshotStore,
        meta: &'a SnapshotMeta,
        machine: &mut dyn StateMachine,
    ) -> Result<(), StorageError> {
        let mut reader = VerifyingReader::open(store, meta);
        let installed = machine.install(meta.last_included_index, &mut reader);
        if reader.is_damaged { Err(damaged(store, meta)) } else { installed }
    }

    /// Verifies a snapshot before it replaces a state.
    ///
    /// # Errors
    /// Returns an error that names the place if the snapshot is damaged, or if it cannot be read.
    pub(crate) fn check(store: &dyn SnapshotStore, meta: &SnapshotMeta) -> Result<(), StorageError> {
        let mut reader = VerifyingReader::open(store, meta);
        while reader.offset < meta.size && !reader.is_damaged {
            reader.take_piece()?;
        }
        if reader.is_damaged { Err(damaged(store, meta)) } else { Ok(()) }
    }

    fn open(store: &'a dyn SnapshotStore, meta: &'a SnapshotMeta) -> VerifyingReader<'a> {
        let hasher = crc32fast::Hasher::new();
        let buffered = Bytes::new();
        VerifyingReader { store, offset: 0, meta, buffered, hasher, is_damaged: false }
    }

    /// Reads the next part from the store and updates the checksum.
    fn take_piece(&mut self) -> Result<Bytes, StorageError> {
        let gone = || {
            StorageError::io(format!("read {}", self.store.place(self.meta.content)), io::ErrorKind::NotFound.into())
        };
        let read = self.store.read(self.meta.content, self.offset, PIECE_BYTES);
        self.is_damaged = read.as_ref().is_err_and(StorageError::is_damage);
        let piece = read?.ok_or_else(gone)?;
        self.offset += piece.len() as u64;
        self.hasher.update(&piece);
        let is_wrong = self.offset >= self.meta.size && self.hasher.clone().finalize() != self.meta.checksum;
        self.is_damaged = piece.is_empty() || is_wrong;
        Ok(piece)
    }

    /// Returns the next part, or an error if the snapshot is damaged.
    fn piece(&mut self) -> io::Result<Bytes> {
        let piece = self.take_piece().map_err(io::Error::other)?;
        if self.is_damaged { Err(io::ErrorKind::InvalidData.into()) } else { Ok(piece) }
    }
}

/// Returns whether a stored snapshot fits on the disk beside whatever the state machine has set aside, as far as that
/// is known.
pub(crate) fn has_room_for(machine: &mut dyn StateMachine, meta: &SnapshotMeta) -> bool {
    let receiver = machine.receiver().filter(|receiver| receiver.accepts(meta));
    !receiver.is_some_and(|receiver| matches!(receiver.begin(meta, meta.size), Err(StorageError::Full { .. })))
}

/// Returns the error for a snapshot with a wrong checksum.
pub(crate) fn damaged(store: &dyn SnapshotStore, meta: &SnapshotMeta) -> StorageError {
    let what = format!("checksum mismatch in the snapshot at index {}", meta.last_included_index);
    StorageError::damaged(store.place(meta.content), what)
}

impl io::Read for VerifyingReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.buffered.is_empty() && self.offset < self.meta.size {
            self.buffered = self.piece()?;
        }
        let len = out.len().min(self.buffered.len());
        self.buffered.copy_to_slice(&mut out[..len]);
        Ok(len)
    }
}

/// Returns the content ID: an FNV-1a hash that is equal for equal bytes at the same index.
pub(crate) fn content(meta: &SnapshotMeta) -> u64 {
    let words = [meta.last_included_index.0, meta.last_included_term.0, meta.size, u64::from(meta.checksum)];
    words
        .iter()
        .flat_map(|word| word.to_le_bytes())
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3))
}

/// Returns whether a snapshot failed only for lack of space. An I/O error from the device counts as well. Nothing
/// depends on an incomplete snapshot, and a store never continues a file after a failed write or sync.
pub(crate) fn is_no_space(error: &StorageError) -> bool {
    match error {
        StorageError::Full { .. } => true,
        StorageError::Io { source, .. } => {
            matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        }
        _ => false,
    }
}

pub(crate) fn failed(what: &str, error: &StorageError) -> Completion {
    Completion::Failed { what: format!("{what}: {error}"), is_log: false, is_damage: error.is_damage() }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{Barrier, Once},
        thread,
    };

    use coracle_core::{Entry, InstallSnapshot, Membership, NodeId, Term};

    use super::*;
    use crate::{
        SnapshotWorker,
        testing::{List, MemorySnapshots},
    };

    fn meta(index: u64) -> SnapshotMeta {
        SnapshotMeta {
            content: index,
            last_included_index: Index(index),
            last_included_term: Term(1),
            membership_index: Index(1),
            membership: Membership::of_voters([NodeId(1)]),
            size: 0,
            checksum: 0,
        }
    }

    fn apply(worker: &mut StateWorker, index: u64) {
        let run = EntryBatch::new(Index(index), Term(1), [Entry::command(index.to_be_bytes().to_vec())]);
        worker.run(StateEffect::Apply { entries: run.into() });
    }

    fn take(worker: &mut StateWorker, index: u64) -> SnapshotJob {
        match worker.run(StateEffect::TakeSnapshot { meta: meta(index).into() }) {
            Work::Snapshot(job) => job,
            Work::Done(completion) => panic!("unexpected {completion:?}"),
        }
    }

    /// State that was replaced before it was read.
    struct Replaced;

    impl SnapshotSource for Replaced {
        fn read(&mut self, _: usize) -> Result<Option<Bytes>, StorageError> {
            Err(StorageError::Stopped("the state was replaced".into()))
        }
    }

    fn job(store: &Arc<MemorySnapshots>, index: u64) -> SnapshotJob {
        let hasher = crc32fast::Hasher::new();
        let source = Box::new(Replaced);
        let store = store.clone();
        let streams = SnapshotStreams::default();
        SnapshotJob::snapshot(SnapshotWrite { source, store, writer: None, hasher, meta: meta(index), streams })
    }

    #[test]
    fn snapshot_of_a_replaced_state_is_the_installed_snapshot() {
        let store = Arc::new(MemorySnapshots::default());
        assert!(matches!(job(&store, 5).run(), Completion::Failed { .. }), "no snapshot replaced the state");
        store.begin().unwrap().commit(&meta(9)).unwrap();
        match job(&store, 5).run() {
            Completion::SnapshotTaken { meta: taken } => assert_eq!(*taken, meta(9)),
            other => panic!("unexpected {other:?}"),
        }
        assert!(matches!(job(&store, 9).run(), Completion::Failed { .. }), "the stored snapshot is not newer");
    }

    /// Snapshot store on a device that cannot be read.
    struct Unreadable;

    impl SnapshotStore for Unreadable {
        fn latest(&self) -> Result<Option<SnapshotMeta>, StorageError> {
            Ok(None)
        }
        fn begin(&self) -> Result<Box<dyn SnapshotWriter>, StorageError> {
            unreachable!("this store is only read")
        }
        fn resume(&self, _: &SnapshotMeta) -> Result<Box<dyn SnapshotWriter>, StorageError> {
            unreachable!("this store is only read")
        }
        fn read(&self, _: u64, _: u64, _: usize) -> Result<Option<Bytes>, StorageError> {
            Err(StorageError::damaged("a snapshot", "the device cannot read it"))
        }
        fn keep_only(&self, _: u64) -> Result<(), StorageError> {
            Ok(())
        }
        fn discard(&self, _: u64) -> Result<(), StorageError> {
            Ok(())
        }
    }

    #[test]
    fn p07_unreadable_snapshot_is_reported_as_damaged() {
        let meta = SnapshotMeta { size: 8, ..meta(5) };
        let installed = VerifyingReader::install(&Unreadable, &meta, &mut List::new(None));
        assert!(matches!(installed, Err(StorageError::Damaged { .. })), "{installed:?}");
    }

    #[test]
    fn older_snapshots_are_deleted_unless_one_is_yet_to_be_installed() {
        let store = Arc::new(MemorySnapshots::default());
        let mut worker = StateWorker::new(Box::new(List::new(None)), store.clone());
        for index in 1..=5 {
            apply(&mut worker, index);
            take(&mut worker, index).run();
            assert!(store.count() <= 2, "{} snapshots", store.count());
        }
        for index in [8, 9] {
            store.begin().unwrap().commit(&meta(index)).unwrap();
        }
        take(&mut worker, 5);
        assert_eq!(store.count(), 4, "a snapshot that is yet to be installed was deleted");
        worker.run(StateEffect::InstallSnapshot { meta: meta(8).into() });
        assert_eq!(store.count(), 4, "a newer snapshot than the installed one was deleted");
        worker.run(StateEffect::InstallSnapshot { meta: meta(9).into() });
        assert_eq!(store.latest().unwrap().map(|meta| meta.content), Some(9));
        assert_eq!(store.count(), 1);
    }

    #[test]
    fn c40_kept_snapshot_outlasts_a_limited_number_of_later_ones() {
        let store = Arc::new(MemorySnapshots::default());
        let mut worker = StateWorker::new(Box::new(List::new(None)), store.clone());
        let _kept = worker.streams().keep_stored();
        let counts = (1..=20).map(|index| {
            apply(&mut worker, index);
            take(&mut worker, index).run();
            store.count()
        });
        assert_eq!(Vec::from_iter(counts.skip(14)), [15, 16, 2, 2, 2, 2]);
    }

    /// Snapshot store that delays a received snapshot's commit until older snapshots are about to be deleted.
    #[derive(Clone)]
    struct LateCommit {
        inner: Arc<MemorySnapshots>,
        /// Passed when the commit begins, when it may continue, and when it has ended.
        stages: Arc<Barrier>,
        is_released: Arc<Once>,
    }

    impl LateCommit {
        fn finish_commit(&self) {
            self.is_released.call_once(|| {
                self.stages.wait();
                self.stages.wait();
            });
        }
    }

    impl SnapshotStore for LateCommit {
        fn latest(&self) -> Result<Option<SnapshotMeta>, StorageError> {
            self.inner.latest()
        }
        fn begin(&self) -> Result<Box<dyn SnapshotWriter>, StorageError> {
            self.inner.begin()
        }
        fn resume(&self, _: &SnapshotMeta) -> Result<Box<dyn SnapshotWriter>, StorageError> {
            Ok(Box::new(self.clone()))
        }
        fn read(&self, content: u64, offset: u64, len: usize) -> Result<Option<Bytes>, StorageError> {
            self.inner.read(content, offset, len)
        }
        fn keep_only(&self, content: u64) -> Result<(), StorageError> {
            self.finish_commit();
            self.inner.keep_only(content)
        }
        fn discard(&self, content: u64) -> Result<(), StorageError> {
            self.inner.discard(content)
        }
    }

    impl SnapshotWriter for LateCommit {
        fn offset(&self) -> u64 {
            0
        }
        fn write(&mut self, _: &[u8]) -> Result<(), StorageError> {
            unreachable!("the snapshot is empty")
        }
        fn commit(self: Box<Self>, meta: &SnapshotMeta) -> Result<(), StorageError> {
            self.stages.wait();
            self.stages.wait();
            let committed = self.inner.begin().and_then(|writer| writer.commit(meta));
            self.stages.wait();
            committed
        }
    }

    #[test]
    fn cleanup_keeps_a_snapshot_that_arrives_meanwhile() {
        let stages = Arc::new(Barrier::new(2));
        let store = Arc::new(LateCommit { inner: Arc::default(), stages, is_released: Arc::new(Once::new()) });
        let mut worker = StateWorker::new(Box::new(List::new(None)), store.clone());
        let mut receiver = SnapshotWorker::new(store.clone()).with_streams(worker.streams());
        apply(&mut worker, 1);
        take(&mut worker, 1).run();

        let piece = InstallSnapshot { meta: meta(9), offset: 0, data: Bytes::new() };
        let receiving = thread::spawn(move || receiver.store(NodeId(2), Term(1), piece));
        store.stages.wait();
        take(&mut worker, 1);
        store.finish_commit();

        assert!(matches!(receiving.join().unwrap(), Completion::SnapshotStored { whole: true, .. }));
        assert_eq!(store.latest().unwrap(), Some(meta(9)), "the acknowledged snapshot was deleted");
    }
}

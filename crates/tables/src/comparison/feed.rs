//! The comparison state that a state machine shares with its node.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use coracle_core::{LogTime, NodeId};
use coracle_storage::{Result, StorageError};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::{
    COMPARISON_FORMAT, Comparison, StateHash,
    order::{self, OrderHashes},
    protocol::{Report, Round, Rounds, Trigger},
};

/// Hashes the next chunk of a pinned state. Returns the hash after the last chunk.
pub type Hashing = Box<dyn FnMut() -> Result<Option<StateHash>> + Send>;

/// Access to replica comparisons for a `LevelMachine` that a replica owns. Clones share
/// their state.
#[derive(Clone, Default)]
pub struct ComparisonFeed(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// Held while a chunk is hashed, and always locked before `state`. It keeps the store open, so the machine clears
    /// it on drop.
    hashing: Mutex<Option<Hashing>>,
    state: Mutex<State>,
    changed: watch::Sender<()>,
    /// The last non-comparison command's index and log time.
    written: (AtomicU64, AtomicU64),
    /// First cluster format with comparisons, if it differs from the key-value store's.
    format: Option<u32>,
}

#[derive(Default)]
pub(super) struct State {
    /// The node's ID, and the next state copy ID.
    attached: Option<(NodeId, u64)>,
    pub(super) table: Rounds,
    /// The latest verdict. Unlike `table`, it does not roll back while the replica is rebuilt.
    latest: Option<Comparison>,
    /// Whether only requested comparisons read the application's state.
    is_read_on_request: bool,
    /// The last requested round that this replica has hashed.
    requested: u64,
    details: Bytes,
    /// Whether `latest` is known to belong to a requested round.
    is_latest_requested: bool,
    /// This replica's report for the open round, complete unless `is_hashing`.
    pub(super) report: Option<Report>,
    pub(super) is_hashing: bool,
    /// Whether the current state copy has been hashed since it was opened or installed.
    pub(super) is_hashed: bool,
    /// Damage that hashing has found, for the state machine to report.
    damage: Option<StorageError>,
    pub(super) shortage: Option<super::Shortage>,
    /// Whether this replica may give up its state to end the shortage.
    pub(super) is_granted: bool,
}

/// Speed at which a replica hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// An operator or another replica is waiting.
    Full,
    /// The comparison is periodic, and should leave most of the CPU and the disk to clients.
    Background,
}

impl ComparisonFeed {
    /// Creates the feed for a state machine that compares its replicas from cluster format `format` on.
    pub fn from_format(format: u32) -> ComparisonFeed {
        ComparisonFeed(Arc::new(Shared { format: Some(format), ..Shared::default() }))
    }

    /// Returns the first cluster format in which the state machine compares its replicas.
    pub fn format(&self) -> u32 {
        self.0.format.unwrap_or(COMPARISON_FORMAT)
    }

    /// Makes the state machine take part in comparisons as `node`. Until then, it neither hashes nor obeys a verdict.
    ///
    /// Call this before the first entry is applied, and run a [`Comparer`](super::Comparer). `nonce` must be
    /// random.
    pub fn attach(&self, node: NodeId, nonce: u64) {
        self.state().attached = Some((node, nonce));
    }

    /// Returns the latest verdict that this replica has applied.
    pub fn latest(&self) -> Option<Comparison> {
        let state = self.state();
        Some(state.latest.clone()?.qualified(!state.is_read_on_request || state.is_latest_requested))
    }

    /// Declares whether periodic comparisons leave out the application's state. They cannot find agreement then.
    pub fn set_read_on_request(&self, is_on: bool) {
        self.state().is_read_on_request = is_on;
    }

    /// Records the details of the hash that this replica is about to report for the round at index `round`.
    pub fn set_details(&self, round: u64, hashes: &OrderHashes) {
        self.state().details = order::encode(round, hashes);
    }

    /// Returns the latest details, for [`ComparisonFeed::name_fields`] on any member.
    pub fn details(&self) -> Bytes {
        self.state().details.clone()
    }

    /// Returns whether this replica has applied a comparison's start, but not its verdict.
    pub fn is_running(&self) -> bool {
        self.0.state.lock().table.open.is_some()
    }

    /// Returns a channel that changes whenever a comparison makes progress on this replica.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.0.changed.subscribe()
    }

    /// Returns the pace at which to call [`hash_piece`](Self::hash_piece), or `None` if there is nothing to hash.
    pub fn hashing(&self) -> Option<Pace> {
        let state = self.state();
        let round = state.table.open.as_ref().filter(|_| state.is_hashing)?;
        Some(if let Trigger::Periodic { .. } = round.trigger { Pace::Background } else { Pace::Full })
    }

    /// Hashes the next chunk while the state machine keeps applying entries. May block on disk I/O.
    ///
    /// # Errors
    /// Describes why the state could not be read. The replica then reports that it has no hash.
    pub fn hash_piece(&self) -> std::result::Result<(), String> {
        let mut hashing = self.0.hashing.lock();
        let Some(result) = hashing.as_mut().and_then(|next| next().transpose()) else { return Ok(()) };
        *hashing = None;
        let mut state = self.state();
        state.is_hashing = false;
        state.is_hashed |= result.is_ok();
        state.report = state.report.map(|report| Report { hash: result.as_ref().ok().copied(), ..report });
        let outcome = result.as_ref().map(drop).map_err(ToString::to_string);
        state.damage = result.err().filter(|error| matches!(error, StorageError::Damaged { .. }));
        self.0.changed.send_replace(());
        outcome
    }

    /// Records damage that another reader of the whole state has found, for the state machine to report.
    pub fn set_damage(&self, damage: StorageError) {
        self.state().damage = Some(damage);
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }

    /// Returns the last non-comparison command's index and log time.
    pub(super) fn written(&self) -> (u64, u64) {
        (self.0.written.0.load(Ordering::Relaxed), self.0.written.1.load(Ordering::Relaxed))
    }

    /// Records the last command that was not part of a comparison.
    pub fn set_written(&self, index: u64, time: LogTime) {
        self.0.written.0.store(index, Ordering::Relaxed);
        self.0.written.1.store(time.as_millis(), Ordering::Relaxed);
    }

    /// Returns the attached node.
    pub fn node(&self) -> Option<NodeId> {
        self.state().attached.map(|(node, _)| node)
    }

    /// Allocates a state copy ID, or returns `None` if no node is attached.
    pub fn new_copy_id(&self) -> Option<u64> {
        let mut state = self.state();
        let (_, next) = state.attached.as_mut()?;
        *next = next.wrapping_add(1);
        Some(*next)
    }

    /// Returns the damage that hashing has found since the last call.
    pub fn take_damage(&self) -> Option<StorageError> {
        self.state().damage.take()
    }

    /// Publishes the table after an entry that has left the open round in place.
    pub fn update(&self, table: &Rounds) {
        self.state().table = table.clone();
        self.0.changed.send_replace(());
    }

    /// Publishes the table after a round has started or ended. `job` hashes the copy with the given ID.
    pub fn switch_round(&self, table: &Rounds, job: Option<(u64, Hashing)>) {
        let mut hashing = self.0.hashing.lock();
        let mut state = self.state();
        state.report = job.as_ref().map(|(copy, _)| Report { hash: None, copy: *copy });
        state.is_hashing = job.is_some();
        *hashing = job.map(|(_, job)| job);
        if state.latest.as_ref().is_none_or(|latest| latest.revision.0 < table.last_round()) {
            state.latest.clone_from(&table.last);
            state.is_latest_requested = state.requested == table.last_round();
        }
        if let Some(Round { index, trigger: Trigger::Operator { .. }, .. }) = table.open
            && state.is_hashing
        {
            state.requested = index;
        }
        state.table = table.clone();
        self.0.changed.send_replace(());
    }

    /// Returns why this replica cannot receive the snapshot that it needs, if space is the reason.
    pub fn shortage(&self) -> Option<super::Shortage> {
        self.state().shortage
    }

    /// Records or ends a shortage. A grant ends with it.
    pub fn set_shortage(&self, shortage: Option<super::Shortage>) {
        let mut state = self.state();
        state.is_granted &= shortage.is_some();
        if std::mem::replace(&mut state.shortage, shortage).is_some() != shortage.is_some() {
            self.0.changed.send_replace(());
        }
    }

    /// Returns whether this replica has been allowed to give up its state since the last call.
    pub fn take_grant(&self) -> bool {
        std::mem::take(&mut self.state().is_granted)
    }

    /// Stops hashing and forgets the current state copy, which is being replaced or closed.
    pub fn forget_copy(&self) {
        self.switch_round(&Rounds::default(), None);
        let mut state = self.state();
        (state.is_hashed, state.damage) = (false, None);
    }
}

impl fmt::Debug for ComparisonFeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ComparisonFeed").field("latest", &self.latest()).finish_non_exhaustive()
    }
}

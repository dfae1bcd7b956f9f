//! The state that a typed state machine shares with its node.

use std::{
    any::{TypeId, type_name},
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::SystemTime,
};

use bytes::Bytes;
use coracle_core::{ClusterId, Index, NodeId};
use coracle_storage::StateMachine;
use coracle_tables::{comparison::ComparisonFeed, session::IdempotencyKey};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    Protocol,
    codec::{CHECKED_FORMAT, Encoding},
    history::{History, RawChange},
    initial::Initial,
    options::Options,
    signatures,
    store_record::StoreRecord,
    wire::Command,
};

/// The versions in a group, as its log records them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The highest version of any executed command or migration.
    pub state: u32,
    /// The highest version that each member supports: 1 until it announces another.
    pub members: BTreeMap<NodeId, u32>,
}

impl Default for Versions {
    fn default() -> Versions {
        Versions { state: 1, members: BTreeMap::new() }
    }
}

impl Versions {
    /// Returns the highest version that the group accepts, and the member with the lowest version.
    ///
    /// The result is never below the state's version. An older member cannot apply the log anyway, so it must not
    /// block the others, and neither must a new member that has yet to announce its version.
    pub fn accepted(&self) -> (u32, NodeId) {
        let lowest = self.members.iter().map(|(node, version)| (*version, *node)).min();
        let (version, node) = lowest.unwrap_or((1, NodeId(0)));
        (version.max(self.state), node)
    }
}

/// The applied state that a node acts on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The versions.
    pub versions: Versions,
    /// Entries that this replica has skipped, but whose skip is not in the log yet.
    pub unconfirmed: BTreeSet<Index>,
    /// The latest entry that a later release might not get past, so that a snapshot should cover it.
    pub unreplayable: Index,
    /// The initial state's status.
    pub initial: Initial,
    /// The key-value store's record.
    pub store: StoreRecord,
    /// The quota on the tables' size.
    pub quota: Option<u64>,
    /// The commands that members have announced with their versions.
    pub(crate) described: BTreeMap<NodeId, Bytes>,
    /// The cluster that has last added to the random seed.
    pub(crate) seeded_by: Option<ClusterId>,
}

type Observer = Box<dyn Fn(Index, IdempotencyKey) + Send + Sync>;
type CommandCheck = fn(&[u8]) -> Result<(), String>;

/// The connection between a typed state machine and its node.
pub struct Link {
    type_id: TypeId,
    type_name: &'static str,
    name: &'static str,
    supported: u32,
    /// This release's commands, or nothing if it does not list its methods.
    pub(crate) signatures: Bytes,
    /// This node's ID, and the index after which it announces its release.
    pub(crate) announcer: OnceLock<(NodeId, Index)>,
    /// The state's wall time, while that is well ahead of the voters' clocks.
    pub(crate) stalled_at: Mutex<Option<SystemTime>>,
    command_check: CommandCheck,
    comparisons: ComparisonFeed,
    pub(crate) options: Mutex<Options>,
    pub(crate) status: watch::Sender<Status>,
    /// Whether the replica has applied the switch to [`CHECKED_FORMAT`].
    pub(crate) is_checked: AtomicBool,
    pub(crate) has_runs: AtomicBool,
    pub(crate) knows_store: AtomicBool,
    pub(crate) history: Mutex<History>,
    pub(crate) history_changed: watch::Sender<()>,
    /// The application's initial state, or `None` if it cannot go into the log. Set before the first entry is applied.
    pub(crate) initial_value: OnceLock<Option<Vec<u8>>>,
    pub(crate) observer: OnceLock<Observer>,
    /// Whether a test has enabled snapshot round trips, and the first fault that they found.
    pub(crate) is_rehearsing: AtomicBool,
    pub(crate) fault: OnceLock<String>,
    pub(crate) is_recovering: AtomicBool,
    /// The size of the tables' keys and rows, if the state has tables.
    table_bytes: OnceLock<AtomicU64>,
}

impl Link {
    /// Creates the link for a state machine that supports versions up to `supported`.
    pub fn new<P: Protocol>(supported: u32) -> Arc<Link> {
        // No command would ever start the last migration.
        let migrates_early =
            !P::METHODS.is_empty() && P::METHODS.iter().all(|it| it.is_retired || it.version_max() < supported);
        Arc::new(Link {
            type_id: TypeId::of::<P>(),
            type_name: type_name::<P>(),
            name: P::NAME,
            supported,
            signatures: signatures::encode(P::METHODS),
            announcer: OnceLock::new(),
            stalled_at: Mutex::default(),
            command_check: check_command::<P>,
            comparisons: ComparisonFeed::from_format(CHECKED_FORMAT),
            options: Mutex::new(Options { migrates_early, ..Options::default() }),
            status: watch::Sender::default(),
            is_checked: AtomicBool::new(false),
            has_runs: AtomicBool::new(false),
            knows_store: AtomicBool::new(false),
            history: Mutex::default(),
            history_changed: watch::Sender::default(),
            initial_value: OnceLock::new(),
            observer: OnceLock::new(),
            is_rehearsing: AtomicBool::new(false),
            fault: OnceLock::new(),
            is_recovering: AtomicBool::new(false),
            table_bytes: OnceLock::new(),
        })
    }

    /// Returns a state machine's link, if it is a typed state machine.
    pub fn of(machine: &mut dyn StateMachine) -> Option<Arc<Link>> {
        machine.link()
    }

    /// Returns whether the state machine has this type.
    pub fn is<P: Protocol>(&self) -> bool {
        self.type_id == TypeId::of::<P>()
    }

    /// Returns whether both state machines run the same code, and so serialize equal states alike.
    pub fn is_same_release(&self, other: &Link) -> bool {
        self.type_id == other.type_id
    }

    /// Returns the state machine's type name.
    pub fn type_name(&self) -> &'static str {
        self.type_name
    }

    /// Returns the name that the state machine gives itself, if any.
    pub fn name(&self) -> Option<&'static str> {
        Some(self.name).filter(|name| !name.is_empty())
    }

    /// Returns whether the state machine needs the [context](Link::has_context), because it lists methods or has
    /// tables.
    pub fn needs_context(&self) -> bool {
        !self.signatures.is_empty() || self.has_tables()
    }

    /// Returns whether the state is in tables.
    pub fn has_tables(&self) -> bool {
        self.table_bytes.get().is_some()
    }

    /// Returns the total size of the tables' keys and rows, if the state has tables.
    pub fn table_bytes(&self) -> Option<u64> {
        Some(self.table_bytes.get()?.load(Ordering::Relaxed))
    }

    pub(crate) fn publish_table_bytes(&self, bytes: u64) {
        self.table_bytes.get_or_init(AtomicU64::default).store(bytes, Ordering::Relaxed);
    }

    /// Returns the highest version that this code supports.
    pub fn supported(&self) -> u32 {
        self.supported
    }

    /// Returns the node's options.
    pub fn options(&self) -> Options {
        self.options.lock().clone()
    }

    /// Returns the check for bytes that do not come from a typed handle.
    pub fn command_check(&self) -> CommandCheck {
        self.command_check
    }

    /// Returns the feed through which the replica takes part in replica comparisons.
    pub fn comparisons(&self) -> &ComparisonFeed {
        &self.comparisons
    }

    /// Returns the encoding for new commands. It follows the applied entries, so it is valid for every later one.
    #[inline]
    pub fn encoding(&self) -> Encoding {
        if self.is_checked.load(Ordering::Relaxed) { Encoding::Lossless } else { Encoding::Legacy }
    }

    /// Returns whether the replica has applied the switch to a cluster format with runs.
    #[inline]
    pub fn has_runs(&self) -> bool {
        self.has_runs.load(Ordering::Relaxed)
    }

    /// Returns whether the replica has applied the switch to a cluster format with callers, wall time and a seed.
    pub fn has_context(&self) -> bool {
        self.has_runs()
    }

    /// Returns whether the replica has ever applied the creation of the key-value store. Unlike its status, this does
    /// not roll back while it is rebuilt, so the node does not forget that the cluster may have users.
    pub fn knows_store(&self) -> bool {
        self.knows_store.load(Ordering::Relaxed)
    }

    /// Returns whether `cluster` has yet to add to the random seed.
    pub fn is_seed_due(&self, cluster: ClusterId) -> bool {
        self.has_context() && self.status.borrow().seeded_by != Some(cluster)
    }

    /// Returns the time at which the state's wall time stands still, because the voters' clocks were set back.
    pub fn stalled_at(&self) -> Option<SystemTime> {
        *self.stalled_at.lock()
    }

    /// Returns whether the state has reached a version, so that the group accepts it from now on.
    #[inline]
    pub fn has_reached(&self, version: u32) -> bool {
        version <= 1 || version <= self.status.borrow().versions.state
    }

    /// Returns a channel that changes with the replica's status.
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.subscribe()
    }

    /// Returns the entry that `node` has to propose, if any: a skip, its version, or an early migration.
    pub fn chore(&self, node: NodeId) -> Option<Command<'_>> {
        let migrates_early = self.options.lock().migrates_early;
        let announcement = self.announcement(node);
        let (Status { versions, unconfirmed, initial, .. }, supported) = (&*self.status.borrow(), self.supported);
        let is_checked = self.encoding() == Encoding::Lossless;
        if let Some(index) = unconfirmed.first().filter(|_| is_checked) {
            Some(Command::Skip(*index))
        } else if announcement.is_some() {
            announcement
        } else {
            let target = if initial.is_new { versions.accepted().0.min(supported) } else { supported };
            let is_due = (migrates_early || initial.is_new) && is_checked && versions.state < target;
            (is_due && versions.accepted().0 >= target).then_some(Command::Migrate(target))
        }
    }

    /// Returns the entry that records `node`'s version and commands, unless the log already has them.
    pub fn announcement(&self, node: NodeId) -> Option<Command<'_>> {
        let status = self.status.borrow();
        let signatures = if self.has_context() { &self.signatures[..] } else { &[] };
        let recorded = *status.versions.members.get(&node)?;
        let described = status.described.get(&node).map_or(&[][..], |described| described);
        if recorded == self.supported && described == signatures {
            None
        } else if signatures.is_empty() || recorded > self.supported {
            // A downgrade cannot wait for the replay, which the commands have to.
            Some(Command::Announce(node, self.supported))
        } else {
            Some(Command::Describe(node, self.supported, signatures))
        }
    }

    /// Declares that the replica has caught up to `applied`, so that it stops if the group then rejects its
    /// announcement. An earlier rejection must not stop a replay, because the other members may have changed since.
    pub fn set_announcing(&self, node: NodeId, applied: Index) {
        self.announcer.get_or_init(|| (node, applied));
    }

    /// Returns the initial state's status.
    pub fn initial(&self) -> Initial {
        self.status.borrow().initial.clone()
    }

    /// Returns the entry that records the initial state, if one is due.
    pub fn initial_entry(&self) -> Option<Bytes> {
        self.initial().entry(self.initial_value()?)
    }

    /// Returns whether the application's initial state is known not to fit into the log.
    pub fn is_initial_oversized(&self) -> bool {
        self.initial_value.get().is_some_and(Option::is_none)
    }

    pub(crate) fn initial_value(&self) -> Option<&[u8]> {
        self.initial_value.get()?.as_deref()
    }

    /// Returns a channel that changes when there may be new [changes](Link::changes).
    pub fn history_changed(&self) -> watch::Receiver<()> {
        self.history_changed.subscribe()
    }

    /// Returns the next changes from index `from` on.
    ///
    /// # Errors
    /// Fails with the first available index.
    pub fn changes(&self, from: Index) -> Result<Vec<RawChange>, Index> {
        // The status is published first, so under this lock it covers every change.
        let history = self.history.lock();
        history.read(from, self.status.borrow().unconfirmed.first().copied().unwrap_or(Index::MAX))
    }

    /// Declares that this replica is about to become a new cluster. No other state matters then, so it may keep an
    /// entry that the old cluster has skipped.
    pub fn set_recovering(&self) {
        self.is_recovering.store(true, Ordering::Relaxed);
    }

    /// Reports each executed command to the simulator's checker. Only the first observer is kept.
    pub fn observe(&self, observer: impl Fn(Index, IdempotencyKey) + Send + Sync + 'static) {
        self.observer.get_or_init(|| Box::new(observer));
    }

    /// Makes an in-memory state round-trip through a snapshot after commands, for testing.
    pub fn set_rehearsing(&self, is_on: bool) {
        self.is_rehearsing.store(is_on, Ordering::Relaxed);
    }

    /// Returns the first fault that such a test has found.
    pub fn fault(&self) -> Option<&str> {
        self.fault.get().map(String::as_str)
    }
}

/// Checks that the bytes are a command that no replica would reject or stop on.
fn check_command<P: Protocol>(bytes: &[u8]) -> Result<(), String> {
    match Command::decode(bytes) {
        Some(Command::Apply { encoding, payload, .. }) => encoding.decode::<P::Command>(payload).map(drop),
        Some(Command::Open(_) | Command::Touch(_)) => Ok(()),
        _ => Err(format!("not a command for {}; propose it through Node::typed", type_name::<P>())),
    }
}

//! A store whose log can hang and fail, and nodes that use it.
#![allow(dead_code, reason = "each test uses some of the helpers")]

pub(crate) mod warnings;

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle_core::{GroupId, Index, LogRead};
use coracle_node::{BootstrapMode, Group, NodeEvent, NodeOptions, Observation, Observer, StartError, StartOptions};
use coracle_storage::{
    Closable, DiskMeasurement, Durability, Identity, InMemory, KvStore, LogBatch, LogStore, Machine, RecoveredLog,
    RemoteStore, RequiredFiles, Result, SnapshotStore, StorageError, Store, StoreRoles, Volume,
};
use coracle_storage_memory::MemoryStore;
use coracle_transport::Address;
use coracle_transport_memory::MemoryNetwork;

/// Longer than any test needs on a busy machine.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Works,
    /// Writes to the log hang.
    Hangs,
    /// Writes to the log and its recovery hang.
    HangsWhole,
    Fails,
}

/// Behaviour of a disk, and counters of its writes.
pub(crate) struct Disk {
    mode: Mutex<Mode>,
    changed: Condvar,
    pub(crate) writes: AtomicUsize,
    /// Largest number of groups in one write.
    pub(crate) groups_written_max: AtomicUsize,
    /// Number of calls that are in progress.
    pub(crate) hanging: AtomicUsize,
    /// Whether closing the store ends the calls that hang, as with a storage server that does not respond.
    pub(crate) can_be_closed: AtomicBool,
    /// Whether another process may have taken over the store.
    pub(crate) is_taken_over: AtomicBool,
}

impl Disk {
    pub(crate) fn set(&self, mode: Mode) {
        *self.mode.lock().unwrap() = mode;
        self.changed.notify_all();
    }

    /// Waits while the disk is in one of `modes`.
    fn wait(&self, modes: &[Mode]) -> Result<()> {
        self.hanging.fetch_add(1, Ordering::SeqCst);
        let mode = self.mode.lock().unwrap();
        let mode = self.changed.wait_while(mode, |mode| modes.contains(mode)).unwrap();
        self.hanging.fetch_sub(1, Ordering::SeqCst);
        match *mode {
            Mode::Fails => Err(StorageError::io("sync the log", std::io::Error::other("the disk is gone"))),
            _ => Ok(()),
        }
    }
}

/// A store in memory whose log may block, so that the node uses threads for all storage work.
#[derive(Clone)]
pub(crate) struct DiskStore {
    pub(crate) memory: MemoryStore,
    pub(crate) disk: Arc<Disk>,
    pub(crate) has_volume: bool,
}

impl DiskStore {
    pub(crate) fn new() -> DiskStore {
        let disk = Disk {
            mode: Mutex::new(Mode::Works),
            changed: Condvar::new(),
            writes: AtomicUsize::new(0),
            groups_written_max: AtomicUsize::new(0),
            hanging: AtomicUsize::new(0),
            can_be_closed: AtomicBool::new(false),
            is_taken_over: AtomicBool::new(false),
        };
        DiskStore { memory: MemoryStore::new(), disk: Arc::new(disk), has_volume: false }
    }
}

impl Store for DiskStore {
    fn engine(&self) -> &'static str {
        "memory"
    }

    fn durability(&self) -> Durability {
        Durability::Volatile
    }

    fn set_cluster(&self, group: GroupId, cluster: coracle_core::ClusterId) -> Result<()> {
        self.memory.set_cluster(group, cluster)
    }

    fn identity(&self) -> Result<Option<Identity>> {
        self.memory.identity()
    }

    fn set_identity(&self, identity: &Identity) -> Result<()> {
        self.memory.set_identity(identity)
    }

    fn log(&self) -> Arc<dyn LogStore> {
        Arc::new(DiskLog { log: self.memory.log(), disk: self.disk.clone() })
    }

    fn snapshots(&self, group: GroupId) -> Result<Arc<dyn SnapshotStore>> {
        self.memory.snapshots(group)
    }

    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        self.memory.kv(group)
    }

    fn roles(&self) -> StoreRoles<'_> {
        let mut roles = self.memory.roles();
        roles.volume = self.has_volume.then_some(self);
        roles.remote = Some(self);
        roles.closable = Some(self);
        roles
    }
}

impl Volume for DiskStore {
    fn directory(&self) -> &std::path::Path {
        env!("CARGO_TARGET_TMPDIR").as_ref()
    }

    fn measure(&self) -> Result<DiskMeasurement> {
        let mut disk = DiskMeasurement::default();
        disk.size = 1 << 30;
        Ok(disk)
    }

    fn set_reserve(&self, _: u64) {}

    fn required_files(&self) -> Option<RequiredFiles> {
        None
    }
}

impl Closable for DiskStore {
    fn close(&self) {
        if self.disk.can_be_closed.load(Ordering::SeqCst) {
            self.disk.set(Mode::Fails);
        }
    }
}

impl RemoteStore for DiskStore {
    fn may_answer(&self) -> bool {
        !self.disk.is_taken_over.load(Ordering::SeqCst)
    }

    fn durability_doubt(&self) -> Option<&'static str> {
        None
    }

    fn has_begun_snapshot(&self, _: GroupId) -> Result<bool> {
        Ok(false)
    }
}

struct DiskLog {
    log: Arc<dyn LogStore>,
    disk: Arc<Disk>,
}

impl LogStore for DiskLog {
    fn recover(&self, group: GroupId, tail_bytes_max: usize) -> Result<RecoveredLog> {
        self.disk.wait(&[Mode::HangsWhole])?;
        self.log.recover(group, tail_bytes_max)
    }

    fn write(&self, batches: &[LogBatch]) -> Result<()> {
        self.disk.wait(&[Mode::Hangs, Mode::HangsWhole])?;
        self.disk.writes.fetch_add(1, Ordering::SeqCst);
        let groups: BTreeSet<GroupId> = batches.iter().map(|batch| batch.group).collect();
        self.disk.groups_written_max.fetch_max(groups.len(), Ordering::SeqCst);
        self.log.write(batches)
    }

    fn read(&self, group: GroupId, from: Index, to: Index, bytes_max: usize) -> Result<LogRead> {
        self.log.read(group, from, to, bytes_max)
    }
}

/// State machine that counts its commands. The command `panic` makes it panic.
#[derive(Default)]
pub(crate) struct Count(u64);

impl Machine for Count {
    fn apply(&mut self, command: &[u8]) -> Bytes {
        assert!(command != b"panic", "panic of the test");
        self.0 += 1;
        self.save()
    }

    fn query(&self, _: &[u8]) -> Bytes {
        self.save()
    }

    fn save(&self) -> Bytes {
        self.0.to_string().into()
    }

    fn load(&mut self, state: &[u8]) -> std::result::Result<(), String> {
        self.0 = std::str::from_utf8(state).ok().and_then(|text| text.parse().ok()).ok_or("not a number")?;
        Ok(())
    }
}

/// Returns the options of the node at `/memory/AT` in a cluster of `of` nodes.
pub(crate) fn options(at: u64, of: u64) -> NodeOptions {
    let mut options = NodeOptions::new("test", vec![Address::memory(at)]);
    options.founding = BootstrapMode::Peers((1..=of).map(Address::memory).collect());
    options.replica.raft.heartbeat_interval = Duration::from_millis(50);
    options.replica.raft.election_timeout_min = Duration::from_millis(300);
    options.replica.raft.election_timeout_max = Duration::from_millis(600);
    // Otherwise, a leader would step down if a busy machine delays a test that holds its disk (C18).
    options.replica.raft.disk_write_max = DEADLINE;
    options
}

pub(crate) async fn start<S: Store + 'static>(
    network: &MemoryNetwork,
    store: &Arc<S>,
    options: NodeOptions,
) -> std::result::Result<Group, StartError> {
    // Some tests pause the clock after the start, and it would jump while a worker thread answers.
    let machine = Box::new(InMemory::new(Count::default()).inline());
    let starting =
        Group::start(options, StartOptions::default(), store.clone(), Arc::new(network.transport()), machine);
    tokio::time::timeout(DEADLINE, starting).await.expect("the start ends in time")
}

/// Bootstraps a cluster of nodes at `/memory/1` and so on, one on each store.
pub(crate) async fn cluster<S: Store + 'static>(network: &MemoryNetwork, stores: &[Arc<S>]) -> Vec<Group> {
    cluster_with(network, stores, |_| {}).await
}

/// Bootstraps a cluster as [`cluster`] does, with changed options.
pub(crate) async fn cluster_with<S: Store + 'static>(
    network: &MemoryNetwork,
    stores: &[Arc<S>],
    configure: fn(&mut NodeOptions),
) -> Vec<Group> {
    let of = stores.len() as u64;
    let starting: Vec<_> = stores
        .iter()
        .zip(1..)
        .map(|(store, at)| {
            let (network, store) = (network.clone(), store.clone());
            let mut options = options(at, of);
            configure(&mut options);
            tokio::spawn(async move { start(&network, &store, options).await })
        })
        .collect();
    let mut nodes = Vec::new();
    for node in starting {
        nodes.push(node.await.unwrap().unwrap());
    }
    nodes
}

pub(crate) fn stores(count: usize) -> Vec<Arc<DiskStore>> {
    (0..count).map(|_| Arc::new(DiskStore::new())).collect()
}

/// Waits for an event that `is_wanted` accepts.
pub(crate) async fn wait_for_event(observer: &mut Observer, what: &str, is_wanted: impl Fn(&NodeEvent) -> bool) {
    let found = async { while !observer.next().await.expect(what).event().is_some_and(&is_wanted) {} };
    tokio::time::timeout(DEADLINE, found).await.expect(what);
}

/// Returns the observations that have been published so far.
pub(crate) async fn published(observer: &mut Observer) -> Vec<Observation> {
    let mut published = Vec::new();
    while let Ok(Some(observation)) = tokio::time::timeout(Duration::ZERO, observer.next()).await {
        published.push(observation);
    }
    published
}

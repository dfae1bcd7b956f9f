//! Disk space: data size, quota, disk reserve and defragmentation.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    thread,
    time::Duration,
};

use coracle_core::{GroupId, RejectReason};
use coracle_level::{
    Error, ReadAt, Result,
    internal::SizeFeed,
    machine::DataSize,
    store::KvExt,
    wire::{decode_administered, encode_quota, may_grow, uses_margin},
};
use coracle_node::{DiskReserve, RequestError, StartOptions};
use coracle_storage::{
    StorageError, Store, files,
    internal::{DiskMeasurement, DiskPolicy, DiskRoom, DisposableState, STORAGE_FAILED, panics},
};
use coracle_typed::wire::Command;
use parking_lot::Mutex;

use crate::{
    Metric, Node,
    machine::{Machine, MachineChanges},
};

/// Time for a store to delete obsolete files in the background, before a directory is measured.
const SETTLE_TIME: Duration = Duration::from_millis(200);

/// Space on the volume that holds a node's data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskUsage {
    /// Free space in bytes.
    pub free_bytes: u64,
    /// Space that the node keeps free for elections, deletes and compaction; 0 if the reserve is disabled.
    pub reserve_bytes: u64,
    /// Free space beyond the reserve and any unflushed data. Unless a majority of the voters has some, writes that add
    /// data fail with [`Error::LowSpace`].
    pub room_bytes: u64,
    /// Size of the key-value data of all groups.
    state_bytes: u64,
}

/// The data directory's size before and after [`Node::defragment`]. Both are 0 if the node has no directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Defragmented {
    /// Size before the call, in bytes.
    pub before_bytes: u64,
    /// Size after the call, in bytes.
    pub after_bytes: u64,
}

/// The latest measurement of a store and its volume, with its round. All groups share it, because measuring a store
/// takes time in proportion to their number.
#[derive(Default)]
pub(crate) struct Volume {
    latest: Mutex<Option<(u64, Reading)>>,
    groups: Mutex<BTreeSet<GroupId>>,
}

#[derive(Clone, Copy)]
struct Reading {
    unflushed: u64,
    reusable: u64,
    state: u64,
    disk: files::DiskSpace,
}

impl Volume {
    fn read(&self, round: u64, store: &dyn Store) -> Option<Reading> {
        let mut latest = self.latest.lock();
        if latest.is_none_or(|(last, _)| last != round) {
            // Read before the free space: a flush in between then counts twice, instead of not at all.
            let unflushed = store.unflushed_bytes();
            let reusable = store.reusable_bytes();
            // Some network and user-space file systems report no size.
            let disk = files::disk_space(store.directory()?).ok().filter(|disk| disk.size_bytes > 0)?;
            *latest = Some((round, Reading { unflushed, reusable, state: store.state_bytes(), disk }));
        }
        latest.map(|(_, reading)| reading)
    }
}

/// Access to a node's disk. It does not keep the store open.
pub(crate) struct Space {
    store: Weak<dyn Store>,
    pub(crate) directory: Option<PathBuf>,
    volume: Arc<Volume>,
    group: GroupId,
    /// `None` for a custom state machine.
    size: Option<SizeFeed>,
    /// Whether the state is only in memory, so that compacting the log needs space for a snapshot.
    needs_snapshot: bool,
    /// Whether the state can be given up for a snapshot (C35).
    can_give_up: bool,
    /// The configured reserve, or `None` for the default.
    reserve_bytes: Option<u64>,
    latest: Mutex<Option<DiskUsage>>,
    defragmenting: Arc<tokio::sync::Mutex<()>>,
}

impl Space {
    /// Creates a `Space`, and adds the disk reserve to `start`. An untyped state machine has no reserve, because its
    /// commands cannot be classified.
    pub(crate) fn new(
        store: &Arc<dyn Store>,
        volume: Arc<Volume>,
        group: GroupId,
        machine: &Machine,
        reserve_bytes: Option<u64>,
        start: &mut StartOptions,
    ) -> Arc<Space> {
        volume.groups.lock().insert(group);
        let space = Arc::new(Space {
            volume,
            store: Arc::downgrade(store),
            directory: store.directory().map(Path::to_owned),
            group,
            size: machine.size.clone(),
            needs_snapshot: !machine.machine.is_durable(),
            can_give_up: machine.machine.receiver().is_some()
                && machine.machine.capabilities().get::<dyn DisposableState>().is_some(),
            reserve_bytes,
            latest: Mutex::default(),
            defragmenting: Arc::default(),
        });
        let is_typed = matches!(machine.changes, MachineChanges::Typed(_));
        if (space.size.is_some() || is_typed) && space.directory.is_some() {
            // A store derives the default itself, because it follows the volume's size.
            if let Some(bytes) = reserve_bytes {
                store.set_reserve(bytes);
            }
            let space = space.clone();
            let measure = move |round, snapshot_estimate| space.measure(round, snapshot_estimate);
            start.disk_reserve = Some(match is_typed {
                true => DiskReserve::with_margin(measure, is_typed_command, is_session_command),
                false => DiskReserve::with_margin(measure, may_grow, uses_margin),
            });
        }
        space
    }

    pub(crate) fn usage(&self) -> Option<DiskUsage> {
        *self.latest.lock()
    }

    fn data_size(&self) -> Option<DataSize> {
        self.size.as_ref()?.get()
    }

    /// Measures the disk, and logs when the node reaches its reserve or recovers. May wait for the device.
    fn measure(&self, round: u64, snapshot_estimate: u64) -> Option<DiskRoom> {
        let store = self.store.upgrade()?;
        let Reading { unflushed, reusable, state: state_bytes, disk } = self.volume.read(round, &*store)?;
        let snapshot = self.data_size().filter(|_| self.needs_snapshot).map_or(snapshot_estimate, |size| size.bytes);
        let free_bytes = disk.free_bytes;
        let reserve_bytes = self.reserve_bytes.unwrap_or(files::default_reserve(disk.size_bytes));
        let measured = DiskMeasurement { free: free_bytes, unflushed, snapshot, reusable };
        let room = DiskPolicy { reserve_bytes }.room(measured, self.can_give_up);
        let usage = DiskUsage { free_bytes, reserve_bytes, room_bytes: room.bytes, state_bytes };
        let last = self.latest.lock().replace(usage);
        match (last.is_some_and(|last| last.is_low()), usage.is_low()) {
            (false, true) => tracing::warn!(
                free_bytes,
                reserve_bytes,
                "reached the disk reserve; writes that add data will be rejected unless a majority has room"
            ),
            (true, false) => tracing::info!(free_bytes, reserve_bytes, "free disk space is above the reserve again"),
            _ => {}
        }
        (reserve_bytes > 0).then_some(room)
    }

    fn directory_bytes(&self) -> u64 {
        self.directory.as_deref().map_or(0, files::directory_bytes)
    }

    /// Shrinks the key-value data, and returns the directory's new size.
    fn defragment(&self) -> Result<u64> {
        if self.size.is_some() {
            let kv = self.store.upgrade().ok_or(Error::Closed)?.kv(self.group);
            kv.and_then(|kv| panics::redact(|| kv.defragment())).map_err(|error| {
                tracing::error!(%error, "cannot defragment");
                let cause = match error {
                    StorageError::Full { .. } => error.to_string(),
                    _ => STORAGE_FAILED.to_owned(),
                };
                Error::Unavailable(format!("cannot defragment: {cause}"))
            })?;
        }
        thread::sleep(SETTLE_TIME);
        Ok(self.directory_bytes())
    }
}

/// Returns whether an entry calls the application. Nothing tells which of its commands would shrink the state.
fn is_typed_command(entry: &[u8]) -> bool {
    matches!(Command::decode(entry), Some(Command::Apply { .. }))
}

fn is_session_command(entry: &[u8]) -> bool {
    matches!(Command::decode(entry), Some(Command::Open(_) | Command::Touch(_)))
}

impl DiskUsage {
    /// Returns whether the node is down to its reserve.
    pub fn is_low(&self) -> bool {
        self.reserve_bytes > 0 && self.room_bytes == 0
    }
}

impl Node {
    /// Returns the node's data directory, or `None` if its store has none.
    pub fn data_dir(&self) -> Option<&Path> {
        self.parts.space.directory.as_deref()
    }

    /// Returns this node's data size and the quota. Returns `None` before cluster format 9, or with a custom state
    /// machine.
    pub fn data_size(&self) -> Option<DataSize> {
        self.key_value_node().parts.space.data_size()
    }

    /// Returns the latest disk measurement, taken about once a second. Returns `None` unless the node keeps a key-value
    /// store or a typed state machine's log in a directory.
    pub fn disk_usage(&self) -> Option<DiskUsage> {
        let groups = [self, self.key_value_node()];
        groups.into_iter().filter_map(|group| group.parts.space.usage()).min_by_key(|usage| usage.room_bytes)
    }

    /// Estimates the space that would be left after this node had replaced damaged data with a peer's snapshot. The
    /// result is negative if the snapshot would not fit. Returns `None` without data on disk, or without another voter.
    pub fn repair_room(&self) -> Option<i64> {
        let space = &self.key_value_node().parts.space;
        let DiskUsage { free_bytes, reserve_bytes, state_bytes, .. } =
            space.usage().filter(|it| space.size.is_some() && it.state_bytes > 0)?;
        let status = self.group().raft_status();
        let others = status.membership.voters().filter(|id| *id != status.id).count();
        let may_give_up =
            status.membership.has_majority_without(status.id) && self.parts.space.volume.groups.lock().len() == 1;
        let needed = DiskPolicy { reserve_bytes }.margin_threshold()
            + state_bytes / 16
            + if may_give_up { 0 } else { state_bytes };
        let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        (others > 0).then(|| signed(free_bytes) - signed(needed))
    }

    /// Returns how much disk space this node lacks for the snapshot that it needs, if that keeps it from catching up.
    pub fn snapshot_shortage(&self) -> Option<u64> {
        Some(self.key_value_node().parts.comparisons.as_ref()?.shortage()?.missing_bytes)
    }

    /// Sets or removes the cluster-wide quota on the total size of all keys and values. Works on any node.
    ///
    /// A write that would grow the data beyond the quota fails with [`Error::QuotaExceeded`]. A quota below the current
    /// size deletes nothing.
    ///
    /// # Errors
    /// Returns [`Error::Unsupported`] before cluster format 9, or with a custom state machine. Otherwise fails like a
    /// write.
    pub async fn set_quota(&self, bytes: Option<u64>) -> Result<()> {
        let unsupported = |why: &str| Error::Unsupported(format!("a quota needs {why}"));
        let store = self.key_value_node();
        let kv = store.parts.local.as_ref().ok_or_else(|| unsupported("the key-value store"))?;
        // A linearizable read waits until this node has applied a format switch that is already committed.
        kv.get_many(ReadAt::Linearizable, Vec::new()).await?;
        while self.data_size().is_none() {
            kv.wait_for_switch(unsupported("cluster format 9, which starts once all members support it")).await?;
        }
        decode_administered(&kv.written(store.propose(encode_quota(bytes)).await)?)
    }

    /// Compacts the log and returns this node's unused space to the file system. The node keeps serving requests, and
    /// no leader is needed.
    ///
    /// This can take minutes. Nodes also do it automatically after large deletes.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if another call is still running, or if the store fails, for example because the
    /// disk is full.
    pub async fn defragment(&self) -> Result<Defragmented> {
        let running = self.parts.space.defragmenting.clone().try_lock_owned();
        let running = running.map_err(|_| Error::Unavailable("the node is already defragmenting".to_owned()))?;
        let space = self.parts.space.clone();
        let before_bytes = blocking(move || Ok(space.directory_bytes())).await?;
        // The log may be impossible to compact, for example without space for a snapshot. The data can shrink anyway.
        for group in [self].into_iter().chain(self.running_store()) {
            if let Err(RequestError::Rejected(RejectReason::Stopped)) = group.group().shrink_log().await {
                return Err(Error::Closed);
            }
        }
        let space = self.key_value_node().parts.space.clone();
        let after_bytes = blocking(move || {
            let _running = running;
            space.defragment()
        });
        Ok(Defragmented { before_bytes, after_bytes: after_bytes.await? })
    }

    /// Returns the gauges for the data size and the disk reserve, as far as they apply to this node.
    pub(crate) fn space_metrics(&self) -> impl Iterator<Item = Metric> {
        let data = self.data_size();
        let disk = self.disk_usage();
        [
            ("coracle_data_bytes", "Total size of all keys and values.", data.map(|data| data.bytes)),
            ("coracle_keys", "Number of keys.", data.and_then(|data| data.keys)),
            ("coracle_leases", "Number of leases.", data.map(|data| data.leases)),
            ("coracle_quota_bytes", "Data size quota.", data.and_then(|data| data.quota)),
            ("coracle_disk_reserve_bytes", "Disk space that the node keeps free.", disk.map(|disk| disk.reserve_bytes)),
            (
                "coracle_disk_room_bytes",
                "Free space beyond the reserve and unflushed data.",
                disk.map(|disk| disk.room_bytes),
            ),
            (
                "coracle_snapshot_shortage_bytes",
                "Disk space that the node lacks for the snapshot that it needs.",
                disk.map(|_| self.snapshot_shortage().unwrap_or(0)),
            ),
        ]
        .into_iter()
        .filter_map(|(name, help, value)| Some(Metric::gauge(name, help, value? as f64)))
        .chain(disk.map(|disk| self.repair_room().map_or(disk.free_bytes as f64, |bytes| bytes as f64)).map(
            |bytes| {
                Metric::gauge("coracle_repair_room_bytes", "Free space that a repair from a peer would leave.", bytes)
            },
        ))
    }
}

async fn blocking(work: impl FnOnce() -> Result<u64> + Send + 'static) -> Result<u64> {
    tokio::task::spawn_blocking(work).await.unwrap_or(Err(Error::Closed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c30_groups_share_one_measurement_per_round() {
        let dir = tempfile::tempdir().unwrap();
        let store = crate::open_store(&format!("file:{}", dir.path().display()).parse().unwrap()).unwrap();
        let volume = Volume::default();
        let kv = store.kv(GroupId(1)).unwrap();
        let unflushed = |round| volume.read(round, &*store).unwrap().unflushed;
        let before = unflushed(0);
        kv.write(vec![coracle_storage::KvOp::Put("a".into(), "b".into())], coracle_core::Index(1)).unwrap();
        assert_eq!(unflushed(0), before);
        assert!(unflushed(1) > before);
    }

    #[test]
    fn default_reserve_scales_with_the_volume() {
        let reserves = [48, 96, 600, 10_240, 1 << 20].map(|mib: u64| files::default_reserve(mib << 20) >> 20);
        assert_eq!(reserves, [16, 32, 32, 512, 1024]);
    }
}

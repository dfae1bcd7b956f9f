//! Disk space: data size, quota, disk reserve and defragmentation.

pub(crate) mod relief;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    thread,
    time::Duration,
};

use coracle_core::{GroupId, RejectReason};
use coracle_level::{
    Error, Result,
    machine::{
        DataSize,
        internal::{ComparisonFeed, SizeFeed},
        wire::{decode_administered, encode_quota, growth},
    },
};
use coracle_node::{DiskReserve, DiskUsage, RequestError, StartOptions, internal::propose_unchecked};
use coracle_storage::{
    Growth, StorageError, Store, files,
    internal::{DiskPolicy, STORAGE_FAILED, panics},
};
use coracle_typed::wire::{Command, split_no_growth};
use parking_lot::Mutex;

use crate::{
    Metric, Node,
    machine::{Machine, MachineChanges},
};

/// Time for a store to delete obsolete files in the background, before a directory is measured.
const SETTLE_TIME: Duration = Duration::from_millis(200);

/// The data directory's size before and after [`Node::defragment`]. Both are 0 if the node has no directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Defragmented {
    /// Size before the call, in bytes.
    pub before_bytes: u64,
    /// Size after the call, in bytes.
    pub after_bytes: u64,
}

/// The groups that share a store.
#[derive(Default)]
pub(crate) struct SharedVolume {
    groups: Mutex<BTreeSet<GroupId>>,
}

/// Access to a node's disk. It does not keep the store open.
pub(crate) struct Space {
    store: Weak<dyn Store>,
    pub(crate) directory: Option<PathBuf>,
    volume: Arc<SharedVolume>,
    group: GroupId,
    /// `None` for a custom state machine.
    size: Option<SizeFeed>,
    pub(crate) table_engine: Option<ComparisonFeed>,
    defragmenting: Arc<tokio::sync::Mutex<()>>,
}

impl Space {
    /// Creates a `Space`, and adds the disk reserve to `start`. An untyped state machine has no reserve, because its
    /// commands cannot be classified.
    pub(crate) fn new(
        store: &Arc<dyn Store>,
        volume: Arc<SharedVolume>,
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
            table_engine: machine.table_engine.clone(),
            defragmenting: Arc::default(),
        });
        let classify = match machine.changes {
            MachineChanges::KeyValue(_) => growth,
            MachineChanges::Typed(_) => typed_growth,
            MachineChanges::Custom => return space,
        };
        if let Some(volume) = store.roles().volume {
            // A store derives the default itself, because it follows the volume's size.
            if let Some(bytes) = reserve_bytes {
                volume.set_reserve(bytes);
            }
            start.disk_reserve = Some(DiskReserve::new(reserve_bytes, classify));
        }
        space
    }

    fn data_size(&self) -> Option<DataSize> {
        self.size.as_ref()?.get()
    }

    /// Returns whether the group keeps keys or tables in the store.
    fn has_rows(&self) -> bool {
        self.size.is_some() || self.table_engine.is_some()
    }

    fn directory_bytes(&self) -> u64 {
        self.directory.as_deref().map_or(0, files::directory_bytes)
    }

    /// Shrinks the group's keys or tables.
    fn defragment(&self) -> Result<()> {
        if self.has_rows() {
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
        Ok(())
    }
}

/// Nothing tells which of an application's commands would shrink its state, unless the entry forbids growth.
fn typed_growth(entry: &[u8]) -> Growth {
    match Command::decode(entry) {
        Some(_) if split_no_growth(entry).0 => Growth::Small,
        Some(Command::Apply { .. } | Command::Run { .. }) => Growth::Any,
        Some(Command::Open(_) | Command::Touch(_)) => Growth::Small,
        _ => Growth::None,
    }
}

impl Node {
    /// Returns the node's data directory, or `None` if its store has none.
    pub fn data_dir(&self) -> Option<&Path> {
        self.parts.space.directory.as_deref()
    }

    /// Returns this node's data size and the quota: those of the tables, or else those of the key-value store. Returns
    /// `None` without either, and while old data is being upgraded.
    pub fn data_size(&self) -> Option<DataSize> {
        let Some((link, bytes)) = self.typed_link().and_then(|link| link.table_bytes().map(|bytes| (link, bytes)))
        else {
            return self.key_value_node().parts.space.data_size();
        };
        let mut size = DataSize::default();
        size.bytes = bytes;
        size.quota = link.status().borrow().quota;
        size.is_full = size.quota.is_some_and(|quota| bytes >= quota);
        Some(size)
    }

    /// Returns the latest disk measurement, taken about once a second. Returns `None` unless the node keeps a key-value
    /// store or a typed state machine's log in a directory.
    pub fn disk_usage(&self) -> Option<DiskUsage> {
        let groups = [self, self.key_value_node()];
        groups.into_iter().filter_map(|group| group.group().disk_usage()).min_by_key(|usage| usage.room_bytes)
    }

    /// Estimates the space that would be left after this node had replaced damaged data with a peer's snapshot. The
    /// result is negative if the snapshot would not fit. Returns `None` without data on disk, or without another voter.
    pub fn repair_room(&self) -> Option<i64> {
        let groups = [self, self.key_value_node()].into_iter().filter(|node| node.parts.space.has_rows());
        let usages = groups.filter_map(|node| node.group().disk_usage());
        let DiskUsage { free_bytes, reserve_bytes, state_bytes, .. } =
            usages.max_by_key(|it| it.state_bytes).filter(|it| it.state_bytes > 0)?;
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
        let feeds = [&self.parts.space.table_engine, &self.key_value_node().parts.comparisons];
        feeds.into_iter().flatten().find_map(|feed| Some(feed.shortage()?.missing_bytes))
    }

    /// Sets or removes the cluster-wide quota on the total size of all keys and values. Works on any node.
    ///
    /// A write that would grow the data beyond the quota fails with [`Error::QuotaExceeded`]. A quota below the current
    /// size deletes nothing. A state machine's tables get this quota too, apart from the store beside them.
    ///
    /// # Errors
    /// Returns [`Error::Unsupported`] without tables or the key-value store. Otherwise fails like a write.
    pub async fn set_quota(&self, bytes: Option<u64>) -> Result<()> {
        let unsupported = || Error::Unsupported("a quota needs tables or the key-value store".to_owned());
        let store = self.key_value_node();
        if self.typed_link().is_some_and(|link| link.has_tables()) {
            let proposed = propose_unchecked(self.group(), Command::Quota(bytes).encode()).await;
            proposed.map_err(|error| match error {
                RequestError::Rejected(reason) => Error::Unavailable(reason.to_string()),
                error => Error::Unknown(error.to_string()),
            })?;
            if store.parts.local.is_none() {
                return Ok(());
            }
        }
        let kv = store.parts.local.as_ref().ok_or_else(unsupported)?;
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
        let own = self.parts.space.clone();
        let store = self.running_store().map(|store| store.parts.space.clone());
        let after_bytes = blocking(move || {
            let _running = running;
            store.map_or(Ok(()), |store| store.defragment())?;
            own.defragment()?;
            thread::sleep(SETTLE_TIME);
            Ok(own.directory_bytes())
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
    use std::num::NonZeroU16;

    use coracle_level::store::{IdempotencyKey, SessionId};
    use coracle_typed::wire::Items;

    use super::*;

    #[test]
    fn c30_run_needs_room_like_a_single_command() {
        let once = IdempotencyKey { session: SessionId(1), sequence: 1, floor: 0 };
        let run = Command::Run { count: NonZeroU16::MIN, once, version: 1, commands: Items(&[0, 0, 0, 1, 7]) };
        assert_eq!(typed_growth(&run.encode()), Growth::Any);
    }
}

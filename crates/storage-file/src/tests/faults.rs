//! Failing disks and full disks.

use std::sync::Arc;

use coracle_core::GroupId;
use coracle_storage::{
    Durability, Identity, KvStore, LogStore, Result, SnapshotStore, StorageError, Store, StoreRoles,
    conformance::{self, Subject},
};
use coracle_storage_memory::MemoryStore;

use super::{Act, GROUPS, Oracle, SEGMENT_BYTES, SimDisk, expect_same, open, states};
use crate::{
    disk::{Disk, ZeroFill},
    log::{FileLog, LogOptions},
};

/// A store whose log is on a disk in memory.
#[derive(Clone)]
struct SimStore {
    log: Arc<FileLog>,
    rest: MemoryStore,
}

impl Store for SimStore {
    fn engine(&self) -> &'static str {
        self.rest.engine()
    }

    fn durability(&self) -> Durability {
        Durability::PowerLoss
    }

    fn identity(&self) -> Result<Option<Identity>> {
        self.rest.identity()
    }

    fn set_identity(&self, identity: &Identity) -> Result<()> {
        self.rest.set_identity(identity)
    }

    fn log(&self) -> Arc<dyn LogStore> {
        self.log.clone()
    }

    fn snapshots(&self, group: GroupId) -> Result<Arc<dyn SnapshotStore>> {
        self.rest.snapshots(group)
    }

    fn kv(&self, group: GroupId) -> Result<Arc<dyn KvStore>> {
        self.rest.kv(group)
    }

    fn roles(&self) -> StoreRoles<'_> {
        StoreRoles::default()
    }
}

struct SimSubject {
    disk: SimDisk,
    store: SimStore,
}

impl SimSubject {
    fn open(disk: SimDisk) -> SimSubject {
        let log = Arc::new(open(&disk).unwrap());
        SimSubject { store: SimStore { log, rest: MemoryStore::new() }, disk }
    }
}

impl Subject for SimSubject {
    fn store(&self) -> Arc<dyn Store> {
        Arc::new(self.store.clone())
    }

    fn reopen(self) -> SimSubject {
        let SimSubject { disk, store } = self;
        drop(store);
        disk.lock().fails_sync = false;
        SimSubject::open(disk)
    }

    fn fail_syncs(&mut self) -> bool {
        self.disk.lock().fails_sync = true;
        true
    }

    fn fill_up(&mut self) -> bool {
        self.disk.lock().space = SEGMENT_BYTES - 1;
        true
    }

    fn make_room(&mut self) {
        self.disk.lock().space = u64::MAX;
    }
}

/// Covers the failures that `tests/integration/conformance.rs` cannot cause on a real disk.
#[test]
fn conforms_with_failing_syncs_and_without_space() {
    let missing = conformance::recovery(|| SimSubject::open(SimDisk::default()));
    assert_eq!(missing, ["damage_entry", "tear_last_write", "open_again"]);
}

#[test]
fn c18_failed_sync_is_never_retried() {
    let disk = SimDisk::default();
    let oracle = Oracle::new();
    let log = open(&disk).unwrap();
    let batch = oracle.batch(GROUPS[0], Act::Append(2, 50));
    log.write(std::slice::from_ref(&batch)).unwrap();
    oracle.log.write(&[batch]).unwrap();
    let batch = oracle.batch(GROUPS[0], Act::Append(2, 50));
    disk.lock().fails_sync = true;
    assert!(matches!(log.write(std::slice::from_ref(&batch)), Err(StorageError::Io { .. })));
    disk.lock().fails_sync = false;
    let (syncs, writes) = disk.counts();
    assert!(matches!(log.write(&[batch]), Err(StorageError::Stopped(_))));
    assert!(matches!(log.recover(GROUPS[0], 0), Err(StorageError::Stopped(_))));
    drop(log);
    assert_eq!(disk.counts(), (syncs, writes));
    // The system may have discarded the pages that it could not write.
    let log = open(&disk.lock().cut(|_| false)).unwrap();
    expect_same(&log, &oracle.state(), "after a failed sync");
}

/// After a failed sync, the system returns data that is not on the disk, and the next process's sync has nothing left
/// to write (H35).
#[test]
fn h35_recovery_rewrites_what_a_failed_sync_left_in_the_cache() {
    let disk = SimDisk::default();
    let oracle = Oracle::new();
    let log = open(&disk).unwrap();
    // The first write also writes the segment's first block.
    log.write(&[oracle.batch(GROUPS[1], Act::Vote)]).unwrap();
    let batch = oracle.batch(GROUPS[0], Act::Append(2, 50));
    disk.lock().fails_sync = true;
    assert!(matches!(log.write(&[batch]), Err(StorageError::Io { .. })));
    disk.lock().fails_sync = false;
    drop(log);
    let disk = disk.lock().kill();
    let log = open(&disk).unwrap();
    let recovered = states(&log).unwrap();
    drop(log);
    expect_same(&open(&disk.lock().cut(|_| false)).unwrap(), &recovered, "after a power cut");
}

#[test]
fn c18_a_failed_write_stops_the_log() {
    let disk = SimDisk::default();
    let oracle = Oracle::new();
    let log = open(&disk).unwrap();
    let batch = oracle.batch(GROUPS[0], Act::Append(2, 50));
    disk.lock().fails_write = true;
    assert!(matches!(log.write(std::slice::from_ref(&batch)), Err(StorageError::Io { .. })));
    disk.lock().fails_write = false;
    assert!(matches!(log.write(&[batch]), Err(StorageError::Stopped(_))));
    drop(log);
    expect_same(&open(&disk).unwrap(), &oracle.state(), "after a failed write");
}

#[test]
fn c18_write_without_space_changes_nothing_and_succeeds_later() {
    let disk = SimDisk::default();
    let oracle = Oracle::new();
    let log = open(&disk).unwrap();
    disk.lock().space = SEGMENT_BYTES - 1;
    let refused = loop {
        let batch = oracle.batch(GROUPS[0], Act::Append(2, 700));
        match log.write(std::slice::from_ref(&batch)) {
            Ok(()) => oracle.log.write(&[batch]).unwrap(),
            Err(StorageError::Full { place, needed }) => {
                assert_eq!((&*place, needed), ("sim/", SEGMENT_BYTES));
                break batch;
            }
            Err(error) => panic!("{error}"),
        }
    };
    let writes = disk.lock().writes;
    assert!(matches!(log.write(std::slice::from_ref(&refused)), Err(StorageError::Full { .. })));
    assert_eq!(disk.lock().writes, writes, "a refused write must not touch the disk");
    expect_same(&log, &oracle.state(), "while the disk is full");
    // A smaller write still fits, and the refused one succeeds once there is space.
    let vote = oracle.batch(GROUPS[1], Act::Vote);
    log.write(std::slice::from_ref(&vote)).unwrap();
    oracle.log.write(&[vote]).unwrap();
    disk.lock().space = u64::MAX;
    log.write(std::slice::from_ref(&refused)).unwrap();
    oracle.log.write(&[refused]).unwrap();
    expect_same(&log, &oracle.state(), "with space again");
    drop(log);
    expect_same(&open(&disk).unwrap(), &oracle.state(), "opened again");
}

/// The remains from a write to a full disk are zeroed before the next write. If that sync fails, the log stops as after
/// any failed sync.
#[test]
fn c18_a_sync_that_fails_after_a_write_without_space_stops_the_log() {
    let disk = SimDisk::default();
    let oracle = Oracle::new();
    let log = open(&disk).unwrap();
    log.write(&[oracle.batch(GROUPS[1], Act::Vote)]).unwrap();
    let batch = oracle.batch(GROUPS[0], Act::Append(2, 50));
    disk.lock().writable = 512;
    assert!(matches!(log.write(std::slice::from_ref(&batch)), Err(StorageError::Full { .. })));
    disk.lock().writable = usize::MAX;
    disk.lock().fails_sync = true;
    assert!(matches!(log.write(std::slice::from_ref(&batch)), Err(StorageError::Io { .. })));
    disk.lock().fails_sync = false;
    assert!(matches!(log.write(&[batch]), Err(StorageError::Stopped(_))));
}

#[test]
fn one_write_of_a_hundred_groups_is_one_sync() {
    let disk = SimDisk::default();
    let options = LogOptions { segment_bytes: 1 << 20, has_thread: false, salt: None };
    let log = FileLog::open(Arc::new(disk.clone()), options, false).unwrap();
    let batches = |first: u64| -> Vec<_> {
        let batch =
            |group| coracle_storage::LogBatch::append(coracle_core::GroupId(group), vec![super::run(first, 1, 1, 99)]);
        (0..100).map(batch).collect()
    };
    log.write(&batches(1)).unwrap();
    let (syncs, writes) = disk.counts();
    log.write(&batches(2)).unwrap();
    // One write for the block, one for the mark.
    assert_eq!(disk.counts(), (syncs + 1, writes + 2));
}

/// Writing zeros first doubles the cost of large writes. But a few large writes must not slow down the small ones after
/// them.
#[test]
fn a_segment_after_mostly_large_writes_is_only_reserved() {
    let disk = SimDisk::default();
    let options = LogOptions { segment_bytes: 1 << 20, has_thread: false, salt: None };
    let log = FileLog::open(Arc::new(disk.clone()), options, false).unwrap();
    let mut next = 1;
    // Fills two segments with writes of the given sizes. Returns the last segment's zero-fill strategy.
    let mut zeros_after = |sizes: &[usize]| {
        let begun = |disk: &SimDisk| disk.list().unwrap().iter().filter(|name| name.ends_with(".segment")).count();
        for wanted in begun(&disk) + 1..begun(&disk) + 3 {
            for size in sizes.iter().cycle().take_while(|_| begun(&disk) < wanted) {
                log.write(&[coracle_storage::LogBatch::append(GROUPS[0], vec![super::run(next, 1, 1, *size)])])
                    .unwrap();
                next += 1;
            }
        }
        disk.lock().made.last().copied()
    };
    assert_eq!(zeros_after(&[100]), Some(ZeroFill::Written));
    assert_eq!(zeros_after(&[300_000, 100, 100]), Some(ZeroFill::Written), "one write in three is large");
    assert_eq!(zeros_after(&[100_000]), Some(ZeroFill::Reserved));
    assert_eq!(zeros_after(&[600_000]), Some(ZeroFill::Reserved), "each segment has one write");
}

/// A gap between two segments would count as lost data.
#[test]
fn failed_deletion_of_a_segment_leaves_no_gap() {
    let disk = SimDisk::default();
    let oracle = Oracle::new();
    let log = open(&disk).unwrap();
    let write = |act| {
        let batch = oracle.batch(GROUPS[0], act);
        log.write(std::slice::from_ref(&batch)).unwrap();
        oracle.log.write(&[batch]).unwrap();
    };
    for round in 0..40 {
        write(Act::Append(3, 300));
        disk.lock().fails_remove = (10..20).contains(&round);
        write(Act::Compact(2));
        let now = disk.lock().cut(|_| false);
        expect_same(&open(&now).unwrap(), &oracle.state(), &format!("round {round}"));
    }
    assert!(disk.files().len() < 8, "old segments must be deleted by a later attempt");
}

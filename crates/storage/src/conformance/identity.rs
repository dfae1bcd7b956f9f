//! Checks of a store as a whole: its identity, and the use of its parts after it was dropped or closed.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use coracle_core::{ClusterId, GroupId, Incarnation, Index, LogRead, NodeId};

use super::{
    GROUP, OTHER, Subject, batch, check_eq, check_value,
    log::{check_entries, check_tail, entries},
    pattern, reopened, run,
};
use crate::{Durability, Identity, KvOp, KvStore, LogStore, Result, SnapshotStore, StorageError, Store};

pub(super) fn check<S: Subject>(factory: &impl Fn() -> S) {
    new_store_has_no_identity(factory());
    last_identity_survives_reopen(factory());
    identity_of_another_engine_is_rejected(factory());
    parts_work_after_store_is_dropped(factory());
    parts_return_no_wrong_data_after_storage_is_deleted(factory());
    closed_store_loses_no_acknowledged_write(factory());
}

pub(super) fn new_identity(store: &Arc<dyn Store>) -> Identity {
    Identity {
        node: NodeId(0x0123_4567_89ab_cdef),
        incarnation: Incarnation(u64::MAX),
        engine: store.engine().to_owned(),
        cluster_name: "a name with = and é".to_owned(),
        clusters: BTreeMap::new(),
        format: 1,
    }
}

#[track_caller]
pub(super) fn check_identity(store: &Arc<dyn Store>, expected: Option<&Identity>) {
    let found = store.identity().expect("Store::identity failed");
    check_eq("Store::identity", found.as_ref(), expected);
}

/// Log, key-value data and snapshots of a store.
type Parts = (Arc<dyn LogStore>, Arc<dyn KvStore>, Arc<dyn SnapshotStore>);

#[track_caller]
fn parts(store: &Arc<dyn Store>) -> Parts {
    let kv = store.kv(GROUP).expect("Store::kv failed");
    (store.log(), kv, store.snapshots(GROUP).expect("Store::snapshots failed"))
}

fn new_store_has_no_identity<S: Subject>(subject: S) {
    let store = subject.store();
    check_identity(&store, None);
    assert!(!store.engine().is_empty(), "Store::engine returned an empty string, expected a name");
}

fn last_identity_survives_reopen<S: Subject>(subject: S) {
    let store = subject.store();
    let new = new_identity(&store);
    store.set_identity(&new).expect("Store::set_identity failed");
    check_identity(&store, Some(&new));
    drop(store);
    let subject = reopened(subject);
    let store = subject.store();
    check_identity(&store, Some(&new));
    let clusters = BTreeMap::from([(GroupId(1), ClusterId(7)), (GroupId(300), ClusterId(u64::MAX))]);
    let mut bootstrapped = Identity { clusters, ..new };
    store.set_identity(&bootstrapped).expect("Store::set_identity failed for new clusters");
    drop(store);
    let subject = reopened(subject);
    let store = subject.store();
    check_identity(&store, Some(&bootstrapped));
    bootstrapped.raise_format(2);
    store.set_identity(&bootstrapped).expect("Store::set_identity failed for a higher cluster format");
    drop(store);
    check_identity(&reopened(subject).store(), Some(&bootstrapped));
}

/// Another engine could not read the data, so the store must not claim that it created it. A volatile store may accept
/// any name.
fn identity_of_another_engine_is_rejected<S: Subject>(subject: S) {
    let store = subject.store();
    if store.durability() == Durability::Volatile {
        return;
    }
    let valid = new_identity(&store);
    store.set_identity(&valid).expect("Store::set_identity failed");
    let result = store.set_identity(&Identity { engine: "another".to_owned(), ..valid.clone() });
    let is_rejected = matches!(result, Err(StorageError::Engine { .. }));
    assert!(
        is_rejected,
        "Store::set_identity with a different engine returned {result:?}, expected StorageError::Engine"
    );
    check_identity(&store, Some(&valid));
}

/// The parts of a store keep it open.
fn parts_work_after_store_is_dropped<S: Subject>(subject: S) {
    let store = subject.store();
    let (log, kv, snapshots) = parts(&store);
    drop(store);
    log.write(&[batch(vec![run(1, 1, 2)])]).expect("LogStore::write failed after the store was dropped");
    let recovered = log.recover(GROUP, 0).expect("LogStore::recover failed after the store was dropped");
    check_eq("RecoveredLog::last_index", recovered.last_index, Index(2));
    kv.write(vec![KvOp::Put("a".into(), "1".into())], Index(1))
        .expect("KvStore::write failed after the store was dropped");
    let value = kv.get(b"a").expect("KvStore::get failed after the store was dropped");
    check_value("KvStore::get", value.as_deref(), Some(b"1"));
    let latest = snapshots.latest().expect("SnapshotStore::latest failed after the store was dropped");
    check_eq("SnapshotStore::latest", latest, None);
}

/// Dropping the subject may delete its storage, for example a temporary directory.
/// After that, each call returns correct data or an error. It must not panic or block forever.
fn parts_return_no_wrong_data_after_storage_is_deleted<S: Subject>(subject: S) {
    let store = subject.store();
    let (log, kv, snapshots) = parts(&store);
    log.write(&[batch(vec![run(1, 1, 2)])]).expect("LogStore::write failed");
    kv.write(vec![KvOp::Put("a".into(), pattern(9_000))], Index(1)).expect("KvStore::write failed");
    drop((store, subject));
    if let Ok(found) = log.read(GROUP, Index(1), Index(2), usize::MAX) {
        check_read(found);
    }
    if let Ok(found) = kv.get(b"a") {
        check_value("KvStore::get", found.as_deref(), Some(&pattern(9_000)));
    }
    if let Ok(()) = log.write(&[batch(vec![run(3, 1, 1)])])
        && let Ok(recovered) = log.recover(GROUP, 0)
    {
        check_eq("RecoveredLog::last_index", recovered.last_index, Index(3));
    }
    if let Ok(found) = snapshots.latest() {
        check_eq("SnapshotStore::latest", found, None);
    }
    // These calls may succeed or fail.
    let _ = (kv.flush(), snapshots.begin().map(drop));
}

/// Checks a read of the first two entries.
#[track_caller]
fn check_read(found: LogRead) {
    let LogRead::Entries(found) = found else { panic!("LogStore::read returned {found:?}, expected entries") };
    check_entries("LogStore::read", &entries(&found), &entries(&[run(1, 1, 2)]));
}

/// Returns the result of a call to a closed store, or `None` if the store refused it with [`StorageError::Stopped`].
#[track_caller]
fn unless_stopped<T>(call: &str, result: Result<T>) -> Option<T> {
    match result {
        Ok(done) => Some(done),
        Err(StorageError::Stopped(_)) => None,
        Err(other) => panic!("{call} of a closed store returned {other:?}, expected success or StorageError::Stopped"),
    }
}

/// A store may be closed twice. After that it carries out a call completely, or refuses it and changes nothing.
/// Writes that were acknowledged before or after the close are still there after a reopen.
fn closed_store_loses_no_acknowledged_write<S: Subject>(subject: S) {
    let store = subject.store();
    let (identity, (log, kv, snapshots)) = (new_identity(&store), parts(&store));
    store.set_identity(&identity).expect("Store::set_identity failed");
    log.write(&[batch(vec![run(1, 1, 2)])]).expect("LogStore::write failed");
    kv.write(vec![KvOp::Put("a".into(), "1".into())], Index(1)).expect("KvStore::write failed");
    kv.flush().expect("KvStore::flush failed");
    store.close();
    store.close();
    if let Some(found) = unless_stopped("LogStore::read", log.read(GROUP, Index(1), Index(2), usize::MAX)) {
        check_read(found);
    }
    let mut expected = vec![run(1, 1, 2)];
    let written = unless_stopped("LogStore::write", log.write(&[batch(vec![run(3, 1, 1)])]));
    expected.extend(written.map(|()| run(3, 1, 1)));
    if let Some(recovered) = unless_stopped("LogStore::recover", log.recover(GROUP, usize::MAX)) {
        check_tail(&recovered, &expected);
    }
    let written = unless_stopped("KvStore::write", kv.write(vec![KvOp::Put("b".into(), "2".into())], Index(2)));
    let value = written.map(|()| Bytes::from("2"));
    if let Some(found) = unless_stopped("KvStore::get", kv.get(b"b")) {
        check_value("KvStore::get of a closed store", found.as_deref(), value.as_deref());
    }
    let is_flushed = unless_stopped("KvStore::flush", kv.flush()).is_some();
    unless_stopped("SnapshotStore::begin", snapshots.begin().map(drop));
    unless_stopped("SnapshotStore::latest", snapshots.latest());
    if let Some(found) = unless_stopped("Store::identity", store.identity()) {
        check_eq("Store::identity of a closed store", found.as_ref(), Some(&identity));
    }
    unless_stopped("Store::kv", store.kv(OTHER).map(drop));
    if store.durability() == Durability::Volatile {
        return;
    }
    drop((store, log, kv, snapshots));
    let subject = subject.reopen();
    let store = subject.store();
    check_identity(&store, Some(&identity));
    check_tail(&store.log().recover(GROUP, usize::MAX).expect("LogStore::recover failed"), &expected);
    let kv = store.kv(GROUP).expect("Store::kv failed");
    check_value("KvStore::get", kv.get(b"a").expect("KvStore::get failed").as_deref(), Some(b"1"));
    // A write that was acknowledged but not flushed may be missing.
    if is_flushed || value.is_none() {
        check_value("KvStore::get", kv.get(b"b").expect("KvStore::get failed").as_deref(), value.as_deref());
    }
}

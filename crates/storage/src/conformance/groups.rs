//! Checks of cluster IDs, and of deleting groups.

use std::{sync::Arc, thread};

use coracle_core::{ClusterId, GroupId, Index};

use super::{
    GROUP, OTHER, Subject, base, check_eq, check_invalid, hard_state,
    identity::{check_identity, new_identity},
    log::check_tail,
    pattern, reopened, run,
    snapshot::meta,
};
use crate::{KvOp, LogBatch, RecoveredLog, ScanRange, Store};

/// Log that a node keeps beside the log of [`GROUP`].
const SIDE: GroupId = GroupId(GROUP.0 | 1 << 63);
/// Content ID of a partly received snapshot.
const PARTIAL: u64 = 99;

pub(super) fn check<S: Subject>(factory: &impl Fn() -> S) {
    cluster_ids_survive_reopen(factory());
    let subject = factory();
    if subject.store().roles().deletion.is_some() {
        deleted_group_reads_as_never_written(subject);
        deleted_group_can_be_written_again(factory());
        other_groups_are_written_during_a_deletion(factory());
    }
}

fn cluster_ids_survive_reopen<S: Subject>(subject: S) {
    let store = subject.store();
    check_invalid("Store::set_cluster without an identity", store.set_cluster(GroupId(500), ClusterId(1)));
    let mut expected = new_identity(&store);
    expected.raise_format(2);
    store.set_identity(&expected).expect("Store::set_identity failed");
    let set =
        |group, cluster| store.set_cluster(GroupId(group), ClusterId(cluster)).expect("Store::set_cluster failed");
    thread::scope(|scope| {
        for first in 1..=4 {
            scope.spawn(move || (first..=100).step_by(4).for_each(|group| set(group, group)));
        }
    });
    expected.clusters.extend((1..=100).map(|group| (GroupId(group), ClusterId(group))));
    for group in [1, 100] {
        set(group, 777);
        expected.clusters.insert(GroupId(group), ClusterId(777));
    }
    check_identity(&store, Some(&expected));
    drop(store);
    let subject = reopened(subject);
    let store = subject.store();
    check_identity(&store, Some(&expected));
    // A whole identity replaces all entries.
    expected.clusters.remove(&GroupId(100));
    expected.clusters.insert(GROUP, ClusterId(1));
    store.set_identity(&expected).expect("Store::set_identity failed");
    store.set_cluster(GroupId(101), ClusterId(5)).expect("Store::set_cluster failed");
    expected.clusters.insert(GroupId(101), ClusterId(5));
    drop(store);
    check_identity(&reopened(subject).store(), Some(&expected));
}

/// Writes a log, a snapshot and key-value data for a group that has none. All of them depend on `term`.
fn fill(store: &Arc<dyn Store>, group: GroupId, term: u64) {
    let first = LogBatch { hard_state: Some(hard_state(term, 1, 2)), ..LogBatch::append(group, vec![run(1, term, 5)]) };
    let compaction = LogBatch { base: Some(base(2, term)), ..LogBatch::append(group, Vec::new()) };
    store.log().write(&[first, compaction]).expect("LogStore::write failed");
    let kv = store.kv(group).expect("Store::kv failed");
    kv.write(vec![KvOp::Put(term.to_string().into(), pattern(9_000))], Index(term)).expect("KvStore::write failed");
    kv.flush().expect("KvStore::flush failed");
    let mut writer = store.snapshots(group).and_then(|all| all.begin()).expect("SnapshotStore::begin failed");
    writer.write(b"state").expect("SnapshotWriter::write failed");
    writer.commit(&meta(term, term, b"state")).expect("SnapshotWriter::commit failed");
}

/// Checks that a group contains exactly what [`fill`] wrote.
fn check_filled(store: &Arc<dyn Store>, group: GroupId, term: u64) {
    let log = store.log().recover(group, usize::MAX).expect("LogStore::recover failed");
    check_tail(&log, &[run(3, term, 3)]);
    check_eq("RecoveredLog::hard_state", log.hard_state, hard_state(term, 1, 2));
    let kv = store.kv(group).expect("Store::kv failed");
    check_eq("KvStore::applied", kv.applied().expect("KvStore::applied failed"), Some(Index(term)));
    let rows = kv.scan(&ScanRange::all(), usize::MAX, usize::MAX).expect("KvStore::scan failed");
    let keys: Vec<_> = rows.into_iter().map(|(key, _)| key).collect();
    check_eq("the list of keys", keys, vec![term.to_string().into()]);
    let latest = store.snapshots(group).and_then(|all| all.latest()).expect("SnapshotStore::latest failed");
    check_eq("SnapshotStore::latest", latest, Some(meta(term, term, b"state")));
}

fn check_deleted(store: &Arc<dyn Store>, group: GroupId) {
    let log = store.log().recover(group, usize::MAX).expect("LogStore::recover failed");
    check_eq("the log of a deleted group", log, RecoveredLog::default());
    let kv = store.kv(group).expect("Store::kv failed");
    let applied = kv.applied().expect("KvStore::applied failed");
    check_eq("the applied index of a deleted group", applied, Some(Index::ZERO));
    let rows = kv.scan(&ScanRange::all(), usize::MAX, usize::MAX).expect("KvStore::scan failed");
    check_eq("the number of keys in a deleted group", rows.len(), 0);
    let snapshots = store.snapshots(group).expect("Store::snapshots failed");
    check_eq("the snapshot of a deleted group", snapshots.latest().expect("SnapshotStore::latest failed"), None);
    let resumed = snapshots.resume(&meta(PARTIAL, 9, &pattern(400_000))).expect("SnapshotStore::resume failed");
    check_eq("the size of a deleted group's partial snapshot", resumed.offset(), 0);
}

fn delete(store: &Arc<dyn Store>, group: GroupId) {
    store.delete_group(group).expect("DeleteGroups::delete_group failed");
}

fn deleted_group_reads_as_never_written<S: Subject>(subject: S) {
    let store = subject.store();
    let mut identity = new_identity(&store);
    identity.clusters.insert(GROUP, ClusterId(7));
    identity.raise_format(6);
    store.set_identity(&identity).expect("Store::set_identity failed");
    [GROUP, OTHER].into_iter().for_each(|group| fill(&store, group, 3));
    store.log().write(&[LogBatch::append(SIDE, vec![run(1, 1, 2)])]).expect("LogStore::write failed");
    // The group also has an unflushed batch and a partly received snapshot.
    let unflushed = store.kv(GROUP).and_then(|kv| kv.write(vec![KvOp::Put("a".into(), "1".into())], Index(4)));
    unflushed.expect("KvStore::write failed");
    let partial = store.snapshots(GROUP).and_then(|all| all.resume(&meta(PARTIAL, 9, &pattern(400_000))));
    partial.and_then(|mut writer| writer.write(&pattern(300_000))).expect("SnapshotWriter::write failed");
    [GROUP, GROUP, GroupId(3)].into_iter().for_each(|group| delete(&store, group));
    let check = |store: Arc<dyn Store>| {
        check_deleted(&store, GROUP);
        check_filled(&store, OTHER, 3);
        check_tail(&store.log().recover(SIDE, usize::MAX).expect("LogStore::recover failed"), &[run(1, 1, 2)]);
        check_identity(&store, Some(&identity));
    };
    check(store);
    check(reopened(subject).store());
}

fn deleted_group_can_be_written_again<S: Subject>(subject: S) {
    fill(&subject.store(), GROUP, 5);
    // A node repeats an interrupted deletion at startup, without opening the group.
    let subject = reopened(subject);
    for term in [4, 3] {
        delete(&subject.store(), GROUP);
        fill(&subject.store(), GROUP, term);
        check_filled(&subject.store(), GROUP, term);
    }
    check_filled(&reopened(subject).store(), GROUP, 3);
}

fn other_groups_are_written_during_a_deletion<S: Subject>(subject: S) {
    let store = subject.store();
    thread::scope(|scope| {
        for group in (1..=3).map(GroupId) {
            let store = &store;
            scope.spawn(move || {
                for term in (3..=6).rev() {
                    delete(store, group);
                    fill(store, group, term);
                    check_filled(store, group, term);
                }
            });
        }
    });
    drop(store);
    let subject = reopened(subject);
    (1..=3).for_each(|group| check_filled(&subject.store(), GroupId(group), 3));
}

//! Checks of snapshots.

use std::sync::Arc;

use bytes::Bytes;
use coracle_core::{Index, SnapshotMeta, Term};

use super::{GROUP, OTHER, Subject, check_eq, check_value, membership, pattern, reopened};
use crate::{SnapshotStore, SnapshotWriter, StorageError};

pub(super) fn check<S: Subject>(factory: &impl Fn() -> S) {
    new_store_has_no_snapshot(factory());
    snapshot_is_readable_at_any_offset(factory());
    snapshot_with_wrong_size_or_checksum_is_deleted(factory());
    partly_received_snapshot_is_resumed(factory());
    receiving_another_snapshot_deletes_partial_one(factory());
    abandoned_snapshot_is_deleted(factory());
    latest_snapshot_has_highest_index(factory());
    new_snapshot_keeps_only_its_predecessor(factory());
    discarded_snapshot_is_not_returned(factory());
    read_continues_after_reopen_and_newer_snapshot(factory());
    snapshots_can_be_taken_and_received_together(factory());
}

/// Snapshots under test. If a method fails, its message has the call, the result and the expected result.
struct Snapshots(Arc<dyn SnapshotStore>);

impl Snapshots {
    #[track_caller]
    fn open<S: Subject>(subject: &S) -> Snapshots {
        Snapshots(subject.store().snapshots(GROUP).expect("Store::snapshots failed"))
    }

    #[track_caller]
    fn begin(&self) -> Box<dyn SnapshotWriter> {
        self.0.begin().expect("SnapshotStore::begin failed")
    }

    #[track_caller]
    fn resume(&self, meta: &SnapshotMeta) -> Box<dyn SnapshotWriter> {
        self.0.resume(meta).expect("SnapshotStore::resume failed")
    }

    /// Takes a complete snapshot.
    #[track_caller]
    fn take(&self, meta: &SnapshotMeta, data: &[u8]) {
        let mut writer = self.begin();
        data.chunks(1000).for_each(|piece| write(&mut *writer, piece));
        check_eq("SnapshotWriter::offset after all writes", writer.offset(), data.len() as u64);
        commit(writer, meta);
    }

    #[track_caller]
    fn check_latest(&self, expected: Option<&SnapshotMeta>) {
        let latest = self.0.latest().expect("SnapshotStore::latest failed");
        check_eq("SnapshotStore::latest", latest.as_ref(), expected);
    }

    #[track_caller]
    fn read(&self, content: u64, offset: u64, len: usize) -> Option<Bytes> {
        self.0.read(content, offset, len).expect("SnapshotStore::read failed")
    }

    /// Checks all data of a snapshot; `None` if it must not exist.
    #[track_caller]
    fn check_data(&self, content: u64, expected: Option<&[u8]>) {
        let found = self.read(content, 0, usize::MAX >> 1);
        check_value(format_args!("SnapshotStore::read of snapshot {content}"), found.as_deref(), expected);
    }
}

pub(super) fn meta(content: u64, index: u64, data: &[u8]) -> SnapshotMeta {
    SnapshotMeta {
        content,
        last_included_index: Index(index),
        last_included_term: Term(3),
        membership_index: Index(1),
        membership: membership(3),
        size: data.len() as u64,
        checksum: crc32fast::hash(data),
    }
}

#[track_caller]
fn write(writer: &mut dyn SnapshotWriter, data: &[u8]) {
    writer.write(data).expect("SnapshotWriter::write failed");
}

#[track_caller]
fn commit(writer: Box<dyn SnapshotWriter>, meta: &SnapshotMeta) {
    writer.commit(meta).expect("SnapshotWriter::commit failed");
}

#[track_caller]
fn check_offset(writer: &dyn SnapshotWriter, expected: u64) {
    check_eq("SnapshotWriter::offset", writer.offset(), expected);
}

fn new_store_has_no_snapshot<S: Subject>(subject: S) {
    let store = Snapshots::open(&subject);
    store.check_latest(None);
    store.check_data(1, None);
    store.0.keep_only(1).expect("SnapshotStore::keep_only failed for an absent snapshot");
}

fn snapshot_is_readable_at_any_offset<S: Subject>(subject: S) {
    let store = Snapshots::open(&subject);
    let data = pattern(5_500);
    store.take(&meta(1, 10, &data), &data);
    store.take(&meta(2, 11, &[]), &[]);
    drop(store);
    let subject = reopened(subject);
    let store = Snapshots::open(&subject);
    store.check_latest(Some(&meta(2, 11, &[])));
    store.check_data(2, Some(&[]));
    for (offset, len, expected) in
        [(0, 10, &data[..10]), (1000, 2000, &data[1000..3000]), (5_000, 1000, &data[5_000..]), (9_999, 5, &[])]
    {
        let call = format!("SnapshotStore::read of {len} bytes at offset {offset} in a 5500-byte snapshot");
        check_value(call, store.read(1, offset, len).as_deref(), Some(expected));
    }
    let other = subject.store().snapshots(OTHER).expect("Store::snapshots failed for a second group");
    Snapshots(other).check_latest(None);
}

fn snapshot_with_wrong_size_or_checksum_is_deleted<S: Subject>(subject: S) {
    let store = Snapshots::open(&subject);
    let data = pattern(100);
    let valid = meta(1, 10, &data);
    for wrong in [
        SnapshotMeta { checksum: valid.checksum ^ 1, ..valid.clone() },
        SnapshotMeta { size: 99, ..valid.clone() },
        SnapshotMeta { size: 101, ..valid.clone() },
    ] {
        for mut writer in [store.begin(), store.resume(&wrong)] {
            check_offset(&*writer, 0);
            write(&mut *writer, &data);
            let result = writer.commit(&wrong);
            let is_damaged = matches!(result, Err(StorageError::Damaged { .. }));
            assert!(
                is_damaged,
                "SnapshotWriter::commit with a wrong size or checksum returned {result:?}, expected StorageError::Damaged"
            );
        }
    }
    store.check_latest(None);
    store.check_data(1, None);
    check_offset(&*store.resume(&valid), 0);
}

fn partly_received_snapshot_is_resumed<S: Subject>(subject: S) {
    let store = Snapshots::open(&subject);
    let data = pattern(3_000);
    let meta = meta(5, 10, &data);
    let mut writer = store.resume(&meta);
    check_offset(&*writer, 0);
    write(&mut *writer, &data[..1_200]);
    drop(writer);
    store.check_latest(None);
    store.check_data(5, None);
    drop(store);
    let subject = reopened(subject);
    let store = Snapshots::open(&subject);
    let mut writer = store.resume(&meta);
    // The store may have lost received data, but must not report more than it received.
    let offset = writer.offset() as usize;
    assert!(offset <= 1_200, "SnapshotWriter::offset is {offset}, expected at most the 1200 bytes written");
    write(&mut *writer, &data[offset..]);
    commit(writer, &meta);
    drop(store);
    let subject = reopened(subject);
    let store = Snapshots::open(&subject);
    store.check_latest(Some(&meta));
    store.check_data(5, Some(&data));
}

fn receiving_another_snapshot_deletes_partial_one<S: Subject>(subject: S) {
    let store = Snapshots::open(&subject);
    let data = pattern(3_000);
    let mut writer = store.resume(&meta(5, 10, &data));
    write(&mut *writer, &data[..1_200]);
    drop(writer);
    drop(store.resume(&meta(6, 12, &data)));
    check_offset(&*store.resume(&meta(5, 10, &data)), 0);
}

fn abandoned_snapshot_is_deleted<S: Subject>(subject: S) {
    let store = Snapshots::open(&subject);
    let mut writer = store.begin();
    write(&mut *writer, b"abc");
    drop(writer);
    drop(store);
    let subject = reopened(subject);
    let store = Snapshots::open(&subject);
    store.check_latest(None);
    check_offset(&*store.begin(), 0);
}

fn latest_snapshot_has_highest_index<S: Subject>(subject: S) {
    let store = Snapshots::open(&subject);
    let data = pattern(10);
    for (content, index) in [(9, 20), (1, 30), (5, 10)] {
        store.take(&meta(content, index, &data), &data);
    }
    store.check_latest(Some(&meta(1, 30, &data)));
    store.0.keep_only(1).expect("SnapshotStore::keep_only failed");
    store.check_data(9, None);
    store.check_data(5, None);
    store.check_data(1, Some(&data));
    // The same snapshot may be written again. It replaces itself.
    store.take(&meta(1, 30, &data), &data);
    store.check_data(1, Some(&data));
}

/// The newest of the older snapshots may be in transfer to a peer. The others must not fill the disk.
fn new_snapshot_keeps_only_its_predecessor<S: Subject>(subject: S) {
    let store = Snapshots::open(&subject);
    let data = pattern(10);
    for content in 1..=20 {
        store.take(&meta(content, content * 10, &data), &data);
        store.check_latest(Some(&meta(content, content * 10, &data)));
        store.check_data(content.saturating_sub(1).max(1), Some(&data));
    }
    let kept = (1..=20).filter(|content| store.read(*content, 0, 10).is_some()).count();
    assert!(kept <= 5, "the store kept {kept} of 20 snapshots, expected at most 5");
    // A snapshot that was just written is kept, even if it has a lower index than the others.
    store.take(&meta(99, 5, &data), &data);
    store.check_data(99, Some(&data));
    store.check_latest(Some(&meta(20, 200, &data)));
}

fn discarded_snapshot_is_not_returned<S: Subject>(subject: S) {
    let store = Snapshots::open(&subject);
    let data = pattern(2_000);
    store.0.discard(1).expect("SnapshotStore::discard failed for an absent snapshot");
    for (content, index) in [(1, 10), (2, 20)] {
        store.take(&meta(content, index, &data), &data);
    }
    store.0.discard(2).expect("SnapshotStore::discard failed");
    drop(store);
    let subject = reopened(subject);
    let store = Snapshots::open(&subject);
    store.check_latest(Some(&meta(1, 10, &data)));
    store.check_data(2, None);
    store.check_data(1, Some(&data));
    // The same snapshot may be written again.
    store.take(&meta(2, 20, &data), &data);
    store.check_latest(Some(&meta(2, 20, &data)));
    store.check_data(2, Some(&data));
    let damaged = store.0.damaged().expect("SnapshotStore::damaged failed");
    assert!(damaged.is_empty(), "SnapshotStore::damaged returned {damaged:?} after a new snapshot, expected no damage");
}

fn read_continues_after_reopen_and_newer_snapshot<S: Subject>(subject: S) {
    let data = pattern(5_000);
    let newer = pattern(300);
    let store = Snapshots::open(&subject);
    store.take(&meta(1, 10, &data), &data);
    let read = |store: &Snapshots, offset: usize| {
        let piece = store.read(1, offset as u64, 1_000);
        piece.unwrap_or_else(|| panic!("SnapshotStore::read at {offset} returned no snapshot, expected data"))
    };
    let mut found = read(&store, 0).to_vec();
    drop(store);
    let subject = reopened(subject);
    let store = Snapshots::open(&subject);
    while found.len() < data.len() {
        if found.len() == 3_000 {
            store.take(&meta(2, 20, &newer), &newer);
        }
        let piece = read(&store, found.len());
        assert!(!piece.is_empty(), "SnapshotStore::read at {} of 5000 returned 0 bytes, expected data", found.len());
        found.extend_from_slice(&piece);
    }
    check_value("SnapshotStore::read in chunks", Some(&found), Some(&data));
}

fn snapshots_can_be_taken_and_received_together<S: Subject>(subject: S) {
    let store = Snapshots::open(&subject);
    let own = pattern(2_000);
    let received = pattern(3_000);
    let mut writers = [store.begin(), store.resume(&meta(2, 20, &received))];
    for (writer, data) in writers.iter_mut().zip([&own, &received]) {
        write(&mut **writer, &data[..1_500]);
    }
    for (writer, data) in writers.iter_mut().zip([&own, &received]) {
        write(&mut **writer, &data[1_500..]);
    }
    let [own_writer, received_writer] = writers;
    commit(own_writer, &meta(1, 10, &own));
    commit(received_writer, &meta(2, 20, &received));
    drop(store);
    let subject = reopened(subject);
    let store = Snapshots::open(&subject);
    store.check_latest(Some(&meta(2, 20, &received)));
    store.check_data(1, Some(&own));
    store.check_data(2, Some(&received));
}

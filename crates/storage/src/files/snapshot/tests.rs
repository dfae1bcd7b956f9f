use std::{fs, time::SystemTime};

use coracle_core::{Index, Membership, NodeId, Term};

use super::*;

fn meta(data: &[u8]) -> SnapshotMeta {
    SnapshotMeta {
        content: 0xc0,
        last_included_index: Index(9),
        last_included_term: Term(2),
        membership_index: Index(1),
        membership: Membership::of_voters([NodeId(1)]),
        size: data.len() as u64,
        checksum: crc32fast::hash(data),
    }
}

#[test]
fn snapshot_metadata_encoding_is_stable() {
    let mut record = Vec::new();
    codec::seal(META_NAME, &meta(b"abc"), &mut record).unwrap();
    let fields = [
        "024cb97722",
        "c000000000000000090000000000000002000000000000000100000000000000",
        "00000000000000000100000000000000",
        "0100000000000000000000000000000000000000000000000000000000000000000000000000000000000000",
        "0000000000000000",
        "0000000000000000",
        "0300000000000000c2412435",
    ];
    assert_eq!(hex::encode(&record), fields.concat());
}

#[test]
fn large_snapshot_is_synced_while_written() {
    let dir = tempfile::tempdir().unwrap();
    let store = FileSnapshots::open(dir.path().join("1")).unwrap();
    let open = || Writer::open(store.dir.clone(), store.dir.file(0, NEW), None).unwrap();
    let data = vec![7; SYNC_BYTES as usize * 2 + 9];
    let pieces = || data.chunks(SYNC_BYTES as usize / 2);
    let mut writer = open();
    for piece in pieces() {
        writer.write(piece).unwrap();
        assert!(writer.offset - writer.synced < SYNC_BYTES);
        assert_eq!(writer.syncing.is_some(), writer.synced > 0);
    }
    Box::new(writer).commit(&meta(&data)).unwrap();
    assert_eq!(store.read(0xc0, 0, usize::MAX).unwrap().as_deref(), Some(&data[..]));
    // A failed sync ends the snapshot, whether it is noticed by a write or by the commit (C18).
    for written in [2, 5] {
        let mut writer = open();
        pieces().take(written).try_for_each(|piece| writer.write(piece)).unwrap();
        assert!(writer.syncing.replace(thread::spawn(|| Err(io::Error::other("no sync")))).is_some());
        let rest = pieces().skip(written).try_for_each(|piece| writer.write(piece));
        let is_kept = writer.is_kept;
        let error = rest.and_then(|()| Box::new(writer).commit(&meta(&data))).unwrap_err();
        assert!(error.to_string().contains("no sync") && !is_kept, "{error}");
        assert!(!store.dir.file(0, NEW).exists());
    }
}

#[test]
fn damaged_snapshot_is_reported_and_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let store = FileSnapshots::open(dir.path().join("1")).unwrap();
    let mut writer = store.begin().unwrap();
    writer.write(b"abc").unwrap();
    writer.commit(&meta(b"abc")).unwrap();
    let meta_path = store.dir.file(0xc0, META);
    let data_path = store.dir.file(0xc0, DATA);
    let valid = fs::read(&meta_path).unwrap();
    for at in 0..valid.len() {
        let mut damaged = valid.clone();
        damaged[at] ^= 4;
        fs::write(&meta_path, damaged).unwrap();
        assert_eq!(store.latest().unwrap(), None, "byte {at} was flipped");
        assert_eq!(damaged_places(&store), [meta_path.display().to_string()], "byte {at} was flipped");
    }
    fs::write(&meta_path, &valid).unwrap();
    fs::write(&data_path, b"ab").unwrap();
    assert_eq!((store.latest().unwrap(), damaged_places(&store)), (None, vec![data_path.display().to_string()]));
    fs::remove_file(&data_path).unwrap();
    assert_eq!((store.latest().unwrap(), damaged_places(&store)), (None, vec![data_path.display().to_string()]));
    fs::write(&data_path, b"abc").unwrap();
    assert_eq!((store.latest().unwrap(), damaged_places(&store)), (Some(meta(b"abc")), vec![]));
}

/// Returns the locations of all damaged snapshots.
fn damaged_places(store: &FileSnapshots) -> Vec<String> {
    let place = |error| match error {
        StorageError::Damaged { place, .. } => place,
        other => panic!("expected only damage, found: {other}"),
    };
    store.damaged().unwrap().into_iter().map(place).collect()
}

fn write_snapshot(store: &FileSnapshots, content: u64, index: u64) {
    let mut writer = store.begin().unwrap();
    writer.write(b"abc").unwrap();
    writer.commit(&SnapshotMeta { content, last_included_index: Index(index), ..meta(b"abc") }).unwrap();
}

fn content_ids(store: &FileSnapshots) -> Vec<u64> {
    store.dir.scan().unwrap().complete.into_iter().map(|(meta, _)| meta.content).collect()
}

fn count_files(store: &FileSnapshots) -> usize {
    fs::read_dir(&store.dir.path).unwrap().count()
}

#[test]
fn damaged_metadata_does_not_keep_old_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let store = FileSnapshots::open(dir.path().join("1")).unwrap();
    write_snapshot(&store, 1, 10);
    fs::write(store.dir.file(1, META), b"rotten").unwrap();
    for content in 2..=5 {
        write_snapshot(&store, content, content * 10);
        assert_eq!(content_ids(&store).len(), 2.min(content as usize - 1));
    }
    assert_eq!((content_ids(&store), count_files(&store)), (vec![5, 4], 4), "the damaged snapshot is deleted first");
    fs::write(store.dir.file(4, META), b"rotten").unwrap();
    store.keep_only(5).unwrap();
    assert_eq!((content_ids(&store), count_files(&store), damaged_places(&store)), (vec![5], 2, vec![]));
}

#[test]
fn discarded_snapshot_is_kept_until_next_one_is_complete() {
    let dir = tempfile::tempdir().unwrap();
    let store = FileSnapshots::open(dir.path().join("1")).unwrap();
    write_snapshot(&store, 1, 10);
    store.discard(1).unwrap();
    let store = FileSnapshots::open(dir.path().join("1")).unwrap();
    assert_eq!((store.latest().unwrap(), count_files(&store)), (None, 2));
    assert_eq!(damaged_places(&store), [format!("{}.{DAMAGED}", store.place(1))]);
    write_snapshot(&store, 2, 20);
    assert_eq!((content_ids(&store), count_files(&store), damaged_places(&store)), (vec![2], 2, vec![]));
}

#[test]
fn partly_discarded_snapshot_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let store = FileSnapshots::open(dir.path().join("1")).unwrap();
    write_snapshot(&store, 1, 10);
    let meta = store.dir.file(1, META);
    set_aside(&Directory::by_name(Path::new("")), &meta).unwrap();
    let store = FileSnapshots::open(dir.path().join("1")).unwrap();
    assert_eq!(damaged_places(&store), [format!("{}.{DAMAGED}", meta.display())]);
}

/// The data file would take up space that has just run out, and nothing would ever delete it.
#[test]
fn failed_metadata_write_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let store = FileSnapshots::open(dir.path().join("1")).unwrap();
    write_snapshot(&store, 1, 10);
    let obstacle = store.dir.path.join("00000000000000c0.meta.tmp");
    fs::create_dir(&obstacle).unwrap();
    let mut writer = store.begin().unwrap();
    writer.write(b"abc").unwrap();
    assert!(writer.commit(&meta(b"abc")).is_err());
    fs::remove_dir(obstacle).unwrap();
    assert_eq!((content_ids(&store), count_files(&store)), (vec![1], 2));
}

/// The system reports a failed sync only once: the next sync would succeed.
#[test]
fn c18_snapshot_is_not_resumed_after_failed_sync() {
    let dir = tempfile::tempdir().unwrap();
    let store = FileSnapshots::open(dir.path().join("1")).unwrap();
    for (synced, expected) in [(Ok(()), 1), (Err(io::Error::other("on purpose")), 0)] {
        let mut writer = Writer::open(store.dir.clone(), store.dir.file(4, PART), Some(10)).unwrap();
        writer.write(b"half").unwrap();
        writer.syncing = Some(thread::spawn(|| synced));
        drop(writer);
        assert_eq!(count_files(&store), expected);
    }
}

#[test]
fn open_deletes_unfinished_files() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["0000000000000001.new", "0000000000000002.snapshot", "0000000000000003.meta.tmp"] {
        fs::write(dir.path().join(name), b"x").unwrap();
    }
    fs::write(dir.path().join("0000000000000004.part"), b"kept").unwrap();
    let old = File::create(dir.path().join("0000000000000005.part")).unwrap();
    old.set_modified(SystemTime::now() - PART_AGE_MAX * 2).unwrap();
    drop(old);
    let store = FileSnapshots::open(dir.path().to_owned()).unwrap();
    let left: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().file_name()).collect();
    assert_eq!(left, ["0000000000000004.part"]);
    let resumed = SnapshotMeta { content: 4, size: 10, ..meta(b"") };
    assert_eq!(store.resume(&resumed).unwrap().offset(), 4);
}

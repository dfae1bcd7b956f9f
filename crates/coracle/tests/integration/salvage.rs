//! Salvage of damaged data directories, compared with a replica that has applied the same log.
#![cfg(feature = "file-redb")]

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use coracle::{
    RecoveryError, StorageUrl,
    internal::{Salvage, damaged_files},
    level::{
        KeyRange,
        auth::{UserChange, UserCommand, UserId, UserRole},
        machine::{
            BackupSummary, LevelMachine, LevelOptions,
            internal::Losses,
            read_backup,
            wire::{Command, Op, Txn, encode_command_of, encode_user_command},
        },
    },
    open_store,
};
use coracle_core::{
    Base, ClusterId, Entry, EntryBatch, EntryKind, FORMAT_MAX, GroupId, Index, Membership, NodeId, Term,
};
use coracle_storage::{LogBatch, StateMachine, Store};

const GROUP: GroupId = GroupId(1);
const PAGE: usize = 4096;

type Keys = BTreeMap<Bytes, Bytes>;

fn membership() -> Membership {
    Membership::of_voters([NodeId(1)]).with_format(FORMAT_MAX)
}

fn write(ops: impl IntoIterator<Item = Op>) -> Entry {
    let txn = Txn { ops: ops.into_iter().collect() };
    Entry::command(encode_command_of(Some(UserId::PROGRAM), &Command::Txn { txn, once: None }))
}

fn put(key: &str, value: &str, len: usize) -> Op {
    Op::Put { key: key.to_owned().into(), value: format!("{value:.<len$}").into() }
}

fn increment(key: &str) -> Op {
    Op::Increment { key: key.to_owned().into(), by: 1 }
}

/// Returns four entries, which create an admin, many small keys and two large values.
fn first_entries() -> Vec<Entry> {
    let change = UserChange { roles: Some(vec![UserRole::Admin]), token: Some("hash".into()), ..UserChange::default() };
    vec![
        Entry { kind: EntryKind::Membership, data: membership().encode() },
        Entry::command(encode_user_command(&UserCommand::Set { name: "ada".into(), change })),
        write((0..100).flat_map(|key| [put(&format!("{key}"), "small", 200), increment(&format!("{key}-count"))])),
        write([put("large-a", "marker-a", 2000), put("large-b", "marker-b", 2000)]),
    ]
}

fn apply(store: &dyn Store, entries: &[Entry]) -> LevelMachine {
    let mut machine = LevelMachine::open(store.kv(GROUP).unwrap(), LevelOptions::default()).unwrap();
    let applied = machine.applied().applied;
    let run = EntryBatch::new(applied.next(), Term(1), entries[applied.0 as usize..].to_vec());
    machine.apply(&[run], &mut Vec::new()).unwrap();
    machine.flush().unwrap();
    machine
}

/// Writes a directory whose state has `applied` entries, and whose log has all entries after `base`.
fn directory(path: PathBuf, entries: &[Entry], applied: usize, base: u64) -> PathBuf {
    let url = format!("file:{}", path.display()).parse().unwrap();
    // The value log is used once the first entry has enabled page checksums.
    apply(&*open_store(&url).unwrap(), &entries[..1]);
    let store = open_store(&url).unwrap();
    apply(&*store, &entries[..applied]);
    store.log().write(&[LogBatch::append(GROUP, vec![EntryBatch::new(Index(1), Term(1), entries.to_vec())])]).unwrap();
    let base = Base { index: Index(base), term: Term(1), membership_index: Index(1), membership: Some(membership()) };
    store.log().write(&[LogBatch { base: Some(base), ..LogBatch::append(GROUP, Vec::new()) }]).unwrap();
    path
}

fn snapshot(entries: &[Entry]) -> Vec<u8> {
    let mut source = apply(&*open_store(&StorageUrl::Memory).unwrap(), entries).snapshot().unwrap();
    std::iter::from_fn(|| source.read(PAGE).unwrap()).flatten().collect()
}

fn keys(backup: &[u8]) -> (Keys, BackupSummary) {
    let mut keys = Keys::new();
    let summary = read_backup(&mut &backup[..], |found| {
        keys.insert(found.key, found.value);
        Ok(())
    });
    (keys, summary.unwrap())
}

/// Salvages the directories, and checks that each key is either right or listed as lost.
fn salvage(directories: &[PathBuf], expected: &Keys) -> Losses {
    let (salvage, mut backup) = (Salvage::open(directories).unwrap(), Vec::new());
    assert_eq!(salvage.doubts, [""; 0]);
    let losses = salvage.write(&mut |bytes| {
        backup.extend_from_slice(bytes);
        Ok(())
    });
    let (losses, (saved, summary)) = (losses.unwrap(), keys(&backup));
    let mut expected = expected.clone();
    expected.retain(|key, _| !losses.keys.iter().any(|lost| lost.contains(key)));
    assert!(saved == expected, "wrong or missing keys with {losses:?}");
    assert_eq!(summary.users, 1, "authentication stays enabled");
    let mut machine =
        LevelMachine::open(open_store(&StorageUrl::Memory).unwrap().kv(GROUP).unwrap(), LevelOptions::default())
            .unwrap();
    machine.install(Index(summary.revision.0), &mut &backup[..]).unwrap();
    losses
}

fn damage(file: &Path, marker: &str) {
    let mut bytes = fs::read(file).unwrap();
    let places =
        Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at] == b'm' && bytes[*at..].starts_with(marker.as_bytes())));
    assert!(!places.is_empty(), "{marker} is not in {}", file.display());
    places.into_iter().for_each(|at| bytes[at] ^= 1);
    fs::write(file, bytes).unwrap();
}

fn values(directory: &Path) -> PathBuf {
    directory.join("state.redb.values/00000001.segment")
}

#[test]
fn any_damaged_page_loses_only_listed_keys_and_a_donor_supplies_them() {
    let (folder, mut entries) = (tempfile::tempdir().unwrap(), first_entries());
    for key in (0..100).step_by(7) {
        entries.push(write([increment(&format!("{key}-count")), increment(&format!("{}-count", 99 - key))]));
        // This fails because the key holds text, but would succeed if the key were taken to be absent.
        entries.push(write([increment(&format!("{key}")), put(&format!("never-{key}"), "written", 0)]));
        entries.push(write([put(&format!("{key}"), "new", 0)]));
    }
    let expected = keys(&snapshot(&entries)).0;
    let [own, donor] =
        [("own", 6), ("donor", 4)].map(|(name, at)| directory(folder.path().join(name), &entries, at, at as u64));
    let (file, both) = (own.join("state.redb"), [own, donor]);
    let (intact, mut with_losses, mut with_placeholder) = (fs::read(&file).unwrap(), 0, 0);
    for (page, _) in intact.chunks(PAGE).enumerate().filter(|(_, page)| matches!(page[0], 1 | 2 | b'r')) {
        let mut damaged = intact.clone();
        damaged[page * PAGE + 30..][..500].iter_mut().for_each(|byte| *byte ^= 1);
        fs::write(&file, &damaged).unwrap();
        if Salvage::open(&both[..1]).is_ok() {
            let losses = salvage(&both[..1], &expected);
            with_losses += usize::from(!losses.keys.is_empty());
            with_placeholder += usize::from(losses.has_placeholder_admin);
        }
        assert_eq!(salvage(&both, &expected), Losses::default(), "page {page}");
        assert!(fs::read(&file).unwrap() == damaged, "the source is unchanged");
    }
    assert!(with_losses >= 5 && with_placeholder >= 1, "{with_losses} and {with_placeholder} pages");
}

#[test]
fn damaged_value_is_listed_unless_a_later_entry_or_a_matching_copy_has_it() {
    let (folder, mut entries) = (tempfile::tempdir().unwrap(), first_entries());
    let old = directory(folder.path().join("old"), &entries, 4, 4);
    entries.extend([write([put("large-b", "marker-c", 2000)]), write([put("other", "", 0)])]);
    entries.push(write([put("large-a", "replaced", 0)]));
    let expected = keys(&snapshot(&entries[..6])).0;
    let own = [directory(folder.path().join("own"), &entries[..6], 6, 6), old];
    fs::remove_file(values(&own[0])).unwrap();
    for name in ["", ".values"] {
        fs::rename(own[0].join(format!("state.redb{name}")), own[0].join(format!("state.aside{name}"))).unwrap();
    }
    assert_eq!(salvage(&own[..1], &expected).keys, ["large-a", "large-b"].map(KeyRange::key));
    assert_eq!(salvage(&own, &expected).keys, [KeyRange::key("large-b")], "the donor's large-b is stale");

    let later = [directory(folder.path().join("later"), &entries, 4, 4)];
    damage(&values(&later[0]), "marker-a");
    assert_eq!(salvage(&later, &keys(&snapshot(&entries)).0), Losses::default());
}

#[test]
fn database_is_found_after_an_interrupted_replacement() {
    let folder = tempfile::tempdir().unwrap();
    let entries = first_entries();
    let own = [directory(folder.path().join("own"), &entries, 4, 4)];
    fs::rename(own[0].join("state.redb"), own[0].join("state.redb.next")).unwrap();
    let expected = keys(&snapshot(&entries)).0;
    assert_eq!(salvage(&own, &expected), Losses::default());
}

#[test]
fn interrupted_replacement_is_used_even_if_it_is_ahead_of_the_log() {
    let folder = tempfile::tempdir().unwrap();
    let mut entries = first_entries();
    let own = [directory(folder.path().join("own"), &entries, 4, 4)];
    entries.push(write([put("last", "", 0)]));
    apply(&*open_store(&format!("file:{}", own[0].display()).parse().unwrap()).unwrap(), &entries);
    fs::rename(own[0].join("state.redb"), own[0].join("state.redb.next")).unwrap();
    let doubts = Salvage::open(&own).unwrap().doubts;
    assert!(matches!(&doubts[..], [doubt] if doubt.contains("writes after entry 5")), "{doubts:?}");
}

#[test]
fn damaged_snapshot_loses_only_its_damaged_frame() {
    let (folder, entries) = (tempfile::tempdir().unwrap(), first_entries());
    let own = [directory(folder.path().join("own"), &entries, 4, 4)];
    fs::remove_file(own[0].join("state.redb")).unwrap();
    let (file, bytes) = (own[0].join("snapshots/1/0000000000000001.snapshot"), snapshot(&entries));
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(&file, &bytes).unwrap();
    damage(&file, "marker-a");
    let losses = salvage(&own, &keys(&bytes).0);
    assert!(matches!(&losses.keys[..], [lost] if !lost.contains(b"1")) && losses.tables.is_empty(), "{losses:?}");
}

#[test]
fn lost_journal_chunk_or_log_entry_is_a_doubt() {
    let (folder, mut entries) = (tempfile::tempdir().unwrap(), first_entries());
    // Only many changes to a large database go to the journal.
    entries.extend((0..10).map(|part| write((0..1000).map(|key| put(&format!("{part}/{key}"), "", 900)))));
    let (own, loaded) = ([directory(folder.path().join("own"), &entries, entries.len(), 1)], entries.len());
    let store = open_store(&format!("file:{}", own[0].display()).parse().unwrap()).unwrap();
    store.kv(GROUP).unwrap().defragment().unwrap();
    let changes = (0..2500).map(|key| put(&format!("{}/{}", key % 10, key / 10), "marker-journal", 0));
    entries.extend([write(changes.chain([put("large-c", "", 2000)])), write([put("last", "marker-log", 0)])]);
    apply(&*store, &entries[..=loaded]);
    let run = EntryBatch::new(Index(loaded as u64 + 1), Term(1), entries[loaded..].to_vec());
    let base = Base { index: run.first(), term: Term(1), membership_index: Index(1), membership: Some(membership()) };
    store.log().write(&[LogBatch { base: Some(base), ..LogBatch::append(GROUP, vec![run]) }]).unwrap();
    drop(store);
    assert_eq!(salvage(&own, &keys(&snapshot(&entries)).0), Losses::default());

    damage(&own[0].join("state.redb"), "marker-journal");
    let salvage = Salvage::open(&own).unwrap();
    assert!(matches!(&salvage.doubts[..], [doubt] if doubt.contains("journal")), "{:?}", salvage.doubts);
    assert!(salvage.write(&mut |_| Ok(())).unwrap().has_placeholder_admin);

    let short = [first_entries(), vec![write([put("last", "marker-log", 0)])]].concat();
    let other = [directory(folder.path().join("other"), &short, 4, 4)];
    damage(&other[0].join("log/0000000000000001.segment"), "marker-log");
    assert!(Salvage::open(&other).unwrap().doubts[0].contains("entry 5"));
    assert!(damaged_files(&other[0]).unwrap().is_empty(), "a damaged entry is not a damaged header");
}

#[test]
fn running_node_and_other_cluster_are_refused() {
    let (folder, mut entries) = (tempfile::tempdir().unwrap(), first_entries());
    let own = directory(folder.path().join("own"), &entries, 4, 4);
    let mut foreign = membership();
    foreign.cluster = ClusterId(77);
    entries.push(Entry { kind: EntryKind::Membership, data: foreign.encode() });
    let both = [own, directory(folder.path().join("other"), &entries, 4, 4)];
    assert!(matches!(Salvage::open(&both), Err(RecoveryError::DifferentClusters { .. })));
    let _running = coracle_storage::files::lock(&both[0]).unwrap();
    assert!(Salvage::open(&both[..1]).is_err_and(|error| error.to_string().contains("in use")));
}

#[test]
fn scrub_read_finds_damaged_snapshot_metadata() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("file:{}", folder.path().display()).parse().unwrap();
    coracle::restore(&url, &Default::default(), "coracle", &mut &snapshot(&first_entries())[..]).unwrap();
    let snapshots = open_store(&url).unwrap().snapshots(GROUP).unwrap();
    let content = snapshots.latest().unwrap().unwrap().content;
    fs::write(folder.path().join(format!("snapshots/1/{content:016x}.meta")), "damaged").unwrap();
    assert!(snapshots.read(content, 0, 1).is_err_and(|error| error.is_damage()));
}

#[test]
fn truncated_database_without_page_checksums_is_refused_before_redb_reads_it() {
    use coracle_storage_redb::{RedbEngine, RedbOptions};
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("state.redb");
    drop(RedbEngine::open(&path, RedbOptions::default()).unwrap());
    let bytes = fs::read(&path).unwrap();
    fs::write(&path, &bytes[..bytes.len() - PAGE]).unwrap();
    let error = RedbEngine::open(&path, RedbOptions::default()).unwrap_err();
    assert!(error.is_damage() && error.to_string().contains("the file is truncated"), "{error}");
}

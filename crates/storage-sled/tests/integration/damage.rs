//! Flips single bits in the store's files. The store must never return a wrong value, or silently a shorter log.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use coracle_core::{
    Entry, EntryBatch, GroupId, HardState, Incarnation, Index, LogRead, Membership, NodeId, Rng, SnapshotMeta, Term,
};
use coracle_storage::{
    Identity, KvOp, LogBatch, Page, RecoveredLog, Result, ScanRange, SnapshotStore, Store, conformance,
};
use coracle_storage_sled::{SledOptions, SledStore};
use coracle_test_scope::{require, runs_long_tests};

const GROUP: GroupId = GroupId(1);
const LAST: u64 = 40;
const SMALL: Content = Content { large: 20_000 };
const LARGE: Content = Content { large: 1_500_000 };
/// Size of sled's segments.
const SEGMENT_BYTES: u64 = 8 << 20;
/// Number of flipped bits in sled's file, unless `CORACLE_TEST_FACTOR` multiplies it.
const FLIPS: u64 = 40;

fn factor() -> u64 {
    std::env::var("CORACLE_TEST_FACTOR").map_or(1, |factor| factor.parse().expect("CORACLE_TEST_FACTOR is a number"))
}

/// Result of a flipped bit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// The store has all data.
    Whole,
    /// Opening or reading fails.
    Refused,
    /// Damaged entries are reported, and all others are correct.
    Named,
    /// The key-value data has an earlier applied index, from which the log can be replayed.
    EarlierData,
    /// The log is shorter, but correct up to its end. This must only happen without marks.
    ShorterLog,
}

fn open(path: &Path) -> Result<SledStore> {
    SledStore::open(path, SledOptions { mark_interval: Duration::ZERO, ..SledOptions::default() })
}

fn identity() -> Identity {
    let (node, incarnation) = (NodeId(1), Incarnation(2));
    Identity {
        node,
        incarnation,
        engine: "sled".into(),
        cluster_name: "c".into(),
        clusters: Default::default(),
        format: 1,
    }
}

/// Content of a test store: small entries and values, and some of `large` bytes.
#[derive(Clone, Copy)]
struct Content {
    large: usize,
}

impl Content {
    fn value(self, index: u64) -> Bytes {
        let size = if index.is_multiple_of(8) { self.large } else { 200 };
        // Copies are much faster than single bytes if the compiler does not optimize.
        let period: Vec<u8> = (0..251).collect();
        let start = index as usize * 7 % period.len();
        Bytes::from(period.repeat(size / period.len() + 2)).slice(start..start + size)
    }

    fn batch(self, index: u64) -> LogBatch {
        let run = EntryBatch::new(Index(index), Term(1), [Entry::command(self.value(index))]);
        let (term, voted_for) = (Term(index), Some(NodeId(index)));
        let hard_state = HardState { term, voted_for, commit_index: Index(index - 1), is_repairing: false };
        LogBatch { hard_state: Some(hard_state), ..LogBatch::append(GROUP, vec![run]) }
    }

    fn operations(self, index: u64) -> Vec<KvOp> {
        let key = |index: u64| Bytes::from(format!("{:02}", index % 16));
        vec![KvOp::Put(key(index), self.value(index)), KvOp::Delete(key(index + 7))]
    }

    fn rows(self, applied: u64) -> Page {
        let mut rows = BTreeMap::new();
        for operation in (1..=applied).flat_map(|index| self.operations(index)) {
            match operation {
                KvOp::Put(key, value) => drop(rows.insert(key, value)),
                KvOp::Delete(key) => drop(rows.remove(&key)),
            }
        }
        rows.into_iter().collect()
    }

    fn snapshot(self) -> (SnapshotMeta, Bytes) {
        let bytes = self.value(8);
        let meta = SnapshotMeta {
            content: 3,
            last_included_index: Index(20),
            last_included_term: Term(1),
            membership_index: Index(0),
            membership: Membership::of_voters([NodeId(1)]),
            size: bytes.len() as u64,
            checksum: crc32fast::hash(&bytes),
        };
        (meta, bytes)
    }

    fn fill(self, path: &Path) -> Result<()> {
        let store = open(path)?;
        store.set_identity(&identity())?;
        let (log, kv) = (store.log(), store.kv(GROUP)?);
        for index in 1..=LAST {
            log.write(&[self.batch(index)])?;
            kv.write(self.operations(index), Index(index))?;
            if index.is_multiple_of(4) {
                kv.flush()?;
            }
        }
        let (meta, bytes) = self.snapshot();
        let mut writer = store.snapshots(GROUP)?.begin()?;
        writer.write(&bytes)?;
        writer.commit(&meta)
    }

    /// Opens the store and reads all data.
    ///
    /// # Panics
    /// If anything differs from the written data without an error.
    fn check_store(self, path: &Path, what: &str) -> Outcome {
        let has_marks = path.join("marks").exists();
        let read = || -> Result<Outcome> {
            let store = open(path)?;
            assert_eq!(store.identity()?, Some(identity()), "{what}: wrong identity");
            let recovered = store.log().recover(GROUP, usize::MAX)?;
            let is_shorter = self.check_log(&store, &recovered, what)?;
            assert!(!is_shorter || !has_marks, "{what}: the log ends at {}", recovered.last_index);
            let kv = store.kv(GROUP)?;
            let applied = kv.applied()?.expect("no snapshot is being installed").0;
            let page = kv.scan(&ScanRange::all(), usize::MAX, usize::MAX)?;
            assert!(page == self.rows(applied), "{what}: the data differs from the state at index {applied}");
            self.check_snapshot(&*store.snapshots(GROUP)?, what)?;
            Ok(match applied {
                _ if is_shorter => Outcome::ShorterLog,
                _ if !recovered.damaged.is_empty() => Outcome::Named,
                LAST => Outcome::Whole,
                _ => Outcome::EarlierData,
            })
        };
        read().unwrap_or(Outcome::Refused)
    }

    /// Checks every entry. Returns whether the log is shorter than it was.
    fn check_log(self, store: &SledStore, recovered: &RecoveredLog, what: &str) -> Result<bool> {
        let last = recovered.last_index.0;
        let hard_state = if last == 0 { None } else { self.batch(last).hard_state };
        assert_eq!(recovered.hard_state, hard_state.unwrap_or_default(), "{what}: wrong hard state");
        for index in 1..=last {
            match store.log().read(GROUP, Index(index), Index(index), usize::MAX)? {
                LogRead::Entries(runs) => {
                    assert!(
                        runs[0].entries() == self.batch(index).entries[0].entries(),
                        "{what}: wrong entry at index {index}"
                    );
                }
                LogRead::Damaged { at } => {
                    assert!(recovered.damaged.contains(&at), "{what}: the damaged entry {at} was not reported")
                }
                LogRead::Compacted => panic!("{what}: entry {index} is reported as compacted"),
            }
        }
        Ok(last < LAST)
    }

    /// Checks the metadata of the snapshot. The reader of a snapshot compares its bytes with the checksum in the
    /// metadata, so damaged bytes are allowed here.
    fn check_snapshot(self, snapshots: &dyn SnapshotStore, what: &str) -> Result<()> {
        let (meta, bytes) = self.snapshot();
        if let Some(damaged) = snapshots.damaged()?.pop() {
            assert_eq!(snapshots.latest()?, None, "{what}: wrong snapshot");
            return Err(damaged);
        }
        assert_eq!(snapshots.latest()?, Some(meta.clone()), "{what}: wrong snapshot");
        let found = snapshots.read(meta.content, 0, usize::MAX >> 1)?.unwrap_or_default();
        assert!(
            found == bytes || crc32fast::hash(&found) != meta.checksum,
            "{what}: damaged snapshot with a valid checksum"
        );
        Ok(())
    }
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for file in fs::read_dir(from)? {
        let file = file?;
        let target = to.join(file.file_name());
        if file.file_type()?.is_dir() {
            copy(&file.path(), &target)?
        } else {
            fs::copy(file.path(), target)?;
        }
    }
    Ok(())
}

fn flip_bit(path: &Path, bit: u64) -> io::Result<()> {
    let mut file = fs::OpenOptions::new().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.seek(SeekFrom::Start(bit / 8))?;
    file.read_exact(&mut byte)?;
    byte[0] ^= 1 << (bit % 8);
    file.seek(SeekFrom::Start(bit / 8))?;
    file.write_all(&byte)
}

/// Returns all files of a store that are not empty.
fn files(path: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for file in fs::read_dir(path).expect("list").map(|file| file.expect("list").path()) {
        if file.is_dir() {
            found.extend(files(&file));
        } else if file.metadata().expect("look").len() > 0 {
            found.push(file);
        }
    }
    found.sort();
    found
}

/// Returns the size of a file without the zeros at its end.
fn used_bytes(path: &Path) -> u64 {
    let bytes = fs::read(path).expect("read");
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1)
}

struct FlipTest {
    content: Content,
    dir: tempfile::TempDir,
    outcomes: BTreeMap<Outcome, u64>,
}

impl FlipTest {
    fn new(content: Content) -> FlipTest {
        let dir = tempfile::tempdir_in(conformance::temp_dir()).expect("a directory");
        content.fill(&dir.path().join("live")).expect("fill a store");
        FlipTest { content, dir, outcomes: BTreeMap::new() }
    }

    fn live(&self) -> PathBuf {
        self.dir.path().join("live")
    }

    /// Flips a bit in a copy of the store, and records the result.
    fn flip(&mut self, file: &Path, bit: u64) {
        let path = self.dir.path().join("flipped");
        copy(&self.live(), &path).expect("copy");
        let name = file.strip_prefix(self.live()).expect("the file belongs to the store").to_owned();
        flip_bit(&path.join(&name), bit).expect("flip a bit");
        let outcome = self.content.check_store(&path, &format!("bit {bit} of {}", name.display()));
        *self.outcomes.entry(outcome).or_default() += 1;
        fs::remove_dir_all(&path).expect("delete");
    }

    /// Prints the results, for runs with `--nocapture`.
    fn print(&self, what: &str) {
        eprintln!("{what}: {:?}", self.outcomes);
    }

    /// # Panics
    /// If all flipped bits were in unused parts of the files, so that the test shows nothing.
    fn assert_effect(&self) {
        assert!(self.outcomes.keys().any(|outcome| *outcome != Outcome::Whole), "no flipped bit had an effect");
    }
}

/// Flips random bits in sled's file.
fn flip_the_database(test: &mut FlipTest, flips: u64) {
    let flips = flips * factor();
    let database = test.live().join("db");
    let bits = used_bytes(&database) * 8;
    let mut rng = Rng::new(1);
    for _ in 0..flips {
        test.flip(&database, rng.below(bits));
    }
    test.print(&format!("{flips} bits of {} bytes", bits / 8));
}

#[test]
fn c18_flipped_bits_in_the_database_never_return_wrong_data() {
    let mut test = FlipTest::new(SMALL);
    flip_the_database(&mut test, FLIPS);
    test.assert_effect();
}

#[test]
fn c18_flipped_bits_in_a_database_of_several_segments_never_return_wrong_data() {
    require!(runs_long_tests());
    let mut test = FlipTest::new(LARGE);
    assert!(used_bytes(&test.live().join("db")) > SEGMENT_BYTES, "the database has only one segment");
    // About two in five bits are in unused space, but with this seed not all eight flips are.
    flip_the_database(&mut test, FLIPS / 5);
    test.assert_effect();
}

/// sled may silently drop damaged data. Without marks, the log then ends before the damage, but all its entries are
/// correct.
#[test]
fn c18_without_marks_a_flipped_bit_can_only_shorten_the_log() {
    let mut test = FlipTest::new(SMALL);
    fs::remove_file(test.live().join("marks")).expect("delete the marks");
    flip_the_database(&mut test, FLIPS);
    assert!(
        test.outcomes.contains_key(&Outcome::ShorterLog),
        "no log became shorter, so the marks are not needed: {:?}",
        test.outcomes
    );
}

#[test]
fn c18_flipped_bits_in_other_files_never_return_wrong_data() {
    let mut test = FlipTest::new(SMALL);
    for file in files(&test.live()).into_iter().filter(|file| !file.ends_with("db")) {
        let bits = fs::metadata(&file).expect("look").len() * 8;
        let parts = 4 * factor();
        for part in 0..parts {
            test.flip(&file, (bits * part / parts + part % 8) % bits);
        }
    }
    test.print("all other files");
    test.assert_effect();
}

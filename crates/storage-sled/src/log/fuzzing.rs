//! Fuzzes log recovery. Damage must be reported, and all other entries must match what was written.

use std::{cell::RefCell, collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use coracle_core::{Base, Entry, EntryBatch, EntryKind, GroupId, HardState, Index, LogRead, Membership, NodeId, Term};
use coracle_storage::{LogBatch, LogStore, RecoveredLog, StorageError, conformance};

use super::{SledLog, rows};
use crate::engine::{self, Engine};

const GROUP: GroupId = GroupId(1);
/// Number of inputs after which the database is created again, because it grows with each write.
const INPUTS_MAX: usize = 2_000;
/// Maximum number of steps for each input. More steps find nothing new.
const STEPS_MAX: usize = 40;

thread_local! {
    static DATABASE: RefCell<Option<(TestDatabase, usize)>> = const { RefCell::new(None) };
}

/// A database and its directory.
struct TestDatabase {
    engine: Arc<Engine>,
    dir: tempfile::TempDir,
}

impl TestDatabase {
    fn new() -> TestDatabase {
        let Ok(dir) = tempfile::tempdir_in(conformance::temp_dir()) else { panic!("there is no temporary directory") };
        let Ok(engine) = engine::fuzzing::open(dir.path()) else { panic!("an empty database opens") };
        TestDatabase { engine: Arc::new(engine), dir }
    }

    fn marks(&self) -> PathBuf {
        self.dir.path().join("marks")
    }
}

/// Writes, damages and recovers a log. The data selects the steps.
///
/// # Panics
/// If a recovered log differs from the written one.
pub fn log(data: &[u8]) {
    let database = DATABASE.take().filter(|(_, inputs)| *inputs < INPUTS_MAX);
    let (database, inputs) = database.unwrap_or_else(|| (TestDatabase::new(), 0));
    let tree = database.engine.tree(&format!("raft/{GROUP}"));
    assert!(tree.is_ok_and(|tree| tree.clear().is_ok()));
    // The file does not exist before the first input.
    drop(std::fs::remove_file(database.marks()));
    let mut run = LogTest { database: &database, rest: data, store: open(&database), expected: Expected::default() };
    for _ in 0..STEPS_MAX {
        if run.rest.is_empty() || !run.step() {
            break;
        }
    }
    drop(run);
    DATABASE.set(Some((database, inputs + 1)));
}

fn open(database: &TestDatabase) -> SledLog {
    let Ok(log) = SledLog::new(database.engine.clone(), database.marks(), Duration::ZERO) else {
        panic!("damaged marks must be ignored");
    };
    log
}

/// The expected log state.
#[derive(Default)]
struct Expected {
    base: Base,
    entries: BTreeMap<Index, (Term, Entry)>,
    hard_state: HardState,
    is_damaged: bool,
}

impl Expected {
    fn last(&self) -> Index {
        self.entries.keys().next_back().map_or(self.base.index, |last| *last)
    }

    fn last_term(&self) -> Term {
        self.entries.values().next_back().map_or(self.base.term, |(term, _)| *term)
    }
}

struct LogTest<'a> {
    database: &'a TestDatabase,
    rest: &'a [u8],
    store: SledLog,
    expected: Expected,
}

impl LogTest<'_> {
    fn byte(&mut self) -> u8 {
        let (first, rest) = self.rest.split_first().unwrap_or((&0, &[]));
        self.rest = rest;
        *first
    }

    /// Runs one step. Returns false if the log can no longer be recovered.
    fn step(&mut self) -> bool {
        match self.byte() % 8 {
            0..3 => self.append(None),
            3 => {
                let back = u64::from(self.byte() % 8);
                let from =
                    Index(self.expected.last().next().0.saturating_sub(back)).max(self.expected.base.index.next());
                self.append(Some(from));
            }
            4 => self.compact(),
            5 => self.flip_bit(),
            6 => self.remove_row(),
            _ => return self.recover(),
        }
        true
    }

    fn append(&mut self, truncate_from: Option<Index>) {
        if let Some(from) = truncate_from {
            self.expected.entries.split_off(&from);
        }
        let shape = self.byte();
        let len = self.byte();
        let term = Term(self.expected.last_term().0.max(1) + u64::from(shape >> 6));
        let entries: Vec<Entry> = (0..=shape % 8).map(|at| entry(shape >> 3 & 7, at, len)).collect();
        let run = EntryBatch::new(self.expected.last().next(), term, entries);
        self.expected.entries.extend(run.iter().map(|(index, entry)| (index, (term, entry.clone()))));
        let hard_state = HardState {
            term,
            voted_for: Some(NodeId(u64::from(len))),
            commit_index: self.expected.base.index,
            is_repairing: false,
        };
        self.expected.hard_state = hard_state;
        self.write(LogBatch { truncate_from, hard_state: Some(hard_state), ..LogBatch::append(GROUP, vec![run]) });
    }

    fn compact(&mut self) {
        let first = self.expected.base.index;
        let last = self.expected.last();
        let index = Index(first.0 + u64::from(self.byte()) % (last.0 - first.0 + 1));
        let Some((term, _)) = self.expected.entries.get(&index) else { return };
        let membership = Membership::of_voters([NodeId(1)]);
        let base = Base { index, term: *term, membership_index: Index(1), membership: Some(membership) };
        self.expected.entries = self.expected.entries.split_off(&index.next());
        self.expected.base = base.clone();
        self.write(LogBatch { base: Some(base), ..LogBatch::append(GROUP, Vec::new()) });
    }

    fn write(&mut self, batch: LogBatch) {
        let written = self.store.write(&[batch]);
        assert!(written.is_ok(), "cannot write a valid batch: {written:?}");
    }

    fn tree(&self) -> sled::Tree {
        let Ok(tree) = self.database.engine.tree(&format!("raft/{GROUP}")) else { panic!("cannot open the tree") };
        tree
    }

    /// Returns a row that the next byte selects: any row, or only one of an entry block.
    fn row(&mut self, is_any: bool) -> Option<(sled::IVec, sled::IVec)> {
        let rows: Vec<_> = self.tree().iter().filter_map(Result::ok).collect();
        let rows: Vec<_> = rows.into_iter().filter(|(key, _)| is_any || rows::is_row(key)).collect();
        let at = usize::from(self.byte()).checked_rem(rows.len())?;
        rows.into_iter().nth(at)
    }

    /// Flips one bit in a row.
    fn flip_bit(&mut self) {
        let at = usize::from(self.byte());
        let bit = self.byte() % 8;
        let Some((key, value)) = self.row(true) else { return };
        let mut value = value.to_vec();
        let Some(at) = at.checked_rem(value.len()) else { return };
        value[at] ^= 1 << bit;
        self.expected.is_damaged = true;
        assert!(self.tree().insert(key, value).is_ok());
    }

    /// Removes a row of an entry block.
    fn remove_row(&mut self) {
        let Some((key, _)) = self.row(false) else { return };
        self.expected.is_damaged = true;
        assert!(self.tree().remove(key).is_ok());
    }

    /// Recovers the log and checks it. Returns false if it is too damaged.
    fn recover(&mut self) -> bool {
        self.store = open(self.database);
        match self.store.recover(GROUP, usize::MAX) {
            Ok(recovered) => self.check(&recovered),
            Err(StorageError::Damaged { .. }) if self.expected.is_damaged => return false,
            Err(error) => panic!("recovery failed without damage: {error}"),
        }
        true
    }

    fn check(&self, recovered: &RecoveredLog) {
        let expected = &self.expected;
        assert_eq!((recovered.last_index, &recovered.base), (expected.last(), &expected.base));
        assert_eq!(recovered.hard_state, expected.hard_state);
        assert!(recovered.damaged.is_empty() || expected.is_damaged, "{recovered:?}");
        assert!(recovered.damaged.is_sorted());
        for (index, (term, entry)) in &expected.entries {
            let later = recovered.terms.partition_point(|(first, _)| first <= index);
            assert_eq!(later.checked_sub(1).map(|at| recovered.terms[at].1), Some(*term), "term of entry {index}");
            let read = self.store.read(GROUP, *index, *index, usize::MAX);
            let is_damaged = recovered.damaged.binary_search(index).is_ok();
            match read {
                Ok(LogRead::Damaged { at }) => {
                    assert!(is_damaged && at == *index, "entry {index} is damaged but was not reported")
                }
                Ok(LogRead::Entries(runs)) => {
                    assert!(!is_damaged, "entry {index} is readable but was reported as damaged");
                    assert_eq!((runs[0].term(), &runs[0].entries()[0]), (*term, entry), "entry {index}");
                }
                other => panic!("cannot read entry {index}: {other:?}"),
            }
            let is_known = recovered.memberships.iter().any(|(at, _)| at == index);
            let is_membership = entry.kind == EntryKind::Membership;
            assert!(is_known == (is_membership && !is_damaged), "wrong list of memberships for entry {index}");
            assert!(
                !(is_membership && is_damaged) || recovered.is_membership_damaged,
                "damaged membership {index} was not reported"
            );
        }
        self.check_tail(recovered);
    }

    /// Checks that the tail has all entries after the last damaged one.
    fn check_tail(&self, recovered: &RecoveredLog) {
        let after = recovered.damaged.last().map_or(self.expected.base.index, |last| *last).next();
        let tail: Vec<_> = recovered.tail.iter().flat_map(EntryBatch::iter).map(|(index, _)| index).collect();
        let expected: Vec<_> = self.expected.entries.range(after..).map(|(index, _)| *index).collect();
        assert_eq!(tail, expected);
    }
}

/// Returns an entry of one of several kinds and sizes.
fn entry(kind: u8, at: u8, len: u8) -> Entry {
    match kind {
        0 => Entry::noop(),
        1 => Entry { kind: EntryKind::Membership, data: Membership::of_voters([NodeId(u64::from(at) + 1)]).encode() },
        // Larger than a row.
        2 => Entry::command(vec![len; 8_000]),
        _ => Entry::command(vec![at; usize::from(len)]),
    }
}

/// Returns valid inputs for a corpus.
pub fn log_seeds() -> Vec<Vec<u8>> {
    vec![
        // Appends of different kinds, then recovery.
        vec![0, 0x1b, 3, 0, 0x4a, 9, 1, 0x10, 1, 7],
        // Truncation, then compaction.
        vec![0, 0x1f, 3, 3, 2, 0x5a, 4, 7, 4, 3, 7, 0, 0x1a, 2, 7],
        // A flipped bit, then a removed row.
        vec![0, 0x1f, 3, 0, 0x5f, 3, 5, 40, 1, 3, 7, 0, 0x1f, 3, 6, 1, 7],
        // A large entry with many rows, one of which is removed.
        vec![0, 0x13, 3, 0, 0x5f, 3, 6, 1, 7, 3, 4, 0x1f, 5, 7],
        // Damage to the outline, then to the state.
        vec![0, 0x1f, 3, 0, 0x5f, 3, 5, 9, 1, 254, 7, 5, 9, 1, 0, 7],
    ]
}

//! Writes to a store that can be checked after any interruption. One process writes and prints each acknowledged write,
//! and another one checks the store.
//!
//! Each entry, each batch of key-value data and each snapshot is a function of its index.
//! At some indices, the log gets a wrong tail, which the next entry truncates, or it is compacted.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use coracle::{
    core::{
        Base, ClusterId, Entry, EntryBatch, GroupId, HardState, Incarnation, Index, Membership, NodeId, SnapshotMeta,
        Term,
    },
    storage::{Identity, KvOp, KvStore, LogBatch, RecoveredLog, Result, ScanRange, Store},
};

const GROUP: GroupId = GroupId(1);
/// Number of different keys, which are overwritten repeatedly.
const KEYS: u64 = 64;
const FLUSH_EVERY: u64 = 10;
const WRONG_EVERY: u64 = 7;
const SNAPSHOT_EVERY: u64 = 25;
const KEPT: u64 = 30;

/// Latest acknowledged write of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Acknowledged {
    /// Index of the last log entry.
    pub log: u64,
    /// Index up to which key-value data is flushed.
    pub data: u64,
    /// Index of the latest snapshot.
    pub snapshot: u64,
    /// 1 if the identity is stored.
    pub identity: u64,
}

impl Acknowledged {
    /// Records a line that the writer has printed for [`write()`].
    ///
    /// # Panics
    /// Panics if the line is invalid.
    pub fn record(&mut self, line: &str) {
        let (kind, index) = line.split_once(' ').unwrap_or_else(|| panic!("invalid line of the writer: {line:?}"));
        let index = index.parse().unwrap_or_else(|_| panic!("invalid line of the writer: {line:?}"));
        match kind {
            "log" => self.log = index,
            "data" => self.data = index,
            "snapshot" => self.snapshot = index,
            "identity" => self.identity = index,
            _ => panic!("invalid line of the writer: {line:?}"),
        }
    }
}

/// Returns a text that each write contains, so that the write can be found in a trace of system calls.
pub fn token(kind: &str, index: u64) -> String {
    format!("<{kind} {index}>")
}

fn data(kind: &str, index: u64, bytes_min: usize) -> Bytes {
    let size = bytes_min.max([10, 300, 3_000, 20_000][(index % 4) as usize]);
    let (mut text, number) = (token(kind, index), index.to_string());
    text.push_str(&number.repeat(size.saturating_sub(text.len()).div_ceil(number.len())));
    text.into()
}

fn term(index: u64) -> Term {
    Term(index / 20 + 1)
}

fn hard_state(index: u64) -> HardState {
    let commit_index = Index(index.saturating_sub(1));
    HardState { term: term(index), voted_for: Some(NodeId(index % 7 + 1)), commit_index, is_repairing: false }
}

fn entry(index: u64, bytes_min: usize) -> EntryBatch {
    EntryBatch::new(Index(index), term(index), [Entry::command(data("log", index, bytes_min))])
}

fn membership() -> Membership {
    Membership::of_voters([NodeId(1), NodeId(2), NodeId(3)])
}

fn base(index: u64) -> Base {
    Base { index: Index(index), term: term(index), membership_index: Index(0), membership: Some(membership()) }
}

fn identity(store: &dyn Store) -> Identity {
    Identity {
        node: NodeId(7),
        incarnation: Incarnation(8),
        engine: store.engine().to_owned(),
        cluster_name: token("identity", 1),
        clusters: BTreeMap::from([(GROUP, ClusterId(9))]),
        format: 1,
    }
}

fn operations(index: u64) -> Vec<KvOp> {
    let key = |index: u64| Bytes::from(format!("{:02}", index % KEYS));
    vec![KvOp::Put(key(index), data("data", index, 0)), KvOp::Delete(key(index + KEYS / 2))]
}

fn snapshot(index: u64) -> (SnapshotMeta, Bytes) {
    let bytes = data("snapshot", index, 0);
    let meta = SnapshotMeta {
        content: index,
        last_included_index: Index(index),
        last_included_term: term(index),
        membership_index: Index(0),
        membership: membership(),
        size: bytes.len() as u64,
        checksum: crc32fast::hash(&bytes),
    };
    (meta, bytes)
}

/// Continues the history in a store by `count` entries, and calls `report` for each acknowledged write.
/// Entries have at least `bytes_min` bytes.
///
/// # Errors
/// Returns the store's error.
pub fn write(store: &dyn Store, bytes_min: usize, count: u64, mut report: impl FnMut(&str, u64)) -> Result<()> {
    store.set_identity(&identity(store))?;
    report("identity", 1);
    let (log, kv) = (store.log(), store.kv(GROUP)?);
    let recovered = log.recover(GROUP, usize::MAX)?;
    let last = last_valid(&recovered);
    let mut applied = kv.applied()?.map_or(0, |index| index.0);
    for index in last + 1..=last + count {
        log.write(&[batch(index, bytes_min, index == last + 1)])?;
        report("log", index);
        while applied < index {
            applied += 1;
            kv.write(operations(applied), Index(applied))?;
        }
        if index % FLUSH_EVERY == 0 {
            report("data", kv.flush()?.0);
        }
        if index % SNAPSHOT_EVERY == 0 {
            let (meta, bytes) = snapshot(index);
            let mut writer = store.snapshots(GROUP)?.begin()?;
            writer.write(&bytes)?;
            writer.commit(&meta)?;
            report("snapshot", index);
        }
        if index % WRONG_EVERY == 0 {
            let wrong = vec![Entry::command("wrong"); 3];
            log.write(&[LogBatch::append(GROUP, vec![EntryBatch::new(Index(index + 1), term(index), wrong)])])?;
        }
    }
    Ok(())
}

/// Returns the write of one entry. It truncates a wrong tail, or one that an interrupted run may have left.
fn batch(index: u64, bytes_min: usize, is_first: bool) -> LogBatch {
    let truncates = is_first || (index - 1).is_multiple_of(WRONG_EVERY);
    let compacts = index.is_multiple_of(SNAPSHOT_EVERY) && index > KEPT;
    LogBatch {
        truncate_from: (truncates && index > 1).then_some(Index(index)),
        hard_state: Some(hard_state(index)),
        base: compacts.then(|| base(index - KEPT)),
        ..LogBatch::append(GROUP, vec![entry(index, bytes_min)])
    }
}

/// Returns the index of the last entry before a wrong tail.
fn last_valid(recovered: &RecoveredLog) -> u64 {
    let entries = recovered.tail.iter().flat_map(EntryBatch::iter);
    let valid = entries.filter(|(_, entry)| entry.data != "wrong").map(|(index, _)| index.0);
    valid.last().unwrap_or(recovered.base.index.0)
}

/// Checks that the store has all acknowledged writes, and nothing that was never written. Returns the last log index.
/// `bytes_min` has to be that of the writer.
///
/// # Panics
/// Panics if the store's content is wrong.
pub fn check(store: &Arc<dyn Store>, bytes_min: usize, acknowledged: &Acknowledged) -> u64 {
    let found = store.identity().expect("could not read the identity");
    assert!(found == Some(identity(&**store)) || acknowledged.identity == 0, "wrong identity: {found:?}");
    let last = check_log(store, bytes_min, acknowledged.log);
    let kv = store.kv(GROUP).expect("could not open the key-value data");
    let applied = kv.applied().expect("could not read the applied index").expect("the state is being replaced").0;
    assert!(
        applied >= acknowledged.data,
        "data up to {} was acknowledged, but the store has {applied}",
        acknowledged.data
    );
    assert!(applied <= last, "the data is at {applied}, but the log ends at {last}");
    check_data(&kv, applied);
    check_snapshot(store, acknowledged.snapshot);
    last
}

fn check_log(store: &Arc<dyn Store>, bytes_min: usize, acknowledged: u64) -> u64 {
    let recovered = store.log().recover(GROUP, usize::MAX).expect("could not recover the log");
    assert_eq!(recovered.damaged, [], "a power cut damages nothing");
    let last = last_valid(&recovered);
    assert!(last >= acknowledged, "entries up to {acknowledged} were acknowledged, but the log ends at {last}");
    let mut expected = recovered.base.index.0 + 1;
    for (index, found) in recovered.tail.iter().flat_map(EntryBatch::iter).filter(|(index, _)| index.0 <= last) {
        assert_eq!(index.0, expected, "an entry is missing");
        assert!(*found == entry(index.0, bytes_min).entries()[0], "entry {index} has wrong data");
        expected += 1;
    }
    assert_eq!(expected, last + 1, "the recovered tail does not end at the last entry");
    let hard_state = if last == 0 { HardState::default() } else { hard_state(last) };
    assert_eq!(recovered.hard_state, hard_state, "the hard state is not that of the last write");
    last
}

fn check_data(kv: &Arc<dyn KvStore>, applied: u64) {
    let mut expected = BTreeMap::new();
    for operation in (1..=applied).flat_map(operations) {
        match operation {
            KvOp::Put(key, value) => drop(expected.insert(key, value)),
            KvOp::Delete(key) => drop(expected.remove(&key)),
        }
    }
    let found = kv.scan(&ScanRange::all(), usize::MAX, usize::MAX).expect("could not read the key-value data");
    assert!(
        found == expected.into_iter().collect::<Vec<_>>(),
        "the key-value data is not the state at index {applied}"
    );
}

fn check_snapshot(store: &Arc<dyn Store>, acknowledged: u64) {
    let snapshots = store.snapshots(GROUP).expect("could not open the snapshots");
    let latest = snapshots.latest().expect("could not read the latest snapshot's metadata");
    let index = latest.as_ref().map_or(0, |meta| meta.last_included_index.0);
    assert!(index >= acknowledged, "the snapshot at {acknowledged} was acknowledged, but the latest is at {index}");
    if let Some(latest) = latest {
        let (meta, bytes) = snapshot(index);
        assert_eq!(latest, meta);
        assert_eq!(snapshots.read(index, 0, usize::MAX >> 1).expect("could not read the snapshot"), Some(bytes));
    }
}

//! The journal, merges in several transactions, and gaps, compared with a map.

use std::{collections::BTreeMap, ops::Bound, path::Path, sync::Arc, time::Instant};

use bytes::Bytes;
use coracle_core::Index;
use coracle_storage::{BackgroundWrites, KvOp, KvStore, ScanRange, conformance};
use proptest::{prelude::*, test_runner::RngSeed};

use super::{GROUP, TIME_MAX, put};
use crate::{
    RedbOptions,
    database::{Database, Mode, Part},
    engine::{Engine, commit::Pacing, group::Group, kv::RedbKv},
    file::disk::FileSystem,
};

struct Store {
    kv: RedbKv,
    group: Arc<Group>,
    engine: Arc<Engine>,
}

impl Store {
    fn open(directory: &Path) -> Store {
        let path = directory.join("state");
        let database =
            Database::open(Arc::new(FileSystem(crate::directory_of(&path).unwrap())), &path, 1 << 20, Mode::Checksums)
                .unwrap();
        let pacing = Pacing { freeze_bytes: 4000, merge_rows: 4, ..Pacing::default() };
        let engine = Arc::new(Engine::with_database(database, path, (RedbOptions::default(), pacing)).unwrap());
        let group = engine.group(GROUP).unwrap();
        Store { kv: RedbKv::new(engine.clone(), group.clone()), group, engine }
    }

    fn wait_until_merged(&self) {
        let deadline = Instant::now() + TIME_MAX;
        let mut layers = self.group.lock();
        while !layers.frozen.is_empty() {
            assert!(Instant::now() < deadline, "deadline missed: the merge does not end");
            layers = self.group.wait(layers);
        }
    }

    fn is_empty(&self, part: Part) -> bool {
        use redb::ReadableTableMetadata;
        let table = self.engine.shared.database.view().unwrap().table(GROUP, part).unwrap();
        table.is_none_or(|table| table.is_empty().unwrap())
    }
}

/// Returns a signed number's key, with a long run of 0xff below 200 and of 0 from there on.
fn key(number: u16) -> Bytes {
    Bytes::copy_from_slice(&((i64::from(number) - 200) ^ i64::MIN).to_be_bytes())
}

#[derive(Clone, Debug)]
enum Action {
    Put(u16, u16),
    Delete(u16, u16),
    Scan(u16, u16, bool),
    Flush,
    Merge,
    Reopen,
}

fn action() -> impl Strategy<Value = Action> {
    let length = || prop_oneof![Just(1_u16), 1..150_u16];
    // Scans share a few bounds, as queue reads do.
    let bound = || (0..4_u16).prop_map(|bound| bound * 100);
    prop_oneof![
        8 => (0..300_u16, length()).prop_map(|(first, count)| Action::Put(first, count)),
        8 => (prop_oneof![bound(), 0..300_u16], length()).prop_map(|(first, count)| Action::Delete(first, count)),
        16 => (bound(), bound(), any::<bool>()).prop_map(|(from, to, reverse)| Action::Scan(from, to, reverse)),
        2 => Just(Action::Flush),
        1 => Just(Action::Merge),
        1 => Just(Action::Reopen),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn reads_match_a_map_across_merges_and_restarts(actions in prop::collection::vec(action(), 100)) {
        let directory = tempfile::tempdir_in(conformance::temp_dir()).unwrap();
        let mut store = Store::open(directory.path());
        let mut model = BTreeMap::new();
        for (index, action) in (1..).map(Index).zip(actions) {
            match action {
                Action::Put(first, count) => {
                    let rows = (first..first + count).map(|number| (key(number), Bytes::from(index.to_string())));
                    model.extend(rows.clone());
                    store.kv.write(rows.map(|(key, value)| put(key, value)).collect(), index).unwrap();
                }
                Action::Delete(first, count) => {
                    model.retain(|found, _| !(key(first)..key(first + count)).contains(found));
                    store.kv.write((first..first + count).map(key).map(KvOp::Delete).collect(), index).unwrap();
                }
                Action::Scan(from, to, reverse) => {
                    let range = ScanRange { from: Bound::Included(key(from)), to: Bound::Excluded(key(to)), reverse };
                    let mut rows = model.iter().filter(|(found, _)| (key(from)..key(to)).contains(*found));
                    let first = if reverse { rows.next_back() } else { rows.next() };
                    let page = store.kv.scan(&range, 1, usize::MAX).unwrap();
                    prop_assert_eq!(page.first().map(|(key, value)| (key, value)), first);
                }
                Action::Flush => drop(store.kv.flush().unwrap()),
                Action::Merge => store.engine.shared.request_merge(&store.group, &mut store.group.lock()),
                Action::Reopen => {
                    let flushed = store.kv.flush().unwrap();
                    drop(store);
                    store = Store::open(directory.path());
                    prop_assert_eq!(store.kv.applied().unwrap(), Some(flushed));
                }
            }
        }
        for number in 0..450 {
            prop_assert_eq!(store.kv.get(&key(number)).unwrap(), model.get(&key(number)).cloned());
        }
    }
}

#[test]
fn congestion_begins_before_a_write_has_to_wait_and_ends_with_the_commit() {
    let directory = tempfile::tempdir_in(conformance::temp_dir()).unwrap();
    let Store { kv, group, engine } = Store::open(directory.path());
    let stalled = engine.shared.database.writer();
    let mut written = 0;
    while !kv.is_congested() {
        assert!(group.lock().room(4000, engine.shared.buffer_bytes()) > 0, "write {written} would wait");
        kv.write(vec![put(key(written), "value")], Index(1)).unwrap();
        written += 1;
    }
    assert!(written > 100, "congested after {written} writes");
    kv.write(vec![put("client", "value")], Index(2)).unwrap();
    drop(stalled);
    kv.flush().unwrap();
    assert!(!kv.is_congested());
}

#[test]
fn flush_uses_the_journal_and_the_timer_merges_it() {
    let directory = tempfile::tempdir_in(conformance::temp_dir()).unwrap();
    let store = Store::open(directory.path());
    store.kv.write((0..50).map(|number| put(key(number), "1")).collect(), Index(1)).unwrap();
    assert_eq!(store.kv.flush().unwrap(), Index(1));
    assert!(store.is_empty(Part::Rows) && !store.is_empty(Part::Journal));
    store.kv.write((0..50).map(key).map(KvOp::Delete).chain([put("last", "1")]).collect(), Index(2)).unwrap();
    (0..5).for_each(|_| store.engine.shared.tick(&store.group));
    store.wait_until_merged();
    assert!(store.is_empty(Part::Journal));
    drop(store);
    let store = Store::open(directory.path());
    assert_eq!(store.kv.scan(&ScanRange::all(), 100, usize::MAX).unwrap(), [("last".into(), "1".into())]);
}

#[test]
fn snapshot_replaces_the_journal_too() {
    let directory = tempfile::tempdir_in(conformance::temp_dir()).unwrap();
    let store = Store::open(directory.path());
    store.kv.write((0..50).map(|number| put(key(number), "1")).collect(), Index(1)).unwrap();
    store.kv.flush().unwrap();
    store.kv.replace_begin().unwrap();
    store.kv.replace_end(Index(9)).unwrap();
    drop(store);
    assert_eq!(Store::open(directory.path()).kv.scan(&ScanRange::all(), 1, usize::MAX).unwrap(), []);
}

#[test]
fn queue_reads_skip_the_tombstones_of_consumed_items() {
    let directory = tempfile::tempdir_in(conformance::temp_dir()).unwrap();
    let store = Store::open(directory.path());
    store.kv.write((0..60).map(key).map(KvOp::Delete).chain([put(key(60), "1")]).collect(), Index(1)).unwrap();
    let start = || {
        let mut range = ScanRange::all();
        store.group.lock().gaps.skip(&mut range);
        range.from
    };
    assert_eq!(start(), Bound::Unbounded);
    assert_eq!(store.kv.scan(&ScanRange::all(), 1, usize::MAX).unwrap().len(), 1);
    assert_eq!(start(), Bound::Included(key(60)));
}

//! Checks of key-value data.

pub(super) mod largest;
mod numbers;

use std::{collections::BTreeMap, fmt::Display, ops::Bound, sync::Arc};

use bytes::Bytes;
use coracle_core::Index;

use super::{
    GROUP, OTHER, Subject, brief, check_eq, check_invalid, check_list, check_value, describe, pattern, reopened,
};
use crate::{Detail, KvBatch, KvOp, KvStore, Page, ScanRange, StorageError, ValueStart};

pub(super) fn check<S: Subject>(factory: &impl Fn() -> S) {
    new_store_has_no_keys(factory());
    batch_and_applied_index_survive_reopen(factory());
    last_change_to_a_key_wins(factory());
    update_writes_value_and_index_or_nothing(factory());
    staged_put_is_visible_and_precedes_its_batch(factory());
    scans_respect_bounds_in_both_directions(factory());
    reads_see_changes_after_a_flush(factory());
    numbers::scans_cross_zero_in_both_directions(factory());
    numbers::generated_scans_match_a_map(factory());
    scans_respect_count_and_byte_limits(factory());
    values_of_all_sizes_survive_reopen(factory());
    value_starts_match_whole_values(factory());
    oversized_batch_changes_nothing(factory());
    reopen_recovers_prefix_of_batches(factory);
    groups_have_separate_data(factory());
    interrupted_replacement_leaves_no_partial_data(factory());
    replacement_deletes_old_keys(factory());
    data_that_is_set_aside_gives_way_to_empty_data(factory());
}

type Rows = BTreeMap<Bytes, Bytes>;

/// Key-value data under test. If a method fails, its message has the call, the result and the expected result.
struct Data(Arc<dyn KvStore>);

impl Data {
    #[track_caller]
    fn open<S: Subject>(subject: &S) -> Data {
        Data(subject.store().kv(GROUP).expect("Store::kv failed"))
    }

    #[track_caller]
    fn write(&self, batch: KvBatch, applied: u64) {
        self.0.write(batch, Index(applied)).expect("KvStore::write failed");
    }

    #[track_caller]
    fn check_value(&self, key: &[u8], expected: Option<&[u8]>) {
        let found = self.0.get(key).expect("KvStore::get failed");
        check_value(format_args!("KvStore::get of {}", describe(Some(key))), found.as_deref(), expected);
    }

    #[track_caller]
    fn applied(&self) -> Option<Index> {
        self.0.applied().expect("KvStore::applied failed")
    }

    #[track_caller]
    fn check_applied(&self, expected: u64) {
        check_eq("KvStore::applied", self.applied(), Some(Index(expected)));
    }

    #[track_caller]
    fn flush(&self) -> Index {
        self.0.flush().expect("KvStore::flush failed")
    }

    #[track_caller]
    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Page {
        self.0.scan(range, count_max, bytes_max).expect("KvStore::scan failed")
    }

    /// Checks the result of a scan without limits.
    #[track_caller]
    fn check_scan(&self, range: &ScanRange, expected: impl Iterator<Item = (Bytes, Bytes)>) {
        let found = self.scan(range, usize::MAX, usize::MAX);
        check_page(format_args!("KvStore::scan of {}", brief(range)), &found, &expected.collect::<Page>());
    }

    /// Checks a visit of the first keys, which may end early.
    #[track_caller]
    fn check_first_keys(&self, range: &ScanRange, expected: impl Iterator<Item = (Bytes, Bytes)>) {
        const COUNT_MAX: usize = 5;
        let mut found = Vec::new();
        let mut visit = |key: &[u8], _: ValueStart<'_>| found.push(Bytes::copy_from_slice(key));
        self.0.visit(range, Detail::Key, COUNT_MAX, 1 << 20, &mut visit).expect("KvStore::visit failed");
        let expected: Vec<Bytes> = expected.take(found.len().clamp(1, COUNT_MAX)).map(|(key, _)| key).collect();
        let call = format!("KvStore::visit of the keys in {}", brief(range));
        check_list(call, &found, &expected, |key| describe(Some(key)));
    }

    /// Checks all keys and values.
    #[track_caller]
    fn check_rows(&self, expected: &Rows) {
        self.check_scan(&ScanRange::all(), expected.clone().into_iter());
    }
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> KvOp {
    KvOp::Put(key.into(), value.into())
}

fn delete(key: impl Into<Bytes>) -> KvOp {
    KvOp::Delete(key.into())
}

fn rows<const N: usize>(rows: [(&'static str, &'static str); N]) -> Rows {
    rows.into_iter().map(|(key, value)| (key.into(), value.into())).collect()
}

#[track_caller]
fn check_page(call: impl Display, found: &[(Bytes, Bytes)], expected: &[(Bytes, Bytes)]) {
    check_list(call, found, expected, |(key, value)| {
        format!("the key {} with {}", describe(Some(key)), describe(Some(value)))
    });
}

fn new_store_has_no_keys<S: Subject>(subject: S) {
    let data = Data::open(&subject);
    data.check_applied(0);
    data.check_value(b"", None);
    data.check_rows(&Rows::new());
    check_eq("KvStore::flush of a new store", data.flush(), Index::ZERO);
}

fn batch_and_applied_index_survive_reopen<S: Subject>(subject: S) {
    let data = Data::open(&subject);
    data.write(vec![put("a", "1"), put("b", "2")], 3);
    data.write(vec![delete("a"), delete("absent"), put("c", "3")], 5);
    // A batch without changes still sets the applied index.
    data.write(vec![], 6);
    data.check_applied(6);
    check_eq("KvStore::flush", data.flush(), Index(6));
    drop(data);
    let subject = reopened(subject);
    let data = Data::open(&subject);
    data.check_applied(6);
    data.check_value(b"a", None);
    data.check_value(b"b", Some(b"2"));
    data.check_rows(&rows([("b", "2"), ("c", "3")]));
}

fn last_change_to_a_key_wins<S: Subject>(subject: S) {
    let data = Data::open(&subject);
    let large = pattern(50_000);
    let ops = vec![put("a", "1"), put("a", large.clone()), delete("a"), put("a", "2"), put("b", large), delete("b")];
    data.write(ops, 1);
    data.check_rows(&rows([("a", "2")]));
    data.write(vec![delete("a"), put("a", "3")], 2);
    data.check_rows(&rows([("a", "3")]));
}

fn update_writes_value_and_index_or_nothing<S: Subject>(subject: S) {
    let data = Data::open(&subject);
    let mut value = None;
    for (i, size) in [0, 5, 5, 200, 90_000, 3].into_iter().enumerate() {
        let applied = 2 * i as u64 + 1;
        let next = pattern(size);
        let declined = data.0.update(b"a", Index(applied), &mut |_, new| {
            new.extend_from_slice(b"declined");
            false
        });
        let is_written = declined.expect("KvStore::update failed");
        assert!(!is_written, "KvStore::update returned true after `make` returned false, expected false");
        data.check_applied(applied - 1);
        let updated = data.0.update(b"a", Index(applied), &mut |old, new| {
            check_value("the current value passed by KvStore::update", old, value.as_deref());
            assert!(new.is_empty(), "KvStore::update passed a buffer with {} bytes, expected an empty one", new.len());
            new.extend_from_slice(&next);
            true
        });
        if updated.expect("KvStore::update failed") {
            value = Some(next);
        } else {
            data.write(vec![], applied);
        }
        data.check_applied(applied);
        data.check_value(b"a", value.as_deref());
        data.write(vec![], applied + 1);
    }
}

fn staged_put_is_visible_and_precedes_its_batch<S: Subject>(subject: S) {
    let data = Data::open(&subject);
    let stage = |key: &[u8]| {
        let staged = data.0.stage(key, &mut |_, new| {
            new.extend_from_slice(b"staged");
            true
        });
        staged.expect("KvStore::stage failed").then_some(&b"staged"[..])
    };
    let a = stage(b"a");
    let b = stage(b"b");
    data.check_value(b"b", b);
    data.check_applied(0);
    data.write(vec![put("b", "1")], 1);
    data.check_value(b"a", a);
    data.check_value(b"b", Some(b"1"));
}

/// Returns keys that an encoding might confuse: prefixes of each other, zeros, the highest bytes, the empty key.
fn tricky_keys() -> Vec<Bytes> {
    let keys: [&[u8]; 16] = [
        b"",
        b"\0",
        b"\0\0",
        b"\0\x01",
        b"\0\xff",
        b"\x01",
        b"\x01\0",
        b"\x02",
        b"a",
        b"a\0",
        b"a\0\0",
        b"a\x01",
        b"ab",
        b"b",
        b"\xff",
        b"\xff\xff",
    ];
    keys.into_iter().map(Bytes::from_static).collect()
}

/// Writes the tricky keys with values of several sizes, since a store may keep small and large values differently.
fn fill(data: &Data) -> Rows {
    let sizes = [0, 1, 9_000, 40_000];
    let keys = tricky_keys().into_iter().enumerate();
    let rows: Rows = keys.map(|(i, key)| (key, pattern(sizes[i % 4] + i))).collect();
    data.write(rows.iter().rev().map(|(key, value)| put(key.clone(), value.clone())).collect(), 1);
    rows
}

fn scans_respect_bounds_in_both_directions<S: Subject>(subject: S) {
    let data = Data::open(&subject);
    let rows = fill(&data);
    data.flush();
    drop(data);
    let subject = reopened(subject);
    check_ranges(&Data::open(&subject), &rows);
}

fn reads_see_changes_after_a_flush<S: Subject>(subject: S) {
    let data = Data::open(&subject);
    let mut rows = fill(&data);
    data.flush();
    let mut ops = vec![put("aa", "new")];
    rows.insert("aa".into(), "new".into());
    for (i, key) in tricky_keys().into_iter().enumerate() {
        match i % 3 {
            0 => {
                rows.remove(&key);
                ops.push(delete(key));
            }
            1 => {
                rows.insert(key.clone(), pattern(i));
                ops.push(put(key, pattern(i)));
            }
            _ => {}
        }
    }
    data.write(ops, 2);
    for key in tricky_keys() {
        let expected = rows.get(&key).map(|value| &value[..]);
        data.check_value(&key, expected);
        let mut calls = 0;
        let mut visit = |value: Option<ValueStart<'_>>| {
            calls += 1;
            let value = value.map(|value| value.bytes);
            check_value(format_args!("KvStore::inspect of {}", describe(Some(&key))), value, expected);
        };
        data.0.inspect(&key, Detail::Value, &mut visit).expect("KvStore::inspect failed");
        check_eq("number of `visit` calls by KvStore::inspect", calls, 1);
    }
    check_ranges(&data, &rows);
    data.flush();
    drop(data);
    let subject = reopened(subject);
    check_ranges(&Data::open(&subject), &rows);
}

/// Checks scans with all combinations of bounds.
fn check_ranges(data: &Data, rows: &Rows) {
    let mut bounds = vec![Bound::Unbounded];
    for key in tricky_keys().into_iter().chain([Bytes::from_static(b"aa")]) {
        bounds.push(Bound::Included(key.clone()));
        bounds.push(Bound::Excluded(key));
    }
    for from in &bounds {
        for to in &bounds {
            check_range(data, rows, from, to);
        }
    }
}

/// Checks each way to read a range, and returns its rows.
fn check_range(data: &Data, rows: &Rows, from: &Bound<Bytes>, to: &Bound<Bytes>) -> Page {
    let is_above = |key: &Bytes| match from {
        Bound::Included(from) => key >= from,
        Bound::Excluded(from) => key > from,
        Bound::Unbounded => true,
    };
    let is_below = |key: &Bytes| match to {
        Bound::Included(to) => key <= to,
        Bound::Excluded(to) => key < to,
        Bound::Unbounded => true,
    };
    let inside = rows.iter().filter(|(key, _)| is_above(key) && is_below(key));
    let expected = inside.map(|(key, value)| (key.clone(), value.clone()));
    let range = ScanRange { from: from.clone(), to: to.clone(), reverse: false };
    if let Some(counter) = data.0.roles().counter {
        let count = counter.count_keys(&range).expect("CountKeys::count_keys failed");
        check_eq(format!("CountKeys::count_keys of {}", brief(&range)), count, expected.clone().count() as u64);
    }
    data.check_scan(&range, expected.clone());
    data.check_first_keys(&range, expected.clone());
    let range = ScanRange { reverse: true, ..range };
    data.check_scan(&range, expected.clone().rev());
    data.check_first_keys(&range, expected.clone().rev());
    expected.collect()
}

fn scans_respect_count_and_byte_limits<S: Subject>(subject: S) {
    let data = Data::open(&subject);
    // Each key and value have 100 bytes together.
    data.write((0..100).map(|i| put(format!("{i:03}"), pattern(97))).collect(), 1);
    for (count_max, bytes_max, expected) in [
        (7, usize::MAX, 7),
        (usize::MAX, usize::MAX, 100),
        (usize::MAX, 0, 1),
        (usize::MAX, 100, 1),
        (usize::MAX, 101, 2),
        (usize::MAX, 1000, 10),
    ] {
        let found = data.scan(&ScanRange::all(), count_max, bytes_max).len();
        let what = format!("number of keys from KvStore::scan with count_max {count_max} and bytes_max {bytes_max}");
        check_eq(what, found, expected);
    }
    let range = ScanRange { reverse: true, ..ScanRange::all() };
    let last = data.scan(&range, 2, usize::MAX);
    check_page("KvStore::scan of the last two keys", &last, &["099", "098"].map(|key| (key.into(), pattern(97))));
}

fn values_of_all_sizes_survive_reopen<S: Subject>(subject: S) {
    let data = Data::open(&subject);
    let sizes = [0, 1, 6_000, 7_000, 7_160, 7_168, 7_169, 8_192, 14_336, 100_000, 1 << 20];
    let long_key = |size: usize| Bytes::from(format!("{size:07}").repeat(585));
    for (i, size) in sizes.into_iter().enumerate() {
        let ops = vec![put(format!("{size}"), pattern(size)), put(long_key(size), pattern(size))];
        data.write(ops, i as u64 + 1);
    }
    // Shrink, grow and delete some of the values.
    let ops = vec![put("100000", "small"), delete("14336"), put("1", pattern(30_000)), put("8192", pattern(9_000))];
    data.write(ops, 20);
    data.flush();
    drop(data);
    let subject = reopened(subject);
    let data = Data::open(&subject);
    for size in sizes {
        let expected = match size {
            100_000 => Some(Bytes::from("small")),
            14_336 => None,
            1 => Some(pattern(30_000)),
            8_192 => Some(pattern(9_000)),
            _ => Some(pattern(size)),
        };
        data.check_value(format!("{size}").as_bytes(), expected.as_deref());
        data.check_value(&long_key(size), Some(&pattern(size)));
    }
}

fn value_starts_match_whole_values<S: Subject>(subject: S) {
    let data = Data::open(&subject);
    let sizes = [0, ValueStart::BYTES - 1, ValueStart::BYTES, ValueStart::BYTES + 1, 5_000, 100_000];
    let key = |size: usize| format!("{size:07}");
    let expected = sizes.map(|size| (size, ValueStart::of(&pattern(size)).bytes.to_vec()));
    let seen = |start: ValueStart<'_>| (start.len, ValueStart::of(start.bytes).bytes.to_vec());
    let check = |data: &Data| {
        let mut inspected = Vec::new();
        let mut visited = Vec::new();
        for key in sizes.map(key).into_iter().chain(["missing".to_owned()]) {
            let mut inspect = |start: Option<ValueStart<'_>>| inspected.extend(start.map(seen));
            data.0.inspect(key.as_bytes(), Detail::Start, &mut inspect).expect("KvStore::inspect failed");
        }
        for size in sizes {
            let range = ScanRange { from: Bound::Included(key(size).into()), ..ScanRange::all() };
            data.0
                .visit(&range, Detail::Start, 1, 1, &mut |_, start| visited.push(seen(start)))
                .expect("KvStore::visit failed");
        }
        assert_eq!(inspected, expected, "KvStore::inspect returns other lengths or bytes than were written");
        assert_eq!(visited, expected, "KvStore::visit returns other lengths or bytes than were written");
    };
    data.write(sizes.map(|size| put(key(size), pattern(size))).into(), 1);
    check(&data);
    data.flush();
    check(&data);
    drop(data);
    check(&Data::open(&reopened(subject)));
}

/// A store may limit the size of keys and values. It then rejects the whole batch.
fn oversized_batch_changes_nothing<S: Subject>(subject: S) {
    let data = Data::open(&subject);
    data.write(vec![put("a", "1")], 1);
    let mut rows = rows([("a", "1")]);
    let mut applied = 1;
    for (key_len, value_len) in [(8 << 10, 1), (64 << 10, 1), (1 << 20, 1), (1, 17 << 20)] {
        let key = Bytes::from(vec![b'k'; key_len]);
        let value = pattern(value_len);
        let batch = vec![put("b", format!("{key_len}")), put(key.clone(), value.clone()), delete("a")];
        let call = format!("KvStore::write with a {key_len}-byte key and a {value_len}-byte value");
        match data.0.write(batch, Index(applied + 1)) {
            Ok(()) => {
                rows.insert(key, value);
                rows.insert("b".into(), format!("{key_len}").into());
                rows.remove("a".as_bytes());
                applied += 1;
            }
            Err(StorageError::Invalid(text)) => {
                assert!(
                    text.contains("bytes"),
                    "{call} returned \"{text}\", expected a message stating the limit in bytes"
                );
            }
            Err(other) => panic!("{call} returned \"{other}\", expected success or StorageError::Invalid"),
        }
        data.check_applied(applied);
        data.check_rows(&rows);
    }
    // The store still accepts batches within its limits.
    data.write(vec![put("c", "1")], applied + 1);
}

/// Returns batch `index` of a history in which each prefix leaves different data.
fn batch_of_history(index: u64) -> KvBatch {
    let size = [3, 9_000, 0, 200][index as usize % 4];
    let old = format!("{:03}", index.saturating_sub(5));
    vec![put(format!("{index:03}"), pattern(size)), put("last", format!("{index}")), delete(old)]
}

/// After a reopen, a batch must not be there without its applied index, nor without the batches before it (C7).
fn reopen_recovers_prefix_of_batches<S: Subject>(factory: &impl Fn() -> S) {
    for flushed in [0, 1, 17, 40] {
        let subject = factory();
        let data = Data::open(&subject);
        for index in 1..=40 {
            data.write(batch_of_history(index), index);
            if index == flushed {
                check_eq("KvStore::flush", data.flush(), Index(flushed));
            }
        }
        drop(data);
        let subject = reopened(subject);
        let data = Data::open(&subject);
        let applied = data.applied();
        let is_in_range = applied.is_some_and(|applied| (flushed..=40).contains(&applied.0));
        assert!(
            is_in_range,
            "KvStore::applied after a reopen is {applied:?}, expected {flushed} to 40: the data was flushed up to {flushed}"
        );
        let mut rows = Rows::new();
        for op in (1..=applied.unwrap_or_default().0).flat_map(batch_of_history) {
            match op {
                KvOp::Put(key, value) => drop(rows.insert(key, value)),
                KvOp::Delete(key) => drop(rows.remove(&key)),
            }
        }
        data.check_rows(&rows);
    }
}

fn groups_have_separate_data<S: Subject>(subject: S) {
    let data = Data::open(&subject);
    let other = Data(subject.store().kv(OTHER).expect("Store::kv failed for a second group"));
    data.write(vec![put("a", "1")], 1);
    other.write(vec![put("a", "2")], 9);
    data.check_value(b"a", Some(b"1"));
    data.check_applied(1);
    other.check_applied(9);
    // Opening a group a second time returns the same data.
    Data::open(&subject).check_value(b"a", Some(b"1"));
}

fn interrupted_replacement_leaves_no_partial_data<S: Subject>(subject: S) {
    let data = Data::open(&subject);
    fill(&data);
    check_invalid("KvStore::replace_add before replace_begin", data.0.replace_add(vec![]));
    check_invalid("KvStore::replace_end before replace_begin", data.0.replace_end(Index(1)));
    data.0.replace_begin().expect("KvStore::replace_begin failed");
    data.0.replace_add(vec![("half".into(), "done".into())]).expect("KvStore::replace_add failed");
    check_eq("KvStore::applied during a replacement", data.applied(), None);
    check_invalid("KvStore::write during a replacement", data.0.write(vec![], Index(2)));
    drop(data);
    // After a crash, the store has the old data as far as it was durable, or knows that it was deleted. The replacement
    // starts again.
    let subject = reopened(subject);
    let data = Data::open(&subject);
    if let Some(applied) = data.applied() {
        let call = "KvStore::applied after an interrupted replacement";
        assert!(applied <= Index(1), "{call} is {applied}, expected None or at most 1, the index of the old data");
        data.check_value(b"half", None);
    }
    data.0.replace_begin().expect("KvStore::replace_begin failed after an interrupted replacement");
    let pages: [Page; 2] =
        [vec![("a".into(), pattern(20_000)), ("b".into(), "2".into())], vec![("".into(), "0".into())]];
    let rows: Rows = pages.iter().flatten().cloned().collect();
    for page in pages {
        data.0.replace_add(page).expect("KvStore::replace_add failed");
    }
    data.0.replace_end(Index(7)).expect("KvStore::replace_end failed");
    drop(data);
    let subject = reopened(subject);
    let data = Data::open(&subject);
    data.check_applied(7);
    data.check_rows(&rows);
    data.write(vec![delete("a")], 8);
}

fn replacement_deletes_old_keys<S: Subject>(subject: S) {
    let data = Data::open(&subject);
    for index in 0..5_u64 {
        data.write((0..500).map(|i| put(format!("{index}-{i}"), "x")).collect(), index + 1);
    }
    data.0.replace_begin().expect("KvStore::replace_begin failed");
    data.0.replace_end(Index(9)).expect("KvStore::replace_end failed");
    data.check_rows(&Rows::new());
    check_eq("KvStore::flush after a replacement", data.flush(), Index(9));
}

/// A store may also decline, and must then keep the data as it is.
fn data_that_is_set_aside_gives_way_to_empty_data<S: Subject>(subject: S) {
    let data = Data::open(&subject);
    for round in 1..=2 {
        data.write(vec![put("old", "value")], round);
        if !data.0.set_aside("a conformance check").expect("KvRepair::set_aside failed") {
            return data.check_rows(&rows([("old", "value")]));
        }
        data.check_applied(0);
        data.check_rows(&Rows::new());
    }
    data.write(vec![put("new", "value")], 1);
    data.flush();
    drop(data);
    Data::open(&reopened(subject)).check_rows(&rows([("new", "value")]));
}

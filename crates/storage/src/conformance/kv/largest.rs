//! Checks of the largest rows that a state machine writes.

use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;
use coracle_core::Index;

use super::{Data, Rows, check_page, delete, put};
use crate::{
    KV_KEY_BYTES_MAX, KV_VALUE_BYTES_MAX, Page, ScanRange,
    conformance::{Subject, pattern, reopened},
};

pub(in crate::conformance) fn check<S: Subject>(factory: &impl Fn() -> S) {
    largest_row_survives_reopen(factory());
    long_keys_keep_their_order(factory());
    replacement_accepts_long_keys(factory());
}

/// Returns rows whose keys differ only at their ends, so that a store cannot order them by a prefix or a hash.
fn long_rows() -> Rows {
    let lengths = [1, 512, 6 << 10, 12 << 10, 64 << 10, KV_KEY_BYTES_MAX - 1];
    let ends: [&[u8]; 3] = [b"", b"\0", b"\xff"];
    let keys = lengths.into_iter().flat_map(|len| ends.map(|end| Bytes::from([&pattern(len), end].concat())));
    keys.enumerate().map(|(number, key)| (key, pattern(number * 600))).collect()
}

fn largest_row_survives_reopen<S: Subject>(subject: S) {
    let key = pattern(KV_KEY_BYTES_MAX);
    let value = pattern(KV_VALUE_BYTES_MAX);
    let data = Data::open(&subject);
    data.write(vec![put(key.clone(), value.clone())], 1);
    data.flush();
    drop(data);
    let subject = reopened(subject);
    Data::open(&subject).check_value(&key, Some(&value));
}

fn long_keys_keep_their_order<S: Subject>(subject: S) {
    let mut rows = long_rows();
    let keys: Vec<Bytes> = rows.keys().cloned().collect();
    let data = Data::open(&subject);
    data.write(rows.clone().into_iter().map(|(key, value)| put(key, value)).collect(), 1);
    data.check_rows(&rows);
    data.flush();
    let deleted = keys.iter().step_by(4);
    data.write(deleted.clone().cloned().map(delete).collect(), 2);
    deleted.for_each(|key| drop(rows.remove(key)));
    data.flush();
    drop(data);
    let subject = reopened(subject);
    let data = Data::open(&subject);
    data.check_rows(&rows);
    for key in &keys {
        data.check_value(key, rows.get(key).map(|value| &value[..]));
        check_scans_from(&data, &rows, key);
    }
}

fn check_scans_from(data: &Data, rows: &Rows, key: &Bytes) {
    let owned = |(key, value): (&Bytes, &Bytes)| (key.clone(), value.clone());
    for bound in [Included(key.clone()), Excluded(key.clone())] {
        let after: Page = rows.range((bound.clone(), Unbounded)).take(2).map(owned).collect();
        let found = data.scan(&ScanRange { from: bound.clone(), ..ScanRange::all() }, 2, usize::MAX);
        check_page(format_args!("KvStore::scan from a {}-byte key", key.len()), &found, &after);

        let before: Page = rows.range((Unbounded, bound.clone())).rev().take(2).map(owned).collect();
        let found = data.scan(&ScanRange { from: Unbounded, to: bound, reverse: true }, 2, usize::MAX);
        check_page(format_args!("a reverse KvStore::scan from a {}-byte key", key.len()), &found, &before);
    }
}

fn replacement_accepts_long_keys<S: Subject>(subject: S) {
    let data = Data::open(&subject);
    data.write(vec![put(pattern(20_000), "replaced")], 1);
    data.flush();
    data.0.replace_begin().expect("KvStore::replace_begin failed");
    data.0.replace_add(long_rows().into_iter().collect()).expect("KvStore::replace_add failed");
    data.0.replace_end(Index(2)).expect("KvStore::replace_end failed");
    data.check_rows(&long_rows());
}

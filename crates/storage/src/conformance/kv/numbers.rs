//! Checks of keys that contain signed numbers, as lists and sorted sets write them.
//!
//! Such keys have long runs of 0xff just below zero, and of 0 from zero on. A store that derives a key's neighbor by
//! padding it fails on them, but only once they fill several of its pages.

use std::ops::Bound::{self, Excluded, Included, Unbounded};

use bytes::Bytes;
use coracle_core::Index;

use super::{Data, Rows, check_page, check_range, delete, put};
use crate::{
    Page, ScanRange,
    conformance::{Subject, brief, reopened},
};

const SERIES: u8 = 12;

/// Returns a key that sorts by series and then by number.
fn key(series: u8, number: i64) -> Bytes {
    [&[series][..], &(number ^ i64::MIN).to_be_bytes()].concat().into()
}

/// The series differ in length, so that some page begins exactly at zero.
pub(super) fn scans_cross_zero_in_both_directions<S: Subject>(subject: S) {
    let keys = (0..SERIES).flat_map(|series| (-40 - i64::from(series)..20).map(move |number| key(series, number)));
    let rows: Rows = keys.map(|key| (key.clone(), key)).collect();
    let data = Data::open(&subject);
    data.0.replace_begin().expect("KvStore::replace_begin failed");
    // Single rows in ascending order fill the pages the same way in every run.
    for row in rows.clone() {
        data.0.replace_add(vec![row]).expect("KvStore::replace_add failed");
    }
    data.0.replace_end(Index(1)).expect("KvStore::replace_end failed");
    drop(data);
    let subject = reopened(subject);
    let data = Data::open(&subject);
    check_range(&data, &rows, &Unbounded, &Unbounded);
    for series in 0..SERIES {
        check_range(&data, &rows, &Included(key(series, -30)), &Excluded(key(series, 0)));
        check_range(&data, &rows, &Excluded(key(series, -1)), &Included(key(series, i64::MAX)));
    }
}

/// A generator whose numbers are the same in every run.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }

    /// Returns a series, and a number near zero or near one of the limits.
    fn place(&mut self) -> (u8, i64) {
        let series = [0, 1, 0xfe, 0xff][self.below(4) as usize];
        let origin = [0, 0, 1 << 48, i64::MIN][self.below(4) as usize];
        (series, origin.wrapping_add(self.below(80) as i64 - 50))
    }

    fn bound(&mut self) -> Bound<Bytes> {
        let (series, number) = self.place();
        let key = key(series, number).slice(..[1, 6, 9, 9][self.below(4) as usize]);
        [Unbounded, Included(key.clone()), Excluded(key)][self.below(3) as usize].clone()
    }
}

/// Deleted keys matter too, because a store's pages may still begin at them.
pub(super) fn generated_scans_match_a_map<S: Subject>(subject: S) {
    let data = Data::open(&subject);
    let mut rows = Rows::new();
    let mut random = Random(1);
    for index in 1..=120 {
        let (series, first) = random.place();
        let keys: Vec<Bytes> = (0..random.below(60)).map(|at| key(series, first.wrapping_add(at as i64))).collect();
        if random.below(3) == 0 {
            keys.iter().for_each(|key| drop(rows.remove(key)));
            data.write(keys.into_iter().map(delete).collect(), index);
        } else {
            rows.extend(keys.iter().map(|key| (key.clone(), index.to_string().into())));
            data.write(keys.into_iter().map(|key| put(key, index.to_string())).collect(), index);
        }
        if index % 8 == 0 {
            data.flush();
        }
        let from = random.bound();
        let to = random.bound();
        let inside: Page = check_range(&data, &rows, &from, &to);
        let count = 1 + random.below(20) as usize;
        let range = ScanRange { from, to, reverse: true };
        let last: Page = inside.into_iter().rev().take(count).collect();
        let call = format!("KvStore::scan of {count} keys in {}", brief(&range));
        check_page(call, &data.scan(&range, count, usize::MAX), &last);
    }
}

//! Tests of the map against that of the standard library.

use std::{collections::BTreeMap, ops::RangeBounds};

use proptest::prelude::*;

use super::{leaf::LEAF_BYTES_MAX, *};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

impl Rows {
    fn leaves(&self) -> impl Iterator<Item = &Leaf> {
        let all = Bound::Unbounded;
        self.groups.between(all, all).flat_map(move |leaves| leaves.between(all, all))
    }

    fn check(&self, expected: &Map) {
        assert!(
            self.range(Bound::Unbounded, Bound::Unbounded)
                .eq(expected.iter().map(|(key, value)| (&key[..], &value[..])))
        );
        self.leaves().for_each(Leaf::check_size);
    }
}

/// Returns keys of all lengths from a small set, so that changes often hit the same key.
fn key() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        prop::collection::vec(0..3_u8, 0..6),
        (0..40_u8, 20..30_usize).prop_map(|(byte, len)| vec![byte; len]),
        // Signed numbers have long runs of 0xff just below zero.
        (-40..10_i64).prop_map(|number| (number ^ i64::MIN).to_be_bytes().to_vec()),
    ]
}

/// Returns values that soon fill a leaf; `None` deletes the key.
fn value() -> impl Strategy<Value = Option<Vec<u8>>> {
    let len = prop_oneof![4 => 0..200_usize, 2 => 200..1500_usize, 1 => 1500..9000_usize];
    prop_oneof![3 => (any::<u8>(), len).prop_map(|(byte, len)| Some(vec![byte; len])), 1 => Just(None)]
}

fn bound() -> impl Strategy<Value = Bound<Vec<u8>>> {
    prop_oneof![Just(Bound::Unbounded), key().prop_map(Bound::Included), key().prop_map(Bound::Excluded)]
}

proptest! {
    #[test]
    fn rows_match_btree_map(changes in prop::collection::vec((key(), value()), 0..300), from in bound(), to in bound()) {
        let mut rows = Rows::default();
        let mut expected = Map::new();
        for (key, value) in changes {
            prop_assert_eq!(rows.get(&key), expected.get(&key).map(|value| &value[..]));
            match value {
                Some(value) => {
                    rows.put(&key, &value);
                    expected.insert(key, value);
                }
                None => {
                    rows.remove(&key);
                    expected.remove(&key);
                }
            }
        }
        rows.check(&expected);
        let range = (from, to);
        let inside: Vec<_> = expected.iter().filter(|(key, _)| range.contains(*key)).map(|(key, value)| (&key[..], &value[..])).collect();
        let is_in_order = match (&range.0, &range.1) {
            (Bound::Unbounded, _) | (_, Bound::Unbounded) => true,
            (Bound::Included(from), Bound::Included(to)) => from <= to,
            (Bound::Included(from) | Bound::Excluded(from), Bound::Included(to) | Bound::Excluded(to)) => from < to,
        };
        if is_in_order {
            let slice = |bound: &'_ Bound<Vec<u8>>| -> Bound<Vec<u8>> { bound.clone() };
            let from = slice(&range.0);
            let to = slice(&range.1);
            let found = rows.range(from.as_ref().map(|key| &key[..]), to.as_ref().map(|key| &key[..]));
            prop_assert!(found.eq(inside.iter().copied()));
            let found = rows.range(from.as_ref().map(|key| &key[..]), to.as_ref().map(|key| &key[..]));
            prop_assert!(found.rev().eq(inside.iter().rev().copied()));
        }
    }
}

#[test]
fn rows_are_correct_for_any_insertion_order() {
    for step in [1, 499, 7919] {
        let mut rows = Rows::default();
        let mut expected = Map::new();
        let mut pushed = Rows::default();
        let keys: Vec<_> = (0..10_000_u32).map(|i| (i * step % 10_007).to_be_bytes()).collect();
        for key in &keys {
            rows.put(key, &[7; 100]);
            pushed.push(key, &[7; 100]);
            expected.insert(key.to_vec(), vec![7; 100]);
        }
        rows.check(&expected);
        pushed.check(&expected);
        assert!(rows.groups.len() > 2 && keys.iter().all(|key| rows.get(key).is_some()));
        for key in keys.iter().take(9_900) {
            rows.remove(key);
            expected.remove(&key[..]);
        }
        rows.check(&expected);
        assert!(keys.iter().all(|key| rows.get(key).is_some() == expected.contains_key(&key[..])));
        assert!(rows.leaves().count() < 30, "{} leaves for {} rows", rows.leaves().count(), expected.len());
    }
}

#[test]
fn leaves_are_merged_after_ordered_deletes() {
    for is_falling in [false, true] {
        let mut rows = Rows::default();
        let mut expected = Map::new();
        for key in 0..20_000_u32 {
            rows.put(&key.to_be_bytes(), &[7; 100]);
        }
        for key in 0..20_000_u32 {
            let key = if is_falling { 19_999 - key } else { key };
            if key % 50 == 0 {
                expected.insert(key.to_be_bytes().to_vec(), vec![7; 100]);
            } else {
                rows.remove(&key.to_be_bytes());
            }
        }
        rows.check(&expected);
        assert!(rows.leaves().count() < 50, "{} leaves for {} rows", rows.leaves().count(), expected.len());
    }
}

#[test]
fn descending_inserts_fill_leaves() {
    for before in 30..45_u32 {
        let mut rows = Rows::default();
        let mut expected = Map::new();
        for key in (0..before).chain((before..5_000).rev()) {
            rows.put(&key.to_be_bytes(), &[7; 100]);
            expected.insert(key.to_be_bytes().to_vec(), vec![7; 100]);
        }
        rows.check(&expected);
        assert!(rows.leaves().count() < 300, "{} leaves for {} rows", rows.leaves().count(), expected.len());
    }
}

#[test]
fn descending_inserts_next_to_large_row_fill_leaves() {
    let mut rows = Rows::default();
    let mut expected = Map::new();
    let before = [0, 5_000, 5_001, 5_002].map(|key| (key, 100));
    let falling = (2..5_000_u32).rev().map(|key| (key, 100));
    for (key, len) in before.into_iter().chain([(1, 2 * LEAF_BYTES_MAX)]).chain(falling) {
        rows.put(&key.to_be_bytes(), &vec![7; len]);
        expected.insert(key.to_be_bytes().to_vec(), vec![7; len]);
    }
    rows.check(&expected);
    assert!(rows.leaves().count() < 300, "{} leaves for {} rows", rows.leaves().count(), expected.len());
}

//! Reads a range in descending order, with forward reads only.
//!
//! Never call sled's `next_back`, `rev`, `last`, `get_lt` or `pop_max`. To find the page before one that starts at
//! `[.., n]`, sled 0.34.7 looks up `[.., n - 1, 0xff, 0xff, 0xff, 0xff]`. If yet another page starts between those two
//! keys, it repeats that lookup a million times and panics. Pages are invisible from outside and outlive their keys, so
//! no backward step is known to be safe.
//!
//! Instead, [`Backward`] bisects the key space. Each lookup either shows that the range's upper part is empty, or reads
//! a short run of rows, which is kept until everything above it has been returned.

use std::{
    collections::{BTreeSet, VecDeque},
    iter, mem,
    ops::Bound::{self, Excluded, Included},
};

use parking_lot::Mutex;
use sled::IVec;

/// Minimum and maximum number of rows in a run. Runs grow with the read, so that a long read needs few lookups.
const RUN_ROWS: [usize; 2] = [8, 128];
/// Maximum number of runs in memory. Lower ones are read again.
const RUNS_MAX: usize = 32;
/// Maximum number of landmarks per tree.
const LANDMARKS_MAX: usize = 4096;
/// Maximum size of a landmark.
const LANDMARK_BYTES_MAX: usize = 512;
/// Number of rows after which a read adds no more landmarks, because its first search no longer dominates its cost.
const LANDMARK_ROWS_MAX: usize = 64;

/// Keys at which earlier reads found a run. They save the search when a range's end is read repeatedly, as in a
/// leaderboard or a stack. An outdated landmark only costs a lookup.
#[derive(Default)]
pub(crate) struct Landmarks(Mutex<BTreeSet<Vec<u8>>>);

impl Landmarks {
    fn last_between(&self, low: &[u8], high: &[u8]) -> Option<Vec<u8>> {
        let keys = self.0.lock();
        let last = keys.range::<[u8], _>((Bound::Unbounded, Excluded(high))).next_back();
        last.filter(|key| key.as_slice() > low).cloned()
    }

    fn add(&self, key: Vec<u8>) {
        let mut keys = self.0.lock();
        if keys.len() >= LANDMARKS_MAX {
            keys.clear();
        }
        keys.extend((key.len() <= LANDMARK_BYTES_MAX).then_some(key));
    }
}

/// Consecutive rows, in ascending order.
struct Run {
    /// The key at which the lookup started.
    start: Vec<u8>,
    rows: Vec<(IVec, IVec)>,
    /// Whether no unread row is above these.
    is_complete: bool,
}

/// A descending read of a range.
pub(crate) struct Backward<'a> {
    tree: &'a sled::Tree,
    landmarks: &'a Landmarks,
    /// Inclusive lower bound.
    start: Vec<u8>,
    /// Exclusive upper bound for all further lookups.
    end: Vec<u8>,
    /// The rows that were read but not returned, in ascending order. Unread rows may lie between two runs.
    runs: VecDeque<Run>,
    returned: usize,
    #[cfg(test)]
    lookups: usize,
}

impl<'a> Backward<'a> {
    /// Starts a read of the keys from `start` up to, but not including, `end`.
    pub(crate) fn new(tree: &'a sled::Tree, landmarks: &'a Landmarks, start: Vec<u8>, end: Vec<u8>) -> Backward<'a> {
        Backward {
            tree,
            landmarks,
            start,
            end,
            runs: VecDeque::new(),
            returned: 0,
            #[cfg(test)]
            lookups: 0,
        }
    }

    /// Returns the next lower row.
    pub(crate) fn next(&mut self) -> sled::Result<Option<(IVec, IVec)>> {
        loop {
            let Some(run) = self.runs.back_mut() else {
                if self.search(prefixes(self.end.clone()), self.start.clone())? {
                    continue;
                }
                return Ok(None);
            };
            if let ([(first, _), .., (last, _)], false) = (&run.rows[..], run.is_complete) {
                let guesses = branches(first, last.clone(), &self.end);
                let floor = successor(last);
                let is_found = self.search(guesses, floor)?;
                if let Some(run) = self.runs.back_mut().filter(|_| !is_found) {
                    run.is_complete = true;
                }
            } else if let Some(row) = run.rows.pop() {
                self.returned += 1;
                return Ok(Some(row));
            } else {
                self.end = mem::take(&mut run.start);
                self.runs.pop_back();
            }
        }
    }

    /// Reads a run that starts as high as possible, trying the descending `guesses` and finally `floor`. Returns
    /// `false` if there is no row from `floor` on.
    fn search(&mut self, guesses: impl Iterator<Item = Vec<u8>>, floor: Vec<u8>) -> sled::Result<bool> {
        for guess in guesses.take_while(|guess| *guess > floor).chain([floor.clone()]) {
            while let Some(landmark) = self.landmarks.last_between(&guess, &self.end) {
                if self.read_run(&landmark)? {
                    return Ok(true);
                }
                self.landmarks.0.lock().remove(&landmark);
            }
            if guess < self.end && self.read_run(&guess)? {
                if self.returned < LANDMARK_ROWS_MAX && guess != self.start {
                    self.landmarks.add(guess);
                }
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads a run from `start` on. If there is no such row, lowers the upper bound and returns `false`.
    fn read_run(&mut self, start: &[u8]) -> sled::Result<bool> {
        #[cfg(test)]
        {
            self.lookups += 1;
        }
        let rows_max = (self.returned / 2).clamp(RUN_ROWS[0], RUN_ROWS[1]);
        let mut range = self.tree.range::<&[u8], _>((Included(start), Excluded(&self.end[..])));
        let rows = range.by_ref().take(rows_max).collect::<sled::Result<Vec<_>>>()?;
        if rows.is_empty() {
            start.clone_into(&mut self.end);
            return Ok(false);
        }
        let is_complete = rows.len() < rows_max || range.next().transpose()?.is_none();
        if self.runs.len() == RUNS_MAX {
            self.runs.pop_front();
        }
        self.runs.push_back(Run { start: start.to_vec(), rows, is_complete });
        Ok(true)
    }
}

/// Returns the highest key from `start` up to, but not including, `end`.
pub(crate) fn last_key(tree: &sled::Tree, start: &[u8], end: &[u8]) -> sled::Result<Option<IVec>> {
    Ok(Backward::new(tree, &Landmarks::default(), start.to_vec(), end.to_vec()).next()?.map(|(key, _)| key))
}

/// Returns the lowest key above `key`.
pub(super) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Returns ever shorter prefixes of `end`. The keys just below it share the longest one.
fn prefixes(end: Vec<u8>) -> impl Iterator<Item = Vec<u8>> {
    gallop((0..end.len()).rev()).map(move |len| end[..len].to_vec())
}

/// Returns descending keys between `last` and `end`, each of which sets one of the zero bits in `last` and drops the
/// bytes after it. The first one with rows above it splits the unread rows like the root of a binary trie. They end
/// with the byte in which `first` differs from `last`, because a later one would skip fewer rows than a run has.
fn branches(first: &[u8], last: IVec, end: &[u8]) -> impl Iterator<Item = Vec<u8>> + use<> {
    let shared = |other: &[u8]| iter::zip(last.iter(), other).take_while(|(a, b)| a == b).count();
    let end_at = shared(end);
    let end = end[end_at..].iter().take(2).copied().collect::<Vec<u8>>();
    let bytes = last.clone();
    let raised = (end_at..=shared(first)).flat_map(move |at| {
        let byte = bytes[at];
        (0..8).rev().filter(move |bit| byte >> bit & 1 == 0).map(move |bit| (at, (byte >> bit | 1) << bit))
    });
    let below_end = raised.skip_while(move |(at, byte)| *at == end_at && [*byte][..] >= end[..]);
    gallop(below_end).map(move |(at, byte)| [&last[..at], &[byte]].concat())
}

/// Returns the items at positions 0, 1, 2, 4, 8 and so on, so that a long shared prefix costs few lookups.
fn gallop<T>(items: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    items.enumerate().filter(|(at, _)| at.count_ones() <= 1).map(|(_, item)| item)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::tests::FaultyEngine;

    fn tree_with(keys: &BTreeSet<Vec<u8>>) -> (FaultyEngine, sled::Tree) {
        let faulty = FaultyEngine::new();
        let tree = faulty.engine.tree("t").unwrap();
        keys.iter().for_each(|key| drop(tree.insert(key, &[]).unwrap()));
        (faulty, tree)
    }

    /// Checks up to `count` keys of a range, and returns the number of lookups.
    #[track_caller]
    fn check(mut read: Backward<'_>, keys: &BTreeSet<Vec<u8>>, count: usize) -> usize {
        let range = read.start.clone()..read.end.clone();
        let mut expected = keys.iter().rev().filter(|key| range.contains(*key));
        for _ in 0..count.min(keys.len() + 1) {
            let found = read.next().unwrap().map(|(key, _)| key.to_vec());
            assert_eq!(found.as_ref(), expected.next(), "{range:?}");
            assert!(read.runs.len() <= RUNS_MAX);
        }
        read.lookups
    }

    #[test]
    fn reads_match_a_set_while_it_changes() {
        let mut rng = fastrand::Rng::with_seed(1);
        let key = |rng: &mut fastrand::Rng| {
            let mut key = Vec::new();
            for _ in 0..rng.usize(..5) {
                let byte = [0, 1, 0x7f, 0x80, 0xfe, 0xff, 0xff, rng.u8(..)][rng.usize(..8)];
                key.extend(iter::repeat_n(byte, [1, 1, 6][rng.usize(..3)]));
            }
            key
        };
        let mut keys = (0..1500).map(|_| key(&mut rng)).collect();
        let (_faulty, tree) = tree_with(&keys);
        let landmarks = Landmarks::default();
        for _ in 0..400 {
            let added = key(&mut rng);
            for removed in keys.range(added.clone()..).take(rng.usize(..5)).cloned().collect::<Vec<_>>() {
                tree.remove(&removed).unwrap();
                keys.remove(&removed);
            }
            tree.insert(&added, &[]).unwrap();
            keys.insert(added);
            let count = [1, 20, usize::MAX][rng.usize(..3)];
            check(Backward::new(&tree, &landmarks, key(&mut rng), key(&mut rng)), &keys, count);
        }
    }

    #[test]
    fn keys_that_are_prefixes_of_each_other_are_read_in_bounded_memory() {
        let key = |len| [vec![0], vec![0xff; len]].concat();
        let keys = (0..1000).map(key).collect();
        let (_faulty, tree) = tree_with(&keys);
        // The second end shares no prefix with the keys, so the search climbs through all of them, run by run.
        for end in [key(3000), vec![1]] {
            check(Backward::new(&tree, &Landmarks::default(), vec![], end), &keys, usize::MAX);
        }
    }

    #[test]
    fn large_ranges_need_few_lookups() {
        const ROWS: u64 = 10_000;
        let shapes: [fn(u64) -> Vec<u8>; 4] = [
            |number| format!("user/{number:012}").into(),
            |number| ((1 << 63) - ROWS / 2 + number).to_be_bytes().into(),
            |number| number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes().into(),
            |number| format!("{}/{number}/{}", "a".repeat(300), "z".repeat(50)).into(),
        ];
        for (at, shape) in shapes.into_iter().enumerate() {
            let keys = (0..ROWS).map(shape).collect();
            let (_faulty, tree) = tree_with(&keys);
            let landmarks = Landmarks::default();
            let lookups = |count| check(Backward::new(&tree, &landmarks, vec![], vec![0xff]), &keys, count);
            let [first, repeated, all] = [1, 1, usize::MAX].map(lookups);
            println!("LOOKUPS {at} {first} {repeated} {all}");
            assert!(first < 150 && repeated == 1 && all < ROWS as usize / 8, "shape {at}: {first}, {repeated}, {all}");
        }
    }

    #[test]
    fn landmarks_are_limited() {
        let landmarks = Landmarks::default();
        landmarks.add(vec![0; LANDMARK_BYTES_MAX + 1]);
        assert!(landmarks.0.lock().is_empty());
        (0..=LANDMARKS_MAX).for_each(|number| landmarks.add(number.to_be_bytes().into()));
        assert!(landmarks.0.lock().len() <= LANDMARKS_MAX);
    }
}

//! Indexes watchers by key range, so that a change wakes only the affected watchers.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::Waker,
};

use bytes::Bytes;
use coracle_kv::KeyRange;

use super::recent::Block;
use crate::past::hidden::Clear;

/// Maximum number of revisions that a group remembers.
const HITS_MAX: usize = 1024;

/// Number of comparisons above which a batch of changes is sorted and searched once per group.
const COMPARISONS_MAX: usize = 500_000;
/// Number of key bytes that cost as much as one comparison.
const COMPARED_BYTES: usize = 64;
/// Maximum number of matching keys for which a search determines the exact revisions.
const EXACT_KEYS_MAX: usize = 32;

/// All watchers, grouped by range.
///
/// Single-key groups are looked up by hash. So are prefix groups, with one lookup per distinct prefix length. All other
/// ranges are tested against each changed key.
#[derive(Debug, Default)]
pub(super) struct WatcherIndex {
    keys: HashMap<Bytes, Group>,
    prefixes: HashMap<Bytes, Group>,
    /// Number of watched prefixes of each length.
    prefix_lengths: BTreeMap<usize, usize>,
    ranges: HashMap<KeyRange, Group>,
}

/// A watched range, in the form used for index lookups.
#[derive(Clone, Debug)]
pub(super) enum Place {
    Key(Bytes),
    Prefix(Bytes),
    Range(KeyRange),
}

/// Watchers on the same range.
#[derive(Debug)]
pub(super) struct Group {
    watchers: usize,
    /// Wakers for the waiting watchers, by watcher number.
    waiting: HashMap<u64, Waker>,
    /// Counts how often the waiting watchers were woken. Watchers read it without locking.
    wakeups: Arc<AtomicU64>,
    /// The most recent revisions that changed a key in the range, in order.
    hits: VecDeque<u64>,
    /// `hits` is complete after this revision.
    complete_after: u64,
}

impl From<&KeyRange> for Place {
    fn from(range: &KeyRange) -> Place {
        let from = match &range.from {
            Bound::Included(from) => from.clone(),
            Bound::Unbounded => Bytes::new(),
            Bound::Excluded(_) => return Place::Range(range.clone()),
        };
        match &range.to {
            Bound::Included(to) if *to == from => Place::Key(from),
            to if KeyRange::prefix(&from).to == *to => Place::Prefix(from),
            _ => Place::Range(range.clone()),
        }
    }
}

impl WatcherIndex {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.prefixes.is_empty() && self.ranges.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.keys.values().chain(self.prefixes.values()).chain(self.ranges.values()).map(|group| group.watchers).sum()
    }

    /// Adds a watcher, and returns its group's wake-up counter. A new group's hits are complete after `newest`.
    pub(super) fn add(&mut self, place: &Place, newest: u64) -> Arc<AtomicU64> {
        let waiting = HashMap::new();
        let wakeups = Arc::default();
        let hits = VecDeque::new();
        let group = Group { watchers: 0, waiting, wakeups, hits, complete_after: newest };
        let group = match place {
            Place::Key(key) => self.keys.entry(key.clone()).or_insert(group),
            Place::Range(range) => self.ranges.entry(range.clone()).or_insert(group),
            Place::Prefix(prefix) => self.prefixes.entry(prefix.clone()).or_insert_with(|| {
                *self.prefix_lengths.entry(prefix.len()).or_default() += 1;
                group
            }),
        };
        group.watchers += 1;
        Arc::clone(&group.wakeups)
    }

    /// Removes a watcher, and its group if that becomes empty.
    pub(super) fn remove(&mut self, place: &Place, watcher: u64) {
        let Some(group) = self.group_mut(place) else { return };
        group.waiting.remove(&watcher);
        group.watchers -= 1;
        if group.watchers > 0 {
            return;
        }
        match place {
            Place::Key(key) => drop(self.keys.remove(key)),
            Place::Range(range) => drop(self.ranges.remove(range)),
            Place::Prefix(prefix) => {
                self.prefixes.remove(prefix);
                if let Some(count) = self.prefix_lengths.get_mut(&prefix.len()) {
                    *count -= 1;
                }
                self.prefix_lengths.retain(|_, count| *count > 0);
            }
        }
    }

    /// Returns the group for a watched range.
    pub(super) fn group_mut(&mut self, place: &Place) -> Option<&mut Group> {
        match place {
            Place::Key(key) => self.keys.get_mut(key),
            Place::Prefix(prefix) => self.prefixes.get_mut(prefix),
            Place::Range(range) => self.ranges.get_mut(range),
        }
    }

    /// Records the changes in `blocks`, and moves the affected watchers' wakers to `woken`.
    ///
    /// Clients control both the number of keys and the number of ranges, and the caller holds the feed's lock, so the
    /// work must not grow with their product.
    pub(super) fn blocks_changed(&mut self, blocks: &[Block], woken: &mut Vec<Waker>) {
        let lookups = self.ranges.len() + self.prefix_lengths.len();
        let mut budget = Some(COMPARISONS_MAX);
        let mut rest = Vec::new();
        for block in blocks {
            block.for_each_key(|revision, key| {
                budget = budget.and_then(|budget| budget.checked_sub(lookups * (1 + key.len() / COMPARED_BYTES)));
                match budget {
                    Some(_) => self.key_changed(revision, key, woken),
                    None => rest.push((key.to_vec(), revision)),
                }
            });
        }
        if !rest.is_empty() {
            self.keys_changed(rest, woken);
        }
    }

    /// Records many changes, given in revision order. A group may receive revisions that do not affect it, which its
    /// watchers skip.
    fn keys_changed(&mut self, mut changes: Vec<(Vec<u8>, u64)>, woken: &mut Vec<Waker>) {
        for (key, revision) in &changes {
            if let Some(group) = self.keys.get_mut(&key[..]) {
                group.hit(*revision, woken);
            }
        }
        let mut revisions: Vec<u64> = changes.iter().map(|(_, revision)| *revision).collect();
        revisions.dedup();
        // A group forgets older ones anyway.
        let revisions = &revisions[revisions.len().saturating_sub(HITS_MAX + 1)..];
        changes.sort_unstable();
        let prefixes = self.prefixes.iter_mut().map(|(prefix, group)| (KeyRange::prefix(prefix), group));
        for (range, group) in self.ranges.iter_mut().map(|(range, group)| (range.clone(), group)).chain(prefixes) {
            let onward = KeyRange { from: range.from.clone(), to: Bound::Unbounded };
            let matches = &changes[changes.partition_point(|(key, _)| !onward.contains(key))..];
            let matches = &matches[..matches.partition_point(|(key, _)| range.contains(key))];
            if matches.len() > EXACT_KEYS_MAX {
                revisions.iter().for_each(|revision| group.hit(*revision, woken));
            } else {
                let mut exact: Vec<u64> = matches.iter().map(|(_, revision)| *revision).collect();
                exact.sort_unstable();
                exact.into_iter().for_each(|revision| group.hit(revision, woken));
            }
        }
    }

    /// Records that `revision` changed `key`, and moves the affected watchers' wakers to `woken`.
    fn key_changed(&mut self, revision: u64, key: &[u8], woken: &mut Vec<Waker>) {
        if !self.keys.is_empty()
            && let Some(group) = self.keys.get_mut(key)
        {
            group.hit(revision, woken);
        }
        for len in self.prefix_lengths.range(..=key.len()).map(|(len, _)| *len) {
            if let Some(group) = self.prefixes.get_mut(&key[..len]) {
                group.hit(revision, woken);
            }
        }
        for (range, group) in &mut self.ranges {
            if range.contains(key) {
                group.hit(revision, woken);
            }
        }
    }

    /// Makes the groups that overlap a clear stop relying on their hits up to it, and moves their wakers to `woken`.
    pub(super) fn gap_changed(&mut self, clear: &Clear, woken: &mut Vec<Waker>) {
        let keys = self.keys.iter_mut().filter(|(key, _)| clear.contains(key)).map(|(_, group)| group);
        let prefixes = self.prefixes.iter_mut().map(|(prefix, group)| (KeyRange::prefix(prefix), group));
        let ranges = self.ranges.iter_mut().map(|(range, group)| (range.clone(), group)).chain(prefixes);
        for group in ranges.filter(|(range, _)| clear.overlaps(range)).map(|(_, group)| group).chain(keys) {
            group.hits.retain(|hit| *hit > clear.revision);
            group.complete_after = group.complete_after.max(clear.revision);
            group.wake_all(woken);
        }
    }

    /// Removes all hits, because the changes before `revision` are unknown. Returns all wakers.
    pub(super) fn restart(&mut self, revision: u64) -> Vec<Waker> {
        let groups = self.keys.values_mut().chain(self.prefixes.values_mut()).chain(self.ranges.values_mut());
        let mut woken = Vec::new();
        for group in groups {
            group.hits.clear();
            group.complete_after = revision;
            group.wake_all(&mut woken);
        }
        woken
    }
}

impl Group {
    fn hit(&mut self, revision: u64, woken: &mut Vec<Waker>) {
        if self.hits.back() != Some(&revision) {
            self.hits.push_back(revision);
        }
        if self.hits.len() > HITS_MAX {
            self.complete_after = self.hits.pop_front().unwrap_or(revision);
        }
        self.wake_all(woken);
    }

    fn wake_all(&mut self, woken: &mut Vec<Waker>) {
        if !self.waiting.is_empty() {
            // The feed's lock excludes other writers.
            self.wakeups.store(self.wakeups.load(Ordering::Relaxed) + 1, Ordering::Release);
            woken.extend(self.waiting.drain().map(|(_, waker)| waker));
        }
    }

    /// Discards the hits up to `position` if the group has a single watcher, since nothing else needs them.
    pub(super) fn forget_read(&mut self, position: u64) {
        if self.watchers == 1 && position > self.complete_after {
            self.hits.drain(..self.hits.partition_point(|hit| *hit <= position));
            self.complete_after = position;
        }
    }

    /// Returns the revisions after `revision` that changed a key in the range, or `None` if the group no longer has all
    /// of them.
    pub(super) fn hits_after(&self, revision: u64) -> Option<impl Iterator<Item = u64>> {
        let first = self.hits.partition_point(|hit| *hit <= revision);
        (revision >= self.complete_after).then(|| self.hits.range(first..).copied())
    }

    /// Registers a waker for the next change. Returns the wake-up count, which stays the same until then.
    pub(super) fn wait(&mut self, watcher: u64, waker: &Waker) -> u64 {
        self.waiting.entry(watcher).or_insert_with(|| waker.clone()).clone_from(waker);
        self.wakeups.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::atomic::AtomicUsize, task::Wake};

    use proptest::prelude::*;

    use super::*;

    #[derive(Default)]
    struct Counter(AtomicUsize);

    impl Wake for Counter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn range() -> impl Strategy<Value = KeyRange> {
        let key = || prop::sample::select(vec!["", "a", "a\u{1}", "ab", "b"]);
        prop_oneof![
            key().prop_map(KeyRange::key),
            key().prop_map(KeyRange::prefix),
            (key(), key()).prop_map(|(from, to)| KeyRange::new(from..to)),
            (key(), key()).prop_map(|(from, to)| KeyRange::new::<&str>((Bound::Excluded(from), Bound::Included(to)))),
            Just(KeyRange::all()),
        ]
    }

    proptest! {
        #[test]
        fn change_wakes_exactly_the_watchers_of_its_key(ranges in prop::collection::vec(range(), 1..8), removed in 0..8usize) {
            let mut index = WatcherIndex::default();
            let watchers: Vec<_> = ranges.iter().map(|range| (Place::from(range), Arc::new(Counter::default()))).collect();
            for (place, _) in &watchers {
                index.add(place, 0);
            }
            if let Some((place, _)) = watchers.get(removed) {
                index.remove(place, removed as u64);
            }
            for (revision, key) in (1..).zip(["", "a", "a\u{1}", "a\u{2}", "ab", "aba", "b", "c"]) {
                for (number, (place, counter)) in watchers.iter().enumerate().filter(|(number, _)| *number != removed) {
                    counter.0.store(0, Ordering::Relaxed);
                    index.group_mut(place).unwrap().wait(number as u64, &Waker::from(counter.clone()));
                }
                let mut woken = Vec::new();
                index.key_changed(revision, key.as_bytes(), &mut woken);
                woken.into_iter().for_each(Waker::wake);
                for (number, (place, counter)) in watchers.iter().enumerate().filter(|(number, _)| *number != removed) {
                    let is_affected = ranges[number].contains(key.as_bytes());
                    prop_assert_eq!(counter.0.load(Ordering::Relaxed), usize::from(is_affected));
                    let hits: Vec<u64> = index.group_mut(place).unwrap().hits_after(revision - 1).unwrap().collect();
                    prop_assert_eq!(hits.is_empty(), !is_affected);
                }
            }
            for (number, (place, _)) in watchers.iter().enumerate().filter(|(number, _)| *number != removed) {
                index.remove(place, number as u64);
            }
            prop_assert!(index.is_empty() && index.prefix_lengths.is_empty());
        }
    }
}

//! The deadlines of timers in memory.
//!
//! Only the earliest ones are also queued by time. Most timers are restarted or cancelled long before they are due, and
//! those never enter the queue. Loading a snapshot builds no queue either.

use std::{
    borrow::{Borrow, Cow},
    collections::{BTreeMap, BTreeSet},
    fmt,
    marker::PhantomData,
};

use coracle_core::LogTime;
use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, Visitor},
};

/// An empty queue is refilled with the timers divided by this number, which bounds the scans' cost per timer.
const REFILL_DIVISOR: usize = 16;
const REFILL_MIN: usize = 1024;

pub(super) struct InMemory<K> {
    deadlines: BTreeMap<K, LogTime>,
    /// All timers up to `horizon`.
    queue: BTreeSet<(LogTime, K)>,
    horizon: Option<(LogTime, K)>,
    /// The latest wake-up request, which is pending unless its time has passed.
    pub(super) wake_at: Option<LogTime>,
}

impl<K> InMemory<K> {
    pub(super) fn new(deadlines: BTreeMap<K, LogTime>, wake_at: Option<LogTime>) -> InMemory<K> {
        InMemory { deadlines, queue: BTreeSet::new(), horizon: None, wake_at }
    }

    pub(super) fn deadlines(&self) -> &BTreeMap<K, LogTime> {
        &self.deadlines
    }
}

impl<K: Ord + Clone> InMemory<K> {
    pub(super) fn set(&mut self, key: K, deadline: LogTime) {
        let previous = self.deadlines.insert(key.clone(), deadline);
        let mut timer = (deadline, key);
        if let Some(previous) = previous {
            timer.0 = previous;
            self.dequeue(&timer);
            timer.0 = deadline;
        }
        if self.is_near(&timer) {
            self.queue.insert(timer);
        }
    }

    pub(super) fn cancel<Q: Ord + ?Sized>(&mut self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        let Some((key, deadline)) = self.deadlines.remove_entry(key) else { return false };
        self.dequeue(&(deadline, key));
        true
    }

    pub(super) fn first_deadline(&mut self) -> Option<LogTime> {
        self.refill();
        self.queue.first().map(|(deadline, _)| *deadline)
    }

    pub(super) fn pop_first(&mut self) -> Option<K> {
        self.refill();
        let (_, key) = self.queue.pop_first()?;
        self.deadlines.remove(&key);
        Some(key)
    }

    fn is_near(&self, timer: &(LogTime, K)) -> bool {
        self.horizon.as_ref().is_some_and(|horizon| timer <= horizon)
    }

    fn dequeue(&mut self, timer: &(LogTime, K)) {
        if self.is_near(timer) {
            self.queue.remove(timer);
        }
    }

    /// Queues the earliest timers, if none is queued.
    fn refill(&mut self) {
        if !self.queue.is_empty() {
            return;
        }
        let mut timers: Vec<(LogTime, &K)> = self.deadlines.iter().map(|(key, deadline)| (*deadline, key)).collect();
        let count = REFILL_MIN.max(timers.len() / REFILL_DIVISOR);
        if count < timers.len() {
            timers.select_nth_unstable(count);
            timers.truncate(count);
        }
        self.queue = timers.into_iter().map(|(deadline, key)| (deadline, key.clone())).collect();
        self.horizon = self.queue.last().cloned();
    }
}

/// Deserializes the deadlines several times faster than serde, which searches the tree for each key.
pub(super) fn deserialize_in_bulk<'de, 'a, D: Deserializer<'de>, K: Deserialize<'de> + Ord + Clone>(
    deserializer: D,
) -> Result<Cow<'a, BTreeMap<K, LogTime>>, D::Error> {
    deserializer.deserialize_map(BulkVisitor(PhantomData)).map(Cow::Owned)
}

struct BulkVisitor<K>(PhantomData<K>);

impl<'de, K: Deserialize<'de> + Ord> Visitor<'de> for BulkVisitor<K> {
    type Value = BTreeMap<K, LogTime>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        std::iter::from_fn(|| map.next_entry().transpose()).collect()
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::Rng;

    use super::*;

    #[test]
    fn c43_timers_beyond_the_queue_fire_in_order() {
        let mut rng = Rng::new(1);
        let mut timers = InMemory::new(BTreeMap::new(), None);
        let mut model = BTreeMap::new();
        let mut refills = 0;
        for step in 0..40_000 {
            let key = rng.below(4 * REFILL_MIN as u64);
            match rng.below(16) {
                0 | 1 => assert_eq!(timers.cancel(&key), model.remove(&key).is_some()),
                2 if step > 4000 => {
                    let first = model.iter().map(|(key, deadline)| (*deadline, *key)).min().unwrap();
                    refills += u32::from(timers.queue.is_empty());
                    assert_eq!(timers.first_deadline().zip(timers.pop_first()), Some(first));
                    model.remove(&first.1);
                }
                _ => {
                    // Many timers share a deadline.
                    let deadline = LogTime::from_millis(step / 100 + rng.below(60));
                    timers.set(key, deadline);
                    model.insert(key, deadline);
                }
            }
        }
        assert!(refills > 3 && timers.queue.len() < model.len(), "{refills}");
        assert_eq!(timers.deadlines, model);
    }
}

//! Timers by key, as a field of a replicated state.

use std::{
    borrow::Borrow,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use coracle_core::{Index, LogTime, TIME_RESOLUTION};
use serde::{Deserialize, Deserializer, Serialize};

use crate::{ApplyContext, internal::probes};

/// Maximum number of timers that one field fires per entry. Replays depend on it, so it never changes.
const FIRED_MAX: u32 = 1000;

/// Timers by key, which fire exactly once. Keep them in a field of your state.
///
/// With `#[coracle::machine]`, mark a method with `#[timer(field)]` to receive each due key. A hand-written state
/// machine calls [`pop_due`](Timers::pop_due) in [`wake`](crate::TypedMachine::wake).
///
/// Timers count [log time](ApplyContext::time): they are never early, usually about 100 ms late, and pause while there
/// is no leader. A command may therefore precede a timer that is overdue. A restore repeats the timers that fired after
/// its backup. Each timer takes memory, so limit how many your clients can create.
///
/// ```
/// use std::time::Duration;
///
/// use coracle_core::{Index, LogTime};
/// use coracle_typed::{ApplyContext, Timers};
///
/// let at = |index, millis| ApplyContext::new(Index(index), LogTime::from_millis(millis), 1);
/// let mut holds = Timers::default();
/// holds.set(&mut at(1, 0), "seat 7", Duration::from_secs(60));
/// assert_eq!(holds.pop_due(&mut at(2, 59_000)), None);
/// assert_eq!(holds.pop_due(&mut at(3, 61_000)), Some("seat 7"));
/// ```
#[derive(Clone, Debug, Serialize)]
pub struct Timers<K> {
    deadlines: BTreeMap<K, LogTime>,
    /// The latest wake-up request, which is pending unless its time has passed.
    wake_at: Option<LogTime>,
    #[serde(skip)]
    queue: BTreeSet<(LogTime, K)>,
    /// The latest entry that has looked for due timers, and how many it has fired.
    #[serde(skip)]
    fired: (Index, u32),
}

impl<K> Default for Timers<K> {
    fn default() -> Timers<K> {
        Timers { deadlines: BTreeMap::new(), wake_at: None, queue: BTreeSet::new(), fired: (Index::ZERO, 0) }
    }
}

impl<K: Ord + Clone> Timers<K> {
    /// Starts a timer that fires once at least `delay` has elapsed. It replaces the key's previous timer.
    pub fn set(&mut self, context: &mut ApplyContext, key: K, delay: Duration) {
        let deadline = context.time().after(TIME_RESOLUTION).after(delay);
        if let Some(previous) = self.deadlines.insert(key.clone(), deadline) {
            self.queue.remove(&(previous, key.clone()));
        }
        self.queue.insert((deadline, key));
        if self.pending_wake(context).is_none_or(|at| at > deadline) {
            self.request_wake(context);
        }
    }

    /// Cancels a key's timer. Returns `false` if it has none, or if it has already fired.
    pub fn cancel<Q: Ord + ?Sized>(&mut self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.deadlines
            .remove_entry(key)
            .is_some_and(|(key, deadline)| self.queue.remove::<(LogTime, K)>(&(deadline, key)))
    }

    /// Returns when a key's timer is due.
    pub fn deadline<Q: Ord + ?Sized>(&self, key: &Q) -> Option<LogTime>
    where
        K: Borrow<Q>,
    {
        self.deadlines.get(key).copied()
    }

    /// Returns the number of timers.
    pub fn len(&self) -> usize {
        self.deadlines.len()
    }

    /// Returns whether there are no timers.
    pub fn is_empty(&self) -> bool {
        self.deadlines.is_empty()
    }

    /// Removes the next due timer and returns its key, in the order of deadlines and then keys.
    ///
    /// Call this in every wake-up until it returns `None`. It does so after 1,000 timers at the latest, and then
    /// requests another wake-up for the rest, so that commands can run in between.
    pub fn pop_due(&mut self, context: &mut ApplyContext) -> Option<K> {
        if self.fired.0 != context.index() {
            self.fired = (context.index(), 0);
        }
        let is_due = self.queue.first().is_some_and(|(deadline, _)| *deadline <= context.time());
        let key = (is_due && self.fired.1 < FIRED_MAX).then(|| self.queue.pop_first()).flatten().map(|(_, key)| key);
        if let Some(key) = &key {
            self.deadlines.remove(key);
            self.fired.1 += 1;
        }
        if !(is_due && probes::TIMER_BACKLOG_FORGOTTEN.is_on()) {
            self.request_wake(context);
        }
        key
    }

    fn pending_wake(&self, context: &ApplyContext) -> Option<LogTime> {
        self.wake_at.filter(|at| *at > context.time())
    }

    /// Replaces the wake-up request with one for the earliest timer.
    fn request_wake(&mut self, context: &mut ApplyContext) {
        // The leader would answer a request for the past only with its next full time entry.
        let soonest = context.time().after(Duration::from_millis(1));
        let wanted = self.queue.first().map(|(deadline, _)| soonest.max(*deadline));
        let pending = self.pending_wake(context);
        if pending != wanted {
            pending.into_iter().for_each(|at| context.cancel_wake(at));
            wanted.into_iter().for_each(|at| context.wake_at(at));
        }
        self.wake_at = wanted;
    }
}

impl<K: PartialEq> PartialEq for Timers<K> {
    fn eq(&self, other: &Timers<K>) -> bool {
        self.deadlines == other.deadlines
    }
}

impl<K: Eq> Eq for Timers<K> {}

impl<'de, K: Deserialize<'de> + Ord + Clone> Deserialize<'de> for Timers<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Timers<K>, D::Error> {
        #[derive(Deserialize)]
        #[serde(rename = "Timers")]
        struct Stored<K: Ord> {
            deadlines: BTreeMap<K, LogTime>,
            wake_at: Option<LogTime>,
        }

        let Stored::<K> { deadlines, wake_at } = Stored::deserialize(deserializer)?;
        let queue = deadlines.iter().map(|(key, deadline)| (*deadline, key.clone())).collect();
        Ok(Timers { deadlines, wake_at, queue, ..Timers::default() })
    }
}

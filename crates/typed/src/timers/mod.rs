//! Timers by key, as a field of a replicated state.

mod memory;

use std::{
    borrow::{Borrow, Cow},
    collections::BTreeMap,
    fmt,
    time::Duration,
};

use coracle_core::{Index, LogTime, TIME_RESOLUTION};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use self::memory::InMemory;
use crate::{ApplyContext, internal::probes, tables::timers::TimerRows};

/// Maximum number of timers that one field fires per entry. Replays depend on it, so it never changes.
const FIRED_MAX: u32 = 1000;

/// Timers by key, which fire exactly once. Keep them in a field of your state.
///
/// With `#[coracle::machine]`, mark a method with `#[timer(field)]` to receive each due key. A hand-written state
/// machine calls [`pop_due`](Timers::pop_due) in [`wake`](crate::TypedMachine::wake).
///
/// Timers count [log time](ApplyContext::time): they are never early, usually about 100 ms late, and pause while there
/// is no leader. A command may therefore precede a timer that is overdue. A restore repeats the timers that fired after
/// its backup. Each timer takes memory, or rows in a state with [tables](crate::tables), so limit how many your
/// clients can create.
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
pub struct Timers<K> {
    kept: Kept<K>,
    fired: Fired<K>,
}

enum Kept<K> {
    Memory(InMemory<K>),
    Tables(Box<TimerRows<K>>),
}

/// The timers that the latest call to look for any has fired.
struct Fired<K> {
    /// That call's entry, and its number among the calls on tables.
    call: (Index, u64),
    count: u32,
    /// The last one, if the timers are in tables.
    last: Option<(LogTime, K)>,
}

/// The serialized form.
#[derive(Serialize, Deserialize)]
#[serde(rename = "Timers")]
struct Stored<'a, K: Ord + Clone> {
    #[serde(deserialize_with = "memory::deserialize_in_bulk", bound(deserialize = "K: Deserialize<'de>"))]
    deadlines: Cow<'a, BTreeMap<K, LogTime>>,
    wake_at: Option<LogTime>,
}

impl<K> Default for Timers<K> {
    fn default() -> Timers<K> {
        let memory = InMemory::new(BTreeMap::new(), None);
        Timers { kept: Kept::Memory(memory), fired: Fired { call: (Index::ZERO, 0), count: 0, last: None } }
    }
}

impl<K: Ord + Clone> Timers<K> {
    /// Starts a timer that fires once at least `delay` has elapsed. It replaces the key's previous timer.
    pub fn set(&mut self, context: &mut ApplyContext, key: K, delay: Duration) {
        let deadline = context.time().after(TIME_RESOLUTION).after(delay);
        match &mut self.kept {
            Kept::Memory(memory) => memory.set(key, deadline),
            Kept::Tables(rows) => _ = rows.replace(&key, Some(deadline)),
        }
        if self.pending_wake(context).is_none_or(|at| at > deadline) {
            self.request_wake(context);
        }
    }

    /// Cancels a key's timer. Returns `false` if it has none, or if it has already fired.
    pub fn cancel<Q: Ord + ToOwned<Owned = K> + ?Sized>(&mut self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        match &mut self.kept {
            Kept::Memory(memory) => memory.cancel(key),
            Kept::Tables(rows) => rows.replace(&key.to_owned(), None),
        }
    }

    /// Returns when a key's timer is due.
    pub fn deadline<Q: Ord + ToOwned<Owned = K> + ?Sized>(&self, key: &Q) -> Option<LogTime>
    where
        K: Borrow<Q>,
    {
        match &self.kept {
            Kept::Memory(memory) => memory.deadlines().get(key).copied(),
            Kept::Tables(rows) => rows.deadline(&key.to_owned()),
        }
    }

    /// Removes the next due timer and returns its key, in the order of deadlines and then keys.
    ///
    /// Call this in every wake-up until it returns `None`. It does so after 1,000 timers at the latest, and then
    /// requests another wake-up for the rest, so that commands can run in between.
    pub fn pop_due(&mut self, context: &mut ApplyContext) -> Option<K> {
        let call = (context.index(), if let Kept::Tables(rows) = &self.kept { rows.call() } else { 0 });
        if self.fired.call != call {
            self.fired = Fired { call, count: 0, last: None };
        }
        let is_due = self.first_deadline(context).is_some_and(|deadline| deadline <= context.time());
        let key = (is_due && self.fired.count < FIRED_MAX).then(|| self.pop_first()).flatten();
        self.fired.count += u32::from(key.is_some());
        if !(is_due && probes::TIMER_BACKLOG_FORGOTTEN.is_on()) {
            self.request_wake(context);
        }
        key
    }

    fn pop_first(&mut self) -> Option<K> {
        match &mut self.kept {
            Kept::Memory(memory) => memory.pop_first(),
            Kept::Tables(rows) => {
                let (_, key) = self.fired.last.insert(rows.first(self.fired.last.as_ref())?);
                rows.replace(key, None);
                Some(key.clone())
            }
        }
    }

    fn first_deadline(&mut self, context: &ApplyContext) -> Option<LogTime> {
        match &mut self.kept {
            Kept::Memory(memory) => memory.first_deadline(),
            Kept::Tables(rows) => {
                // A timer that this call sets is later than any that it has fired.
                let after = self.fired.last.as_ref().filter(|_| self.fired.call == (context.index(), rows.call()));
                rows.first(after).map(|(deadline, _)| deadline)
            }
        }
    }

    fn wake_at(&self) -> Option<LogTime> {
        match &self.kept {
            Kept::Memory(memory) => memory.wake_at,
            Kept::Tables(rows) => rows.wake_at(),
        }
    }

    fn pending_wake(&self, context: &ApplyContext) -> Option<LogTime> {
        self.wake_at().filter(|at| *at > context.time())
    }

    /// Replaces the wake-up request with one for the earliest timer.
    fn request_wake(&mut self, context: &mut ApplyContext) {
        // The leader would answer a request for the past only with its next full time entry.
        let soonest = context.time().after(Duration::from_millis(1));
        let wanted = self.first_deadline(context).map(|deadline| soonest.max(deadline));
        let previous = self.wake_at();
        let pending = previous.filter(|at| *at > context.time());
        if pending != wanted {
            pending.into_iter().for_each(|at| context.cancel_wake(at));
            wanted.into_iter().for_each(|at| context.wake_at(at));
        }
        match &mut self.kept {
            Kept::Memory(memory) => memory.wake_at = wanted,
            Kept::Tables(rows) if previous != wanted => rows.set_wake_at(wanted),
            Kept::Tables(_) => {}
        }
    }

    fn stored(&self) -> Stored<'_, K> {
        let deadlines = match &self.kept {
            Kept::Memory(memory) => Cow::Borrowed(memory.deadlines()),
            Kept::Tables(rows) => Cow::Owned(rows.all().collect()),
        };
        Stored { deadlines, wake_at: self.wake_at() }
    }

    fn from_stored(Stored { deadlines, wake_at }: Stored<'_, K>) -> Timers<K> {
        Timers { kept: Kept::Memory(InMemory::new(deadlines.into_owned(), wake_at)), ..Timers::default() }
    }

    /// Moves the timers into tables, unless they are there already.
    pub(crate) fn in_tables(&mut self) -> &mut TimerRows<K>
    where
        K: crate::tables::TableKey,
    {
        if let Kept::Memory(memory) = &self.kept {
            let rows = TimerRows::new();
            memory.deadlines().iter().for_each(|(key, deadline)| _ = rows.replace(key, Some(*deadline)));
            rows.set_wake_at(memory.wake_at);
            self.kept = Kept::Tables(Box::new(rows));
        }
        let Kept::Tables(rows) = &mut self.kept else { unreachable!("the timers were just moved") };
        rows
    }
}

impl<K> Timers<K> {
    /// Returns the number of timers.
    pub fn len(&self) -> usize {
        match &self.kept {
            Kept::Memory(memory) => memory.deadlines().len(),
            Kept::Tables(rows) => rows.len() as usize,
        }
    }

    /// Returns whether there are no timers.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// A clone is always in memory.
impl<K: Ord + Clone> Clone for Timers<K> {
    fn clone(&self) -> Timers<K> {
        Timers::from_stored(self.stored())
    }
}

impl<K> fmt::Debug for Timers<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Timers").field("len", &self.len()).finish_non_exhaustive()
    }
}

impl<K: Ord + Clone> PartialEq for Timers<K> {
    fn eq(&self, other: &Timers<K>) -> bool {
        self.stored().deadlines == other.stored().deadlines
    }
}

impl<K: Ord + Clone> Eq for Timers<K> {}

impl<K: Serialize + Ord + Clone> Serialize for Timers<K> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.stored().serialize(serializer)
    }
}

impl<'de, K: Deserialize<'de> + Ord + Clone> Deserialize<'de> for Timers<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Timers<K>, D::Error> {
        Stored::deserialize(deserializer).map(Timers::from_stored)
    }
}

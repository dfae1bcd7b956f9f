//! The three tables behind [`Timers`](crate::Timers) in a state that derives `Tables`.

use std::ops::Bound;

use bytes::Bytes;
use coracle_core::LogTime;
use coracle_level::KeyRange;

use super::{TableKey, range::RawRange, slot::Slot};

/// A row of the type `()`.
const UNIT: Bytes = Bytes::from_static(&[crate::codec::token::NIL]);

pub(crate) struct TimerRows<K> {
    /// Each key's deadline.
    pub(super) deadlines: Slot,
    /// A key for each timer: its deadline in milliseconds and its own key.
    pub(super) queue: Slot,
    /// The latest wake-up request.
    pub(super) wake_at: Slot,
    codec: KeyFunctions<K>,
}

/// Timers in memory accept any ordered key, so the bounds for tables are kept as functions.
struct KeyFunctions<K> {
    encode: fn(&Slot, &K) -> Vec<u8>,
    decode: fn(&Slot, Bytes) -> K,
    encode_queued: fn(&Slot, LogTime, &K) -> Vec<u8>,
    decode_queued: fn(&Slot, Bytes) -> (u64, K),
}

impl<K: TableKey + Clone> TimerRows<K> {
    pub(crate) fn new() -> TimerRows<K> {
        let codec = KeyFunctions {
            encode: |slot, key: &K| slot.encode_key::<K>(key),
            decode: Slot::decode_key::<K>,
            encode_queued: |slot, at, key| slot.encode_key::<(u64, K)>(&(at.as_millis(), key.clone())),
            decode_queued: Slot::decode_key::<(u64, K)>,
        };
        TimerRows { deadlines: Slot::default(), queue: Slot::default(), wake_at: Slot::default(), codec }
    }
}

impl<K> TimerRows<K> {
    pub(crate) fn deadline(&self, key: &K) -> Option<LogTime> {
        let row = self.deadlines.get(&(self.codec.encode)(&self.deadlines, key))?;
        Some(self.deadlines.decode_row(&row))
    }

    /// Sets or removes a key's deadline. Returns whether it had one.
    pub(crate) fn replace(&self, key: &K, deadline: Option<LogTime>) -> bool {
        let row = deadline.map(|deadline| self.deadlines.encode_row(&deadline));
        let old = self.deadlines.replace(&(self.codec.encode)(&self.deadlines, key), row);
        let queued = |deadline| (self.codec.encode_queued)(&self.queue, deadline, key);
        if let Some(old) = &old {
            self.queue.replace(&queued(self.deadlines.decode_row(old)), None);
        }
        if let Some(deadline) = deadline {
            self.queue.replace(&queued(deadline), Some(UNIT));
        }
        old.is_some()
    }

    /// Returns the earliest timer. `after` is one that has just fired: starting there skips the deleted rows.
    pub(crate) fn first(&self, after: Option<&(LogTime, K)>) -> Option<(LogTime, K)> {
        let after = after.map(|(deadline, key)| (self.codec.encode_queued)(&self.queue, *deadline, key).into());
        let keys = KeyRange { from: after.map_or(Bound::Unbounded, Bound::Excluded), to: Bound::Unbounded };
        let (queued, _) = RawRange::new(&self.queue, keys).next()?;
        let decode = self.codec.decode_queued;
        let (millis, key) = decode(&self.queue, queued);
        Some((LogTime::from_millis(millis), key))
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = (K, LogTime)> {
        let decode =
            |(key, row): (Bytes, Bytes)| ((self.codec.decode)(&self.deadlines, key), self.deadlines.decode_row(&row));
        RawRange::new(&self.deadlines, KeyRange::ALL).map(decode)
    }

    /// Identifies the running call. Unlike its log index, this differs when a rebuild repeats the entry.
    pub(crate) fn call(&self) -> u64 {
        self.queue.with(|space, _| Ok(space.call.number))
    }

    pub(crate) fn len(&self) -> u64 {
        self.deadlines.len()
    }

    pub(crate) fn wake_at(&self) -> Option<LogTime> {
        self.wake_at.get(&[]).map(|row| self.wake_at.decode_row(&row))
    }

    pub(crate) fn set_wake_at(&self, at: Option<LogTime>) {
        self.wake_at.replace(&[], at.map(|at| self.wake_at.encode_row(&at)));
    }
}

//! The outages that the TTLs of keys count (C41).
//!
//! Log time stands still without a leader. Leases and pins expire by it, because nobody could renew them. Keys expire
//! by *key time*, which is the log time plus all counted outages, so an outage rewrites no deadline.

use std::time::Duration;

use bytes::{Buf, BufMut};
use coracle_core::{LogTime, WallTime};

/// The counted outages, and the date from which the next one is counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Outages {
    total: Duration,
    /// The wall time at which key time was zero, according to the last dated entry. `None` if a deadline may have been
    /// computed at a later wall time than this implies, so that counting from here would expire it early.
    origin: Option<WallTime>,
    /// Whether a term has begun since that entry, so that log time may have stood still.
    is_interrupted: bool,
}

impl Outages {
    /// Converts a log time to key time.
    pub(super) fn key_time(self, time: LogTime) -> LogTime {
        time + self.total
    }

    /// Returns the log time at which a key's deadline passes, unless another outage comes first.
    pub(super) fn log_time(self, deadline: LogTime) -> LogTime {
        deadline - self.total
    }

    /// Returns the wall time at which key time was zero.
    pub(super) fn origin(self) -> Option<WallTime> {
        self.origin
    }

    /// Returns whether the next dated entry may end an outage.
    pub(super) fn is_interrupted(self) -> bool {
        self.is_interrupted
    }

    /// Records the first entry of a term. Returns whether that changes anything.
    pub(super) fn interrupt(&mut self) -> bool {
        self.origin.is_some() && !std::mem::replace(&mut self.is_interrupted, true)
    }

    /// Gives up counting the current outage, because a command may start a TTL after it.
    pub(super) fn forget_origin(&mut self) {
        *self = Outages { total: self.total, ..Outages::default() };
    }

    /// Records a full time entry. The first dated one in a term adds the wall time that has certainly passed beyond the
    /// log time. Any other only corrects the date, so clocks that are set while the cluster runs expire nothing.
    pub(super) fn advance(&mut self, time: LogTime, wall: Option<WallTime>) {
        let Some(wall) = wall else {
            if !self.is_interrupted {
                self.origin = None;
            }
            return;
        };
        if let Some(origin) = self.origin.filter(|_| self.is_interrupted) {
            let missed = self.origin_for(time, wall).earliest.saturating_sub(origin.latest);
            self.total = self.key_time(LogTime::from_millis(missed.max(0).unsigned_abs())).since(LogTime::ZERO);
        }
        self.origin = Some(self.origin_for(time, wall));
        self.is_interrupted = false;
    }

    fn origin_for(self, time: LogTime, wall: WallTime) -> WallTime {
        wall.shifted(-i64::try_from(self.key_time(time).as_millis()).unwrap_or(i64::MAX))
    }

    /// Appends the end of the time row, which is empty before cluster format 20.
    pub(super) fn encode(self, out: &mut Vec<u8>) {
        if self != Outages::default() {
            out.put_u64(self.key_time(LogTime::ZERO).as_millis());
        }
        if let Some(origin) = self.origin {
            out.put_i64(origin.earliest);
            out.put_i64(origin.latest);
            out.put_u8(self.is_interrupted.into());
        }
    }

    /// Decodes the end of the time row, or returns `None` if it is invalid.
    pub(super) fn decode(mut bytes: &[u8]) -> Option<Outages> {
        if bytes.is_empty() {
            return Some(Outages::default());
        }
        let total = Duration::from_millis(bytes.try_get_u64().ok()?);
        if bytes.is_empty() {
            return (!total.is_zero()).then_some(Outages { total, ..Outages::default() });
        }
        let origin = Some(WallTime { earliest: bytes.try_get_i64().ok()?, latest: bytes.try_get_i64().ok()? });
        let [flag @ (0 | 1)] = bytes else { return None };
        Some(Outages { total, origin, is_interrupted: *flag == 1 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_row_keeps_its_encoding() {
        let origin = Some(WallTime { earliest: 2, latest: 3 });
        let dated = Outages { total: Duration::from_millis(1), origin, is_interrupted: true };
        let bytes = b"\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\x01";
        let undated = Outages { total: dated.total, ..Outages::default() };
        for (outages, bytes) in [(Outages::default(), &bytes[..0]), (undated, &bytes[..8]), (dated, &bytes[..])] {
            let mut encoded = Vec::new();
            outages.encode(&mut encoded);
            assert_eq!((&encoded[..], Outages::decode(bytes)), (bytes, Some(outages)));
        }
        for invalid in [&bytes[..7], &bytes[..24], &[0; 8], &[2; 25], &[0; 26]] {
            assert_eq!(Outages::decode(invalid), None, "{invalid:?}");
        }
    }
}

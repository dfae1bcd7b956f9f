//! The outages that the TTLs of keys count (C41).
//!
//! Log time stands still without a leader. Leases and pins expire by it, because nobody could renew them. Keys expire
//! by *key time*, which is the log time plus all counted outages, so an outage rewrites no deadline.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use coracle_core::{LogTime, WallTime};
use coracle_storage::Result;

use super::{
    expiry::TIME,
    layout::{VERSION, after_version, damaged},
    tables::Row,
};

/// The row, from format 26 on. Earlier releases read the time row before the format, and would take a longer one for
/// damage.
pub(super) const ROW: &[u8] = &[TIME, b'o'];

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

    /// Records the first entry of a term.
    pub(super) fn interrupt(&mut self) {
        self.is_interrupted = self.origin.is_some();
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

    /// Returns the row, unless there is neither an outage nor a date.
    pub(super) fn row(self) -> Option<Row> {
        let mut value = vec![VERSION];
        value.put_u64(self.key_time(LogTime::ZERO).as_millis());
        if let Some(origin) = self.origin {
            value.put_i64(origin.earliest);
            value.put_i64(origin.latest);
            value.put_u8(self.is_interrupted.into());
        }
        (self != Outages::default()).then(|| (Bytes::from_static(ROW), value.into()))
    }

    pub(super) fn decode(value: &[u8]) -> Result<Outages> {
        let mut rest = after_version(ROW, value, 8)?;
        let total = Duration::from_millis(rest.get_u64());
        match rest {
            [] if !total.is_zero() => Ok(Outages { total, ..Outages::default() }),
            &[.., flag @ (0 | 1)] if rest.len() == 17 => {
                let origin = Some(WallTime { earliest: rest.get_i64(), latest: rest.get_i64() });
                Ok(Outages { total, origin, is_interrupted: flag == 1 })
            }
            _ => Err(damaged(ROW, "it has no valid date")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_keeps_its_encoding() {
        let origin = Some(WallTime { earliest: 2, latest: 3 });
        let dated = Outages { total: Duration::from_millis(1), origin, is_interrupted: true };
        let bytes = b"\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\x01";
        let undated = Outages { total: dated.total, ..Outages::default() };
        for (outages, bytes) in [(undated, &bytes[..9]), (dated, &bytes[..])] {
            assert_eq!(outages.row().unwrap(), (Bytes::from_static(b"to"), Bytes::copy_from_slice(bytes)));
            assert_eq!(Outages::decode(bytes).unwrap(), outages);
        }
        assert_eq!(Outages::default().row(), None);
        for invalid in [&bytes[..8], &bytes[..25], b"\x02\0\0\0\0\0\0\0\0", &[2; 26]] {
            assert!(Outages::decode(invalid).is_err(), "{invalid:?}");
        }
    }
}

//! Faults caused by remote processes. They are always counted, and logged at a limited rate.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// The reason a transport closed or refused a connection, or dropped a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
#[repr(usize)]
pub enum Fault {
    /// The remote side uses a different protocol.
    Garbage,
    /// The remote side uses a different protocol version.
    Version,
    /// A message exceeds the size limit.
    Oversized,
    /// A message is malformed.
    Malformed,
    /// This process refused the remote one.
    Refused,
    /// The remote process refused this one.
    RefusedThere,
    /// A frame names a sender that the remote process does not host.
    Sender,
    /// A frame names a receiver that this process does not host.
    Receiver,
    /// No correct replica sends the message.
    Impossible,
    /// A handshake, response or write timed out.
    Timeout,
    /// The connection limit was reached.
    Overload,
    /// The TLS handshake failed: one side rejected the other's certificate, or does not use TLS.
    Tls,
}

impl Fault {
    const COUNT: usize = Fault::Tls as usize + 1;
}

/// Fault counts by kind.
#[derive(Debug, Default)]
pub struct FaultCounters {
    counts: [AtomicU64; Fault::COUNT],
}

impl FaultCounters {
    /// Counts a fault.
    pub fn count(&self, fault: Fault) {
        self.counts[fault as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of faults of this kind.
    pub fn of(&self, fault: Fault) -> u64 {
        self.counts[fault as usize].load(Ordering::Relaxed)
    }

    /// Returns the total number of faults.
    pub fn total(&self) -> u64 {
        self.counts.iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }
}

/// A rate limiter for log lines, so that a remote process cannot flood the log.
#[derive(Debug)]
pub struct LogLimit {
    lines_max: u32,
    interval: Duration,
    state: Mutex<Window>,
}

#[derive(Debug)]
struct Window {
    since: Instant,
    lines: u32,
    suppressed: u64,
}

impl LogLimit {
    /// Allows `lines_max` lines in each `interval`.
    pub fn new(lines_max: u32, interval: Duration) -> LogLimit {
        let window = Window { since: Instant::now(), lines: 0, suppressed: 0 };
        LogLimit { lines_max, interval, state: Mutex::new(window) }
    }

    /// If a line may be logged now, returns how many were suppressed since the previous one.
    pub fn permit(&self) -> Option<u64> {
        let mut window = self.state.lock();
        if window.since.elapsed() >= self.interval {
            window.since = Instant::now();
            window.lines = 0;
        }
        if window.lines >= self.lines_max {
            window.suppressed += 1;
            return None;
        }
        window.lines += 1;
        Some(std::mem::take(&mut window.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_counted_by_kind() {
        let faults = FaultCounters::default();
        faults.count(Fault::Garbage);
        faults.count(Fault::Overload);
        faults.count(Fault::Overload);
        assert_eq!((faults.of(Fault::Garbage), faults.of(Fault::Overload), faults.total()), (1, 2, 3));
    }

    #[test]
    fn lines_beyond_the_limit_are_suppressed_and_counted() {
        let mut limit = LogLimit::new(2, Duration::from_secs(3600));
        assert_eq!([limit.permit(), limit.permit(), limit.permit()], [Some(0), Some(0), None]);
        limit.interval = Duration::ZERO;
        assert_eq!(limit.permit(), Some(1));
    }
}

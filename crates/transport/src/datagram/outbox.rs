//! A connection's sending half, which splits the stream into segments and retransmits lost segments.

use std::{collections::VecDeque, mem, time::Duration};

use bytes::{Bytes, BytesMut};

/// Maximum number of segments in flight. This many default-sized datagrams fit in a UDP socket's receive buffer on
/// Linux.
pub(super) const IN_FLIGHT_MAX: usize = 64;
/// Initial congestion window in segments, as in TCP (RFC 6928).
const WINDOW_FIRST: f64 = 10.0;
const WINDOW_MIN: f64 = 4.0;
/// Maximum bytes queued for their first transmission.
const WAITING_BYTES_MAX: usize = 256 << 10;
/// Initial retransmission timeout, used until a round trip has been measured.
const TIMEOUT_FIRST: Duration = Duration::from_millis(200);
/// Minimum margin between the mean round-trip time and the timeout. Smaller jitter does not count as loss.
const MARGIN_MIN: Duration = Duration::from_millis(50);
const TIMEOUT_MAX: Duration = Duration::from_secs(1);

/// The stream that one end sends.
pub(super) struct Outbox {
    /// Whether the remote receive window is full.
    pub(super) is_paused: bool,
    /// Bytes not sent yet.
    waiting: BytesMut,
    /// Sent segments, starting with the first unacknowledged segment. `None` marks a selectively acknowledged segment.
    in_flight: VecDeque<Option<Sent>>,
    /// Number of the first segment in `in_flight`.
    first: u64,
    /// Number of transmissions so far.
    transmissions: u64,
    /// The latest transmission that has certainly arrived.
    arrived: u64,
    /// Congestion window in segments. It grows until segments are lost, so that the stream adapts to the network.
    window: f64,
    /// Slow start threshold: below it, the window doubles every round trip, and above it, it grows by one segment.
    threshold: f64,
    /// The latest transmission when the window last shrank. Losses before it do not shrink the window again.
    shrunk_at: u64,
    /// Smoothed round-trip time and its mean deviation.
    round_trip: Option<(Duration, Duration)>,
    /// Number of timeouts since the last round-trip sample. Each doubles the next timeout, since a round trip longer
    /// than the timeout cannot be measured.
    doublings: u32,
}

/// A segment in flight.
struct Sent {
    data: Bytes,
    /// Time and number of its last transmission.
    at: Duration,
    transmission: u64,
    attempts: u32,
}

impl Outbox {
    pub(super) fn new() -> Outbox {
        Outbox {
            is_paused: false,
            waiting: BytesMut::new(),
            in_flight: VecDeque::new(),
            first: 0,
            transmissions: 0,
            arrived: 0,
            window: WINDOW_FIRST,
            threshold: IN_FLIGHT_MAX as f64,
            shrunk_at: 0,
            round_trip: None,
            doublings: 0,
        }
    }

    /// Buffers as many bytes as fit, and returns how many.
    pub(super) fn write(&mut self, bytes: &[u8]) -> usize {
        let taken = bytes.len().min(WAITING_BYTES_MAX.saturating_sub(self.waiting.len()));
        self.waiting.extend_from_slice(&bytes[..taken]);
        taken
    }

    /// Returns whether everything has arrived.
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.is_empty()
    }

    /// Returns the next segment to send and its number: a retransmission, or a new segment of at most `bytes_max`.
    pub(super) fn next(&mut self, now: Duration, bytes_max: usize) -> Option<(u64, Bytes)> {
        let window = self.window as usize;
        let is_lost = |sent: &Option<Sent>| sent.as_ref().is_some_and(|sent| self.lost_at(sent) <= now);
        if let Some(at) = self.in_flight.iter().take(window).position(is_lost) {
            return self.resend(now, at);
        }
        if self.waiting.is_empty() || self.is_paused || self.in_flight.len() >= window {
            return None;
        }
        let data = self.waiting.split_to(self.waiting.len().min(bytes_max)).freeze();
        let number = self.first + self.in_flight.len() as u64;
        self.transmissions += 1;
        let sent = Sent { data: data.clone(), at: now, transmission: self.transmissions, attempts: 1 };
        self.in_flight.push_back(Some(sent));
        Some((number, data))
    }

    fn resend(&mut self, now: Duration, at: usize) -> Option<(u64, Bytes)> {
        let timeout = self.timeout();
        self.transmissions += 1;
        let sent = self.in_flight.get_mut(at)?.as_mut()?;
        let lost = mem::replace(&mut sent.transmission, self.transmissions);
        self.doublings += u32::from(sent.at + timeout <= now);
        sent.at = now;
        sent.attempts = sent.attempts.saturating_add(1);
        let data = sent.data.clone();
        // Before the first measurement, the timeout may just be too short for the network.
        if lost > self.shrunk_at && self.round_trip.is_some() {
            self.threshold = (self.window / 2.0).max(WINDOW_MIN);
            self.window = self.threshold;
            self.shrunk_at = self.transmissions;
        }
        Some((self.first + at as u64, data))
    }

    /// Handles an acknowledgement for all segments before `missing`, and for the later segments whose bits are set in
    /// `received`.
    pub(super) fn acknowledge(&mut self, now: Duration, missing: u64, received: u64) {
        if missing > self.first + self.in_flight.len() as u64 {
            // No correct process acknowledges a segment that was never sent.
            return;
        }
        while self.first < missing {
            self.first += 1;
            if let Some(Some(sent)) = self.in_flight.pop_front() {
                self.confirm(now, &sent);
            }
        }
        for after in (0..u64::BITS).filter(|bit| (received >> bit) & 1 == 1) {
            let number = missing + 1 + u64::from(after);
            if let Some(at) = number.checked_sub(self.first)
                && let Some(slot) = self.in_flight.get_mut(at as usize)
                && let Some(sent) = slot.take()
            {
                self.confirm(now, &sent);
            }
        }
    }

    fn confirm(&mut self, now: Duration, sent: &Sent) {
        let step = if self.window < self.threshold { 1.0 } else { 1.0 / self.window };
        self.window = (self.window + step).min(IN_FLIGHT_MAX as f64);
        // After a retransmission, it is unknown which copy was acknowledged.
        if sent.attempts == 1 {
            self.arrived = self.arrived.max(sent.transmission);
            self.doublings = 0;
            let time = now.saturating_sub(sent.at);
            self.round_trip = Some(match self.round_trip {
                None => (time, time / 2),
                Some((mean, deviation)) => ((mean * 7 + time) / 8, (deviation * 3 + mean.abs_diff(time)) / 4),
            });
        }
    }

    /// Returns the retransmission timeout (RFC 6298).
    fn timeout(&self) -> Duration {
        let measured = self.round_trip.map(|(mean, deviation)| mean + (deviation * 4).max(MARGIN_MIN));
        (measured.unwrap_or(TIMEOUT_FIRST) * (1_u32 << self.doublings.min(5))).min(TIMEOUT_MAX)
    }

    /// Returns when a segment counts as lost. That is sooner if a later segment has arrived, but not immediately, since
    /// the network may have reordered them.
    fn lost_at(&self, sent: &Sent) -> Duration {
        let overtaken = self.round_trip.filter(|_| sent.transmission < self.arrived);
        let wait = overtaken.map_or(Duration::MAX, |(mean, _)| mean * 5 / 4);
        sent.at + wait.min(self.timeout())
    }

    /// Returns the time at which the next segment counts as lost; `None` if none is in flight.
    pub(super) fn due(&self) -> Option<Duration> {
        self.in_flight.iter().take(self.window as usize).flatten().map(|sent| self.lost_at(sent)).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_are_sent_once_over_a_long_distance() {
        /// Longer than the first timeout.
        const ROUND_TRIP: Duration = Duration::from_millis(300);
        let mut outbox = Outbox::new();
        assert_eq!(outbox.write(&vec![7; 200_000]), 200_000);
        let mut now = Duration::ZERO;
        let mut missing = 0;
        let mut acknowledgements = VecDeque::new();
        while !outbox.is_empty() {
            while let Some((number, _)) = outbox.next(now, 1000) {
                acknowledgements.push_back((now + ROUND_TRIP, number));
            }
            let arrival = acknowledgements.front().map(|(at, _)| *at);
            now = outbox.due().into_iter().chain(arrival).min().unwrap();
            if arrival == Some(now)
                && let Some((_, number)) = acknowledgements.pop_front()
            {
                missing = missing.max(number + 1);
                outbox.acknowledge(now, missing, 0);
            }
        }
        assert!(outbox.transmissions < 210, "{} transmissions of 200 segments", outbox.transmissions);
        assert!(now < ROUND_TRIP * 10, "{now:?}");
    }

    #[test]
    fn overtaken_segment_is_sent_again_soon_but_not_at_once() {
        let mut outbox = Outbox::new();
        let round_trip = Duration::from_millis(100);
        assert_eq!(outbox.write(&[7; 10]), 10);
        while outbox.next(Duration::ZERO, 1).is_some() {}
        // All segments but the first have arrived.
        outbox.acknowledge(round_trip, 0, 0b1_1111_1111);
        assert!(outbox.next(round_trip, 1).is_none(), "the network may only have reordered them");
        assert_eq!(outbox.due(), Some(round_trip * 5 / 4));
        assert!(outbox.next(round_trip * 5 / 4, 1).is_some_and(|(number, _)| number == 0));
    }
}

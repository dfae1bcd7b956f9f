//! A connection's receiving half, which reassembles the stream from segments that arrive in any order.

use std::{collections::BTreeMap, mem};

use bytes::BytesMut;

use super::outbox::IN_FLIGHT_MAX;

/// Receive window: above this many unread bytes, the remote end stops sending new segments.
const FULL_BYTES: usize = 256 << 10;
/// Bytes above which segments are dropped. The remote end may have sent some before it learned that the window is full.
const BYTES_MAX: usize = 2 * FULL_BYTES;

/// The stream that one end receives.
#[derive(Default)]
pub(super) struct Inbox {
    /// Unread bytes, up to the first missing segment.
    unread: BytesMut,
    /// Number of the first missing segment.
    missing: u64,
    /// Segments that arrived out of order.
    early: BTreeMap<u64, Vec<u8>>,
}

impl Inbox {
    /// Inserts a segment. Duplicates are dropped, as are segments that do not fit, which the remote end retransmits.
    pub(super) fn insert(&mut self, number: u64, data: &[u8]) {
        let ahead = number.checked_sub(self.missing).filter(|ahead| *ahead < IN_FLIGHT_MAX as u64);
        let early_bytes: usize = self.early.values().map(Vec::len).sum();
        match ahead {
            // Out-of-order segments must not crowd out the missing segment, without which they cannot be read.
            Some(0) if self.unread.len() < BYTES_MAX => {
                self.unread.extend_from_slice(data);
                self.missing += 1;
                while let Some(data) = self.early.remove(&self.missing) {
                    self.unread.extend_from_slice(&data);
                    self.missing += 1;
                }
            }
            Some(1..) if self.unread.len() + early_bytes < BYTES_MAX => {
                self.early.entry(number).or_insert_with(|| data.to_vec());
            }
            _ => {}
        }
    }

    /// Takes the unread bytes, which reopens the window.
    pub(super) fn read(&mut self) -> BytesMut {
        mem::take(&mut self.unread)
    }

    /// Returns whether the other end has to wait before it sends new segments.
    pub(super) fn is_full(&self) -> bool {
        self.unread.len() >= FULL_BYTES
    }

    /// Returns the first missing segment's number, and a bitmap of the later segments that have arrived.
    pub(super) fn received(&self) -> (u64, u64) {
        let bits = self.early.keys().fold(0_u64, |bits, number| bits | (1_u64 << (number - self.missing - 1)));
        (self.missing, bits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_segments_have_a_limit_and_leave_room_for_the_missing_one() {
        let mut inbox = Inbox::default();
        let data = vec![7; BYTES_MAX / 8];
        (1..IN_FLIGHT_MAX as u64).for_each(|number| inbox.insert(number, &data));
        assert_eq!(inbox.received(), (0, 0xff));
        inbox.insert(0, &data);
        inbox.insert(9, &data);
        assert_eq!((inbox.received(), inbox.is_full()), ((9, 0), true));
        assert_eq!(inbox.read().len(), 9 * data.len());
        inbox.insert(9, &data);
        inbox.insert(9, &data);
        assert_eq!((inbox.received(), inbox.read().len(), inbox.is_full()), ((10, 0), data.len(), false));
    }
}

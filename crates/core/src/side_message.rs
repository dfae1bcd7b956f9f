//! Peer messages that are not part of Raft, and their encodings.
//!
//! [`Body`] is released and cannot gain variants, so each of these takes a `Body` value that Raft never sends. Only
//! this module knows which.

use alloc::vec::Vec;
use core::time::Duration;

use crate::{Body, GroupId, Index, LogTime, Term};

/// Marks a disk report. It exceeds every term, so older versions ignore the report as an invalid clock reading.
const DISK_REPORT: u64 = 1 << 63;
/// Marks a disk report that holds the margin. Like [`DISK_REPORT`], it exceeds every index.
const MARGIN: u64 = 1 << 62;

/// A message between two replicas of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SideMessage {
    /// A message for the core.
    Signal(Signal),
    /// A leader's log time between two entries (C27).
    ClockReading(ClockReading),
    /// Asks the leader for a time entry (C27).
    TimeRequest,
    /// A follower's free space (C30).
    DiskReport {
        /// The measurement.
        free: FreeSpace,
        /// The sender's applied index at the time of the measurement.
        applied: Index,
    },
}

/// A message about hibernation (C17) or leader priorities (C15).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// The last heartbeat before the leader hibernates.
    Sleep {
        /// The heartbeat round.
        round: u64,
        /// The end of the log, all of which the receiver holds.
        commit: Index,
    },
    /// Response to `Sleep`: the sender has stopped its election timer.
    Asleep {
        /// The heartbeat round.
        round: u64,
        /// The sender's claim to leadership.
        standing: Standing,
    },
    /// Asks for a heartbeat, because the sender's election timer is running. Terms are not compared.
    Seek,
    /// A follower's periodic report to its leader.
    Standing(Standing),
}

/// A follower's claim to leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Standing {
    pub(crate) priority: u8,
    /// Time for which the follower should not be asked to lead.
    pub(crate) wait: Duration,
}

/// A reading of a leader's clock. A later term supersedes an earlier one, whatever its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClockReading {
    /// The leader's term.
    pub term: Term,
    /// The log time that the leader has reached.
    pub time: LogTime,
}

/// Free disk space in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FreeSpace {
    /// Space beyond the reserve.
    Room(u64),
    /// Space left in the reserve's first half, on a node without room. Requires cluster format 15.
    Margin(u64),
}

/// A message between two processes (C17). It travels in a reserved group, and so never reaches a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessMessage {
    /// Stands in for the heartbeats of hibernating groups.
    Heartbeat {
        /// Number of groups that the sender leads.
        leaderships: u64,
        /// Number of `GroupStopped` messages sent to the receiver so far.
        notices: u64,
    },
    /// A group has stopped in the sender.
    GroupStopped(GroupId),
}

impl SideMessage {
    /// Encodes the message.
    pub fn to_body(self) -> Body {
        let without_outcomes = |nonce, sequence| Body::ProposeResponse { nonce, sequence, outcomes: Vec::new() };
        match self {
            SideMessage::Signal(signal) => signal.to_body(),
            SideMessage::ClockReading(ClockReading { term, time }) => without_outcomes(term.0, time.as_millis()),
            SideMessage::TimeRequest => Body::Propose { nonce: 0, sequence: 0, commands: Vec::new() },
            SideMessage::DiskReport { free, applied } => match free {
                FreeSpace::Room(bytes) => without_outcomes(DISK_REPORT | applied.0, bytes),
                FreeSpace::Margin(bytes) => without_outcomes(DISK_REPORT | MARGIN | applied.0, bytes),
            },
        }
    }

    /// Decodes a message, or returns `None` if `body` belongs to Raft or to command forwarding.
    #[inline]
    pub fn from_body(body: &Body) -> Option<SideMessage> {
        match *body {
            // Read requests are numbered from 1.
            Body::ReadIndexResponse { nonce, sequence: 0, index } => {
                Signal::decode(nonce, index).map(SideMessage::Signal)
            }
            Body::Propose { ref commands, .. } if commands.is_empty() => Some(SideMessage::TimeRequest),
            Body::ProposeResponse { nonce, sequence, ref outcomes } if outcomes.is_empty() => {
                if nonce & DISK_REPORT == 0 {
                    let time = LogTime::from_millis(sequence);
                    return Some(SideMessage::ClockReading(ClockReading { term: Term(nonce), time }));
                }
                let free = if nonce & MARGIN == 0 { FreeSpace::Room(sequence) } else { FreeSpace::Margin(sequence) };
                Some(SideMessage::DiskReport { free, applied: Index(nonce & !(DISK_REPORT | MARGIN)) })
            }
            _ => None,
        }
    }
}

impl Signal {
    pub(crate) fn to_body(self) -> Body {
        let (kind, value, index) = match self {
            Signal::Sleep { round, commit } => (1, round, Some(commit)),
            Signal::Asleep { round, standing } => (2, standing.to_bits(), Some(Index(round))),
            Signal::Seek => (3, 0, None),
            Signal::Standing(standing) => (4, standing.to_bits(), None),
        };
        Body::ReadIndexResponse { nonce: value << 8 | kind, sequence: 0, index }
    }

    fn decode(nonce: u64, index: Option<Index>) -> Option<Signal> {
        let value = nonce >> 8;
        match (nonce & 0xff, index) {
            (1, Some(commit)) if commit <= Index::MAX => Some(Signal::Sleep { round: value, commit }),
            (2, Some(Index(round))) => Some(Signal::Asleep { round, standing: Standing::from_bits(value) }),
            (3, None) => Some(Signal::Seek),
            (4, None) => Some(Signal::Standing(Standing::from_bits(value))),
            _ => None,
        }
    }
}

impl Standing {
    fn to_bits(self) -> u64 {
        let millis = u32::try_from(self.wait.as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX);
        u64::from(millis) << 8 | u64::from(self.priority)
    }

    fn from_bits(bits: u64) -> Standing {
        Standing { priority: bits as u8, wait: Duration::from_millis(bits >> 8) }
    }
}

impl ProcessMessage {
    /// Encodes the message.
    pub fn to_body(self) -> Body {
        match self {
            ProcessMessage::Heartbeat { leaderships, notices } => {
                Body::Heartbeat { round: leaderships, leader_commit: Index(notices) }
            }
            ProcessMessage::GroupStopped(group) => Body::ReadIndex { nonce: group.0, sequence: 0 },
        }
    }

    /// Decodes a message from the reserved group, or returns `None` if it is unknown.
    pub fn from_body(body: &Body) -> Option<ProcessMessage> {
        match *body {
            Body::Heartbeat { round, leader_commit } => {
                Some(ProcessMessage::Heartbeat { leaderships: round, notices: leader_commit.0 })
            }
            Body::ReadIndex { nonce, .. } => Some(ProcessMessage::GroupStopped(GroupId(nonce))),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::Forwarded;

    fn read_response(nonce: u64, index: Option<u64>) -> Body {
        Body::ReadIndexResponse { nonce, sequence: 0, index: index.map(Index) }
    }

    fn propose_response(nonce: u64, sequence: u64) -> Body {
        Body::ProposeResponse { nonce, sequence, outcomes: Vec::new() }
    }

    /// Returns one message of each kind.
    fn each_kind(position: u64, amount: u64) -> [SideMessage; 8] {
        let standing = Standing { priority: 7, wait: Duration::from_millis(2) };
        [
            SideMessage::Signal(Signal::Sleep { round: 5, commit: Index(position) }),
            SideMessage::Signal(Signal::Asleep { round: 5, standing }),
            SideMessage::Signal(Signal::Seek),
            SideMessage::Signal(Signal::Standing(standing)),
            SideMessage::ClockReading(ClockReading { term: Term(position), time: LogTime::from_millis(amount) }),
            SideMessage::TimeRequest,
            SideMessage::DiskReport { free: FreeSpace::Room(amount), applied: Index(position) },
            SideMessage::DiskReport { free: FreeSpace::Margin(amount), applied: Index(position) },
        ]
    }

    #[test]
    fn c26_messages_keep_the_encodings_of_0_1_3() {
        let released = [
            read_response(0x0501, Some(9)),
            read_response(0x02_0702, Some(5)),
            read_response(0x03, None),
            read_response(0x02_0704, None),
            propose_response(9, 100),
            Body::Propose { nonce: 0, sequence: 0, commands: Vec::new() },
            propose_response(0x8000_0000_0000_0009, 100),
            propose_response(0xc000_0000_0000_0009, 100),
        ];
        assert_eq!(each_kind(9, 100).map(SideMessage::to_body), released);

        for (message, body) in [
            (
                ProcessMessage::Heartbeat { leaderships: 3, notices: 4 },
                Body::Heartbeat { round: 3, leader_commit: Index(4) },
            ),
            (ProcessMessage::GroupStopped(GroupId(7)), Body::ReadIndex { nonce: 7, sequence: 0 }),
        ] {
            assert_eq!(message.to_body(), body);
            assert_eq!(ProcessMessage::from_body(&body), Some(message));
        }
    }

    #[test]
    fn no_two_encodings_overlap() {
        for position in [0, 1, Term::MAX.0, Index::MAX.0] {
            for message in [0, 1, u64::MAX].into_iter().flat_map(|amount| each_kind(position, amount)) {
                assert_eq!(SideMessage::from_body(&message.to_body()), Some(message));
            }
        }
        for nonce in [0, 1, 2, 3, 4, DISK_REPORT, u64::MAX] {
            for body in [
                Body::ReadIndexResponse { nonce, sequence: 1, index: None },
                Body::ReadIndexResponse { nonce, sequence: 1, index: Some(Index(1)) },
                Body::Propose { nonce, sequence: 0, commands: vec![bytes::Bytes::new()] },
                Body::ProposeResponse { nonce, sequence: 0, outcomes: vec![Forwarded::Busy] },
            ] {
                assert_eq!(SideMessage::from_body(&body), None, "{body:?}");
            }
        }
    }
}

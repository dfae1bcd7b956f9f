//! Peer messages that are not part of Raft, and their encodings.
//!
//! Released versions cannot decode [`Body::Side`], so between nodes these messages travel in the *carrier*: a `Body`
//! value that Raft never sends, which holds a kind and a payload. Every transport carries it unchanged. A message from
//! version 0.1.3 also has a *fallback* encoding, for peers that do not announce the carrier.
//!
//! To add a message, give it a variant and an unused kind in `encode` and `decode`, and no fallback.

use alloc::{vec, vec::Vec};
use core::time::Duration;

use bytes::{Buf, Bytes};

use crate::{Body, Forwarded, GroupId, Index, LogTime, Term, Time};

/// Marks a disk report. It exceeds every term, so older versions ignore the report as an invalid clock reading.
const DISK_REPORT: u64 = 1 << 63;
/// Marks a disk report that holds the margin. Like [`DISK_REPORT`], it exceeds every index.
const MARGIN: u64 = 1 << 62;

/// A message outside Raft, between two replicas of a group or between their processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(from = "Encoded", into = "Encoded"))]
pub enum SideMessage {
    /// A message for the core.
    Signal(Signal),
    /// A leader's log time between two entries.
    ClockReading(ClockReading),
    /// Asks the leader for a time entry.
    TimeRequest,
    /// Tells the leader that a client of the sender waits for keys to expire.
    AwaitingExpiry,
    /// Asks a voter for its system time.
    WallTimeRequest(WallTimeRequest),
    /// Response to `WallTimeRequest`.
    WallTimeResponse {
        /// The request.
        request: WallTimeRequest,
        /// The sender's system time in milliseconds since the Unix epoch, read after the request arrived.
        unix_millis: i64,
    },
    /// A follower's free space.
    DiskReport {
        /// The measurement.
        free: FreeSpace,
        /// The sender's applied index at the time of the measurement.
        applied: Index,
    },
    /// Stands in for the heartbeats of hibernating groups. Travels in the group that is reserved for processes.
    ProcessHeartbeat {
        /// Number of groups that the sender leads.
        leaderships: u64,
        /// Number of `GroupStopped` messages sent to the receiver so far.
        notices: u64,
    },
    /// A group has stopped in the sender. Travels in the same reserved group.
    GroupStopped(GroupId),
    /// A carrier with an unknown kind or an invalid payload, which the receiver skips.
    Unknown,
}

/// A message about hibernation, leader priorities or stalled replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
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
    /// Asks a follower that acknowledges nothing whether it is waiting for entries.
    Stalled,
    /// Response to `Stalled`: the sender has nothing to write.
    AwaitingEntries {
        /// The last index that the sender has acknowledged in this term.
        acknowledged: Index,
    },
}

/// A follower's claim to leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Standing {
    /// The follower's leader priority.
    pub priority: u8,
    /// Time for which the follower should not be asked to lead.
    pub wait: Duration,
}

/// A reading of a leader's clock. A later term supersedes an earlier one, whatever its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClockReading {
    /// The leader's term.
    pub term: Term,
    /// The log time that the leader has reached.
    pub time: LogTime,
}

/// A leader's request for a voter's system time. The response repeats it, so the leader knows the round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct WallTimeRequest {
    /// The leader's term.
    pub term: Term,
    /// The leader's monotonic clock when it sent the request.
    pub sent_at: Time,
}

/// Free disk space in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FreeSpace {
    /// Space beyond the reserve.
    Room(u64),
    /// Space left in the reserve's first half, on a node without room. Requires cluster format 15.
    Margin(u64),
}

/// A message's kind and payload. Deserializing through it checks the fields as for a carrier.
#[cfg(feature = "serde")]
#[derive(serde::Serialize, serde::Deserialize)]
struct Encoded(u64, Bytes);

#[cfg(feature = "serde")]
impl From<SideMessage> for Encoded {
    fn from(message: SideMessage) -> Encoded {
        let (kind, payload) = message.encode();
        Encoded(kind, payload)
    }
}

#[cfg(feature = "serde")]
impl From<Encoded> for SideMessage {
    fn from(Encoded(kind, payload): Encoded) -> SideMessage {
        SideMessage::decode(kind, &payload).unwrap_or(SideMessage::Unknown)
    }
}

impl SideMessage {
    /// Encodes the message for a peer, or returns `None` if that peer's version cannot receive it. A peer announces in
    /// its hello whether it accepts the [carrier](SideMessage::to_carrier).
    pub fn to_body_for(self, has_carrier: bool) -> Option<Body> {
        if has_carrier { Some(self.to_carrier()) } else { self.to_fallback() }
    }

    /// Decodes a group's message, or returns `None` if `body` belongs to Raft or to command forwarding.
    #[inline]
    pub fn from_body(body: &Body) -> Option<SideMessage> {
        match *body {
            Body::Side(message) => Some(message),
            // Read requests are numbered from 1.
            Body::ReadIndexResponse { nonce, sequence: 0, index } => {
                Signal::from_fallback(nonce, index).map(SideMessage::Signal)
            }
            Body::Propose { ref commands, .. } if commands.is_empty() => Some(SideMessage::TimeRequest),
            Body::ProposeResponse { nonce, sequence, ref outcomes } => match outcomes[..] {
                // Forwarded commands are numbered from 1, too.
                [Forwarded::Applied { index: Index::ZERO, ref reply }] if sequence == 0 => {
                    Some(SideMessage::decode(nonce, reply).unwrap_or(SideMessage::Unknown))
                }
                [] if nonce & DISK_REPORT == 0 => {
                    let time = LogTime::from_millis(sequence);
                    Some(SideMessage::ClockReading(ClockReading { term: Term(nonce), time }))
                }
                [] => {
                    let free =
                        if nonce & MARGIN == 0 { FreeSpace::Room(sequence) } else { FreeSpace::Margin(sequence) };
                    Some(SideMessage::DiskReport { free, applied: Index(nonce & !(DISK_REPORT | MARGIN)) })
                }
                _ => None,
            },
            _ => None,
        }
    }

    /// Decodes a message in the group that is reserved for processes. Raft does not run there, so two fallbacks use its
    /// values.
    pub fn from_process_body(body: &Body) -> Option<SideMessage> {
        match *body {
            Body::Heartbeat { round, leader_commit } => {
                Some(SideMessage::ProcessHeartbeat { leaderships: round, notices: leader_commit.0 })
            }
            Body::ReadIndex { nonce, .. } => Some(SideMessage::GroupStopped(GroupId(nonce))),
            _ => SideMessage::from_body(body),
        }
    }

    /// Encodes the message as a [`Body::ProposeResponse`] that command forwarding never sends.
    pub fn to_carrier(self) -> Body {
        let (kind, reply) = self.encode();
        let outcomes = vec![Forwarded::Applied { index: Index::ZERO, reply }];
        Body::ProposeResponse { nonce: kind, sequence: 0, outcomes }
    }

    /// Returns the kind and the payload.
    fn encode(self) -> (u64, Bytes) {
        let (kind, fields): (u64, &[u64]) = match self {
            SideMessage::Unknown => (0, &[]),
            SideMessage::Signal(Signal::Sleep { round, commit }) => (1, &[round, commit.0]),
            SideMessage::Signal(Signal::Asleep { round, standing }) => (2, &[round, standing.to_bits()]),
            SideMessage::Signal(Signal::Seek) => (3, &[]),
            SideMessage::Signal(Signal::Standing(standing)) => (4, &[standing.to_bits()]),
            SideMessage::ClockReading(ClockReading { term, time }) => (5, &[term.0, time.as_millis()]),
            SideMessage::TimeRequest => (6, &[]),
            SideMessage::DiskReport { free: FreeSpace::Room(bytes), applied } => (7, &[bytes, applied.0]),
            SideMessage::DiskReport { free: FreeSpace::Margin(bytes), applied } => (8, &[bytes, applied.0]),
            SideMessage::ProcessHeartbeat { leaderships, notices } => (9, &[leaderships, notices]),
            SideMessage::GroupStopped(group) => (10, &[group.0]),
            SideMessage::Signal(Signal::Stalled) => (11, &[]),
            SideMessage::Signal(Signal::AwaitingEntries { acknowledged }) => (12, &[acknowledged.0]),
            SideMessage::AwaitingExpiry => (13, &[]),
            SideMessage::WallTimeRequest(request) => (14, &[request.term.0, request.sent_at.0]),
            SideMessage::WallTimeResponse { request, unix_millis } => {
                (15, &[request.term.0, request.sent_at.0, unix_millis.cast_unsigned()])
            }
        };
        (kind, fields.iter().flat_map(|field| field.to_le_bytes()).collect())
    }

    /// Ignores the payload after the known fields, so that a kind can gain more.
    fn decode(kind: u64, mut payload: &[u8]) -> Option<SideMessage> {
        let mut next = || payload.try_get_u64_le().ok();
        let index = |number| Some(Index(number)).filter(|index| *index <= Index::MAX);
        let term = |number| Some(Term(number)).filter(|term| *term <= Term::MAX);
        Some(match kind {
            1 => SideMessage::Signal(Signal::Sleep { round: next()?, commit: index(next()?)? }),
            2 => SideMessage::Signal(Signal::Asleep { round: next()?, standing: Standing::from_bits(next()?) }),
            3 => SideMessage::Signal(Signal::Seek),
            4 => SideMessage::Signal(Signal::Standing(Standing::from_bits(next()?))),
            5 => SideMessage::ClockReading(ClockReading { term: term(next()?)?, time: LogTime::from_millis(next()?) }),
            6 => SideMessage::TimeRequest,
            7 => SideMessage::DiskReport { free: FreeSpace::Room(next()?), applied: index(next()?)? },
            8 => SideMessage::DiskReport { free: FreeSpace::Margin(next()?), applied: index(next()?)? },
            9 => SideMessage::ProcessHeartbeat { leaderships: next()?, notices: next()? },
            10 => SideMessage::GroupStopped(GroupId(next()?)),
            11 => SideMessage::Signal(Signal::Stalled),
            12 => SideMessage::Signal(Signal::AwaitingEntries { acknowledged: index(next()?)? }),
            13 => SideMessage::AwaitingExpiry,
            14 => SideMessage::WallTimeRequest(WallTimeRequest { term: term(next()?)?, sent_at: Time(next()?) }),
            15 => SideMessage::WallTimeResponse {
                request: WallTimeRequest { term: term(next()?)?, sent_at: Time(next()?) },
                unix_millis: next()?.cast_signed(),
            },
            _ => return None,
        })
    }

    fn to_fallback(self) -> Option<Body> {
        let without_outcomes = |nonce, sequence| Body::ProposeResponse { nonce, sequence, outcomes: Vec::new() };
        Some(match self {
            SideMessage::Signal(signal) => signal.to_fallback()?,
            SideMessage::ClockReading(ClockReading { term, time }) => without_outcomes(term.0, time.as_millis()),
            SideMessage::TimeRequest => Body::Propose { nonce: 0, sequence: 0, commands: Vec::new() },
            SideMessage::DiskReport { free, applied } => match free {
                FreeSpace::Room(bytes) => without_outcomes(DISK_REPORT | applied.0, bytes),
                FreeSpace::Margin(bytes) => without_outcomes(DISK_REPORT | MARGIN | applied.0, bytes),
            },
            SideMessage::ProcessHeartbeat { leaderships, notices } => {
                Body::Heartbeat { round: leaderships, leader_commit: Index(notices) }
            }
            SideMessage::GroupStopped(group) => Body::ReadIndex { nonce: group.0, sequence: 0 },
            SideMessage::AwaitingExpiry
            | SideMessage::WallTimeRequest(_)
            | SideMessage::WallTimeResponse { .. }
            | SideMessage::Unknown => return None,
        })
    }
}

impl Signal {
    pub(crate) fn to_body(self) -> Body {
        Body::Side(SideMessage::Signal(self))
    }

    fn to_fallback(self) -> Option<Body> {
        let (kind, value, index) = match self {
            Signal::Sleep { round, commit } => (1, round, Some(commit)),
            Signal::Asleep { round, standing } => (2, standing.to_bits(), Some(Index(round))),
            Signal::Seek => (3, 0, None),
            Signal::Standing(standing) => (4, standing.to_bits(), None),
            Signal::Stalled | Signal::AwaitingEntries { .. } => return None,
        };
        Some(Body::ReadIndexResponse { nonce: value << 8 | kind, sequence: 0, index })
    }

    fn from_fallback(nonce: u64, index: Option<Index>) -> Option<Signal> {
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
        Standing { priority: bits as u8, wait: Duration::from_millis(u64::from((bits >> 8) as u32)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_response(nonce: u64, index: Option<u64>) -> Body {
        Body::ReadIndexResponse { nonce, sequence: 0, index: index.map(Index) }
    }

    fn propose_response(nonce: u64, sequence: u64) -> Body {
        Body::ProposeResponse { nonce, sequence, outcomes: Vec::new() }
    }

    fn carrier(kind: u64, fields: &[u64]) -> Body {
        let reply = fields.iter().flat_map(|field| field.to_le_bytes()).collect();
        let outcomes = vec![Forwarded::Applied { index: Index::ZERO, reply }];
        Body::ProposeResponse { nonce: kind, sequence: 0, outcomes }
    }

    /// Returns one message of each kind that version 0.1.3 has.
    fn each_kind(position: u64, amount: u64) -> [SideMessage; 10] {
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
            SideMessage::ProcessHeartbeat { leaderships: amount, notices: position },
            SideMessage::GroupStopped(GroupId(amount)),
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
            Body::Heartbeat { round: 100, leader_commit: Index(9) },
            Body::ReadIndex { nonce: 100, sequence: 0 },
        ];
        assert_eq!(each_kind(9, 100).map(|message| message.to_body_for(false)), released.map(Some));
    }

    #[test]
    fn c41_messages_about_clocks_travel_only_in_carriers() {
        let request = WallTimeRequest { term: Term(9), sent_at: Time(100) };
        for (message, body) in [
            (SideMessage::AwaitingExpiry, carrier(13, &[])),
            (SideMessage::WallTimeRequest(request), carrier(14, &[9, 100])),
            (SideMessage::WallTimeResponse { request, unix_millis: -1 }, carrier(15, &[9, 100, u64::MAX])),
        ] {
            assert_eq!((SideMessage::from_body(&body), message.to_carrier()), (Some(message), body));
            assert_eq!(message.to_body_for(false), None);
        }
    }

    #[test]
    fn c26_carriers_keep_their_kinds_and_fields() {
        let carriers = [
            carrier(1, &[5, 9]),
            carrier(2, &[5, 0x0207]),
            carrier(3, &[]),
            carrier(4, &[0x0207]),
            carrier(5, &[9, 100]),
            carrier(6, &[]),
            carrier(7, &[100, 9]),
            carrier(8, &[100, 9]),
            carrier(9, &[100, 9]),
            carrier(10, &[100]),
        ];
        assert_eq!(each_kind(9, 100).map(|message| message.to_body_for(true)), carriers.map(Some));
    }

    #[test]
    fn no_two_encodings_overlap() {
        for position in [0, 1, Term::MAX.0, Index::MAX.0] {
            for message in [0, 1, u64::MAX].into_iter().flat_map(|amount| each_kind(position, amount)) {
                let is_for_process =
                    matches!(message, SideMessage::ProcessHeartbeat { .. } | SideMessage::GroupStopped(_));
                let decode = if is_for_process { SideMessage::from_process_body } else { SideMessage::from_body };
                assert_eq!(decode(&message.to_fallback().unwrap()), Some(message));
                assert_eq!(decode(&message.to_carrier()), Some(message));
            }
        }
        let applied = |index| vec![Forwarded::Applied { index: Index(index), reply: Bytes::new() }];
        for nonce in [0, 1, 2, 3, 4, DISK_REPORT, u64::MAX] {
            for body in [
                Body::Heartbeat { round: nonce, leader_commit: Index(1) },
                Body::ReadIndex { nonce, sequence: 1 },
                Body::ReadIndexResponse { nonce, sequence: 1, index: None },
                Body::ReadIndexResponse { nonce, sequence: 1, index: Some(Index(1)) },
                Body::Propose { nonce, sequence: 0, commands: vec![Bytes::new()] },
                Body::ProposeResponse { nonce, sequence: 0, outcomes: vec![Forwarded::Busy] },
                Body::ProposeResponse { nonce, sequence: 0, outcomes: applied(1) },
                // The disk reserve has rejected the first forwarded command.
                Body::ProposeResponse { nonce, sequence: 1, outcomes: applied(0) },
            ] {
                assert_eq!(SideMessage::from_body(&body), None, "{body:?}");
            }
        }
    }

    #[test]
    fn unknown_kinds_and_invalid_payloads_are_skipped() {
        for body in [
            carrier(0, &[]),
            carrier(u64::MAX, &[1, 2]),
            carrier(1, &[5]),
            carrier(1, &[5, u64::MAX]),
            carrier(5, &[u64::MAX, 1]),
            carrier(7, &[1, u64::MAX]),
        ] {
            assert_eq!(SideMessage::from_body(&body), Some(SideMessage::Unknown), "{body:?}");
        }
    }

    #[test]
    fn later_fields_are_ignored() {
        assert_eq!(SideMessage::from_body(&carrier(10, &[7, 8])), Some(SideMessage::GroupStopped(GroupId(7))));
    }

    #[test]
    fn c26_message_without_a_fallback_is_not_sent_to_an_older_peer() {
        for (message, body) in [
            (SideMessage::Unknown, carrier(0, &[])),
            (SideMessage::Signal(Signal::Stalled), carrier(11, &[])),
            (SideMessage::Signal(Signal::AwaitingEntries { acknowledged: Index(9) }), carrier(12, &[9])),
        ] {
            assert_eq!(SideMessage::from_body(&body), Some(message));
            assert_eq!(message.to_carrier(), body);
            assert_eq!(message.to_body_for(false), None);
        }
    }
}

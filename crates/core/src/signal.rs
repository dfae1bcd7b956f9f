//! Messages for hibernation (C17) and leader priorities (C15).
//!
//! `Body` cannot gain a variant, so a signal travels as a `ReadIndexResponse` with sequence number 0, which no read
//! request uses. The lowest byte of the nonce holds the kind of signal.

use core::time::Duration;

use crate::{Body, Index};

/// First cluster format with hibernation and leader priorities, for drivers of the core. Coracle's own nodes reach it
/// with [`ClusterFormat::V0_1_2`](crate::ClusterFormat::V0_1_2).
pub const HIBERNATION_FORMAT: u32 = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signal {
    /// The last heartbeat before the leader hibernates. The receiver holds the whole log, which ends at `commit`.
    Sleep { round: u64, commit: Index },
    /// Response to `Sleep`: the sender has stopped its election timer.
    Asleep { round: u64, standing: Standing },
    /// Asks for a heartbeat, because the sender's election timer is running. Terms are not compared.
    Seek,
    /// A follower's periodic report to its leader.
    Standing(Standing),
}

/// A follower's claim to leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Standing {
    pub(crate) priority: u8,
    /// Time for which the follower should not be asked to lead.
    pub(crate) wait: Duration,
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

    pub(crate) fn from_body(body: &Body) -> Option<Signal> {
        let Body::ReadIndexResponse { nonce, sequence: 0, index } = *body else { return None };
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_keep_their_encoding() {
        let standing = Standing { priority: 7, wait: Duration::from_millis(2) };
        for (signal, nonce, index) in [
            (Signal::Sleep { round: 5, commit: Index(9) }, 0x0501, Some(Index(9))),
            (Signal::Asleep { round: 5, standing }, 0x02_0702, Some(Index(5))),
            (Signal::Seek, 0x03, None),
            (Signal::Standing(standing), 0x02_0704, None),
        ] {
            let body = Body::ReadIndexResponse { nonce, sequence: 0, index };
            assert_eq!((signal.to_body(), Signal::from_body(&body)), (body, Some(signal)));
            assert_eq!(Signal::from_body(&Body::ReadIndexResponse { nonce, sequence: 1, index }), None);
        }
    }
}

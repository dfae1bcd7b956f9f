//! Readings of a leader's clock, which nodes exchange outside the log (C27).
//!
//! `Body` cannot gain a variant, so a reading travels as a `ProposeResponse` without outcomes, and a request for a time
//! entry as a `Propose` without commands. Forwarding never sends either, and older versions ignore both.

use coracle_core::{Body, LogTime, Term};

/// Log time that the leader of `term` has reached. A later term supersedes an earlier one, whatever its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClockReading {
    pub(crate) term: Term,
    pub(crate) time: LogTime,
}

impl ClockReading {
    pub(crate) fn to_body(self) -> Body {
        Body::ProposeResponse { nonce: self.term.0, sequence: self.time.as_millis(), outcomes: Vec::new() }
    }

    pub(crate) fn from_body(body: &Body) -> Option<ClockReading> {
        match body {
            Body::ProposeResponse { nonce, sequence, outcomes } if outcomes.is_empty() => {
                Some(ClockReading { term: Term(*nonce), time: LogTime::from_millis(*sequence) })
            }
            _ => None,
        }
    }
}

/// Returns the message that asks the leader for a time entry.
pub(crate) fn time_request() -> Body {
    Body::Propose { nonce: 0, sequence: 0, commands: Vec::new() }
}

pub(crate) fn is_time_request(body: &Body) -> bool {
    matches!(body, Body::Propose { commands, .. } if commands.is_empty())
}

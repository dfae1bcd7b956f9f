//! Asks for permission to give up a state that leaves no room for the leader's snapshot (C35).
//!
//! The replica cannot apply new entries, so it learns the verdict from the replies to its own commands.

use std::time::Duration;

use bytes::Bytes;
use coracle_core::Time;

use super::{CLAIM_GRANTED, CLAIM_PENDING, ComparisonFeed, Message, Trigger};

/// First and longest pause between two claims for one round. Each claim is a log entry.
const CLAIM_PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));
/// First and longest pause after a refusal. Each request makes the other replicas read their whole state.
const REFUSAL_PAUSE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(300));

/// The lack of space for a snapshot that a replica needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// The space that is missing while the replica keeps its state.
    pub missing_bytes: u64,
    /// Whether giving up the state would free that much.
    pub is_state_enough: bool,
}

/// A node's request, without I/O. Its driver proposes the commands that [`poll`](RoomRequest::poll) returns.
#[derive(Debug)]
pub struct RoomRequest {
    feed: ComparisonFeed,
    /// The round whose verdict is awaited.
    round: Option<u64>,
    not_before: Time,
    claim_pause: Duration,
    refusal_pause: Duration,
}

impl RoomRequest {
    /// Creates the request for the node that is [attached](ComparisonFeed::attach) to `feed`.
    pub fn new(feed: ComparisonFeed) -> RoomRequest {
        let claim_pause = CLAIM_PAUSE.0;
        let refusal_pause = REFUSAL_PAUSE.0;
        RoomRequest { feed, round: None, not_before: Time::ZERO, claim_pause, refusal_pause }
    }

    /// Returns whether a verdict is awaited. The driver should then poll more often.
    pub fn is_busy(&self) -> bool {
        self.round.is_some()
    }

    /// Returns the next command to propose. Pass its reply, if there is one, to [`on_reply`](RoomRequest::on_reply).
    pub fn poll(&mut self, now: Time) -> Option<Bytes> {
        let node = self.feed.node()?.0;
        if now.since(self.not_before) > REFUSAL_PAUSE.1 {
            self.refusal_pause = REFUSAL_PAUSE.0;
        }
        if !self.feed.shortage().is_some_and(|shortage| shortage.is_state_enough) {
            self.round = None;
            return None;
        }
        if now < self.not_before {
            return None;
        }
        self.not_before = now.plus(self.claim_pause);
        self.claim_pause = (2 * self.claim_pause).min(CLAIM_PAUSE.1);
        Some(self.round.map_or(Message::Start(Trigger::Room { node }), |round| Message::Claim { round, node }).encode())
    }

    /// Handles the revision in the reply to the last command.
    pub fn on_reply(&mut self, now: Time, reply: u64) {
        match (self.round, reply) {
            (None, round) => self.round = Some(round),
            (Some(_), CLAIM_PENDING) => {}
            (Some(_), verdict) => {
                let mut state = self.feed.state();
                state.is_granted = verdict == CLAIM_GRANTED && state.shortage.is_some();
                // The pause also follows a grant, in case giving up the state does not help.
                (self.round, self.not_before, self.claim_pause) = (None, now.plus(self.refusal_pause), CLAIM_PAUSE.0);
                self.refusal_pause = (2 * self.refusal_pause).min(REFUSAL_PAUSE.1);
            }
        }
    }
}

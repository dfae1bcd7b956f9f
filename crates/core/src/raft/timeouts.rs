//! Timeouts that adapt to slow disks and links (C18).
//!
//! The configured timeouts are lower bounds. They grow only with what this node has measured, so a cluster with fast
//! disks and links keeps them exactly. Vote holds never change (C13).

use core::{mem, time::Duration};

use super::{Raft, RoleState};

/// An operation times out after this multiple of the writes and round trips that it has to wait for.
const MARGIN: u32 = 4;
/// Each write lowers the write time by one part in this many, unless it is slower.
const DECAY: u64 = 8;
/// Number of consecutive elections with the configured timeout. A split vote needs a second one.
const PROMPT_ELECTIONS: u32 = 2;
/// Maximum number of times that the election timeout doubles.
const DOUBLINGS_MAX: u32 = 4;
/// Maximum factor by which a measurement extends a timeout.
const FACTOR_MAX: u32 = 16;

impl Raft {
    /// Returns the duration of the slowest recent log writes, up to four times
    /// [`disk_write_max`](crate::Config::disk_write_max). A single slow write does not count.
    pub fn write_time(&self) -> Duration {
        Duration::from_nanos(self.persistence.write_nanos)
    }

    #[inline(always)]
    pub(super) fn record_write_time(&mut self, nanos: u64) {
        // An isolated stall, or a pause of the process, must not lengthen the timeouts of an idle group for hours.
        let nanos = nanos.min(mem::replace(&mut self.persistence.last_write_nanos, nanos));
        let recent = &mut self.persistence.write_nanos;
        *recent -= *recent / DECAY;
        if nanos > *recent {
            let max = self.config.disk_write_max.saturating_mul(MARGIN).as_nanos();
            *recent = nanos.min(u64::try_from(max).unwrap_or(u64::MAX));
        }
    }

    /// Returns the time after which the pending write counts as hanging.
    ///
    /// A leader is held to the speed at which it was elected. If its disk slows down, it steps down once, and a node
    /// with a faster disk wins the election. If there is none, the next leader stays.
    #[inline]
    pub(super) fn write_timeout(&self) -> Duration {
        let expected = match &self.role {
            RoleState::Leader(leader) => self.write_time().min(leader.elected_write_time),
            _ => self.write_time(),
        };
        self.config.disk_write_max.max(expected * MARGIN)
    }

    /// Returns `timeout`, or longer if this node's writes or even the fastest voter's acknowledgements need that. A
    /// single slow peer extends nothing.
    pub(super) fn stretch(&self, timeout: Duration) -> Duration {
        let voters = self.led_peers().iter().filter(|peer| self.log.membership().1.is_voter(peer.id));
        let ack_time = voters.filter_map(|peer| peer.ack_time).min().unwrap_or_default();
        self.write_time().max(ack_time).saturating_mul(MARGIN).clamp(timeout, timeout.saturating_mul(FACTOR_MAX))
    }

    /// Returns whether this node is writing its vote in an undecided election. The election timer waits meanwhile,
    /// because nobody else knows of the vote yet.
    #[inline]
    pub(super) fn is_persisting_vote(&self) -> bool {
        !self.persistence.is_vote_durable() && self.voted_for.is_some() && self.leader().is_none()
    }

    /// Starts the election timer after this node's vote took `write_time` to become durable. The other voters may need
    /// two such writes, and the timeout doubles while elections keep failing.
    #[cold]
    pub(super) fn await_election(&mut self, write_time: Duration) {
        self.reset_election_timer();
        let doublings = self.leaderless_terms.saturating_sub(PROMPT_ELECTIONS).min(DOUBLINGS_MAX);
        let timeout = self.election_deadline.since(self.now).min(self.config.election_timeout_max);
        let backoff = timeout.saturating_mul((1 << doublings) - 1);
        let writes = write_time.saturating_mul(2).min(self.config.election_timeout_max.saturating_mul(FACTOR_MAX));
        self.election_deadline = self.election_deadline.plus(backoff).plus(writes);
    }
}

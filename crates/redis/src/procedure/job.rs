//! A procedure in the executor.

use std::{
    collections::HashSet,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use coracle_level::{Error, Result, auth::UserId, procedure::Expected};
use coracle_listener::{Account, Reservation, SMALL_BYTES};

use super::{
    Invocation, Outcome,
    message::{Order, TicketKey, ticket_key},
    router::FORWARDED_BYTES_MAX,
    tickets::Tickets,
};

/// A younger job runs even if its connection is lost, because some clients close it without reading a reply.
const GRACE_TIME: Duration = Duration::from_secs(1);
/// One user's forwarded jobs may take one part in this many of the client budget, and small ones twice as much.
const FORWARDED_SHARE: usize = 8;
/// The error for a job that does not fit, which its node then resends.
const BUSY: Error = Error::Busy { retry_after: Duration::from_millis(100) };

/// The node to which a job's client is connected.
pub(super) enum Origin {
    Local,
    Forwarded(Box<Forwarded>),
}

/// Another node resends its job once this term has ended, or after the timeout.
pub(super) struct Forwarded {
    pub(super) term: u64,
    pub(super) timeout: Duration,
    /// The memory for the job while it waits. A local job's connection accounts for that.
    pub(super) memory: Reservation,
}

impl Forwarded {
    /// Accounts for the invocation's size, unless the user's other jobs have used up their share.
    pub(super) fn charge(&mut self, bytes: usize) -> Result<()> {
        let account = self.memory.account();
        let share = account.budget().bytes_max() / FORWARDED_SHARE;
        if account.bytes() - self.memory.bytes() > if bytes <= SMALL_BYTES { 2 * share } else { share } {
            return Err(BUSY);
        }
        self.memory.resize(size_of::<Job>() + bytes);
        Ok(())
    }
}

pub(super) struct Job {
    pub(super) order: Order,
    /// The decoded invocation, once the executor has received the job.
    pub(super) invocation: Invocation,
    pub(super) author: UserId,
    /// The account for the memory that it takes while it runs.
    pub(super) account: Account,
    pub(super) origin: Origin,
    /// Whether the procedure is small enough to be forwarded.
    pub(super) is_forwardable: bool,
    pub(super) received: Instant,
    pub(super) attempts: u32,
    /// The outcome to commit without rerunning the procedure.
    pub(super) verdict: Option<Result<Outcome>>,
    /// Whether the job has already waited for blocked clients.
    pub(super) has_yielded: bool,
    /// Whether the procedure runs alone at a pinned revision, as it must to scan or count keys.
    pub(super) needs_pin: bool,
    /// Whether an attempt was too large for its entry.
    pub(super) is_oversized: bool,
    /// Whether the last attempt wrote small collections, whose rows could be staged instead.
    pub(super) may_stage_more: bool,
    /// The rows that its attempts have read, once one has turned out to be [long](super::long).
    pub(super) long_reads: Option<Arc<HashSet<Bytes>>>,
}

impl Job {
    pub(super) fn new(order: Order, author: UserId, account: Account, origin: Origin) -> Job {
        Job {
            is_forwardable: order.invocation.len() <= FORWARDED_BYTES_MAX,
            order,
            invocation: Invocation::default(),
            author,
            account,
            origin,
            received: Instant::now(),
            attempts: 0,
            verdict: None,
            has_yielded: false,
            needs_pin: false,
            is_oversized: false,
            may_stage_more: false,
            long_reads: None,
        }
    }

    pub(super) fn key(&self) -> TicketKey {
        ticket_key(self.order.once)
    }

    pub(super) fn is_local(&self) -> bool {
        matches!(self.origin, Origin::Local)
    }

    /// Returns whether the job's connection is lost, or its node has resent it.
    pub(super) fn is_abandoned(&self, now: Instant, tickets: &Tickets) -> bool {
        let age = now.saturating_duration_since(self.received);
        match &self.origin {
            Origin::Local => age >= GRACE_TIME && !tickets.is_open(self.key()),
            Origin::Forwarded(forwarded) => age >= forwarded.timeout,
        }
    }

    /// Marks the procedure as long, and records an attempt's reads.
    pub(super) fn note_long_reads(&mut self, expected: &[Expected]) {
        let reads = Arc::make_mut(self.long_reads.get_or_insert_default());
        reads.extend(expected.iter().map(|expected| expected.key.clone()));
    }

    /// Returns the connection's write that must be applied first.
    pub(super) fn predecessor(&self) -> Option<TicketKey> {
        self.order.previous.map(|previous| (self.order.once.session.0, previous))
    }
}

#[cfg(test)]
mod tests {
    use coracle_listener::{Budget, Purpose};

    use super::*;

    #[test]
    fn c34_forwarded_jobs_take_a_limited_share_and_leave_room_for_small_ones() {
        let account = Budget::new(64 << 20).account("test", None);
        let charged = |bytes| {
            let mut job = Forwarded { term: 1, timeout: Duration::ZERO, memory: account.reservation(Purpose::Write) };
            job.charge(bytes).ok().map(|()| job)
        };
        let mut large = Vec::from_iter(std::iter::from_fn(|| charged(1 << 20)).take(100));
        assert_eq!(large.len(), 8);
        assert!(charged(100).is_some());
        // Decoding makes jobs larger.
        assert_eq!([0, 1].map(|job| large[job].charge(30 << 20).is_ok()), [true, false]);
    }
}

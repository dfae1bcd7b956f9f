//! A procedure in the executor.

use std::time::{Duration, Instant};

use coracle_kv::{Result, auth::UserId};
use coracle_listener::{Account, Reservation};

use super::{
    Invocation, Outcome,
    message::{Order, TicketKey, ticket_key},
    tickets::Tickets,
};

/// Time in which a job still starts after its connection has closed. Some clients close it without reading a reply.
const GRACE_TIME: Duration = Duration::from_secs(1);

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
    pub(super) _memory: Reservation,
}

pub(super) struct Job {
    pub(super) order: Order,
    /// The decoded invocation, once the executor has received the job.
    pub(super) invocation: Invocation,
    pub(super) author: UserId,
    /// The account for the memory that it takes while it runs.
    pub(super) account: Account,
    pub(super) origin: Origin,
    pub(super) received: Instant,
    pub(super) attempts: u32,
    /// The outcome to commit without rerunning the procedure.
    pub(super) verdict: Option<Result<Outcome>>,
    /// Whether the job has already waited for blocked clients.
    pub(super) has_yielded: bool,
    /// Whether the procedure runs alone at a pinned revision, as it must to scan or count keys.
    pub(super) needs_pin: bool,
}

impl Job {
    pub(super) fn new(order: Order, author: UserId, account: Account, origin: Origin) -> Job {
        Job {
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
        }
    }

    pub(super) fn key(&self) -> TicketKey {
        ticket_key(self.order.once)
    }

    pub(super) fn is_local(&self) -> bool {
        matches!(self.origin, Origin::Local)
    }

    /// Returns whether nobody waits for this job any more.
    pub(super) fn is_abandoned(&self, now: Instant, tickets: &Tickets) -> bool {
        let age = now.saturating_duration_since(self.received);
        match &self.origin {
            Origin::Local => age >= GRACE_TIME && !tickets.is_open(self.key()),
            Origin::Forwarded(forwarded) => age >= forwarded.timeout,
        }
    }

    /// Returns the connection's write that must be applied first.
    pub(super) fn predecessor(&self) -> Option<TicketKey> {
        self.order.previous.map(|previous| (self.order.once.session.0, previous))
    }
}

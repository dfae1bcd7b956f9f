//! A procedure in the executor.

use std::time::Instant;

use coracle_kv::{Result, auth::UserId};
use coracle_listener::Account;

use super::{
    Invocation, Outcome,
    message::{Order, TicketKey, ticket_key},
};

/// The node to which a job's client is connected.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Local,
    /// Another node, which resends the job to the next leader once this term has ended.
    Forwarded {
        term: u64,
    },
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
        self.origin == Origin::Local
    }

    /// Returns the connection's write that must be applied first.
    pub(super) fn predecessor(&self) -> Option<TicketKey> {
        self.order.previous.map(|previous| (self.order.once.session.0, previous))
    }
}

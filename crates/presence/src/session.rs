//! Interface between a process and its store.

use std::{future::pending, time::Duration};

use async_trait::async_trait;
use tokio::time::Instant;

use crate::{Event, Incarnation, Node, Options, Result};

/// Minimum time for which a store remembers a confirmed death, so that a repeated [`Request::Join`] cannot register
/// that incarnation again. `redis_store.lua` has the same number.
pub(crate) const CONFIRMED_TTL: Duration = Duration::from_secs(3600);

/// A store implementation.
pub(crate) trait Backend: Send + Sync {
    /// Returns a session for one process. It connects with its first request.
    fn open(&self, options: &Options) -> Box<dyn Session>;
}

/// One process's connection to the store. It sends one request at a time.
///
/// After an error, the store may have executed the request. Every request is safe to retry.
#[async_trait]
pub(crate) trait Session: Send {
    /// Executes a request. As a side effect, any process that has been silent for too long is declared dead.
    async fn call(&mut self, request: &Request) -> Result<Reply>;

    /// Waits for changes that arrive without a request. Cancel safe.
    async fn changed(&mut self) -> Update {
        pending().await
    }

    /// Returns a time at which the session needs a [`Request::Poll`], in addition to the regular polls.
    fn poll_at(&self) -> Option<Instant> {
        None
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// Registers a node, if no other process has its ID.
    Join {
        node: Node,
        /// Whether an earlier incarnation of this process was declared dead.
        is_back: bool,
    },
    /// Sends a heartbeat.
    Beat(Node),
    /// Only returns the changes.
    Poll,
    /// Assigns an unconfirmed death to a node, unless another process is faster. A retried request with the same
    /// sequence returns the same death.
    Claim { node: Node, sequence: u64 },
    /// Releases a claimed death, so that any process can claim it.
    Release { node: Node, death: Incarnation },
    /// Marks a death as handled.
    Confirm(Incarnation),
    /// Removes a node that is shutting down.
    Leave(Node),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reply {
    pub(crate) outcome: Outcome,
    pub(crate) update: Update,
    /// The nodes' timeout. An observer's timeout may differ, and has no effect on them.
    pub(crate) timeout: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Done,
    /// Another process holds the joining node's ID. Its deadline in ms advances with each heartbeat, and after the
    /// store has paused.
    Occupied {
        owner: Incarnation,
        deadline: i64,
    },
    /// The requesting node is no longer registered.
    Unknown,
    /// Death that the node has claimed.
    Claimed(Node),
}

/// Changes since the last reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Update {
    pub(crate) news: News,
    /// Whether there is a death to claim.
    pub(crate) has_deaths: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum News {
    /// Changes in order: [`Event::Up`], [`Event::Down`], [`Event::Left`] and [`Event::Recovered`].
    Changes(Vec<Event>),
    /// All nodes that are up, if the changes since the last reply are not known.
    Nodes(Vec<Node>),
}

//! Send queues and other building blocks, for adapters that need more control than [`session`](crate::session) offers.
//!
//! [`Peers`] tracks the peers and holds a [`Link`] for each remote process.
//! A link queues frames for its process, and one task connects, drains the queue and writes them.

mod backoff;
mod closing;
mod link;
mod names;
mod peers;
mod protocol;
mod queue;
mod socket;

use std::{sync::Arc, time::Duration};

pub use backoff::Backoff;
pub use closing::Closing;
pub use link::{Counters, Link, LinkLimits, Member};
pub use names::HostNames;
pub use peers::Peers;
pub use protocol::{HTTP2_PREFACE, HTTP2_SETTINGS, MESSAGEPACK_MAGIC, Spoken};
pub use queue::Queued;
pub use socket::{
    Io, TcpListeners, bind_tcp, connect_resolved, connect_tcp, connect_within, listen_resolved, listen_tcp, part,
    prepare_tcp,
};

use crate::{Hello, Hosted, Refusal};

/// The interval for each link's [`LogLimit`](crate::LogLimit).
pub const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Checks that a process hosts at least one of the expected `members`. The others may be opened later.
///
/// # Errors
/// Reports a member with the wrong incarnation if there is one, and otherwise that the first member is absent.
pub fn expect_any(theirs: &Hello, members: &[Arc<Member>]) -> Result<(), Refusal> {
    let theirs = Hosted::of(theirs);
    let mut first = None;
    for member in members {
        match theirs.expect(member.group, member.id, member.incarnation) {
            Ok(()) => return Ok(()),
            // More useful than an absent member, because the operator learns that the directory was wiped.
            Err(refusal @ Refusal::Incarnation { .. }) => first = Some(refusal),
            Err(refusal) => first = first.or(Some(refusal)),
        }
    }
    first.map_or(Ok(()), Err)
}

//! Checker of I14: everything that waits at a node is within its limits.

use coracle_core::Usage;

use super::{Checked, Shape, World};
use crate::{Invariant, Violation};

/// Maximum excess over a limit in bytes. A single large entry is always accepted, and memberships ignore all limits.
const ENTRY_MAX: usize = 16 << 10;
/// Maximum number of messages that wait for a disk.
const WITHHELD_MAX: usize = 1024;
/// Maximum total size of requests in a replica, which is the default.
const REQUEST_BYTES_MAX: usize = 64 << 20;

impl World {
    /// Checks how much a node holds.
    pub(super) fn observe_usage(&self, node: usize) -> Checked {
        let Some(running) = &self.nodes[node].running else { return Ok(()) };
        let (requests, request_bytes) = running.replica.held();
        let limits = limits(&self.shape, running.replica.raft().usage());
        let replica =
            [("requests", requests, self.shape.requests_max), ("request bytes", request_bytes, REQUEST_BYTES_MAX)];
        let excess = limits.into_iter().chain(replica).find(|(_, held, max)| held > max);
        match excess {
            None => Ok(()),
            Some((what, held, max)) => {
                let what = format!("n{node} holds {held} {what}, but the limit is {max}");
                Err(Violation::new(Invariant::BoundedResources, what))
            }
        }
    }
}

/// Returns the name, the amount and the limit of everything that is bounded.
fn limits(shape: &Shape, usage: Usage) -> [(&'static str, usize, usize); 8] {
    // Entries have to stay in memory until they are committed and durable: the leader's own proposals, and earlier
    // ones.
    let bound = shape.uncommitted_bytes_max * 2 + shape.inflight_bytes_max + shape.append_bytes_max;
    [
        ("messages in flight to a peer", usage.inflight_messages, shape.inflight_messages_max),
        (
            "bytes in flight to a peer",
            usage.inflight_bytes,
            shape.inflight_bytes_max + shape.append_bytes_max + ENTRY_MAX,
        ),
        ("uncommitted bytes", usage.uncommitted_bytes, shape.uncommitted_bytes_max + ENTRY_MAX),
        ("unapplied bytes", usage.unapplied_bytes, shape.unapplied_bytes_max + shape.uncommitted_bytes_max + ENTRY_MAX),
        ("bytes being applied", usage.applying_bytes, shape.apply_bytes_max + ENTRY_MAX),
        ("entry bytes", usage.tail_bytes, shape.tail_bytes_max + bound + ENTRY_MAX),
        ("reads", usage.reads, shape.reads_max),
        ("messages waiting for the disk", usage.withheld, WITHHELD_MAX),
    ]
}

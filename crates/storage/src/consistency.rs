//! The consistency levels for queries.

use std::time::Duration;

/// Read consistency level for a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// The query sees every write that was acknowledged before the query arrived.
    Linearizable,
    /// Like `Linearizable`, but a leader with a valid lease answers without contacting its peers. This is safe only
    /// while clock drift stays within the configured bound and no machine is suspended.
    Lease,
    /// Bounded staleness: the query sees every write acknowledged more than `max_age` ago. A replica that cannot
    /// guarantee this asks the leader.
    Bounded {
        /// Maximum staleness.
        max_age: Duration,
    },
    /// The query sees whatever this replica has applied, however stale.
    Stale,
}

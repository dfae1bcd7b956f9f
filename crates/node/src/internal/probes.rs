//! The server simulator's probes in this crate.

coracle_storage::internal::simulator::declare_probes! {
    /// An effect has moved from the event loop to a state thread, and later effects must not overtake it.
    OFFLOADED_EFFECT: Gap;
    /// A leader has built new member records from a membership that may change before they are proposed.
    MEMBER_RECORDS: Gap;
    /// A leader has found a successor at a member's address, and the member may return or move before the change.
    SUCCESSOR_CHECKED: Gap;
    /// A replica's removal is confirmed, and the node may be added again before the replica stops.
    REPLICA_DELETION: Gap;
    /// A group's last member is about to stop it, and another node may join first.
    GROUP_DELETION: Gap;
    /// A replica has its tombstone, and a crash may come before its data is deleted.
    TOMBSTONE_WRITTEN: Gap;

    /// Several linearizable queries wait for one read barrier.
    READS_SHARE_BARRIER: Mark;
    /// A long query ends early, because its caller is gone or the node is busy.
    LONG_QUERY_DROPPED: Mark;
    /// A process deletes its replica of a group that another process has deleted.
    ORPHAN_DELETED: Mark;

    /// A new leader starts its task before it has applied the earlier entries.
    LEADER_TASK_STARTS_EARLY: Bug;
    /// A node that has bootstrapped unasked keeps serving, although another cluster connects to its address.
    WIPED_NODE_KEEPS_SERVING: Bug;
}

//! Outputs that a driver takes from the core.

use alloc::{boxed::Box, vec::Vec};
use core::fmt;

use crate::{
    ClusterId, EntryBatches, Index, InstallSnapshot, Membership, Message, NodeId, ProposalId, ReadId, Role,
    SnapshotMeta, Term, Time, WriteSeq,
};

/// An action for the driver to perform. Outputs come in a fixed order: messages that do not depend on a durable write,
/// the write itself, messages that were waiting for a write, results and reads, entries to apply, and events.
#[derive(Clone, Debug)]
pub enum Output {
    /// Sends a message. Delivery need not be reliable.
    Send(Message),
    /// Writes to the log. Once the write is durable, the driver passes in
    /// [`Input::Persisted`](crate::Input::Persisted). Writes must be performed in order.
    Persist(Persist),
    /// Reports the outcome of `count` proposals starting at `first`.
    Done {
        /// ID of the first proposal.
        first: ProposalId,
        /// Number of proposals.
        count: u32,
        /// The outcome that they share.
        outcome: Outcome,
    },
    /// Allows `count` reads starting at `first` to be served once the state machine has applied `index`.
    ReadReady {
        /// ID of the first read.
        first: ReadId,
        /// Number of reads.
        count: u32,
        /// Index that the state machine must have applied before the reads.
        index: Index,
    },
    /// Reports that this node cannot serve `count` reads starting at `first`.
    ReadFailed {
        /// ID of the first read.
        first: ReadId,
        /// Number of reads.
        count: u32,
        /// Reason for the failure.
        reason: RejectReason,
    },
    /// Applies entries, continuing from the previous `Apply`. The driver then passes in
    /// [`Input::Applied`](crate::Input::Applied).
    Apply {
        /// Entries in order, including no-ops and memberships.
        entries: EntryBatches,
    },
    /// Reads log entries `from..=to`: at least one, and at most `bytes_max` bytes. The driver then passes in
    /// [`Input::EntriesRead`](crate::Input::EntriesRead).
    ReadEntries {
        /// Request number.
        request: u64,
        /// First index.
        from: Index,
        /// Last index.
        to: Index,
        /// Maximum size in bytes.
        bytes_max: usize,
    },
    /// Sends a snapshot to a peer. The driver first passes in `SnapshotSending` with the snapshot's index.
    SendSnapshot {
        /// Receiver of the snapshot.
        peer: NodeId,
    },
    /// Stops sending a snapshot: the peer no longer needs it, or this node is no longer the leader.
    StopSnapshot {
        /// Receiver of the snapshot.
        peer: NodeId,
    },
    /// Stores a snapshot chunk from the leader. The driver then passes in
    /// [`Input::SnapshotStored`](crate::Input::SnapshotStored).
    StoreSnapshot {
        /// ID of the leader.
        from: NodeId,
        /// Term of the message.
        term: Term,
        /// The snapshot chunk.
        piece: Box<InstallSnapshot>,
    },
    /// Replaces the state with a fully stored snapshot. The driver then passes in
    /// [`Input::SnapshotInstalled`](crate::Input::SnapshotInstalled).
    InstallSnapshot {
        /// Snapshot metadata.
        meta: Box<SnapshotMeta>,
    },
    /// Reports an event for operators and tests.
    Event(Event),
    /// Stops the group permanently. Only events, `Wake` and rejections of later requests follow.
    Fatal(Fatal),
    /// Marks the end of the outputs: there is nothing to do until the next input or the time `at`.
    Wake {
        /// Deadline for the next [`Input::Time`](crate::Input::Time).
        at: Option<Time>,
    },
}

/// An atomic log write. Its parts apply in this order: truncate, repair, append, set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Persist {
    /// Write sequence number.
    pub ticket: WriteSeq,
    /// Deletes this entry and all later ones.
    pub truncate_from: Option<Index>,
    /// Replaces damaged entries with intact copies that have the same indexes and terms. They are in order, and this
    /// write truncates none of them.
    pub repaired: EntryBatches,
    /// Appends these entries to the remaining log.
    pub entries: EntryBatches,
    /// Sets the hard state.
    pub hard_state: Option<HardState>,
    /// Sets the log base, deleting that entry and all earlier ones. If the log does not contain the base's index and
    /// term, `truncate_from` has already deleted everything.
    pub base: Option<Box<Base>>,
}

/// State that must survive a restart for safety, plus a commit index hint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct HardState {
    /// Current term.
    pub term: Term,
    /// The candidate that this node voted for in the current term.
    pub voted_for: Option<NodeId>,
    /// Index of an entry that is committed and in this log. The true commit index may be higher.
    pub commit_index: Index,
    /// Whether the log has damaged entries. This flag becomes durable no later than the write that hides the damage.
    pub is_repairing: bool,
}

impl HardState {
    /// The value of `voted_for` in every term while a replica is rejoining. No node has this ID.
    pub(crate) const ABSTAINED: Option<NodeId> = Some(NodeId(u64::MAX));

    /// Returns whether the replica is [rejoining](crate::Raft::is_rejoining). `voted_for` then holds a marker instead
    /// of a vote, which must be kept when the term changes.
    pub fn is_rejoining(&self) -> bool {
        self.voted_for == HardState::ABSTAINED
    }
}

/// The base of a log: the position and membership at the last compacted entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Base {
    /// Last compacted index.
    pub index: Index,
    /// Term of the entry at `index`.
    pub term: Term,
    /// Index of the membership entry in effect at `index`.
    pub membership_index: Index,
    /// The membership in effect at `index`; `None` only at index 0.
    pub membership: Option<Membership>,
}

/// Outcome of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The proposals are committed at consecutive indexes.
    Committed {
        /// Index of the first proposal.
        first_index: Index,
    },
    /// The proposals were never appended.
    Rejected(RejectReason),
    /// Leadership was lost before the proposals were committed. They may or may not take effect.
    Unknown,
}

/// Reason for rejecting a proposal or a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RejectReason {
    /// This node is not the leader.
    #[error("{}", LeaderHint(*leader))]
    NotLeader {
        /// Leader, if known.
        leader: Option<NodeId>,
    },
    /// A limit was reached. Retry later.
    #[error("the node is busy; retry later")]
    Busy,
    /// The log is out of space. Nothing is appended until space is freed.
    #[error("no space left for the log")]
    NoSpace,
    /// The group has stopped.
    #[error("the node has stopped")]
    Stopped,
    /// No quorum responded in time.
    #[error("no quorum responded in time")]
    NoQuorum,
    /// Another membership change is in progress, or the leader has not yet committed an entry in its term. Retry later.
    #[error("a membership change or leader election is in progress; retry later")]
    ChangeInProgress,
    /// The requested membership is invalid.
    #[error("invalid membership change: {why}")]
    Membership {
        /// The reason it is invalid.
        why: &'static str,
    },
    /// The node has [withdrawn](crate::Raft::withdraw) from its cluster. Use another node.
    #[error("this node serves only backups, to protect its data; see its log")]
    Withdrawn,
    /// The cluster began with one member, and too few of the other nodes that it is configured with have joined. Each
    /// of them might be accepting writes in a cluster of its own.
    #[error(
        "this cluster accepts no writes until a majority of its listed peers are members; add them, or remove the list"
    )]
    PeersMissing,
    /// As far as this node knows, its group has not reached [`FORMAT_MIN`](crate::FORMAT_MIN).
    #[error(
        "waiting for the switch to cluster format {}; upgrade the leader to this version, which switches even while a member is down",
        crate::FORMAT_MIN
    )]
    FormatTooOld,
}

/// Reason why a replica has [withdrawn](crate::Raft::withdraw) from its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Withdrawal {
    /// The leader has other entries where this replica has committed ones. Either side may have the newest writes.
    #[error("the leader, node {leader}, contradicts entries that this node has committed")]
    Contradicted {
        /// The leader.
        leader: NodeId,
    },
    /// The store's files were deleted, moved or covered, so its data may exist only as long as this process.
    #[error("the data directory was deleted or moved, or a volume was mounted over it")]
    StorageLost,
    /// The node bootstrapped a cluster because it had no data, but another cluster has a member at its address.
    #[error("it bootstrapped a cluster of its own, but its address belongs to a member of cluster {cluster}")]
    AddressInOtherCluster {
        /// The cluster whose members connect to this node.
        cluster: ClusterId,
    },
    /// The node is its cluster's only member, and one of its listed peers belongs to another cluster.
    #[error("it is the only member of its cluster, but a listed peer belongs to cluster {cluster}")]
    PeerInOtherCluster {
        /// The peer's cluster.
        cluster: ClusterId,
    },
    /// The node is its cluster's only member, and one of its listed peers runs with a copy of the same data.
    #[error("it is the only member of its cluster, but a listed peer has a copy of its data directory")]
    PeerIsCopy,
}

/// Text of [`RejectReason::NotLeader`].
struct LeaderHint(Option<NodeId>);

impl fmt::Display for LeaderHint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(leader) => write!(f, "this node is not the leader; the leader is node {leader}"),
            None => f.write_str("no leader is available; retry later"),
        }
    }
}

/// An aborted voter change.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct CalledOff {
    /// Index of the membership entry that reverts the change.
    pub index: Index,
    /// Reason for the abort.
    pub reason: CallOff,
    /// Nodes that keep their previous roles, sorted.
    pub nodes: Vec<NodeId>,
}

/// The reason a voter change was aborted (thesis §4.2.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum CallOff {
    /// A new voter was unreachable for the whole promotion timeout.
    #[error("node {node} is unreachable")]
    Silent {
        /// ID of the new voter.
        node: NodeId,
    },
    /// A new voter responded, but replicated no entries for the whole promotion timeout.
    #[error("node {node} is reachable but is not replicating entries")]
    Stalled {
        /// ID of the new voter.
        node: NodeId,
    },
    /// A new voter replicated entries, but did not catch up within the maximum number of rounds.
    #[error("node {node} is too slow to catch up")]
    TooSlow {
        /// ID of the new voter.
        node: NodeId,
    },
    /// Too few of the new voters were reachable and up to date to form a quorum, for the whole promotion timeout.
    #[error("too few of the new voters are reachable and up to date to form a quorum")]
    NoMajority,
}

impl CallOff {
    /// Returns the node that caused the abort, if a single node did.
    pub fn node(self) -> Option<NodeId> {
        match self {
            CallOff::Silent { node } | CallOff::Stalled { node } | CallOff::TooSlow { node } => Some(node),
            CallOff::NoMajority => None,
        }
    }
}

/// Event for operators and tests.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The role, the term or the known leader changed.
    Role {
        /// New role.
        role: Role,
        /// Current term.
        term: Term,
        /// Leader, if known.
        leader: Option<NodeId>,
    },
    /// Uncommitted entries were overwritten by the leader's.
    Truncated {
        /// Index of the first replaced entry.
        from: Index,
        /// Index of the last replaced entry.
        last: Index,
    },
    /// A new membership took effect.
    Membership {
        /// Index of the membership entry.
        index: Index,
    },
    /// The current membership was committed.
    MembershipCommitted {
        /// Index of the membership entry.
        index: Index,
    },
    /// The cluster switched to a newer format. Versions that do not support it can no longer be used.
    FormatCommitted {
        /// Index of the membership entry that switched the format, or of a later one if this node received the switch
        /// in a snapshot.
        index: Index,
        /// The format in effect from `index` onward.
        format: u32,
    },
    /// A voter change was aborted because it could not finish.
    ChangeCalledOff(CalledOff),
    /// The log was compacted.
    Compacted {
        /// Last compacted index.
        index: Index,
    },
    /// A snapshot replaced the state.
    SnapshotInstalled {
        /// Last index that the snapshot covers.
        index: Index,
    },
    /// A leadership transfer timed out. This node remains the leader.
    TransferAborted {
        /// Transfer target, or `None` if no voter could take over.
        to: Option<NodeId>,
    },
    /// The log is damaged. This node neither votes nor campaigns until the log is repaired.
    Damaged {
        /// Index of the first damaged entry.
        at: Index,
    },
    /// No other member has an intact copy of a damaged entry. The repair can finish only if a leader elected without
    /// this node overwrites the entry. If the other nodes cannot form a quorum, the entry can only be restored from
    /// this node's own disk.
    Irreparable {
        /// Index of the entry.
        at: Index,
    },
    /// All damaged log entries have been repaired.
    Repaired,
    /// The state is damaged. This node sets it aside and serves no reads until it is rebuilt, but still votes.
    StateDamaged,
    /// The damaged state has been rebuilt, and this node serves reads again.
    StateRebuilt {
        /// Applied index of the new state.
        index: Index,
    },
    /// A log write exceeded its timeout.
    DiskSlow,
    /// The slow log write has finished.
    DiskRecovered,
    /// A log write ran out of space. Until it succeeds, this node rejects proposals and does not campaign.
    DiskFull,
    /// The log write that ran out of space has now succeeded.
    SpaceFound,
    /// An invalid message from a peer was ignored.
    PeerFault {
        /// Sender of the message.
        peer: NodeId,
        /// Description of the fault.
        fault: &'static str,
    },
    /// The leader stopped keeping its log for a peer that receives or has received a snapshot. The peer needs another.
    CatchUpAbandoned {
        /// The peer.
        peer: NodeId,
        /// Whether the log no longer fits on the leader's disk. Otherwise it grows faster than the peer receives it.
        is_disk_low: bool,
    },
    /// The replica deletes its state to make room for the leader's snapshot, after a majority has verified its own.
    /// [`Event::StateRebuilt`] follows.
    StateGivenUp,
    /// This replica has [withdrawn](crate::Raft::withdraw) from its cluster.
    Withdrew(Withdrawal),
    /// This leader stepped down, because its followers receive its heartbeats but not its entries. It avoids leadership
    /// for a while.
    ReplicationStalled,
}

/// The reason a group stopped permanently. A group only ever stops because of its own disk or log, never because of a
/// peer's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Fatal {
    /// A log write or sync failed.
    #[error("cannot write to the log")]
    PersistFailed,
    /// A required log entry is missing, and no peer can provide it.
    #[error("log entry {at} is damaged and no other node has a copy")]
    Damaged {
        /// Index of the entry.
        at: Index,
    },
    /// The log ends before an entry that this node acknowledged to the leader of the current term.
    #[error("the log lost acknowledged entries: {acknowledged} was acknowledged, but the log ends at {last_index}")]
    LostLog {
        /// Highest acknowledged index.
        acknowledged: Index,
        /// Last index of the log.
        last_index: Index,
    },
    /// The state is damaged, and either there is nothing to rebuild it from or the damage keeps recurring.
    #[error("cannot rebuild the damaged state")]
    StateDamaged,
}

#[cfg(all(test, target_pointer_width = "64"))]
mod tests {
    use core::mem::size_of;

    use super::*;

    /// Each output and message is moved several times. With 152 bytes each, the moves were a tenth of the CPU time of
    /// an entry.
    #[test]
    fn outputs_and_messages_stay_small() {
        let sizes = [size_of::<EntryBatches>(), size_of::<Message>(), size_of::<Persist>(), size_of::<Output>()];
        let expected = [16, 72, 104, 104];
        assert!(sizes.iter().zip(expected).all(|(size, max)| *size <= max), "{sizes:?}, expected at most {expected:?}");
    }
}

//! Outputs that a driver takes from the core.

use alloc::{boxed::Box, vec::Vec};

use crate::{
    EntryBatches, Index, InstallSnapshot, Membership, Message, NodeId, ProposalId, ReadId, Role, SnapshotMeta, Term,
    Time, WriteSeq,
};

/// Action for the driver. Outputs have a fixed order: messages that need no durable write, the write, messages that waited for one, results and reads, entries to apply, events.
#[derive(Clone, Debug)]
pub enum Output {
    /// Sends a message. The message may get lost.
    Send(Message),
    /// Writes to the log. When the write is durable, the driver passes in [`Input::Persisted`](crate::Input::Persisted). Writes must be done in order.
    Persist(Persist),
    /// Reports the outcome of `count` proposals, from `first` on.
    Done {
        /// ID of the first proposal.
        first: ProposalId,
        /// Number of proposals.
        count: u32,
        /// Outcome of all of them.
        outcome: Outcome,
    },
    /// Allows `count` reads, from `first` on, to be answered from a state that has applied `index`.
    ReadReady {
        /// ID of the first read.
        first: ReadId,
        /// Number of reads.
        count: u32,
        /// Index that the state machine must have applied before the reads.
        index: Index,
    },
    /// Reports that this node cannot answer `count` reads, from `first` on.
    ReadFailed {
        /// ID of the first read.
        first: ReadId,
        /// Number of reads.
        count: u32,
        /// Reason for the failure.
        reason: RejectReason,
    },
    /// Applies entries that follow those of the last `Apply`. Afterwards, the driver passes in [`Input::Applied`](crate::Input::Applied).
    Apply {
        /// Entries in order, including no-ops and memberships.
        entries: EntryBatches,
    },
    /// Reads the entries `from..=to` of the log: at least one, and at most `bytes_max` bytes. Afterwards, the driver passes in [`Input::EntriesRead`](crate::Input::EntriesRead).
    ReadEntries {
        /// Number of the request.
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
    /// Stores a piece of a snapshot from the leader. Afterwards, the driver passes in [`Input::SnapshotStored`](crate::Input::SnapshotStored).
    StoreSnapshot {
        /// ID of the leader.
        from: NodeId,
        /// Term of the message.
        term: Term,
        /// Piece of the snapshot.
        piece: Box<InstallSnapshot>,
    },
    /// Replaces the state machine by a snapshot that is completely stored. Afterwards, the driver passes in [`Input::SnapshotInstalled`](crate::Input::SnapshotInstalled).
    InstallSnapshot {
        /// Description of the snapshot.
        meta: Box<SnapshotMeta>,
    },
    /// Reports an event for operators and tests.
    Event(Event),
    /// Stops the group permanently. Afterwards there are only events, `Wake`, and rejections of later requests.
    Fatal(Fatal),
    /// Ends the outputs: there is nothing to do before the next input or the time `at`.
    Wake {
        /// Latest time for the next [`Input::Time`](crate::Input::Time).
        at: Option<Time>,
    },
}

/// Atomic write to the log. Its parts apply in this order: truncate, repair, append, set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Persist {
    /// Ticket of the write.
    pub ticket: WriteSeq,
    /// Deletes this entry and all later ones.
    pub truncate_from: Option<Index>,
    /// Replaces damaged entries of the log by entries with the same indexes and terms. They are in order, and none of them is truncated by this write.
    pub repaired: EntryBatches,
    /// Appends these entries to the remaining log.
    pub entries: EntryBatches,
    /// Sets the hard state.
    pub hard_state: Option<HardState>,
    /// Sets the start of the log: deletes this entry and all earlier ones. If the log does not hold the base's (index, term), `truncate_from` has deleted everything.
    pub base: Option<Box<Base>>,
}

/// State that must survive a restart for safety, and a hint about the commit index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct HardState {
    /// Current term.
    pub term: Term,
    /// Node that got this node's vote in the current term.
    pub voted_for: Option<NodeId>,
    /// Index of an entry that is committed and in this log. The true commit index may be higher.
    pub commit_index: Index,
    /// Whether entries of the log are damaged. This flag is durable no later than the write that hides the damage.
    pub is_repairing: bool,
}

/// Start of a log: position and membership of the last compacted entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Base {
    /// Last compacted index.
    pub index: Index,
    /// Term of the entry at `index`.
    pub term: Term,
    /// Index of the membership entry in force at `index`.
    pub membership_index: Index,
    /// Membership in force at `index`; `None` only at index 0.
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
    /// Leadership ended before the proposals were committed. They may or may not take effect.
    Unknown,
}

/// Reason for rejecting a proposal or a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RejectReason {
    /// This node is not the leader.
    NotLeader {
        /// Leader, if known.
        leader: Option<NodeId>,
    },
    /// A limit is reached. The caller should try again later.
    Busy,
    /// The log has no space. Nothing is appended until there is space again.
    NoSpace,
    /// The group has stopped.
    Stopped,
    /// No majority responded in time.
    NoQuorum,
    /// Another membership change is in progress, or the leader has not committed an entry of its term yet. The caller should try again later.
    ChangeInProgress,
    /// The requested membership is invalid.
    Membership {
        /// Reason.
        why: &'static str,
    },
}

/// Aborted change of voters.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct CalledOff {
    /// Index of the membership entry that reverts the change.
    pub index: Index,
    /// Reason for the abort.
    pub reason: CallOff,
    /// Nodes that keep their former roles, in order.
    pub nodes: Vec<NodeId>,
}

/// Reason for aborting a change of voters (thesis §4.2.1).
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
    #[error("node {node} responds, but replicates no entries")]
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
    /// The new voters had no majority of reachable, up-to-date nodes for the whole promotion timeout.
    #[error("the new voters have no majority of reachable, up-to-date nodes")]
    NoMajority,
}

impl CallOff {
    /// Returns the node that caused the abort, if it was a single one.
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
    /// Entries of a leader replaced uncommitted entries.
    Truncated {
        /// Index of the first replaced entry.
        from: Index,
        /// Index of the last replaced entry.
        last: Index,
    },
    /// Another membership is in force.
    Membership {
        /// Index of the membership entry.
        index: Index,
    },
    /// The membership in force is committed.
    MembershipCommitted {
        /// Index of the membership entry.
        index: Index,
    },
    /// The cluster has switched to a later format. A version without support for that format can no longer be used.
    FormatCommitted {
        /// Index of the membership entry that switched the format, or of a later one if this node received the switch in a snapshot.
        index: Index,
        /// Format in force from `index` on.
        format: u32,
    },
    /// A change of voters was aborted because it could not finish.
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
    /// Leadership was not transferred in time. This node stays the leader.
    TransferAborted {
        /// Intended next leader; `None` if no voter could take over.
        to: Option<NodeId>,
    },
    /// The log is damaged. This node neither votes nor campaigns until the log is repaired.
    Damaged {
        /// Index of the first damaged entry.
        at: Index,
    },
    /// No other member has an undamaged copy of a damaged entry. The repair ends only if a leader that was elected without this node replaces the entry. If there is no majority without this node, only its own disk can restore the entry.
    Irreparable {
        /// Index of the entry.
        at: Index,
    },
    /// The log has no damaged entries any more.
    Repaired,
    /// The state is damaged. This node sets it aside and serves no reads until it is rebuilt, but still votes.
    StateDamaged,
    /// The damaged state has been rebuilt, and this node serves reads again.
    StateRebuilt {
        /// Applied index of the new state.
        index: Index,
    },
    /// A log write takes longer than its limit.
    DiskSlow,
    /// The slow log write has finished.
    DiskRecovered,
    /// A log write found no space. Until it succeeds, proposals are rejected and this node does not campaign.
    DiskFull,
    /// The log write that had no space has succeeded.
    SpaceFound,
    /// Ignored an invalid message from a peer.
    PeerFault {
        /// Sender of the message.
        peer: NodeId,
        /// Description of the fault.
        fault: &'static str,
    },
}

/// Reason for permanently stopping a group. A group stops only because of its own disk or log, never because of a peer's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Fatal {
    /// A log write or sync failed.
    #[error("the log could not be written")]
    PersistFailed,
    /// The log lacks an entry that it must hold, and no peer can provide it.
    #[error("the entry at {at} is damaged, and no other node has it")]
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
    /// The state is damaged, and there is nothing to rebuild it from, or the damage keeps returning.
    #[error("cannot rebuild the damaged state")]
    StateDamaged,
}

#[cfg(all(test, target_pointer_width = "64"))]
mod tests {
    use core::mem::size_of;

    use super::*;

    /// Each output and message is moved several times. With 152 bytes each, the moves were a tenth of the CPU time of an entry.
    #[test]
    fn outputs_and_messages_stay_small() {
        let sizes = [size_of::<EntryBatches>(), size_of::<Message>(), size_of::<Persist>(), size_of::<Output>()];
        let expected = [16, 72, 104, 104];
        assert!(sizes.iter().zip(expected).all(|(size, max)| *size <= max), "{sizes:?}, expected at most {expected:?}");
    }
}

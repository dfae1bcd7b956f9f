//! Inputs that a driver passes to the core.

use alloc::{boxed::Box, vec::Vec};
use core::time::Duration;

use bytes::Bytes;

use crate::{
    Base, ClusterId, Entry, EntryBatch, EntryKind, HardState, Index, Membership, MembershipChange, Message, NodeId,
    ProposalId, ReadId, SnapshotMeta, Term, WriteSeq,
};

/// Event for the core. A driver may pass any number of inputs to [`Raft::handle`](crate::Raft::handle) before it polls outputs.
// `repr(u8)` keeps the variant in a byte of its own instead of in a niche of `Message`. The compiler then knows the variant wherever `handle` is inlined, which saves a branch and a move of the message.
#[derive(Clone, Debug)]
#[repr(u8)]
pub enum Input {
    /// Message from a peer. The transport has checked that `from` is the node that completed the handshake.
    Message(Message),
    /// Proposes commands with the IDs `first`, `first + 1` and so on. Each ends with exactly one [`Outcome`](crate::Outcome).
    Propose {
        /// ID of the first command.
        first: ProposalId,
        /// Commands, in order.
        commands: Vec<Bytes>,
    },
    /// Requests `count` linearizable reads with the IDs `first`, `first + 1` and so on. Each ends with `ReadReady` or `ReadFailed`.
    Read {
        /// ID of the first read.
        first: ReadId,
        /// Number of reads.
        count: u32,
        /// Whether a leader may answer from its lease, without a message to its peers. Without a valid lease, it starts a read round as usual.
        is_lease: bool,
    },
    /// All writes up to this ticket are durable.
    Persisted {
        /// Ticket of the newest durable write.
        ticket: WriteSeq,
    },
    /// The pending write found no space and has written nothing. The driver retries it until there is space, and may report this any number of times before the `Persisted` of that write.
    NoSpace,
    /// A write or a sync of the log failed. The group stops permanently.
    PersistFailed,
    /// Result of an [`Output::ReadEntries`](crate::Output::ReadEntries).
    EntriesRead {
        /// Number of the request.
        request: u64,
        /// Result of the read.
        result: LogRead,
    },
    /// Progress of the state machine.
    Applied {
        /// Index of the last applied entry.
        applied: Index,
        /// Index of the last applied entry that survives a power loss.
        flushed: Index,
    },
    /// Compacts the log, but keeps all entries that the state machine has not flushed, or that a snapshot in transfer still needs.
    Compact {
        /// Last index to delete.
        up_to: Index,
    },
    /// Changes the membership. The [`Outcome`](crate::Outcome) `Committed` means that the intended change is in the log: each later leader continues it from there.
    ///
    /// New voters are learners until they have caught up. Then all changes of voters take effect at once, through a joint configuration (Raft §6).
    /// A change that cannot finish is aborted ([`Event::ChangeCalledOff`](crate::Event::ChangeCalledOff)): learners that did not catch up stay learners, and the voters that they were to replace keep their votes. Changes from other requests continue.
    ChangeMembership {
        /// ID that the driver chose for the request.
        id: ProposalId,
        /// Requested change.
        change: MembershipChange,
    },
    /// Makes this node prefer other leaders for a while: it transfers leadership, declines to take it, and lets the other nodes campaign first. It still votes, and campaigns if no other node is elected. A duration of zero ends this state.
    Weaken {
        /// Duration of this state.
        duration: Duration,
    },
    /// Transfers leadership to a voter. Proposals are rejected during the transfer.
    Transfer {
        /// Next leader. With `None`, the leader asks one voter after the other, beginning with the most complete log, until one takes over.
        to: Option<NodeId>,
    },
    /// The transfer of a snapshot to a peer failed or was aborted. The leader probes the peer again after a while.
    SnapshotSendFailed {
        /// Receiver of the snapshot.
        peer: NodeId,
    },
    /// A snapshot transfer began. The log above `index` has to stay until the transfer ends.
    SnapshotSending {
        /// Receiver of the snapshot.
        peer: NodeId,
        /// Last index that the snapshot covers.
        index: Index,
    },
    /// A piece of a snapshot is stored or not needed. The core sends the response to the leader.
    SnapshotStored {
        /// Sender of the piece.
        from: NodeId,
        /// Term of the message with the piece. The core sends no response in another term.
        term: Term,
        /// ID of the snapshot's content.
        content: u64,
        /// Offset of the first missing byte.
        offset: u64,
        /// Whether the leader can stop sending.
        done: bool,
    },
    /// A snapshot is complete and durable, and its hash is correct.
    SnapshotReceived {
        /// Description of the snapshot.
        meta: Box<SnapshotMeta>,
    },
    /// The state machine has been durably replaced by the snapshot at `index`. Answers [`Output::InstallSnapshot`](crate::Output::InstallSnapshot).
    SnapshotInstalled {
        /// Last index that the snapshot covers.
        index: Index,
    },
    /// The transport lost the connection to a peer. The leader sends the peer one request at a time until it responds.
    Unreachable {
        /// ID of the peer.
        peer: NodeId,
    },
    /// Time has passed. Only this input fires timers. It has to be the last input of a batch, so that messages which arrived in time are handled first.
    Time,
}

/// Result of reading the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogRead {
    /// Entries from the first requested index on: at least one, and as many as the byte limit allows.
    Entries(Vec<EntryBatch>),
    /// The log does not hold the first requested entry: it was compacted, or truncated after the request.
    Compacted,
    /// An entry does not match its checksum.
    Damaged {
        /// Index of the first damaged entry.
        at: Index,
    },
}

/// Contents of a node's store at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// Term, vote, and a commit index that is at most the true one.
    pub hard_state: HardState,
    /// Start of the log.
    pub base: Base,
    /// First index of each term in the retained log, in order.
    pub terms: Vec<(Index, Term)>,
    /// Membership entries of the whole retained log, in order.
    pub memberships: Vec<(Index, Membership)>,
    /// Last index of the log, or the base's index if the log has no entries.
    pub last_index: Index,
    /// Most recent entries, up to `last_index`. The store chooses their number. They begin after the last damaged entry.
    pub tail: Vec<EntryBatch>,
    /// Indexes of the damaged entries, in order. `terms` has their terms; their data must come from peers.
    pub damaged: Vec<Index>,
    /// Whether a damaged entry may contain a membership that is missing from `memberships`.
    pub is_membership_damaged: bool,
    /// Last index that the state machine has applied and that survives a power loss.
    pub applied: Index,
}

impl Recovered {
    /// Returns the contents of the store of a node that is joining `cluster`: an empty log without members. The node votes when asked, and campaigns only after its log has made it a voter.
    pub fn joining(cluster: ClusterId) -> Recovered {
        let nobody = Membership::new(cluster, Vec::new());
        Recovered {
            hard_state: HardState::default(),
            base: Base { membership: Some(nobody), ..Base::default() },
            terms: Vec::new(),
            memberships: Vec::new(),
            last_index: Index::ZERO,
            tail: Vec::new(),
            damaged: Vec::new(),
            is_membership_damaged: false,
            applied: Index::ZERO,
        }
    }

    /// Returns the contents of the store of a newly bootstrapped node: a log that begins with `membership` at index 1, term 1.
    pub fn founded(membership: Membership) -> Recovered {
        let entry = Entry { kind: EntryKind::Membership, data: membership.encode() };
        Recovered {
            hard_state: HardState { term: Term(1), commit_index: Index(1), ..HardState::default() },
            base: Base::default(),
            terms: [(Index(1), Term(1))].into(),
            memberships: [(Index(1), membership)].into(),
            last_index: Index(1),
            tail: [EntryBatch::new(Index(1), Term(1), [entry])].into(),
            damaged: Vec::new(),
            is_membership_damaged: false,
            applied: Index::ZERO,
        }
    }
}

//! Inputs that a driver passes to the core.

use alloc::{boxed::Box, vec::Vec};
use core::time::Duration;

use bytes::Bytes;

use crate::{
    Base, ClusterId, Entry, EntryBatch, EntryKind, HardState, Index, Membership, MembershipChange, Message, NodeId,
    ProposalId, ReadId, SnapshotMeta, Term, WriteSeq,
};

/// An input to the core. A driver may pass any number of inputs to [`Raft::handle`](crate::Raft::handle) before polling
/// for outputs.
// `repr(u8)` keeps the variant in a byte of its own instead of in a niche of `Message`. The compiler then knows the
// variant wherever `handle` is inlined, which saves a branch and a move of the message.
#[derive(Clone, Debug)]
#[repr(u8)]
pub enum Input {
    /// A message from a peer. The transport must have verified that `from` is the node that completed the handshake.
    Message(Message),
    /// Proposes commands with consecutive IDs starting at `first`. Each produces exactly one
    /// [`Outcome`](crate::Outcome).
    Propose {
        /// ID of the first command.
        first: ProposalId,
        /// Commands, in order.
        commands: Vec<Bytes>,
    },
    /// Proposes a command behind [fillers](crate::Entry::filler), whose indexes it owns too. It has one
    /// [`Outcome`](crate::Outcome), with its own index.
    ProposeRun {
        /// ID of the command.
        id: ProposalId,
        /// Number of fillers.
        fillers: u16,
        /// The command.
        command: Bytes,
    },
    /// Requests `count` linearizable reads with consecutive IDs starting at `first`. Each produces `ReadReady` or
    /// `ReadFailed`.
    Read {
        /// ID of the first read.
        first: ReadId,
        /// Number of reads.
        count: u32,
        /// Whether a leader may serve the reads from its lease without contacting its peers. If it has no valid lease,
        /// it starts a normal read round.
        is_lease: bool,
    },
    /// All writes up to this write sequence number are durable.
    Persisted {
        /// Sequence number of the latest durable write.
        ticket: WriteSeq,
    },
    /// The pending write ran out of space and wrote nothing. The driver retries it until it succeeds, and may report
    /// this any number of times before reporting `Persisted`.
    NoSpace,
    /// A log write or sync failed. The group stops permanently.
    PersistFailed,
    /// Result of an [`Output::ReadEntries`](crate::Output::ReadEntries).
    EntriesRead {
        /// Request number.
        request: u64,
        /// Result of the read.
        result: LogRead,
    },
    /// Reports state machine progress.
    Applied {
        /// Index of the last applied entry.
        applied: Index,
        /// Index of the last applied entry that survives a power loss.
        flushed: Index,
    },
    /// Compacts the log, retaining any entries that the state machine has not flushed or that a snapshot transfer still
    /// needs.
    Compact {
        /// Last index to delete.
        up_to: Index,
    },
    /// Changes the membership. An [`Outcome`](crate::Outcome) of `Committed` means that the intent is recorded in the
    /// log, and any later leader will carry on with it.
    ///
    /// New voters start as learners. Once they have caught up, all voter changes take effect together through joint
    /// consensus (Raft §6). A change that cannot finish is aborted
    /// ([`Event::ChangeCalledOff`](crate::Event::ChangeCalledOff)): learners that did not catch up remain learners, and
    /// the voters they were meant to replace remain voters. Changes from other requests are unaffected.
    ChangeMembership {
        /// Request ID, chosen by the driver.
        id: ProposalId,
        /// Requested change.
        change: MembershipChange,
    },
    /// Makes this node avoid leadership for a while: it hands leadership over, declines transfers, and lets other nodes
    /// campaign first. It still votes, and campaigns if no other node is elected. A zero duration cancels this.
    Weaken {
        /// Duration for which to avoid leadership.
        duration: Duration,
    },
    /// Transfers leadership to a voter. Proposals are rejected during the transfer.
    Transfer {
        /// Transfer target. With `None`, the leader tries each voter in turn, starting with the most up to date, until
        /// one takes over.
        to: Option<NodeId>,
    },
    /// A snapshot transfer to a peer failed or was aborted. The leader probes the peer again after a delay.
    SnapshotSendFailed {
        /// Receiver of the snapshot.
        peer: NodeId,
    },
    /// A snapshot transfer has started. Entries after `index` are retained until it finishes.
    SnapshotSending {
        /// Receiver of the snapshot.
        peer: NodeId,
        /// Last index that the snapshot covers.
        index: Index,
    },
    /// A snapshot chunk was stored or is not needed. The core responds to the leader.
    SnapshotStored {
        /// Sender of the chunk.
        from: NodeId,
        /// Term of the message that carried the chunk. No response is sent if the term has changed since.
        term: Term,
        /// Snapshot content ID.
        content: u64,
        /// Offset of the first missing byte.
        offset: u64,
        /// Whether the leader can stop sending.
        done: bool,
    },
    /// A snapshot has been fully received, verified and made durable.
    SnapshotReceived {
        /// Snapshot metadata.
        meta: Box<SnapshotMeta>,
    },
    /// The snapshot at `index` has durably replaced the state. Completes
    /// [`Output::InstallSnapshot`](crate::Output::InstallSnapshot).
    SnapshotInstalled {
        /// Last index that the snapshot covers.
        index: Index,
    },
    /// The transport lost the connection to a peer. The leader sends the peer one request at a time until it responds.
    Unreachable {
        /// ID of the peer.
        peer: NodeId,
    },
    /// Time has passed. This is the only input that fires timers. Pass it last in each batch of inputs, so that
    /// messages that arrived in time are handled first.
    Time,
}

/// Result of a log read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogRead {
    /// Entries starting at the first requested index: at least one, and as many as fit within the byte limit.
    Entries(Vec<EntryBatch>),
    /// The first requested entry is no longer in the log: it was compacted, or truncated after the request. A store
    /// returns this only at or below its base.
    Compacted,
    /// An entry does not match its checksum.
    Damaged {
        /// Index of the first damaged entry.
        at: Index,
    },
}

/// State recovered from a node's store at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// Term, vote, and a lower bound on the commit index.
    pub hard_state: HardState,
    /// Log base: the last compacted position.
    pub base: Base,
    /// First index of each term in the retained log, in order.
    pub terms: Vec<(Index, Term)>,
    /// All membership entries in the retained log, in order.
    pub memberships: Vec<(Index, Membership)>,
    /// Last log index, or the base index if the log is empty.
    pub last_index: Index,
    /// The most recent entries, ending at `last_index`. The store decides how many to return, but they must all follow
    /// the last damaged entry.
    pub tail: Vec<EntryBatch>,
    /// Indexes of damaged entries, in order. Their terms are in `terms`; their data must be fetched from peers.
    pub damaged: Vec<Index>,
    /// Whether a damaged entry may contain a membership that is missing from `memberships`.
    pub is_membership_damaged: bool,
    /// Last index that the state machine has durably applied.
    pub applied: Index,
}

impl Recovered {
    /// Returns the initial state for a node that is joining `cluster`: an empty log with no members. The node votes
    /// when asked, but campaigns only once its log makes it a voter.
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

    /// Returns the initial state for a node that is joining `cluster` under the ID of a replica that was removed and
    /// deleted in `last_term`. The hard state and the base must be durable before the replica starts.
    ///
    /// The node starts in the next term, so that peers ignore delayed messages from its former self. It neither votes
    /// nor campaigns until it has caught up as a learner.
    pub fn rejoining(cluster: ClusterId, last_term: Term) -> Recovered {
        let term = last_term.min(Term::MAX).next();
        let hard_state = HardState { term, voted_for: HardState::ABSTAINED, ..HardState::default() };
        Recovered { hard_state, ..Recovered::joining(cluster) }
    }

    /// Returns the initial state for a newly bootstrapped node: a log that begins with `membership` at index 1, term 1.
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

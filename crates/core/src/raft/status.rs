//! Public view of a replica.

use alloc::vec::Vec;

use super::{Raft, RoleState};
use crate::{CalledOff, Index, Membership, NodeId, Term};

/// A replica's role in the current term (Raft §5.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Runs a pre-vote (thesis §9.6).
    PreCandidate,
    /// Requests votes.
    Candidate,
    /// Leads the group.
    Leader,
}

/// A peer's replication progress, as tracked by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// ID of the peer.
    pub id: NodeId,
    /// Highest index known to be durably replicated on the peer.
    pub match_index: Index,
    /// Index of the next entry to send to the peer.
    pub next_index: Index,
    /// Whether the peer responded within the maximum election timeout.
    pub is_active: bool,
    /// Whether the leader is sending a snapshot to the peer.
    pub is_installing: bool,
}

/// A replica's current status.
#[derive(Clone, Debug)]
pub struct Status {
    /// ID of the node.
    pub id: NodeId,
    /// Current role.
    pub role: Role,
    /// Current term.
    pub term: Term,
    /// Current leader, if known.
    pub leader: Option<NodeId>,
    /// Last compacted index. The log begins after it.
    pub base_index: Index,
    /// Last log index.
    pub last_index: Index,
    /// Last durable log index.
    pub durable_index: Index,
    /// Number of damaged entries awaiting repair. While it is non-zero, this node neither votes nor campaigns.
    pub damaged_entries: usize,
    /// A damaged entry that no other member has an intact copy of ([`Event::Irreparable`](crate::Event::Irreparable)).
    pub lost_entry: Option<Index>,
    /// Whether the state is behind the log base or is being rebuilt after damage. If so, the node serves no reads, and
    /// becomes leader only to hand leadership over.
    pub is_state_behind: bool,
    /// Whether a log write has exceeded its timeout. Until it finishes, the node does not campaign.
    pub is_disk_slow: bool,
    /// Whether a log write is waiting for disk space. Until it finishes, the node rejects proposals and does not
    /// campaign.
    pub is_full: bool,
    /// Last index that the node knows to be committed.
    pub commit_index: Index,
    /// Index of the last applied entry.
    pub applied_index: Index,
    /// Number of committed [fillers](crate::Entry::filler) right after `applied_index`, which wait for their run. Only
    /// a follower's commit index can rest on one.
    pub waiting_fillers: u64,
    /// Index of the current membership entry.
    pub membership_index: Index,
    /// Current membership.
    pub membership: Membership,
    /// Each peer's progress. Empty unless this node is the leader.
    pub peers: Vec<Progress>,
    /// The last 16 voter changes aborted in this term, in order. Empty unless this node is the leader.
    pub called_off: Vec<CalledOff>,
}

impl Status {
    /// Returns the cluster format in effect at the end of the log. It is committed along with the membership.
    pub fn format(&self) -> u32 {
        self.membership.format
    }
}

impl Raft {
    /// Returns this replica's role.
    pub fn role(&self) -> Role {
        match self.role {
            RoleState::Follower => Role::Follower,
            RoleState::PreCandidate(_) => Role::PreCandidate,
            RoleState::Candidate(_) => Role::Candidate,
            RoleState::Leader(_) => Role::Leader,
        }
    }

    /// Returns the last entry's term and index, which voters use to compare logs (Raft §5.4.1).
    pub fn log_end(&self) -> (Term, Index) {
        (self.log.last_term(), self.log.last_index())
    }

    /// Returns the node that this replica voted for in the current term.
    pub fn vote(&self) -> Option<NodeId> {
        self.voted_for
    }

    /// Returns this replica's status.
    pub fn status(&self) -> Status {
        let (membership_index, membership) = self.log.membership();
        Status {
            id: self.config.id,
            role: self.role(),
            term: self.term,
            leader: self.leader(),
            base_index: self.log.base().index,
            last_index: self.log.last_index(),
            durable_index: self.durable_index(),
            damaged_entries: self.repair.len(),
            lost_entry: self.repair.lost(),
            is_state_behind: self.is_state_behind(),
            is_disk_slow: self.is_disk_slow(),
            is_full: self.is_full(),
            commit_index: self.commit_index,
            applied_index: self.applying.applied,
            waiting_fillers: self.applying.gate.held_after(self.applying.applied),
            membership_index,
            membership: membership.clone(),
            peers: match &self.role {
                RoleState::Leader(leader) => leader.progress(self.now, self.config.election_timeout_max),
                _ => Vec::new(),
            },
            called_off: match &self.role {
                RoleState::Leader(leader) => leader.aborted_changes.clone(),
                _ => Vec::new(),
            },
        }
    }
}

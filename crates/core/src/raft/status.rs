//! Public view of a replica.

use alloc::vec::Vec;

use super::{Raft, RoleState};
use crate::{CalledOff, Index, Membership, NodeId, Term};

/// Role of a replica in its term (Raft §5.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks whether it would be elected (thesis §9.6).
    PreCandidate,
    /// Requests votes.
    Candidate,
    /// Leads the group.
    Leader,
}

/// State of a peer as its leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// ID of the peer.
    pub id: NodeId,
    /// Last index up to which the peer's log durably matches the leader's.
    pub match_index: Index,
    /// Index of the next entry for the peer.
    pub next_index: Index,
    /// Whether the peer responded within the maximum election timeout.
    pub is_active: bool,
    /// Whether the leader is sending a snapshot to the peer.
    pub is_installing: bool,
}

/// State of a replica.
#[derive(Clone, Debug)]
pub struct Status {
    /// ID of the node.
    pub id: NodeId,
    /// Role of the node.
    pub role: Role,
    /// Term of the node.
    pub term: Term,
    /// Leader of the term, if known.
    pub leader: Option<NodeId>,
    /// Last compacted index. The log begins after it.
    pub base_index: Index,
    /// Last index of the log.
    pub last_index: Index,
    /// Last durable index of the log.
    pub durable_index: Index,
    /// Number of damaged entries that are not repaired. Unless it is 0, this node neither votes nor campaigns.
    pub damaged_entries: usize,
    /// Damaged entry of which no other member has an undamaged copy ([`Event::Irreparable`](crate::Event::Irreparable)).
    pub lost_entry: Option<Index>,
    /// Whether the state is behind the start of the log, or is being rebuilt after damage. If so, the node serves no reads, and becomes a leader only to transfer leadership.
    pub is_state_behind: bool,
    /// Whether a log write takes longer than its limit. Until it ends, the node does not campaign.
    pub is_disk_slow: bool,
    /// Whether a log write waits for space. Until it ends, the node rejects proposals and does not campaign.
    pub is_full: bool,
    /// Last index that the node knows to be committed.
    pub commit_index: Index,
    /// Index of the last applied entry.
    pub applied_index: Index,
    /// Index of the membership entry in force.
    pub membership_index: Index,
    /// Membership in force.
    pub membership: Membership,
    /// Peers of a leader; empty on other nodes.
    pub peers: Vec<Progress>,
    /// Last 16 changes of voters that a leader aborted in its term, in order; empty on other nodes.
    pub called_off: Vec<CalledOff>,
}

impl Status {
    /// Returns the cluster format in force at the end of the log. It is committed as soon as the membership is.
    pub fn format(&self) -> u32 {
        self.membership.format()
    }
}

impl Raft {
    /// Returns the role of this replica.
    pub fn role(&self) -> Role {
        match self.role {
            RoleState::Follower => Role::Follower,
            RoleState::PreCandidate(_) => Role::PreCandidate,
            RoleState::Candidate(_) => Role::Candidate,
            RoleState::Leader(_) => Role::Leader,
        }
    }

    /// Returns the term and the index of the last entry of the log, by which voters compare logs (Raft §5.4.1).
    pub fn log_end(&self) -> (Term, Index) {
        (self.log.last_term(), self.log.last_index())
    }

    /// Returns the node that has this replica's vote in the current term.
    pub fn vote(&self) -> Option<NodeId> {
        self.voted_for
    }

    /// Returns the state of this replica.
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

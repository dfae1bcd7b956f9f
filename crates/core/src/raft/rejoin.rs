//! A replica that rejoins its group with an empty log, under the ID of a replica that was deleted (C32).
//!
//! It starts in a later term than its former self ever reached, so each of its terms has one vote and one log. But it
//! has forgotten entries that its former self acknowledged, so it abstains from elections until it has them again.

use super::{Raft, RoleState};
use crate::{Body, Index, Membership, Message};

impl Raft {
    /// Returns whether this replica started from [`Recovered::rejoining`](crate::Recovered::rejoining) and has not
    /// caught up yet. Meanwhile it neither votes nor campaigns, and its memberships may describe its former self.
    pub fn is_rejoining(&self) -> bool {
        self.is_rejoining
    }

    /// Returns the latest membership that this replica knows to be committed, and the index of its entry. Returns
    /// `None` while the replica is rejoining or has no committed membership.
    pub fn committed_membership(&self) -> Option<(Index, &Membership)> {
        let (index, membership) = self.log.membership_at(self.commit_index);
        (!self.is_rejoining && index > Index::ZERO && index <= self.commit_index).then_some((index, membership))
    }

    /// Ends the abstention once the log names this node as a learner and reaches into the current term. It then holds
    /// every entry that was committed with the help of its former self (Raft §5.4.3).
    ///
    /// This must not wait for a commit. The write that stores these entries has to end the abstention too, because
    /// their acknowledgement lets the leader promote this node, and the group may then depend on its vote.
    pub(super) fn advance_rejoin(&mut self) {
        if !self.is_rejoining || self.log.last_term() < self.term {
            return;
        }
        let id = self.config.id;
        let membership = self.log.membership().1;
        if membership.node(id).is_some() && !membership.is_voter(id) {
            self.is_rejoining = false;
            self.persistence.on_voted();
        }
    }

    /// Returns whether a message of a later term is the response of a learner to this leader. A rejoining replica sends
    /// one, and it is no sign of another leader.
    pub(super) fn is_learner_response(&self, message: &Message) -> bool {
        matches!((&self.role, &message.body), (RoleState::Leader(_), Body::HeartbeatResponse { .. }))
            && !self.log.membership().1.is_voter(message.from)
    }
}

//! Evidence that a replica's removal is committed, which its process needs before it deletes the replica (C32).
//!
//! A removed replica may never learn of its removal from the log, so its process also asks the members that it knows.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::{ClusterId, GroupId, Index, MemberRole, Membership, NodeId};
use coracle_replica::Wire;
use coracle_transport::{Address, Introduction, Transport};
use serde::{Deserialize, Serialize};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

use super::request_header::Tag;

/// Timeout for unresponsive members.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// A message about a removal. Older versions send an empty answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RemovalMessage {
    /// Asks for a node's [`Standing`].
    Ask { group: GroupId, cluster: ClusterId, node: NodeId },
    /// Prompts a process to ask whether a group was deleted. The message itself proves nothing.
    GroupDeleted { group: GroupId },
}

impl Wire for RemovalMessage {}

impl RemovalMessage {
    pub(crate) fn to_question(self) -> Bytes {
        Tag::Removal.encode(&[], &self.encode())
    }

    pub(crate) fn from_question(question: &[u8]) -> Option<RemovalMessage> {
        let ([], payload) = Tag::Removal.decode(question)?;
        RemovalMessage::decode(payload).ok()
    }
}

/// One replica's knowledge of a node's membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Standing {
    /// The membership entry at this index lists the node.
    Member(Index),
    /// The membership entry at this index is a step toward the node's removal.
    Leaving(Index),
    /// The membership entry at `index` omits the node, and is still the latest membership at `commit_index`.
    Removed { index: Index, membership: Membership, commit_index: Index },
    /// The group's last member has deleted the group.
    GroupDeleted,
}

impl Wire for Standing {}

impl Standing {
    /// Returns the standing of `node` in the membership entry at `index`, the latest one in a log.
    pub(crate) fn new(node: NodeId, membership: &Membership, index: Index, commit_index: Index) -> Standing {
        match membership.node(node) {
            Some(record) if record.role != MemberRole::Retiring => Standing::Member(index),
            None if index <= commit_index => Standing::Removed { index, membership: membership.clone(), commit_index },
            _ => Standing::Leaving(index),
        }
    }

    /// Returns the standing that reflects the latest point in the log. A removal thus counts only if no replica knows
    /// of a later membership that may list the node again.
    pub(crate) fn latest(standings: impl IntoIterator<Item = Standing>) -> Option<Standing> {
        standings.into_iter().max_by_key(|standing| match *standing {
            Standing::Member(index) | Standing::Leaving(index) => (index, false),
            Standing::Removed { commit_index, .. } => (commit_index, true),
            Standing::GroupDeleted => (Index(u64::MAX), true),
        })
    }
}

/// Sends `message` to every member except `own`, and returns the standings in the answers.
pub(crate) async fn ask_members(
    transport: &Arc<dyn Transport>,
    membership: &Membership,
    own: NodeId,
    message: RemovalMessage,
) -> Vec<Standing> {
    let mut questions = JoinSet::new();
    for member in membership.nodes.iter().filter(|member| member.id != own) {
        let addresses = Introduction::parse_addresses(&member.addresses);
        questions.spawn(ask(transport.clone(), addresses, message.to_question()));
    }
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let mut standings = Vec::new();
    while let Ok(Some(answered)) = timeout_at(deadline, questions.join_next()).await {
        standings.extend(answered.ok().flatten());
    }
    standings
}

async fn ask(transport: Arc<dyn Transport>, addresses: Vec<Address>, question: Bytes) -> Option<Standing> {
    for address in addresses {
        if let Ok(answer) = transport.ask(&address, question.clone()).await {
            return Standing::decode(&answer).ok();
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use coracle_replica::Inquiry;

    use super::{Standing::*, *};

    fn removed_until(commit_index: u64) -> Standing {
        let membership = Membership::of_voters([1, 2].map(NodeId));
        Removed { index: Index(5), membership, commit_index: Index(commit_index) }
    }

    #[test]
    fn c32_a_removal_counts_only_once_it_is_committed() {
        let node = NodeId(3);
        let without = Membership::of_voters([1, 2].map(NodeId));
        let mut with = Membership::of_voters([1, 2, 3].map(NodeId));
        assert_eq!(Standing::new(node, &with, Index(5), Index(9)), Member(Index(5)));
        with.nodes[2].role = MemberRole::Retiring;
        assert_eq!(Standing::new(node, &with, Index(5), Index(9)), Leaving(Index(5)));
        assert_eq!(Standing::new(node, &without, Index(5), Index(4)), Leaving(Index(5)));
        assert_eq!(Standing::new(node, &without, Index(5), Index(9)), removed_until(9));
    }

    #[test]
    fn c32_a_later_membership_overrules_a_removal() {
        assert_eq!(Standing::latest([removed_until(9), Member(Index(10))]), Some(Member(Index(10))));
        // The entry that listed the node was overwritten.
        assert_eq!(Standing::latest([removed_until(9), Member(Index(9))]), Some(removed_until(9)));
        assert_eq!(Standing::latest([GroupDeleted, Member(Index(10))]), Some(GroupDeleted));
    }

    #[test]
    fn a_message_about_a_removal_is_no_other_question() {
        let message = RemovalMessage::Ask { group: GroupId(1), cluster: ClusterId(2), node: NodeId(3) };
        let question = message.to_question();
        assert_eq!(RemovalMessage::from_question(&question), Some(message));
        assert!(Inquiry::decode(&question).is_err());
        assert!((0..question.len()).all(|len| RemovalMessage::from_question(&question[..len]).is_none()));
    }
}

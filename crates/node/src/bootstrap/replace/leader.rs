//! The leader's part in a replacement.

use std::time::Duration;

use bytes::Bytes;
use coracle_core::{MemberRole, Membership, MembershipChange, NodeId, NodeRecord, Status};
use coracle_replica::{Answer, Asked, JoinAnswer, JoinRefusal, JoinRequest, JoinRole, Verdict};

use super::{ReplaceRequest, predecessors};
use crate::{
    bootstrap::{
        join_requests::{is_recorded, not_yet},
        moved::{ask_all, question_for},
        reach,
    },
    cluster::{background::Background, shared_state::SharedNodeState},
    inbox::{Control, Inbox, Item},
    internal::probes,
    observe::{event::NodeEvent, measurements::count},
    request::Origin,
};

const NO_LEADER: &str =
    "it has no leader; if a majority has lost its data, run `coracle recover` on the most up-to-date member";

/// Returns the change that replaces a node's predecessors, unless it has none or another change is pending.
fn change_for(membership: &Membership, successor: &NodeRecord) -> Option<MembershipChange> {
    let is_settled = |node: &NodeRecord| matches!(node.role, MemberRole::Voter | MemberRole::Learner);
    if membership.is_joint() || !membership.nodes.iter().all(is_settled) || membership.is_voter(successor.id) {
        return None;
    }
    let remove: Vec<NodeId> = predecessors(membership, successor).map(|node| node.id).collect();
    let role = match remove.iter().filter(|id| membership.is_voter(**id)).count() {
        0 if !remove.is_empty() => MemberRole::Learner,
        1 => MemberRole::Voter,
        // A node with the addresses of two voters would shrink the cluster.
        _ => return None,
    };
    let set = vec![NodeRecord { role, metadata: Bytes::new(), ..successor.clone() }];
    Some(MembershipChange { set, remove })
}

/// Returns whether the membership still calls for exactly this replacement. The former member may have moved or left
/// since its addresses were dialed.
pub(crate) fn is_current(change: &MembershipChange, membership: &Membership) -> bool {
    change.set.first().and_then(|successor| change_for(membership, successor)).as_ref() == Some(change)
}

impl SharedNodeState {
    /// Takes the first successor whose predecessors have been silent for long enough.
    pub(crate) fn take_due_successor(
        &self,
        status: &Status,
        silent_for: impl Fn(NodeId) -> Duration,
    ) -> Option<NodeRecord> {
        let silence = *self.replacements.silence.get()?;
        self.replacements.take(|successor| {
            change_for(&status.membership, successor)
                .is_some_and(|change| change.remove.iter().all(|id| silent_for(*id) >= silence))
        })
    }

    /// Answers a successor. The leader notes the request, and acts on it in the background, unless `turn_away` has an
    /// answer for the node.
    pub(crate) fn answer_successor(
        &self,
        status: &Status,
        request: ReplaceRequest,
        inbox: &Inbox,
        turn_away: impl FnOnce(&NodeRecord) -> Option<JoinAnswer>,
    ) -> JoinAnswer {
        let ReplaceRequest { group, record, cluster_name, machine } = request;
        let ours = &self.bootstrap.machine;
        if cluster_name == self.own().cluster_name && !ours.is_compatible(&machine) {
            return JoinAnswer::Refused(JoinRefusal::StateMachine { node: machine, cluster: ours.clone() });
        }
        let former: Vec<NodeId> = predecessors(&status.membership, &record).map(|node| node.id).collect();
        let mut others = status.membership.clone();
        others.nodes.retain(|node| !former.contains(&node.id));
        let asked = Asked {
            id: status.id,
            cluster_name: &self.own().cluster_name,
            membership: &others,
            index: status.membership_index,
            leader: status.leader,
        };
        // Apart from its address, a successor has to pass the same checks as any new node.
        let request = JoinRequest { group, record, role: JoinRole::Learner, cluster_name };
        match request.consider(asked) {
            Verdict::Answer(JoinAnswer::Accepted { .. }) | Verdict::Propose(_) => {}
            Verdict::Answer(JoinAnswer::NotYet { .. }) if status.leader.is_none() => return not_yet(NO_LEADER),
            Verdict::Answer(answer) => return answer,
        }
        if let Some(refusal) = reach::conflict(&others, &request.record) {
            return JoinAnswer::Refused(refusal);
        }
        let refused = |why: &str| JoinAnswer::Refused(JoinRefusal::Membership { why: why.to_owned() });
        let is_accepted = is_recorded(status, request.record.id);
        let voters = former.iter().filter(|id| status.membership.is_voter(**id)).count();
        let answer = match (former.first(), self.replacements.silence.get()) {
            _ if voters > 1 => refused("several voters have this node's addresses"),
            (Some(member), Some(silence)) => {
                if let Some(answer) = turn_away(&request.record) {
                    return answer;
                }
                self.replacements.add(request.record);
                inbox.push_control(Control::SuccessorWaiting);
                not_yet(&format!(
                    "member {member} must be silent for {silence:?}, and other membership changes must finish first"
                ))
            }
            (Some(_), None) => refused("the leader does not replace wiped members; enable that on all nodes first"),
            (None, _) if status.membership.node(request.record.id).is_some() => not_yet("the change is not committed"),
            (None, _) => refused("no member has this node's address"),
        };
        if is_accepted { JoinAnswer::accepted(&status.membership, status.membership_index) } else { answer }
    }
}

impl Background {
    /// Replaces a successor's predecessors, if dialing their addresses confirms its request.
    pub(crate) async fn replace_with(self, successor: NodeRecord) {
        let status = self.status.borrow().clone();
        let mut record = successor.clone();
        for former in predecessors(&status.membership, &successor) {
            match self.check_successor(former, &successor).await {
                // An address that the successor does not know, but answers at, belongs to a proxy.
                Ok(reached) => {
                    let proxies =
                        former.addresses.iter().filter(|it| reached.contains(it) && !record.addresses.contains(it));
                    record.addresses.extend(proxies.cloned().collect::<Vec<_>>());
                }
                Err(reason) => {
                    if let Some(suppressed) = self.state.moved_log.permit() {
                        tracing::warn!(member = %former.id, successor = %successor.id, reason, suppressed, "cannot replace a member");
                    }
                    return;
                }
            }
        }
        let Some(change) = change_for(&status.membership, &record) else { return };
        // A proxy's address must not add a predecessor that has not been checked.
        if change.remove.len() != predecessors(&status.membership, &successor).count() {
            return;
        }
        probes::SUCCESSOR_CHECKED.widen();
        let voter = change.remove.iter().find(|id| status.membership.is_voter(**id));
        let Some(&member) = voter.or(change.remove.first()) else { return };
        let successor = successor.id;
        match self.change_membership(Origin::Replacement, change).await {
            Ok(_) => {
                tracing::warn!(%member, %successor, "replacing a member that has lost its data");
                count(&self.state.meter.member_replacements);
                self.inbox.push([Item::Event(Box::new(NodeEvent::ReplacingMember { member, successor }))]);
            }
            Err(error) => tracing::debug!(%member, %error, "cannot replace a member; its successor will ask again"),
        }
    }

    /// Returns those of a member's addresses at which the successor answers. Fails if there is none, or the member
    /// answers. A request alone proves nothing, because any node certificate may send one, whereas dialing checks the
    /// host.
    async fn check_successor(&self, former: &NodeRecord, successor: &NodeRecord) -> Result<Vec<String>, &'static str> {
        let state = &self.state;
        let question = question_for(state.own(), former, former.addresses.clone());
        let mut questions = ask_all(&self.transport, &question, state.possible_addresses(former.id));
        let is_successor = |answer: &Answer| {
            (answer.id, answer.incarnation) == (successor.id, successor.incarnation)
                && (&answer.addresses, &answer.client_address) == (&successor.addresses, &successor.client_address)
                && answer.state.cluster().is_none_or(|cluster| Some(cluster) == state.bootstrap.cluster())
        };
        let mut reached = Vec::new();
        while let Some(answered) = questions.join_next().await {
            let Ok((address, Ok(answer))) = answered else { continue };
            if (answer.id, answer.incarnation) == (former.id, former.incarnation) {
                return Err("the member is still running");
            }
            reached.extend(is_successor(&answer).then(|| address.to_string()));
        }
        if reached.is_empty() { Err("the successor does not answer at the member's addresses") } else { Ok(reached) }
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::ClusterId;

    use super::*;
    use crate::tests::record;

    fn at_address_of_3(id: u64, role: MemberRole) -> NodeRecord {
        NodeRecord { addresses: record(3).addresses, role, ..record(id) }
    }

    fn with(nodes: impl IntoIterator<Item = NodeRecord>) -> Membership {
        Membership::new(ClusterId(1), [record(1), record(2)].into_iter().chain(nodes).collect())
    }

    #[test]
    fn c01_successor_inherits_the_role_and_replaces_abandoned_successors_too() {
        let successor = at_address_of_3(9, MemberRole::Learner);
        let change = |nodes: Vec<NodeRecord>| {
            change_for(&with(nodes), &successor).map(|change| (change.set[0].role, change.remove.len()))
        };
        let abandoned = at_address_of_3(8, MemberRole::Learner);
        assert_eq!(change(vec![record(3)]), Some((MemberRole::Voter, 1)));
        assert_eq!(change(vec![record(3), successor.clone()]), Some((MemberRole::Voter, 1)), "after an abort");
        assert_eq!(change(vec![record(3), abandoned.clone()]), Some((MemberRole::Voter, 2)));
        assert_eq!(change(vec![abandoned]), Some((MemberRole::Learner, 1)));
        assert_eq!(change(vec![record(4)]), None);
        assert_eq!(change(vec![record(3), at_address_of_3(8, MemberRole::Voter)]), None);
    }

    #[test]
    fn c16_replacement_is_dropped_if_the_membership_has_changed_since_the_probe() {
        let change = change_for(&with([record(3)]), &at_address_of_3(9, MemberRole::Learner)).unwrap();
        assert!(is_current(&change, &with([record(3), record(4)])));
        let moved = NodeRecord { addresses: record(7).addresses, ..record(3) };
        let joining = NodeRecord { role: MemberRole::Promotable, ..record(4) };
        let demoted = at_address_of_3(3, MemberRole::Learner);
        for later in [with([moved]), with([]), with([demoted]), with([record(3), joining])] {
            assert!(!is_current(&change, &later), "{later:?}");
        }
    }
}

//! Decision of a bootstrap, drawn from the answers of the peers.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coracle_core::{MemberRole, Membership, NodeId, NodeRecord, Time};

use super::{Answer, AnswerState, BACKOFF_MAX, DISAGREEMENT_MAX, Founder, Founding, FoundingRefusal, PeerState, Step};

impl Founding {
    /// Returns the decision, or `None` if more answers are needed.
    pub(super) fn decide(&mut self, now: Time) -> Option<Step> {
        // Check nodes that joined later last, because they do not know the first entry.
        let knows_first = |peer: &&PeerState| {
            let state = peer.answer.as_ref().map(|answer| &answer.state);
            !matches!(state, Some(AnswerState::Joined { .. }))
        };
        let (founders, joined): (Vec<&PeerState>, Vec<&PeerState>) = self.others.iter().partition(knows_first);
        for peer in founders.into_iter().chain(joined) {
            let Some(answer) = &peer.answer else { continue };
            if let Some(step) = self.check_answer(&peer.address, answer) {
                return Some(step);
            }
        }
        let counted = self.others.iter().filter(|peer| !peer.is_left_out);
        let answers: Option<Vec<(&PeerState, &Answer)>> =
            counted.map(|peer| Some((peer, peer.answer.as_ref()?))).collect();
        let answers = answers?;
        if let Some(refusal) = self.disagreement(&answers) {
            if self.left_out().next().is_some() {
                // The operator's command has not reached all nodes yet.
                self.disagreement = None;
                return None;
            }
            let since = *self.disagreement.get_or_insert(now);
            // A busy driver polls rarely, and the lists may have been corrected meanwhile.
            let is_current = answers.iter().all(|(peer, _)| now.since(peer.answered_at) <= 2 * BACKOFF_MAX);
            return (is_current && now.since(since) >= DISAGREEMENT_MAX).then_some(Step::Refuse(refusal));
        }
        let is_lowest = answers.iter().all(|(_, answer)| self.own.id <= answer.id);
        let step = is_lowest.then(|| Step::Found(self.first_membership(&answers)));
        self.disagreement = None;
        step
    }

    /// Returns the decision if one answer is sufficient for it.
    fn check_answer(&self, address: &str, answer: &Answer) -> Option<Step> {
        let own = &self.own;
        let address = address.to_owned();
        if answer.cluster_name != own.cluster_name {
            let theirs = answer.cluster_name.clone();
            let ours = own.cluster_name.clone();
            return Some(Step::Refuse(FoundingRefusal::ClusterName { address, theirs, ours }));
        }
        if answer.id == own.id && answer.boot_nonce != own.boot_nonce {
            return Some(Step::Refuse(FoundingRefusal::Copied { address, id: own.id }));
        }
        match &answer.state {
            AnswerState::Founded { first } => Some(self.check_first_entry(address, first)),
            AnswerState::Joined { cluster } => {
                let cluster = *cluster;
                Some(Step::Refuse(FoundingRefusal::NotMember { address, cluster }))
            }
            AnswerState::Unfounded { .. } => None,
        }
    }

    /// Decides by the first entry of a bootstrapped peer, which shows whether this node belongs to the cluster.
    fn check_first_entry(&self, address: String, first: &Bytes) -> Step {
        let Ok(membership) = Membership::decode(first.clone()) else {
            return Step::Refuse(FoundingRefusal::Undecodable { address });
        };
        let own = &self.own;
        match membership.node(own.id) {
            Some(node) if node.incarnation == own.incarnation => Step::Copy { first: first.clone(), membership },
            Some(node) => Step::Refuse(FoundingRefusal::Wiped { member: node.id }),
            None => Step::Refuse(match membership.nodes.iter().find(|node| shares_address(node, own, &self.aliases)) {
                Some(node) => FoundingRefusal::Wiped { member: node.id },
                None => FoundingRefusal::NotMember { address, cluster: membership.cluster },
            }),
        }
    }

    /// Returns the first difference between the peers' lists and this node's list. Lists may name a node by any of its
    /// addresses.
    fn disagreement(&self, answers: &[(&PeerState, &Answer)]) -> Option<FoundingRefusal> {
        let mut names: BTreeMap<&str, NodeId> = BTreeMap::new();
        names.extend(self.own.addresses.iter().chain(&self.aliases).map(|address| (address.as_str(), self.own.id)));
        for (peer, answer) in answers {
            names.extend(answer.addresses.iter().map(|address| (address.as_str(), answer.id)));
            names.insert(&peer.address, answer.id);
        }
        let everyone: BTreeSet<Option<&NodeId>> = names.values().map(Some).collect();
        answers.iter().find_map(|(peer, answer)| {
            let AnswerState::Unfounded { peers } = &answer.state else { return None };
            let theirs: BTreeSet<Option<&NodeId>> = peers.iter().map(|peer| names.get(peer.as_str())).collect();
            (theirs != everyone).then(|| FoundingRefusal::ListsDisagree {
                address: peer.address.clone(),
                theirs: peers.join(", "),
                ours: self.peers().join(", "),
            })
        })
    }

    /// Returns the first membership, in which every node is a voter.
    fn first_membership(&self, answers: &[(&PeerState, &Answer)]) -> Membership {
        let mut nodes = vec![self.own.record(MemberRole::Voter)];
        nodes.extend(answers.iter().map(|(_, answer)| answer.record()));
        Membership::new(self.cluster, nodes)
    }
}

impl Answer {
    /// Returns the record of the answering node in a first membership, in which every node is a voter.
    pub(super) fn record(&self) -> NodeRecord {
        NodeRecord {
            id: self.id,
            incarnation: self.incarnation,
            addresses: self.addresses.clone(),
            client_address: self.client_address.clone(),
            role: MemberRole::Voter,
            metadata: Bytes::new(),
        }
    }
}

/// Returns whether the member `node` has an address of `own`.
fn shares_address(node: &NodeRecord, own: &Founder, aliases: &BTreeSet<String>) -> bool {
    node.addresses.iter().any(|address| own.addresses.contains(address) || aliases.contains(address))
}

//! Checker of I11: any two majorities that can elect a leader or commit an entry at the same time share a node.

use std::fmt;

use coracle_core::{Index, Membership, NodeId, Term};

use crate::{Invariant, Violation};

/// Facts about a node that decide which majorities it can lead.
#[derive(Clone, Copy, Debug)]
pub(crate) struct View<'a> {
    pub(crate) node: usize,
    pub(crate) id: NodeId,
    /// Membership in its log, durable or not.
    pub(crate) membership: &'a Membership,
    /// Term and index of the last entry in its log.
    pub(crate) last: (Term, Index),
    /// Term and index of the last durable entry.
    pub(crate) durable: (Term, Index),
    pub(crate) term: Term,
    pub(crate) is_leader: bool,
}

/// Nodes that would vote for a node, or acknowledge its entries, if they are a majority of its membership.
struct PotentialQuorum<'a> {
    node: usize,
    membership: &'a Membership,
    with: u64,
}

/// Checks each pair of nodes.
pub(crate) fn check(views: &[View<'_>]) -> Result<(), Violation> {
    let quorums: Vec<PotentialQuorum<'_>> = views.iter().filter_map(|view| potential_quorum(view, views)).collect();
    for (at, one) in quorums.iter().enumerate() {
        for other in &quorums[at + 1..] {
            if one.membership != other.membership && can_be_disjoint(one, other, views) {
                let a = one.node;
                let b = other.node;
                let what = format!("n{a} by {} and n{b} by {}", Brief(one.membership), Brief(other.membership));
                let what = format!("two disjoint quorums exist: {what}");
                return Err(Violation::new(Invariant::ConfigOverlap, what));
            }
        }
    }
    Ok(())
}

/// Returns the nodes that would follow `view`, if they can decide.
fn potential_quorum<'a>(view: &View<'a>, views: &[View<'_>]) -> Option<PotentialQuorum<'a>> {
    let follows = |other: &View<'_>| match view.is_leader {
        true => other.term <= view.term,
        false => other.id == view.id || other.durable <= view.last,
    };
    let can_campaign = view.is_leader || view.membership.is_voter(view.id);
    let with = views.iter().enumerate().filter(|(_, other)| follows(other)).fold(0, |mask, (at, _)| mask | 1 << at);
    let is_enough = can_campaign && can_decide(view.membership, with, views);
    is_enough.then_some(PotentialQuorum { node: view.node, membership: view.membership, with })
}

/// Returns whether the two have majorities without a common node.
fn can_be_disjoint(one: &PotentialQuorum<'_>, other: &PotentialQuorum<'_>, views: &[View<'_>]) -> bool {
    let mut subset = one.with;
    while subset > 0 {
        if can_decide(one.membership, subset, views) && can_decide(other.membership, other.with & !subset, views) {
            return true;
        }
        subset = (subset - 1) & one.with;
    }
    false
}

/// Returns whether the nodes in the bit mask are a majority of each half.
fn can_decide(membership: &Membership, mask: u64, views: &[View<'_>]) -> bool {
    is_quorum(membership, |id| views.iter().position(|view| view.id == id).is_some_and(|at| mask >> at & 1 == 1))
}

/// Formats a membership on one line.
pub(crate) struct Brief<'a>(pub(crate) &'a Membership);

impl fmt::Display for Brief<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut roles: Vec<String> = self.0.nodes.iter().map(|node| format!("{} {:?}", node.id.0, node.role)).collect();
        if self.0.is_joint() {
            let outgoing: Vec<u64> = self.0.outgoing.iter().map(|id| id.0).collect();
            roles.push(format!("together with {outgoing:?}"));
        }
        write!(f, "[{}]", roles.join(", "))
    }
}

/// Returns whether the nodes for which `has` returns true are a majority of each half.
pub(crate) fn is_quorum(membership: &Membership, has: impl Fn(NodeId) -> bool) -> bool {
    let voters: Vec<NodeId> = membership.voters().collect();
    let is_majority = |half: &[NodeId]| 2 * half.iter().filter(|id| has(**id)).count() > half.len();
    is_majority(&voters) && (membership.outgoing.is_empty() || is_majority(&membership.outgoing))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voters(ids: &[u64]) -> Membership {
        Membership::of_voters(ids.iter().copied().map(NodeId))
    }

    fn view(id: u64, membership: &Membership, last: u64) -> View<'_> {
        let last = (Term(1), Index(last));
        let node = id as usize;
        let id = NodeId(id);
        View { node, id, membership, last, durable: last, term: Term(1), is_leader: false }
    }

    #[test]
    fn disjoint_majorities_that_can_both_decide_are_found() {
        let old = voters(&[1, 2, 3]);
        let new = voters(&[3, 4, 5]);
        // No old member has the new entry.
        let parted = [view(1, &old, 5), view(2, &old, 5), view(3, &new, 6), view(4, &new, 6), view(5, &new, 6)];
        assert_eq!(check(&parted).unwrap_err().invariant, Invariant::ConfigOverlap);
        // Two of the old members have a longer log than node 1, which therefore cannot be elected.
        let met = [view(1, &old, 5), view(2, &new, 6), view(3, &new, 6), view(4, &new, 6), view(5, &new, 6)];
        assert!(check(&met).is_ok());
    }

    #[test]
    fn joint_membership_prevents_disjoint_majorities() {
        let old = voters(&[1, 2, 3]);
        let joint = Membership { outgoing: vec![NodeId(1), NodeId(2), NodeId(3)], ..voters(&[3, 4, 5]) };
        let views = [view(1, &old, 5), view(2, &old, 5), view(3, &joint, 6), view(4, &joint, 6), view(5, &joint, 6)];
        assert!(check(&views).is_ok());
    }
}

//! Majorities of one half or of both halves of a membership (Raft §6).

use alloc::vec::Vec;

use crate::{Membership, NodeId, bugs::Miscount};

/// Voters that decide.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Quorum {
    pub(crate) incoming: Vec<NodeId>,
    /// Empty outside of joint consensus.
    pub(crate) outgoing: Vec<NodeId>,
    /// Wrong count of a deliberate bug; always empty without the feature `bugs`.
    pub(crate) miscount: Miscount,
}

/// Result of an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tally {
    Won,
    Lost,
    Undecided,
}

/// Maximum number of voters in one half that are counted without an allocation.
const INLINE: usize = 16;

impl Quorum {
    pub(crate) fn new(membership: &Membership) -> Quorum {
        Quorum {
            incoming: membership.voters().collect(),
            outgoing: membership.outgoing.clone(),
            miscount: Miscount::default(),
        }
    }

    /// Returns whether this is the quorum of `membership`, without an allocation.
    pub(crate) fn is_of(&self, membership: &Membership) -> bool {
        self.incoming.iter().copied().eq(membership.voters()) && self.outgoing == membership.outgoing
    }

    /// Returns the voters of both halves, each once.
    pub(crate) fn voters(&self) -> impl Iterator<Item = NodeId> {
        let incoming = &self.incoming;
        let only_outgoing = self.outgoing.iter().filter(move |id| !incoming.contains(id));
        self.incoming.iter().chain(only_outgoing).copied()
    }

    /// Returns whether `id` is the only voter.
    pub(crate) fn is_only_voter(&self, id: NodeId) -> bool {
        self.incoming == [id] && (self.outgoing.is_empty() || self.outgoing == [id])
    }

    /// Returns whether a single node can be a majority: the only voter `id`, or any node under a deliberate bug.
    #[inline]
    pub(crate) fn can_decide_alone(&self, id: NodeId) -> bool {
        self.miscount.is_on() || self.is_only_voter(id)
    }

    /// Returns the largest value that a majority of each half has reached.
    pub(crate) fn reached<T: Ord + Copy + Default>(&self, value_of: impl Fn(NodeId) -> T) -> T {
        let miscounted = self.miscount.reached(&self.incoming, &value_of);
        let incoming = miscounted.unwrap_or_else(|| majority_reached(&self.incoming, &value_of));
        if self.outgoing.is_empty() { incoming } else { incoming.min(majority_reached(&self.outgoing, &value_of)) }
    }

    /// Counts votes. `vote_of` returns the vote of a node, or `None` if it has not responded.
    pub(crate) fn tally(&self, vote_of: impl Fn(NodeId) -> Option<bool>) -> Tally {
        if self.reached(|id| vote_of(id) == Some(true)) {
            Tally::Won
        } else if !self.reached(|id| vote_of(id) != Some(false)) {
            Tally::Lost
        } else {
            Tally::Undecided
        }
    }
}

/// Returns the largest value that a majority of `voters` has reached, or the default if there are no voters.
#[inline]
fn majority_reached<T: Ord + Copy + Default>(voters: &[NodeId], value_of: &impl Fn(NodeId) -> T) -> T {
    // With three voters, the usual number, the median needs no sorting.
    if let [a, b, c] = *voters {
        let a = value_of(a);
        let b = value_of(b);
        let c = value_of(c);
        return a.min(b).max(a.max(b).min(c));
    }
    sorted_majority_reached(voters, value_of)
}

fn sorted_majority_reached<T: Ord + Copy + Default>(voters: &[NodeId], value_of: &impl Fn(NodeId) -> T) -> T {
    let mut inline = [T::default(); INLINE];
    let mut heap = Vec::new();
    let values = match inline.get_mut(..voters.len()) {
        Some(values) => values,
        None => {
            heap.resize(voters.len(), T::default());
            &mut heap[..]
        }
    };
    for (value, id) in values.iter_mut().zip(voters) {
        *value = value_of(*id);
    }
    values.sort_unstable();
    // Of n ascending values, those from (n - 1) / 2 on are a majority.
    voters.len().checked_sub(1).map_or(T::default(), |last| values[last / 2])
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, vec::Vec};

    use proptest::prelude::*;

    use super::*;
    use crate::Membership;

    fn naive_reached(voters: &[NodeId], values: &BTreeMap<NodeId, u64>) -> u64 {
        let mut candidates: Vec<u64> = values.values().copied().chain([0]).collect();
        candidates.sort_unstable();
        let reaches = |v: &u64| 2 * voters.iter().filter(|id| values[id] >= *v).count() > voters.len();
        candidates.into_iter().rev().find(reaches).unwrap_or(0)
    }

    fn half() -> impl Strategy<Value = Vec<NodeId>> {
        proptest::collection::btree_set(0u64..12, 1..9).prop_map(|ids| ids.into_iter().map(NodeId).collect())
    }

    proptest! {
        #[test]
        fn reached_value_equals_a_naive_count(incoming in half(), outgoing in proptest::option::of(half()), values in proptest::collection::vec(0u64..20, 12)) {
            let values: BTreeMap<NodeId, u64> = values.into_iter().enumerate().map(|(i, v)| (NodeId(i as u64), v)).collect();
            let mut membership = Membership::of_voters(incoming.clone());
            membership.outgoing = outgoing.clone().unwrap_or_default();
            let quorum = Quorum::new(&membership);
            let mut expected = naive_reached(&incoming, &values);
            if let Some(outgoing) = &outgoing {
                expected = expected.min(naive_reached(outgoing, &values));
            }
            prop_assert_eq!(quorum.reached(|id| values[&id]), expected);
        }

        #[test]
        fn election_is_decided_as_soon_as_votes_suffice(incoming in half(), votes in proptest::collection::vec(proptest::option::of(any::<bool>()), 12)) {
            let vote_of = |id: NodeId| votes[id.0 as usize];
            let quorum = Quorum::new(&Membership::of_voters(incoming.clone()));
            let yes = incoming.iter().filter(|id| vote_of(**id) == Some(true)).count();
            let no = incoming.iter().filter(|id| vote_of(**id) == Some(false)).count();
            let expected = if 2 * yes > incoming.len() {
                Tally::Won
            } else if 2 * (incoming.len() - no) > incoming.len() {
                Tally::Undecided
            } else {
                Tally::Lost
            };
            prop_assert_eq!(quorum.tally(vote_of), expected);
        }
    }
}

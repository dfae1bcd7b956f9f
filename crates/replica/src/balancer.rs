//! Spreads the leaders of many groups evenly over their processes (C15).

use std::collections::{BTreeMap, VecDeque};

use coracle_core::{GroupId, NodeId, Rng};

/// A difference of one leader is tolerated, and so is one of the larger count divided by this number.
const TOLERANCE_DIVISOR: usize = 50;
/// Number of rounds for which a transfer is assumed to be missing from its target's reported count.
const UNREPORTED_ROUNDS: usize = 2;

/// Decides which leaderships a process hands to its peers.
///
/// Each process runs its own balancer, and only ever gives leaderships away. It closes a part of the gap to each less
/// loaded peer per round, so the counts converge even though other processes act at the same time on outdated numbers.
/// Transfers stop once no peer that could take a group over leads more than 2 %, or more than one group, fewer.
#[derive(Clone, Debug)]
pub struct Balancer {
    rng: Rng,
    transfers_max: usize,
    /// Targets of the latest rounds' transfers.
    recent: VecDeque<Vec<NodeId>>,
}

/// A peer's expected number of leaderships, and how many more it may receive in this round.
struct Load {
    count: usize,
    quota: usize,
}

impl Balancer {
    /// Creates a balancer that starts at most `transfers_max` transfers per round. Each process needs its own `seed`.
    pub fn new(seed: u64, transfers_max: usize) -> Balancer {
        Balancer { rng: Rng::new(seed), transfers_max, recent: VecDeque::new() }
    }

    /// Runs one round, and returns the groups to transfer along with their targets.
    ///
    /// `led` is the number of groups that this process leads, and `peers` holds the latest such number from each peer
    /// that is up. `groups` yields the groups that this process leads, each with its
    /// [`transfer_candidates`](crate::Replica::transfer_candidates); it is not consumed if the load is even. Earlier
    /// groups are preferred. Rounds should be at least as far apart as the peers' reports.
    pub fn plan<C: IntoIterator<Item = NodeId>>(
        &mut self,
        mut led: usize,
        peers: &[(NodeId, usize)],
        groups: impl IntoIterator<Item = (GroupId, C)>,
    ) -> Vec<(GroupId, NodeId)> {
        let mut loads = self.loads(led, peers);
        let mut transfers = Vec::new();
        let mut groups = groups.into_iter();
        let accepts = |load: &Load, led| load.quota > 0 && exceeds(led, load.count);
        while transfers.len() < self.transfers_max
            && loads.values().any(|load| accepts(load, led))
            && let Some((group, candidates)) = groups.next()
        {
            let open = candidates.into_iter().filter_map(|id| Some((id, loads.get(&id)?)));
            let target = open.filter(|(_, load)| accepts(load, led)).min_by_key(|(_, load)| load.count);
            if let Some(to) = target.map(|(id, _)| id)
                && let Some(load) = loads.get_mut(&to)
            {
                (load.count, load.quota, led) = (load.count + 1, load.quota - 1, led - 1);
                transfers.push((group, to));
            }
        }
        self.recent.truncate(UNREPORTED_ROUNDS - 1);
        self.recent.push_front(transfers.iter().map(|(_, to)| *to).collect());
        transfers
    }

    fn loads(&mut self, led: usize, peers: &[(NodeId, usize)]) -> BTreeMap<NodeId, Load> {
        let mut loads = BTreeMap::new();
        for &(id, reported) in peers {
            let count = reported.saturating_add(self.recent.iter().flatten().filter(|to| **to == id).count());
            // A lone donor closes the whole gap by moving half of it. Several donors leave room for each other.
            let rivals = peers.iter().filter(|(_, other)| exceeds(*other, reported)).count();
            let divisor = 2 + 4 * rivals;
            // Random rounding lets donors take turns when the gap is smaller than their number.
            let quota = (led.saturating_sub(count) + self.rng.below(divisor as u64) as usize) / divisor;
            loads.insert(id, Load { count, quota });
        }
        loads
    }
}

/// Returns whether `count` is so far above `other` that a transfer is worthwhile.
fn exceeds(count: usize, other: usize) -> bool {
    count.saturating_sub(other) > (count / TOLERANCE_DIVISOR).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRANSFERS_MAX: usize = 256;

    /// Processes that all balance at the same moment, on counts that are up to two rounds old.
    struct Fleet {
        rng: Rng,
        balancers: Vec<Balancer>,
        /// Members and leader of each group.
        groups: Vec<(Vec<NodeId>, NodeId)>,
        history: Vec<Vec<usize>>,
    }

    impl Fleet {
        /// Places each group on three neighbouring processes, and lets the lowest of them lead.
        fn new(seed: u64, processes: u64, groups: u64) -> Fleet {
            let mut rng = Rng::new(seed);
            let balancers = (0..processes).map(|_| Balancer::new(rng.next_u64(), TRANSFERS_MAX)).collect();
            let place = |group: u64| {
                let members: Vec<NodeId> = (0..3).map(|offset| NodeId((group + offset) % processes)).collect();
                let leader = *members.iter().min().unwrap();
                (members, leader)
            };
            Fleet { rng, balancers, groups: (0..groups).map(place).collect(), history: Vec::new() }
        }

        fn counts(&self) -> Vec<usize> {
            let mut counts = vec![0; self.balancers.len()];
            self.groups.iter().for_each(|(_, leader)| counts[leader.0 as usize] += 1);
            counts
        }

        /// Runs one round, in which a tenth of the transfers fail. Returns the number of attempts.
        fn round(&mut self) -> usize {
            let counts = self.counts();
            self.history.push(counts.clone());
            let mut transfers = Vec::new();
            for (own, balancer) in self.balancers.iter_mut().enumerate() {
                let reported = &self.history[self.history.len().saturating_sub(1 + self.rng.below(3) as usize)];
                let peers = reported.iter().enumerate().filter(|(peer, _)| *peer != own);
                let peers: Vec<_> = peers.map(|(peer, count)| (NodeId(peer as u64), *count)).collect();
                let led = self.groups.iter().zip(0..).filter(|((_, leader), _)| leader.0 == own as u64);
                let led = led.map(|((members, _), group)| (GroupId(group), members.iter().copied()));
                let planned = balancer.plan(counts[own], &peers, led);
                assert!(planned.len() <= TRANSFERS_MAX);
                transfers.extend(planned);
            }
            for (group, to) in transfers.iter().filter(|_| self.rng.chance(0.9)) {
                self.groups[group.0 as usize].1 = *to;
            }
            transfers.len()
        }
    }

    #[test]
    fn c15_leaders_spread_evenly_and_then_stay() {
        for (processes, groups, seeds) in [(3, 30, 50), (3, 10_000, 3), (5, 100, 50), (9, 900, 10)] {
            for seed in 0..seeds {
                let mut fleet = Fleet::new(seed, processes, groups);
                let moved: usize = (0..100).map(|_| fleet.round()).sum();
                let counts = fleet.counts();
                let even = (groups / processes) as usize;
                let case = format!("{groups} groups, seed {seed}: {counts:?} after {moved} transfers");
                assert!(counts.iter().all(|count| count.abs_diff(even) <= even / 10), "{case}");
                assert!(moved <= groups as usize * 3 / 2, "{case}");
                assert_eq!((0..20).map(|_| fleet.round()).sum::<usize>(), 0, "{case}");
            }
        }
    }

    #[test]
    fn groups_move_only_to_candidates_that_are_up() {
        let groups = [(GroupId(1), vec![]), (GroupId(2), vec![NodeId(3)]), (GroupId(3), vec![NodeId(3), NodeId(2)])];
        assert_eq!(Balancer::new(1, 10).plan(9, &[(NodeId(2), 0)], groups), [(GroupId(3), NodeId(2))]);
    }
}

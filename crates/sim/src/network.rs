//! Simulated network between the nodes.

use std::time::Duration;

use coracle_core::{Rng, Time};

use crate::faults::{NetworkFaults, QUEUE_LONG, exponential};

/// Factor on the delay of a very slow message.
const TAIL: u32 = 50;
/// Maximum time in which a link without order delivers the messages that it held back.
const RELEASE: Duration = Duration::from_millis(20);

/// Directed links between the nodes.
#[derive(Debug)]
pub(crate) struct Network {
    nodes: usize,
    links: Vec<Link>,
    pub(crate) faults: NetworkFaults,
    rng: Rng,
    /// Number of dropped messages: by chance, by a partition or by a full queue.
    pub(crate) dropped: u64,
    /// Number of messages that were delivered twice.
    pub(crate) duplicated: u64,
}

#[derive(Clone, Debug, Default)]
struct Link {
    is_cut: bool,
    queued: usize,
    last_arrival: Time,
    /// Time before which no message arrives.
    held_until: Time,
}

/// Shape of a partition. Nodes are named by their position in the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Partition {
    /// One node is isolated.
    Isolate(usize),
    /// The nodes in the bit mask are cut off from all others.
    Split(u64),
    /// One direction of one link is cut.
    OneWay { from: usize, to: usize },
    /// Two halves reach each other only through one node.
    Bridge(usize),
    /// Each node reaches only its neighbours on a ring. They are a majority, but a different one for each node.
    Ring,
    /// One node can send and receives nothing.
    Deaf(usize),
    /// One node receives and cannot send.
    Mute(usize),
    /// Both directions of one link are cut.
    Link { from: usize, to: usize },
}

impl Partition {
    /// Draws a partition of `nodes` nodes, at least two. Half of those about a single node affect `leader`, if there is
    /// one.
    pub(crate) fn draw(rng: &mut Rng, nodes: usize, leader: Option<usize>) -> Partition {
        let any = rng.below(nodes as u64) as usize;
        let one = if rng.chance(0.5) { leader.unwrap_or(any) } else { any };
        let other = (one + 1 + rng.below(nodes as u64 - 1) as usize) % nodes;
        match rng.below(8) {
            0 => Partition::Isolate(one),
            1 => Partition::Split(1 + rng.below((1 << nodes) - 2)),
            2 => Partition::OneWay { from: one, to: other },
            3 => Partition::Bridge(one),
            4 => Partition::Deaf(one),
            5 => Partition::Mute(one),
            6 => Partition::Ring,
            _ => Partition::Link { from: one, to: other },
        }
    }

    /// Returns whether the partition cuts the link from `from` to `to`.
    pub(crate) fn cuts(self, from: usize, to: usize, nodes: usize) -> bool {
        match self {
            Partition::Isolate(one) => from == one || to == one,
            Partition::Split(mask) => (mask >> from & 1) != (mask >> to & 1),
            Partition::OneWay { from: f, to: t } => (from, to) == (f, t),
            Partition::Bridge(bridge) => {
                let half = |node: usize| (node + nodes - bridge) % nodes > nodes / 2;
                from != bridge && to != bridge && half(from) != half(to)
            }
            Partition::Ring => {
                let apart = from.abs_diff(to);
                apart.min(nodes - apart) > (nodes / 2).div_ceil(2)
            }
            Partition::Deaf(one) => to == one,
            Partition::Mute(one) => from == one,
            Partition::Link { from: f, to: t } => (from, to) == (f, t) || (from, to) == (t, f),
        }
    }
}

impl Network {
    pub(crate) fn new(nodes: usize, faults: NetworkFaults, rng: Rng) -> Network {
        Network { nodes, links: vec![Link::default(); nodes * nodes], faults, rng, dropped: 0, duplicated: 0 }
    }

    /// Returns whether a message may arrive after a later one.
    pub(crate) fn may_reorder(&self) -> bool {
        !self.faults.in_order || self.faults.duplicate > 0.0
    }

    /// Returns whether an uncut link delivers every message, in order.
    pub(crate) fn is_reliable(&self) -> bool {
        self.faults.in_order && self.faults.drop == 0.0 && self.faults.queue_max >= QUEUE_LONG
    }

    /// Returns whether a link is neither cut nor stalled.
    pub(crate) fn is_open(&self, now: Time, from: usize, to: usize) -> bool {
        let link = &self.links[from * self.nodes + to];
        !link.is_cut && link.held_until <= now
    }

    /// Sends a message, and returns its arrival times: none, one or two.
    pub(crate) fn send(&mut self, now: Time, from: usize, to: usize) -> Arrivals {
        let link = &mut self.links[from * self.nodes + to];
        if link.is_cut || link.queued >= self.faults.queue_max || self.rng.chance(self.faults.drop) {
            self.dropped += 1;
            return Arrivals::default();
        }
        let mut arrival = now.plus(delay(&mut self.rng, &self.faults));
        if self.faults.in_order {
            arrival = arrival.max(link.last_arrival);
            link.last_arrival = arrival;
        }
        link.queued += 1;
        let mut again = None;
        if self.rng.chance(self.faults.duplicate) {
            self.duplicated += 1;
            link.queued += 1;
            again = Some(arrival.plus(self.rng.duration(Duration::ZERO, self.faults.duplicate_delay_max)));
        }
        Arrivals { first: Some(arrival), again }
    }

    /// Removes an arriving message from its link. Returns false if a partition has cut the link in the meantime.
    pub(crate) fn arrive(&mut self, from: usize, to: usize) -> bool {
        let link = &mut self.links[from * self.nodes + to];
        link.queued -= 1;
        if link.is_cut {
            self.dropped += 1;
        }
        !link.is_cut
    }

    /// Cuts links between `members`, in addition to those that are already cut.
    pub(crate) fn cut(&mut self, partition: Partition, members: &[usize]) {
        for (i, from) in members.iter().enumerate() {
            for (j, to) in members.iter().enumerate() {
                if i != j && partition.cuts(i, j, members.len()) {
                    self.links[from * self.nodes + to].is_cut = true;
                }
            }
        }
    }

    /// Holds back all messages of a link until the given time.
    pub(crate) fn hold(&mut self, from: usize, to: usize, until: Time) {
        let link = &mut self.links[from * self.nodes + to];
        link.held_until = link.held_until.max(until);
    }

    /// Returns the time at which a link releases a message that arrives at `now`, or `None` if the link holds nothing
    /// back.
    pub(crate) fn release_time(&mut self, now: Time, from: usize, to: usize) -> Option<Time> {
        let until = self.links[from * self.nodes + to].held_until;
        if until <= now {
            return None;
        }
        if self.faults.in_order {
            return Some(until);
        }
        Some(until.plus(self.rng.duration(Duration::ZERO, RELEASE)))
    }

    /// Ends all faults. Messages still take a little time.
    pub(crate) fn heal(&mut self) {
        self.end_partitions();
        // Messages in flight may still arrive late or out of order.
        self.faults = NetworkFaults { in_order: false, ..NetworkFaults::none() };
        for link in &mut self.links {
            // Later messages may overtake delayed ones, as on a new connection.
            link.last_arrival = Time::ZERO;
            link.held_until = Time::ZERO;
        }
    }

    /// Restores all links.
    pub(crate) fn end_partitions(&mut self) {
        for link in &mut self.links {
            link.is_cut = false;
        }
    }
}

/// Arrival times of a message.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Arrivals {
    pub(crate) first: Option<Time>,
    pub(crate) again: Option<Time>,
}

fn delay(rng: &mut Rng, faults: &NetworkFaults) -> Duration {
    let delay = exponential(rng, faults.delay);
    faults.distance + if faults.tail > 0.0 && rng.chance(faults.tail) { delay * TAIL } else { delay }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bridge_connects_every_node_through_one() {
        let partition = Partition::Bridge(1);
        for node in [0, 2, 3, 4] {
            assert!(!partition.cuts(1, node, 5) && !partition.cuts(node, 1, 5));
        }
        assert!([0, 2, 3, 4].iter().any(|&a| [0, 2, 3, 4].iter().any(|&b| partition.cuts(a, b, 5))));
    }

    #[test]
    fn cut_link_drops_new_messages_and_those_in_flight() {
        let mut network = Network::new(3, NetworkFaults::none(), Rng::new(1));
        assert!(network.send(Time::ZERO, 0, 1).first.is_some());
        network.cut(Partition::Isolate(1), &[0, 1, 2]);
        assert!(!network.arrive(0, 1));
        assert!(network.send(Time::ZERO, 0, 1).first.is_none());
        network.end_partitions();
        assert!(network.send(Time::ZERO, 0, 1).first.is_some());
    }

    #[test]
    fn ring_connects_every_node_to_a_majority_and_none_to_all() {
        for nodes in [4, 5, 7, 9] {
            let reached_by = |to: usize| (0..nodes).filter(|from| !Partition::Ring.cuts(*from, to, nodes)).count();
            assert!((0..nodes).all(|node| reached_by(node) > nodes / 2), "{nodes}");
            assert!(nodes == 4 || (0..nodes).all(|node| reached_by(node) < nodes), "{nodes}");
        }
    }

    #[test]
    fn partition_does_not_affect_other_nodes() {
        let mut network = Network::new(4, NetworkFaults::none(), Rng::new(1));
        network.cut(Partition::Isolate(0), &[3, 1]);
        assert!(network.send(Time::ZERO, 3, 1).first.is_none());
        assert!(network.send(Time::ZERO, 3, 2).first.is_some() && network.send(Time::ZERO, 0, 1).first.is_some());
    }

    #[test]
    fn held_message_is_released_later() {
        let mut network = Network::new(2, NetworkFaults::none(), Rng::new(1));
        network.hold(0, 1, Time(50));
        assert_eq!(network.release_time(Time(10), 0, 1), Some(Time(50)));
        assert_eq!((network.release_time(Time(50), 0, 1), network.release_time(Time(10), 1, 0)), (None, None));
    }

    #[test]
    fn ordered_link_delivers_in_order() {
        let mut network = Network::new(2, NetworkFaults::none(), Rng::new(3));
        let arrivals: Vec<_> = (0..100).filter_map(|i| network.send(Time(i), 0, 1).first).collect();
        assert!(arrivals.is_sorted());
    }
}

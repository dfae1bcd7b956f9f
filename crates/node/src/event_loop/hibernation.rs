//! The event loop's part in hibernation (C17): it tells the replica about its peers' processes, and tells the node's
//! other tasks when the replica hibernates.

use std::{collections::BTreeSet, sync::Arc};

use coracle_core::{Config, NodeId, NodeRecord, Time};
use coracle_replica::HIBERNATION_FORMAT;

use crate::{
    cluster::{
        neighbors::{Neighbors, Timing},
        shared_state::Activity,
    },
    event_loop::EventLoop,
    inbox::Item,
};

pub(super) struct Hibernation {
    /// `None` in a process with a single group.
    neighbors: Option<Arc<Neighbors>>,
    /// Whether all members understand process heartbeats.
    is_enabled: bool,
    timing: Timing,
    /// Peers that the replica considers down.
    down: BTreeSet<NodeId>,
    activity: Activity,
}

impl Hibernation {
    pub(super) fn new(neighbors: Option<Arc<Neighbors>>, config: &Config) -> Hibernation {
        Hibernation {
            neighbors,
            is_enabled: false,
            timing: Timing::of(config),
            down: BTreeSet::new(),
            activity: Activity::Awake,
        }
    }

    pub(super) fn is_down(&self, peer: NodeId) -> bool {
        self.down.contains(&peer)
    }
}

impl EventLoop {
    pub(super) fn enable_process_heartbeats(&mut self, format: u32) {
        if format >= HIBERNATION_FORMAT && !self.hibernation.is_enabled {
            self.hibernation.is_enabled = true;
            self.watch_all_processes();
        }
    }

    pub(super) fn set_process_timing(&mut self, config: &Config) {
        self.hibernation.timing = Timing::of(config);
        self.watch_all_processes();
    }

    fn watch_all_processes(&self) {
        self.known_peers.records().values().for_each(|node| self.watch_process(node));
    }

    pub(super) fn watch_process(&self, node: &NodeRecord) {
        if let Hibernation { neighbors: Some(neighbors), is_enabled: true, timing, .. } = &self.hibernation {
            neighbors.watch(&*self.transport, self.transport_peer(node), &self.inbox, *timing);
        }
    }

    /// Tells hibernating peers that this process's heartbeats no longer stand in for this replica.
    pub(super) fn announce_stop(&self) {
        if let Some(neighbors) = &self.hibernation.neighbors {
            for peer in self.state.peer_ids() {
                neighbors.announce_stop(&*self.transport, self.state.group(), peer);
            }
        }
    }

    /// Returns whether a peer's process has recently delivered bulk data for any group.
    pub(super) fn receives_bulk_from(&self, peer: NodeId) -> bool {
        self.hibernation.neighbors.as_ref().is_some_and(|neighbors| neighbors.receives_bulk_from(peer))
    }

    pub(super) fn unwatch_process(&mut self, peer: NodeId) {
        if let Some(neighbors) = &self.hibernation.neighbors {
            neighbors.unwatch(self.state.group(), peer);
        }
        self.set_peer_down(self.clock.now(), peer, false);
    }

    pub(super) fn set_peer_down(&mut self, now: Time, peer: NodeId, is_down: bool) {
        let down = &mut self.hibernation.down;
        if if is_down { down.insert(peer) } else { down.remove(&peer) } {
            self.replica.set_peer_down(now, peer, is_down);
        }
    }

    /// Records a message from `peer`, which shows that its replica is running. Process heartbeats decide whether the
    /// process can be watched again.
    #[inline]
    pub(super) fn note_alive(&mut self, now: Time, peer: NodeId) {
        let Hibernation { neighbors, down, .. } = &self.hibernation;
        if down.contains(&peer) && neighbors.as_ref().is_some_and(|neighbors| !neighbors.is_down(peer)) {
            self.set_peer_down(now, peer, false);
        }
    }

    /// Publishes transitions into and out of hibernation. A hibernating group releases the buffers that it grew under
    /// load.
    #[inline]
    pub(super) fn track_hibernation(&mut self, items: &mut Vec<Item>) {
        let is_hibernating = self.replica.is_hibernating();
        let activity = match self.campaign.is_queued() {
            _ if is_hibernating => Activity::Hibernating,
            true => Activity::Queued,
            false => Activity::Awake,
        };
        if activity == self.hibernation.activity {
            if is_hibernating {
                // The backoff after a failed transfer may have expired, which changes nothing else.
                self.publish_successors();
            }
            return;
        }
        self.hibernation.activity = activity;
        if is_hibernating {
            self.publish(self.clock.now());
            items.shrink_to_fit();
            self.inbox.shrink();
            self.pending.shrink_to_fit();
        }
        self.state.activity.send_replace(activity);
    }
}

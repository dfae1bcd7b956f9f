//! The processes that share groups with this process, and the process heartbeats that stand in for hibernating groups'
//! heartbeats (C17).
//!
//! Process heartbeats are ordinary frames in [`PROCESS_GROUP`], so every transport carries them. They never count as a
//! group's acknowledgement: they only decide when a hibernating group has to wake.

use std::{
    collections::BTreeMap,
    mem,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use coracle_core::{Body, Config, EntryBatch, GroupId, Incarnation, Message, NodeId, SideMessage, Term};
use coracle_transport::{Address, Frame, GroupHello, Peer, Refusal, Transport};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use crate::inbox::{Inbox, Item};

/// Group reserved for process-level frames.
pub(crate) const PROCESS_GROUP: GroupId = GroupId(u64::MAX);
/// Number of groups per heartbeat interval that are notified when a process comes back. The rest find out when their
/// peer sends a message. Waking them all at once would slow down a process that is still starting its groups.
const ANNOUNCED_PER_TICK: usize = 20;
/// More data than the first packets of a connection with a wrong MTU can carry.
const BULK_BYTES_MIN: usize = 16 << 10;
/// Time that the next large message may take on a slow link.
const BULK_GAP_MAX: Duration = Duration::from_secs(40);

/// A group's timeouts. Each neighbor is watched with the shortest timeouts among the shared groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Timing {
    interval: Duration,
    timeout: Duration,
}

impl Timing {
    pub(crate) fn of(config: &Config) -> Timing {
        Timing { interval: config.heartbeat_interval, timeout: config.election_timeout_max }
    }

    fn min(self, other: Timing) -> Timing {
        Timing { interval: self.interval.min(other.interval), timeout: self.timeout.min(other.timeout) }
    }
}

/// Sends process heartbeats, and detects failures in neighboring processes.
pub(crate) struct Neighbors {
    /// This process's description in handshakes.
    pub(crate) own: GroupHello,
    /// Number of groups that this process leads.
    pub(crate) leaderships: AtomicUsize,
    processes: Mutex<BTreeMap<NodeId, Neighbor>>,
    added: Notify,
}

struct Neighbor {
    peer: Peer,
    groups: BTreeMap<GroupId, (Arc<Inbox>, Timing)>,
    /// `None` after `groups` has changed.
    timing: Option<Timing>,
    boot_nonce: Option<u64>,
    /// Whether the process's latest hello announced the carrier for side messages.
    has_carrier: bool,
    /// Time without a frame. It is counted in this process's ticks, so that a stall here does not look like a failure
    /// there.
    silence: Duration,
    is_down: bool,
    /// The last time that the process's entries and snapshots added up to [`BULK_BYTES_MIN`], and their size since.
    bulk_at: Option<Instant>,
    bulk_bytes: usize,
    /// Groups that have not been told yet that the process is back.
    unannounced: Vec<GroupId>,
    /// Number of groups that the process leads, according to its latest heartbeat.
    leaderships: Option<usize>,
    /// Number of group stop notices sent to the process. Every heartbeat carries this count.
    notices_sent: u64,
    /// The notice count in the process's latest heartbeat, and the number of notices that this process has accounted
    /// for.
    notices_received: Option<(u64, u64)>,
}

impl Neighbor {
    fn new(peer: Peer) -> Neighbor {
        Neighbor {
            peer,
            groups: BTreeMap::new(),
            timing: None,
            boot_nonce: None,
            has_carrier: false,
            silence: Duration::ZERO,
            is_down: false,
            bulk_at: None,
            bulk_bytes: 0,
            unannounced: Vec::new(),
            leaderships: None,
            notices_sent: 0,
            notices_received: None,
        }
    }

    fn go_down(&mut self) {
        if !mem::replace(&mut self.is_down, true) {
            (self.unannounced, self.leaderships) = (Vec::new(), None);
            self.groups.keys().for_each(|group| self.tell(*group, true));
        }
    }

    fn hear(&mut self) {
        self.silence = Duration::ZERO;
        if mem::take(&mut self.is_down) {
            tracing::info!(peer = %self.peer.id, "a peer process is responding again");
            self.unannounced = self.groups.keys().copied().collect();
        }
    }

    /// Wakes all shared groups if a notice was lost, because any of them may have lost its leader.
    fn check_notices(&mut self, sent: u64) {
        // The count drops if the process has restarted.
        let received = self.notices_received.filter(|(last, _)| *last <= sent).map_or(sent, |(_, received)| received);
        self.notices_received = Some((sent, received.max(sent)));
        if received < sent {
            self.go_down();
        }
    }

    fn tell(&self, group: GroupId, is_down: bool) {
        if let Some((inbox, _)) = self.groups.get(&group) {
            inbox.push([Item::PeerProcess { peer: self.peer.id, is_down }]);
        }
    }

    /// Accounts for `elapsed`, and returns the time until the next heartbeat.
    fn tick(&mut self, elapsed: Duration) -> Option<Duration> {
        self.timing = self.timing.or_else(|| self.groups.values().map(|(_, timing)| *timing).reduce(Timing::min));
        let timing = self.timing?;
        self.silence = self.silence.saturating_add(elapsed);
        if self.silence > timing.timeout && !self.is_down {
            tracing::info!(peer = %self.peer.id, groups = self.groups.len(), "a peer process stopped responding");
            self.go_down();
        }
        let announced = self.unannounced.split_off(self.unannounced.len().saturating_sub(ANNOUNCED_PER_TICK));
        announced.into_iter().for_each(|group| self.tell(group, false));
        Some(timing.interval)
    }
}

impl Neighbors {
    pub(crate) fn new(node: NodeId, incarnation: Incarnation, cluster_name: String) -> Neighbors {
        let own = GroupHello { group: PROCESS_GROUP, cluster_name, cluster: None, node, incarnation };
        Neighbors { own, leaderships: AtomicUsize::new(0), processes: Mutex::default(), added: Notify::new() }
    }

    /// Watches a peer's process on behalf of one group, or updates its addresses and timing. The group is notified
    /// whenever the process goes down or comes back.
    pub(crate) fn watch(&self, transport: &dyn Transport, peer: Peer, inbox: &Arc<Inbox>, timing: Timing) {
        let (group, peer) = (peer.group, Peer { group: PROCESS_GROUP, ..peer });
        let mut processes = self.processes.lock();
        let is_changed = processes.get(&peer.id).is_none_or(|known| known.peer != peer);
        let neighbor = processes.entry(peer.id).or_insert_with(|| Neighbor::new(peer.clone()));
        neighbor.groups.insert(group, (inbox.clone(), timing));
        neighbor.timing = None;
        if neighbor.is_down {
            neighbor.tell(group, true);
        }
        if is_changed {
            neighbor.peer = peer.clone();
            // The transport may call the host, which locks the table.
            drop(processes);
            transport.set_peer(peer);
            self.added.notify_one();
        }
    }

    /// Stops watching a process for a group.
    pub(crate) fn unwatch(&self, group: GroupId, id: NodeId) {
        if let Some(neighbor) = self.processes.lock().get_mut(&id) {
            neighbor.groups.remove(&group);
            neighbor.timing = None;
        }
    }

    /// Tells a peer that a group has stopped in this process. Its heartbeats no longer stand in for that replica.
    pub(crate) fn announce_stop(&self, transport: &dyn Transport, group: GroupId, to: NodeId) {
        self.send(transport, to, SideMessage::GroupStopped(group));
        // Count after sending, so that no heartbeat with the new count overtakes the notice.
        if let Some(neighbor) = self.processes.lock().get_mut(&to) {
            neighbor.notices_sent += 1;
        }
    }

    fn send(&self, transport: &dyn Transport, to: NodeId, message: SideMessage) {
        let has_carrier = self.processes.lock().get(&to).is_some_and(|neighbor| neighbor.has_carrier);
        if let Some(body) = message.to_body_for(has_carrier) {
            let message = Message { from: self.own.node, to, term: Term(1), body };
            transport.send_urgent(Frame { group: PROCESS_GROUP, message });
        }
    }

    /// Records whether a process has announced the carrier for side messages.
    pub(crate) fn set_carrier(&self, id: NodeId, has_carrier: bool) {
        if let Some(neighbor) = self.processes.lock().get_mut(&id) {
            neighbor.has_carrier = has_carrier;
        }
    }

    /// Records one process's frames as a sign of life. Under load, they may arrive long before the next process
    /// heartbeat.
    pub(crate) fn hear(&self, frames: &[Frame]) {
        let Some(first) = frames.first() else { return };
        let payload = |frame: &Frame| match &frame.message.body {
            Body::AppendEntries { entries, .. } => entries.iter().map(EntryBatch::size).sum(),
            Body::InstallSnapshot(piece) => piece.data.len(),
            Body::Propose { commands, .. } => commands.iter().map(|command| command.len()).sum(),
            _ => 0,
        };
        let bytes: usize = frames.iter().map(payload).sum();
        if let Some(neighbor) = self.processes.lock().get_mut(&first.message.from) {
            neighbor.hear();
            neighbor.bulk_bytes += bytes;
            if neighbor.bulk_bytes >= BULK_BYTES_MIN {
                neighbor.bulk_bytes = 0;
                neighbor.bulk_at = Some(Instant::now());
            }
        }
    }

    /// Returns whether a process has recently delivered bulk data, which shows that its link works.
    pub(crate) fn receives_bulk_from(&self, id: NodeId) -> bool {
        self.processes
            .lock()
            .get(&id)
            .and_then(|neighbor| neighbor.bulk_at)
            .is_some_and(|at| at.elapsed() < BULK_GAP_MAX)
    }

    /// Handles a [`PROCESS_GROUP`] message.
    pub(crate) fn receive(&self, message: &Message) {
        let mut processes = self.processes.lock();
        let Some(neighbor) = processes.get_mut(&message.from) else { return };
        match SideMessage::from_process_body(&message.body) {
            Some(SideMessage::ProcessHeartbeat { leaderships, notices }) => {
                neighbor.check_notices(notices);
                neighbor.leaderships = u32::try_from(leaderships).ok().map(|led| led as usize);
            }
            Some(SideMessage::GroupStopped(group)) => {
                neighbor.notices_received.iter_mut().for_each(|(_, received)| *received = received.saturating_add(1));
                neighbor.tell(group, true);
            }
            _ => {}
        }
    }

    pub(crate) fn is_down(&self, id: NodeId) -> bool {
        self.processes.lock().get(&id).is_some_and(|neighbor| neighbor.is_down)
    }

    /// Returns the number of groups that each responding process leads.
    pub(crate) fn peer_leaderships(&self) -> Vec<(NodeId, usize)> {
        self.processes.lock().iter().filter_map(|(id, neighbor)| Some((*id, neighbor.leaderships?))).collect()
    }

    /// Returns the longest heartbeat interval of any process.
    pub(crate) fn interval(&self) -> Duration {
        let processes = self.processes.lock();
        processes.values().filter_map(|neighbor| Some(neighbor.timing?.interval)).max().unwrap_or_default()
    }

    pub(crate) fn addresses(&self, id: NodeId) -> Vec<Address> {
        self.processes.lock().get(&id).map(|neighbor| neighbor.peer.addresses.clone()).unwrap_or_default()
    }

    /// Admits only the processes that a hosted group has as peers.
    pub(crate) fn admit(&self, theirs: &GroupHello) -> Result<(), Refusal> {
        let is_known = |neighbor: &Neighbor| neighbor.peer.incarnation == theirs.incarnation;
        let is_known = self.processes.lock().get(&theirs.node).is_some_and(is_known);
        if is_known && theirs.cluster_name == self.own.cluster_name { Ok(()) } else { Err(Refusal::NoGroup) }
    }

    /// Admits a process at an address that its groups have verified, which excludes copies. A new boot nonce means that
    /// the process has restarted, however briefly it was down.
    pub(crate) fn admit_boot(&self, id: NodeId, boot_nonce: u64, addresses: &[Address]) -> Result<(), Refusal> {
        let mut processes = self.processes.lock();
        let is_verified = |neighbor: &&mut Neighbor| addresses.iter().any(|at| neighbor.peer.addresses.contains(at));
        let neighbor = processes.get_mut(&id).filter(is_verified).ok_or(Refusal::NoGroup)?;
        if neighbor.boot_nonce.replace(boot_nonce).is_some_and(|earlier| earlier != boot_nonce) {
            neighbor.go_down();
        }
        Ok(())
    }

    /// Sends the heartbeats, and detects silent processes. `may_send` says whether this process still owns its store.
    pub(crate) async fn run(&self, transport: &dyn Transport, may_send: impl Fn() -> bool) {
        let mut elapsed = Duration::ZERO;
        loop {
            let mut watched = Vec::new();
            let mut unused = Vec::new();
            let mut next = None;
            self.processes.lock().retain(|id, neighbor| {
                let interval = neighbor.tick(elapsed);
                next = next.into_iter().chain(interval).min();
                match interval {
                    Some(_) => watched.push((*id, neighbor.notices_sent)),
                    None => unused.push(*id),
                }
                interval.is_some()
            });
            for id in unused {
                transport.remove_peer(PROCESS_GROUP, id);
                // A group may have started to watch the process again in the meantime.
                let again = self.processes.lock().get(&id).map(|neighbor| neighbor.peer.clone());
                again.into_iter().for_each(|peer| transport.set_peer(peer));
            }
            let leaderships = self.leaderships.load(Ordering::Relaxed) as u64;
            for (id, notices) in watched.into_iter().filter(|_| may_send()) {
                self.send(transport, id, SideMessage::ProcessHeartbeat { leaderships, notices });
            }
            elapsed = next.unwrap_or_default();
            match next {
                Some(interval) => sleep(interval).await,
                None => self.added.notified().await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_transport_memory::MemoryNetwork;

    use super::*;
    use crate::tests::{node_state, open_inbox};

    const PEER: NodeId = NodeId(2);
    const TICK: Duration = Duration::from_millis(100);

    /// Returns a process that shares `groups` groups with [`PEER`], and the inbox that they all use.
    fn sharing(groups: u64) -> (Neighbors, Arc<Inbox>) {
        let neighbors = Neighbors::new(NodeId(1), Incarnation(1), "test".to_owned());
        let inbox = Arc::new(open_inbox());
        let transport = MemoryNetwork::new().transport();
        let timing = Timing::of(&Config::new(NodeId(1), 0));
        for group in (1..=groups).map(GroupId) {
            let peer = Peer { group, id: PEER, incarnation: Incarnation(2), addresses: vec![Address::memory(2)] };
            neighbors.watch(&transport, peer, &inbox, timing);
        }
        (neighbors, inbox)
    }

    fn hear(neighbors: &Neighbors, body: Body) {
        neighbors
            .hear(&[Frame { group: GroupId(1), message: Message { from: PEER, to: NodeId(1), term: Term(1), body } }]);
    }

    fn tick(neighbors: &Neighbors, times: usize) {
        (0..times).for_each(|_| assert_eq!(neighbors.processes.lock().get_mut(&PEER).unwrap().tick(TICK), Some(TICK)));
    }

    /// Returns how many groups were told that the process is down, and how many that it is back.
    fn told(inbox: &Inbox) -> (usize, usize) {
        let mut items = Vec::new();
        inbox.take(&mut items);
        let down = items.iter().filter(|item| matches!(item, Item::PeerProcess { is_down: true, .. })).count();
        (down, items.len() - down)
    }

    #[tokio::test]
    async fn c17_silence_is_reported_at_once_and_the_return_gradually() {
        let (neighbors, inbox) = sharing(50);
        tick(&neighbors, 10);
        hear(&neighbors, Body::TimeoutNow);
        tick(&neighbors, 10);
        assert_eq!(told(&inbox), (0, 0));
        tick(&neighbors, 5);
        assert_eq!((told(&inbox), neighbors.is_down(PEER)), ((50, 0), true));
        hear(&neighbors, Body::TimeoutNow);
        tick(&neighbors, 1);
        assert_eq!((told(&inbox), neighbors.is_down(PEER)), ((0, ANNOUNCED_PER_TICK), false));
        tick(&neighbors, 2);
        assert_eq!(told(&inbox), (0, 50 - ANNOUNCED_PER_TICK));
    }

    #[tokio::test]
    async fn c17_a_lost_notice_of_a_stopped_group_wakes_all_groups() {
        for has_carrier in [false, true] {
            let (neighbors, inbox) = sharing(3);
            let receive = |message: SideMessage| {
                let body = message.to_body_for(has_carrier).unwrap();
                neighbors.receive(&Message { from: PEER, to: NodeId(1), term: Term(1), body });
            };
            let heartbeat = |notices| receive(SideMessage::ProcessHeartbeat { leaderships: 0, notices });
            heartbeat(4);
            receive(SideMessage::GroupStopped(GroupId(1)));
            [4, 5, 0].into_iter().for_each(heartbeat);
            assert_eq!(told(&inbox), (1, 0), "neither a late count nor a restart is a loss");
            [1, 1].into_iter().for_each(heartbeat);
            assert_eq!(told(&inbox), (3, 0));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn c37_only_recent_bulk_data_shows_that_a_link_works() {
        let (neighbors, _) = sharing(1);
        let command = |len| Body::Propose { nonce: 0, sequence: 1, commands: vec![vec![0; len].into()] };
        hear(&neighbors, command(1000));
        assert!(!neighbors.receives_bulk_from(PEER));
        (0..16).for_each(|_| hear(&neighbors, command(1000)));
        hear(&neighbors, Body::TimeoutNow);
        assert!(neighbors.receives_bulk_from(PEER));
        tokio::time::advance(BULK_GAP_MAX).await;
        assert!(!neighbors.receives_bulk_from(PEER));
    }

    #[tokio::test]
    async fn c17_a_new_boot_nonce_counts_as_a_failure() {
        let (neighbors, inbox) = sharing(3);
        for (boot_nonce, expected) in [(7, 0), (7, 0), (8, 3)] {
            neighbors.admit_boot(PEER, boot_nonce, &[Address::memory(2)]).unwrap();
            assert_eq!(told(&inbox), (expected, 0));
        }
    }

    #[tokio::test]
    async fn c01_strangers_and_copies_cannot_send_process_heartbeats() {
        let (neighbors, inbox) = sharing(1);
        let hello = |node| node_state(PROCESS_GROUP.0, node, None).hello();
        assert_eq!((neighbors.admit(&hello(2)), neighbors.admit(&hello(3))), (Ok(()), Err(Refusal::NoGroup)));
        assert!(neighbors.admit(&GroupHello { incarnation: Incarnation(9), ..hello(2) }).is_err());
        neighbors.admit_boot(PEER, 7, &[Address::memory(2)]).unwrap();
        assert!(neighbors.admit_boot(PEER, 8, &[Address::memory(9)]).is_err());
        assert_eq!(told(&inbox), (0, 0));
    }
}

//! A transport's peers, and the link to each.

use std::{collections::HashMap, sync::Arc};

use parking_lot::RwLock;

use crate::{
    Address, Frame, Hello, Host, Peer, PeerStats, Sent,
    links::{Counters, Link, LinkLimits, Member},
};
use coracle_core::{GroupId, NodeId};

/// All peers that frames can be sent to.
#[derive(Debug)]
pub struct Peers {
    limits: LinkLimits,
    is_supported: fn(&Address) -> bool,
    registry: RwLock<Registry>,
    /// Read-locked while frames are passed to the host, and write-locked when a sender moves to another connection.
    delivering: RwLock<()>,
}

#[derive(Debug, Default)]
struct Registry {
    nodes: HashMap<(GroupId, NodeId), Entry>,
    /// One link per remote process, keyed by its addresses.
    links: HashMap<Vec<Address>, Arc<Link>>,
    is_closed: bool,
}

#[derive(Debug)]
struct Entry {
    member: Arc<Member>,
    /// `None` if the transport supports none of the node's addresses.
    link: Option<Arc<Link>>,
}

impl Peers {
    /// Creates an empty set of peers. `is_supported` returns whether the transport can connect to an address.
    pub fn new(limits: LinkLimits, is_supported: fn(&Address) -> bool) -> Peers {
        Peers { limits, is_supported, registry: RwLock::default(), delivering: RwLock::default() }
    }

    /// Adds or replaces a peer. If that creates a link, returns it so that the caller can start its task.
    pub fn set(&self, peer: Peer) -> Option<Arc<Link>> {
        let mut registry = self.registry.write();
        let addresses: Vec<Address> = peer.addresses.into_iter().filter(self.is_supported).collect();
        let key = (peer.group, peer.id);
        let previous = registry.nodes.get(&key);
        let unchanged = previous.is_some_and(|entry| {
            let same_link = entry.link.as_ref().map_or(addresses.is_empty(), |link| link.addresses == addresses);
            same_link && entry.member.incarnation == peer.incarnation
        });
        if unchanged || registry.is_closed {
            return None;
        }
        let counters = previous.map(|entry| entry.member.counters.clone()).unwrap_or_default();
        registry.remove(peer.group, peer.id);
        let member = Member { group: peer.group, id: peer.id, incarnation: peer.incarnation, counters };
        let member = Arc::new(member);
        let (link, new) = registry.link(addresses, self.limits);
        if let Some(link) = &link {
            link.join(member.clone());
        }
        registry.nodes.insert(key, Entry { member, link });
        new
    }

    /// Removes a peer. Closes its link if no other peer uses it.
    pub fn remove(&self, group: GroupId, id: NodeId) {
        self.registry.write().remove(group, id);
    }

    /// Triggers a connection to the peer's process without sending a frame.
    pub fn greet(&self, group: GroupId, id: NodeId) {
        let registry = self.registry.read();
        if let Some(link) = registry.nodes.get(&(group, id)).and_then(|entry| entry.link.as_ref()) {
            link.greet_member(group, id);
        }
    }

    /// Records that the process with this hello has connected to this one.
    pub(crate) fn hear(&self, theirs: &Hello) {
        let registry = self.registry.read();
        let entries = theirs.groups.iter().filter_map(|hosted| registry.nodes.get(&(hosted.group, hosted.node)));
        entries.filter_map(|entry| entry.link.as_ref()).for_each(|link| link.hear());
    }

    /// Queues a frame for the process that hosts its receiver.
    pub fn send(&self, frame: Frame) -> Sent {
        let registry = self.registry.read();
        let Some(entry) = registry.nodes.get(&(frame.group, frame.message.to)) else { return Sent::Unreachable };
        let sent = match &entry.link {
            Some(link) => link.push(frame, entry.member.clone()),
            None => Sent::Unreachable,
        };
        if sent != Sent::Queued {
            entry.member.counters.dropped();
        }
        sent
    }

    /// Returns whether a peer is connected and its process accepts a second connection. If so, the main connection
    /// stays open even if it is idle.
    pub(crate) fn allows_bypass(&self, group: GroupId, id: NodeId) -> bool {
        let registry = self.registry.read();
        let connected = registry.nodes.get(&(group, id)).filter(|entry| entry.member.counters.is_connected());
        connected.and_then(|entry| entry.link.as_ref()).is_some_and(|link| link.bypass())
    }

    /// Queues a small frame if its receiver is connected, and otherwise starts connecting. Returns the frame unless it
    /// was queued.
    pub(crate) fn send_if_connected(&self, frame: Frame) -> Option<Frame> {
        let (registry, (group, id)) = (self.registry.read(), (frame.group, frame.message.to));
        let Some(Entry { member, link: Some(link) }) = registry.nodes.get(&(group, id)) else { return Some(frame) };
        if !member.counters.is_connected() {
            link.greet_member(group, id);
            return Some(frame);
        }
        (link.push(frame.clone(), member.clone()) != Sent::Queued).then_some(frame)
    }

    /// Counts received frames by group, sender and bytes. [`Peers::deliver`] counts its frames itself.
    pub fn received(&self, frames: impl Iterator<Item = (GroupId, NodeId, usize)>) {
        let registry = self.registry.read();
        for (group, from, bytes) in frames {
            if let Some(entry) = registry.nodes.get(&(group, from)) {
                entry.member.counters.received(bytes);
            }
        }
    }

    /// Delivers a connection's frames to the host and counts them. Each frame comes with its size in bytes.
    ///
    /// Drops a frame if a newer connection has already delivered frames from the same sender, since a broken
    /// connection's task may still hold some.
    pub fn deliver(&self, connection: u64, mut frames: Vec<(Frame, usize)>, host: &dyn Host) {
        if self.is_later(connection, &frames) {
            // Wait until older connections have delivered the frames that they selected below.
            let _exclusive = self.delivering.write();
            let registry = self.registry.read();
            let senders = frames.iter().filter_map(|(frame, _)| registry.sender(frame));
            senders.for_each(|counters| counters.set_connection(connection));
        }
        let _shared = self.delivering.read();
        {
            let registry = self.registry.read();
            frames.retain(|(frame, bytes)| {
                let Some(counters) = registry.sender(frame) else { return true };
                counters.received(*bytes);
                counters.connection() == connection
            });
        }
        if !frames.is_empty() {
            host.receive(frames.into_iter().map(|(frame, _)| frame).collect());
        }
    }

    /// Returns whether any frame's sender has only used older connections so far.
    fn is_later(&self, connection: u64, frames: &[(Frame, usize)]) -> bool {
        let registry = self.registry.read();
        let mut senders = frames.iter().filter_map(|(frame, _)| registry.sender(frame));
        senders.any(|counters| counters.connection() < connection)
    }

    /// Returns a peer's counters.
    pub fn stats(&self, group: GroupId, id: NodeId) -> PeerStats {
        let registry = self.registry.read();
        registry.nodes.get(&(group, id)).map(|entry| entry.member.counters.stats()).unwrap_or_default()
    }

    /// Marks all peers unreachable and rejects new ones. Link tasks still flush their queued frames.
    pub fn close(&self) {
        let mut registry = self.registry.write();
        registry.is_closed = true;
        registry.links.clear();
        registry.nodes.values_mut().for_each(|entry| entry.link = None);
    }
}

impl Registry {
    fn sender(&self, frame: &Frame) -> Option<&Counters> {
        self.nodes.get(&(frame.group, frame.message.from)).map(|entry| &*entry.member.counters)
    }

    /// Returns the link to the process at `addresses`. The second value is the same link if it was just created.
    fn link(&mut self, addresses: Vec<Address>, limits: LinkLimits) -> (Option<Arc<Link>>, Option<Arc<Link>>) {
        if addresses.is_empty() {
            return (None, None);
        }
        if let Some(link) = self.links.get(&addresses) {
            return (Some(link.clone()), None);
        }
        let link = Arc::new(Link::new(addresses.clone(), limits));
        self.links.insert(addresses, link.clone());
        (Some(link.clone()), Some(link))
    }

    fn remove(&mut self, group: GroupId, id: NodeId) {
        let Some(Entry { link: Some(link), .. }) = self.nodes.remove(&(group, id)) else { return };
        if link.leave_member(group, id) {
            link.close();
            self.links.remove(&link.addresses);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coracle_core::{Body, Incarnation, Message, Term};
    use parking_lot::Mutex;

    use super::*;
    use crate::{GroupHello, PROTOCOL_VERSION, Refusal};
    use crate::{RefusalScope, RemoteProcess};

    /// Records each received frame's term.
    #[derive(Default)]
    struct RecordingHost(Mutex<Vec<u64>>);

    impl Host for RecordingHost {
        fn hello(&self) -> Hello {
            Hello { version: PROTOCOL_VERSION, features: 0, boot_nonce: 0, groups: Vec::new() }
        }

        fn replica(&self, _: GroupId) -> Option<(NodeId, u64)> {
            None
        }

        fn admit(&self, _: &GroupHello, _: &RemoteProcess) -> Result<(), Refusal> {
            Ok(())
        }

        fn receive(&self, frames: Vec<Frame>) {
            self.0.lock().extend(frames.iter().map(|frame| frame.message.term.0));
        }

        fn unreachable(&self, _: GroupId, _: NodeId) {}

        fn advertised(&self) -> Vec<Address> {
            Vec::new()
        }

        fn addresses(&self, _: GroupId, _: NodeId) -> Vec<Address> {
            Vec::new()
        }

        fn refused(&self, _: GroupId, _: NodeId, _: &Refusal, _: RefusalScope) {}

        fn answer(&self, question: Bytes) -> Bytes {
            question
        }
    }

    #[test]
    fn frames_of_a_broken_connection_never_follow_those_of_the_next_one() {
        let limits = LinkLimits { queue_bytes_max: 1000, queue_frames_max: 10, frame_bytes_max: 1000 };
        let peers = Peers::new(limits, |_| true);
        for id in [NodeId(2), NodeId(3)] {
            peers.set(Peer { group: GroupId(1), id, incarnation: Incarnation(2), addresses: Vec::new() });
        }
        let host = RecordingHost::default();
        let deliver = |connection, frames: &[(u64, u64)]| {
            let frame = |&(from, term)| {
                let body = Body::Propose { nonce: 0, sequence: 0, commands: Vec::new() };
                let message = Message { from: NodeId(from), to: NodeId(1), term: Term(term), body };
                (Frame { group: GroupId(1), message }, 1)
            };
            peers.deliver(connection, frames.iter().map(frame).collect(), &host);
        };
        deliver(7, &[(2, 1), (3, 2)]);
        deliver(8, &[(2, 3)]);
        // Node 3 still uses the earlier connection. Node 4 is not a peer, so its frame is passed on without being
        // counted.
        deliver(7, &[(2, 4), (3, 5), (4, 6)]);
        deliver(8, &[(2, 7)]);
        assert_eq!(*host.0.lock(), [1, 2, 3, 5, 6, 7]);
        assert_eq!(peers.stats(GroupId(1), NodeId(2)).frames_received, 4);
    }
}

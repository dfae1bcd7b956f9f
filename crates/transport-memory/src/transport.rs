//! One process's transport.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_core::{GroupId, NodeId};
use coracle_transport::{
    Address, Frame, Host, Hosted, Introduction, Peer, PeerStats, RefusalScope, Route, Sent, Transport, TransportError,
    check_introduction, check_message,
};
use parking_lot::Mutex;

use crate::network::{Listener, MemoryNetwork};

/// Maximum question or answer size, as specified by the trait.
const QUESTION_BYTES_MAX: usize = 1024 * 1024;

/// A transport on a [`MemoryNetwork`]. Dropping it shuts it down.
pub struct MemoryTransport {
    shared: Arc<Shared>,
}

pub(crate) struct Shared {
    network: MemoryNetwork,
    closed: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    own: Option<(u64, Arc<dyn Host>)>,
    peers: BTreeMap<(GroupId, NodeId), Entry>,
}

struct Entry {
    peer: Peer,
    stats: PeerStats,
    /// The cached connection to the peer, and the network's change count when it was last validated. It stays valid
    /// until that count changes.
    route: Option<(u64, Arc<Connection>)>,
    /// Whether the loss was reported to the host since the last frame reached the peer.
    is_reported: bool,
}

/// Two replicas in a group that have admitted each other. A handshake needs no I/O here, so each group has its own.
struct Connection {
    address: u64,
    listener: Listener,
    /// The sending host.
    host: Arc<dyn Host>,
    /// Each replica's node and generation at the time of the handshake.
    ours: (NodeId, u64),
    theirs: (NodeId, u64),
    /// Term of the last frame.
    term: AtomicU64,
}

impl Connection {
    /// Performs the handshake for a peer's group. Returns `None` if one side refuses the other.
    fn open(host: &Arc<dyn Host>, address: u64, listener: Listener, peer: &Peer) -> Option<Arc<Connection>> {
        let near = host.as_ref();
        let far = listener.host.as_ref();
        let group = peer.group;
        // Read before the hellos, so that a restart in between is noticed with the next frame.
        let ours = near.replica(group);
        let theirs = far.replica(group);
        let introduce =
            |host: &dyn Host| Introduction { hello: host.hello_for(&[group]), addresses: host.advertised() };
        let admitted = check_introduction(far, &introduce(near));
        admitted.inspect_err(|refusal| near.refused(group, peer.id, refusal, RefusalScope::Group)).ok()?;
        let answer = introduce(far);
        check_introduction(near, &answer).ok()?;
        Hosted::of(&answer.hello).expect(group, peer.id, peer.incarnation).ok()?;
        let host = host.clone();
        let term = AtomicU64::new(0);
        Some(Arc::new(Connection { address, listener, host, ours: ours?, theirs: theirs?, term }))
    }

    /// Returns whether both replicas are unchanged since the handshake. A stopped replica may still send its last
    /// frames.
    fn is_current(&self, group: GroupId) -> bool {
        self.listener.host.replica(group) == Some(self.theirs)
            && self.host.replica(group).is_none_or(|ours| ours == self.ours)
    }

    /// Passes a frame to the receiving host if its checks allow it. This transport holds no lock during the call.
    fn deliver(&self, frame: Frame) -> Option<()> {
        let message = &frame.message;
        check_message(message).ok().filter(|()| message.from == self.ours.0)?;
        if self.term.fetch_max(message.term.0, Ordering::Relaxed) > message.term.0 {
            return None;
        }
        if let Some(receiver) = self.listener.shared.upgrade() {
            receiver.count((frame.group, message.from), |stats| stats.frames_received += 1);
        }
        self.listener.host.receive_one(frame);
        Some(())
    }
}

impl MemoryTransport {
    pub(crate) fn new(network: MemoryNetwork) -> MemoryTransport {
        let shared = Shared { network, closed: AtomicBool::new(false), state: Mutex::default() };
        MemoryTransport { shared: Arc::new(shared) }
    }
}

impl Drop for MemoryTransport {
    fn drop(&mut self) {
        self.shared.close();
    }
}

#[async_trait]
impl Transport for MemoryTransport {
    async fn listen(&self, bind: &Address, host: Arc<dyn Host>) -> Result<Address, TransportError> {
        if self.shared.closed.load(Ordering::Acquire) {
            return Err(TransportError::Closed);
        }
        let id = memory_id(bind).ok_or_else(|| unsupported(bind))?;
        let mut state = self.shared.state.lock();
        if state.own.is_some() {
            let source = std::io::Error::other("this transport is already listening");
            return Err(TransportError::Listen { address: bind.to_string(), source });
        }
        let id = self.shared.network.bind(id, host.clone(), &self.shared)?;
        state.own = Some((id, host));
        Ok(Address::memory(id))
    }

    fn set_peer(&self, peer: Peer) {
        let mut state = self.shared.state.lock();
        let entry = state.peers.remove(&(peer.group, peer.id));
        let stats = entry.as_ref().map(|entry| entry.stats).unwrap_or_default();
        let route = entry.filter(|entry| entry.peer == peer).and_then(|entry| entry.route);
        state.peers.insert((peer.group, peer.id), Entry { peer, stats, route, is_reported: false });
    }

    fn remove_peer(&self, group: GroupId, id: NodeId) {
        self.shared.state.lock().peers.remove(&(group, id));
    }

    fn greet(&self, group: GroupId, id: NodeId) {
        // The handshake reports a refusal to the host.
        let _ = self.shared.connect((group, id));
    }

    fn send(&self, frame: Frame) -> Sent {
        self.shared.send(frame)
    }

    async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, TransportError> {
        if self.shared.closed.load(Ordering::Acquire) {
            return Err(TransportError::Closed);
        }
        let id = memory_id(address).ok_or_else(|| unsupported(address))?;
        let unanswered = |reason: String| TransportError::Unanswered { address: address.to_string(), reason };
        check_size("question", &question).map_err(unanswered)?;
        let own = self.shared.state.lock().own.as_ref().map(|(own, _)| *own);
        let listener = self
            .shared
            .network
            .reach(own, id)
            .ok_or_else(|| unanswered("no transport is reachable at this address".to_owned()))?;
        let answer = listener.host.answer(question);
        check_size("answer", &answer).map_err(unanswered)?;
        Ok(answer)
    }

    fn stats(&self, group: GroupId, peer: NodeId) -> PeerStats {
        let state = self.shared.state.lock();
        let Some(entry) = state.peers.get(&(group, peer)) else { return PeerStats::default() };
        PeerStats { is_connected: entry.route.is_some(), ..entry.stats }
    }

    async fn shutdown(&self) {
        self.shared.close();
    }
}

impl Shared {
    fn send(&self, frame: Frame) -> Sent {
        let key = (frame.group, frame.message.to);
        if self.closed.load(Ordering::Acquire) {
            return Sent::Unreachable;
        }
        match self.connect(key).and_then(|connection| connection.deliver(frame)) {
            Some(()) => {
                if let Some(entry) = self.state.lock().peers.get_mut(&key) {
                    entry.stats.frames_sent += 1;
                    entry.is_reported = false;
                }
                Sent::Queued
            }
            None => {
                self.count(key, |stats| stats.frames_dropped += 1);
                self.report_lost(key);
                Sent::Unreachable
            }
        }
    }

    /// Returns a connection to the first address that hosts the receiver's expected incarnation.
    fn connect(&self, key: (GroupId, NodeId)) -> Option<Arc<Connection>> {
        let changes = self.network.changes();
        let route = self.state.lock().peers.get(&key)?.route.clone();
        let existing = match route.filter(|(_, connection)| connection.is_current(key.0)) {
            Some((found_at, connection)) if found_at == changes => return Some(connection),
            route => route.map(|(_, connection)| connection),
        };
        let ((own, host), peer) = {
            let state = self.state.lock();
            (state.own.clone()?, state.peers.get(&key)?.peer.clone())
        };
        let connection = peer.addresses.iter().filter_map(memory_id).find_map(|address| {
            let listener = self.network.reach(Some(own), address)?;
            let existing = existing.clone().filter(|existing| existing.listener.generation == listener.generation);
            existing.or_else(|| Connection::open(&host, address, listener, &peer))
        })?;
        let mut state = self.state.lock();
        // Another thread may have closed the transport, or changed the peer's addresses.
        if state.own.is_some()
            && let Some(entry) = state.peers.get_mut(&key).filter(|entry| entry.peer == peer)
        {
            entry.route = Some((changes, connection.clone()));
        }
        Some(connection)
    }

    /// Closes the connections that were cut or whose listener has changed, and reports the peers to the host.
    pub(crate) fn drop_broken(&self) {
        let (own, connections) = {
            let state = self.state.lock();
            let routes = state.peers.iter().filter_map(|(key, entry)| Some((*key, entry.route.clone()?.1)));
            (state.own.as_ref().map(|(own, _)| *own), routes.collect::<Vec<_>>())
        };
        for (key, connection) in connections {
            let there = self.network.reach(own, connection.address);
            if there.is_none_or(|there| there.generation != connection.listener.generation) {
                self.report_lost(key);
            }
        }
    }

    /// Marks a peer as unreachable, and reports it to the host once per outage.
    fn report_lost(&self, key: (GroupId, NodeId)) {
        let host = {
            let mut state = self.state.lock();
            let Some(entry) = state.peers.get_mut(&key) else { return };
            let was_connected = entry.route.take().is_some();
            let is_news = !std::mem::replace(&mut entry.is_reported, true) || was_connected;
            state.own.as_ref().filter(|_| is_news).map(|(_, host)| host.clone())
        };
        if let Some(host) = host {
            host.unreachable(key.0, key.1);
        }
    }

    fn close(&self) {
        self.closed.store(true, Ordering::Release);
        let own = {
            let mut state = self.state.lock();
            // Connections hold references to other processes' hosts.
            state.peers.values_mut().for_each(|entry| entry.route = None);
            state.own.take()
        };
        if let Some((id, _)) = own {
            self.network.unbind(id);
        }
    }

    fn count(&self, key: (GroupId, NodeId), add: impl FnOnce(&mut PeerStats)) {
        if let Some(entry) = self.state.lock().peers.get_mut(&key) {
            add(&mut entry.stats);
        }
    }
}

fn check_size(what: &str, bytes: &Bytes) -> Result<(), String> {
    if bytes.len() > QUESTION_BYTES_MAX {
        return Err(format!("the {what} is too large: {} bytes, maximum {QUESTION_BYTES_MAX}", bytes.len()));
    }
    Ok(())
}

fn memory_id(address: &Address) -> Option<u64> {
    match address.route() {
        Route::Memory { id } => Some(*id),
        _ => None,
    }
}

fn unsupported(address: &Address) -> TransportError {
    TransportError::Unsupported { address: address.to_string(), transport: "memory" }
}

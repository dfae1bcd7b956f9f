//! The transport of one process.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_core::{GroupId, NodeId};
use coracle_transport::{
    Address, Frame, FrameError, Host, Hosted, Inbound, Peer, PeerStats, Route, Sent, Transport, TransportError,
};
use parking_lot::{Mutex, MutexGuard};

use crate::network::{Listener, MemoryNetwork};

/// Maximum bytes of a question, and of an answer, according to the trait.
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
    /// Connections to other processes, by their addresses.
    connections: BTreeMap<u64, Arc<Connection>>,
}

struct Entry {
    peer: Peer,
    stats: PeerStats,
    /// Address of the process that received the last frame.
    connected: Option<u64>,
    /// Connection for the next frame, and the network's number of changes when it was found. It is valid as long as
    /// that number stays the same.
    route: Option<(u64, Arc<Connection>)>,
    /// Whether the loss was reported to the host since the last frame reached the peer.
    is_reported: bool,
}

struct Connection {
    listener: Listener,
    theirs: Hosted,
    inbound: Mutex<Inbound>,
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
        let mut state = self.shared.state();
        if state.own.is_some() {
            let source = std::io::Error::other("this transport is already listening");
            return Err(TransportError::Listen { address: bind.to_string(), source });
        }
        let id = self.shared.network.bind(id, host.clone(), &self.shared)?;
        state.own = Some((id, host));
        Ok(Address::memory(id))
    }

    fn set_peer(&self, peer: Peer) {
        let mut state = self.shared.state();
        let entry = state.peers.remove(&(peer.group, peer.id));
        let stats = entry.as_ref().map(|entry| entry.stats).unwrap_or_default();
        let connected = entry.filter(|entry| entry.peer == peer).and_then(|entry| entry.connected);
        state.peers.insert((peer.group, peer.id), Entry { peer, stats, connected, route: None, is_reported: false });
    }

    fn remove_peer(&self, group: GroupId, id: NodeId) {
        self.shared.state().peers.remove(&(group, id));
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
        let own = self.shared.state().own.as_ref().map(|(own, _)| *own);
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
        let state = self.shared.state();
        let Some(entry) = state.peers.get(&(group, peer)) else { return PeerStats::default() };
        let is_connected = entry.connected.is_some_and(|address| state.connections.contains_key(&address));
        PeerStats { is_connected, ..entry.stats }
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
        match self.connect(key).and_then(|connection| self.deliver(frame, &connection)) {
            Some(()) => {
                if let Some(entry) = self.state().peers.get_mut(&key) {
                    entry.stats.frames_sent += 1;
                    entry.is_reported = false;
                }
                Sent::Queued
            }
            None => {
                self.count(key, |stats| stats.frames_dropped += 1);
                self.report_lost(|entry| (entry.peer.group, entry.peer.id) == key && !entry.is_reported);
                Sent::Unreachable
            }
        }
    }

    /// Returns a connection to the first address that has the expected incarnation of the receiver.
    fn connect(&self, key: (GroupId, NodeId)) -> Option<Arc<Connection>> {
        let changes = self.network.changes();
        let (own, host, peer) = {
            let state = self.state();
            let entry = state.peers.get(&key)?;
            if let Some((found_at, connection)) = &entry.route
                && *found_at == changes
            {
                return Some(connection.clone());
            }
            let (own, host) = state.own.clone()?;
            (own, host, entry.peer.clone())
        };
        peer.addresses.iter().filter_map(memory_id).find_map(|address| {
            let listener = self.network.reach(Some(own), address)?;
            let existing = self.state().connections.get(&address).cloned();
            let connection = existing
                .filter(|entry| entry.listener.generation == listener.generation)
                .filter(|entry| entry.theirs.expect(peer.group, peer.id, peer.incarnation).is_ok())
                .or_else(|| shake_hands(host.as_ref(), listener, &peer))
                .filter(|new| new.theirs.expect(peer.group, peer.id, peer.incarnation).is_ok())?;
            let mut state = self.state();
            state.connections.insert(address, connection.clone());
            if let Some(entry) = state.peers.get_mut(&key) {
                entry.connected = Some(address);
                // Another thread may have changed the peer's addresses.
                entry.route = (entry.peer == peer).then(|| (changes, connection.clone()));
            }
            Some(connection)
        })
    }

    /// Passes a frame to the receiving host if its checks allow it. This transport holds no lock during the call.
    fn deliver(&self, frame: Frame, connection: &Connection) -> Option<()> {
        {
            let mut inbound = connection.inbound.lock();
            let mut checked = inbound.check(&frame);
            if matches!(checked, Err(FrameError::Sender { .. })) {
                // The group was opened after the handshake, and is announced before its first frame.
                let own = self.state().own.clone().map(|(_, host)| host)?;
                inbound.announce(&own.hello()).ok()?;
                checked = inbound.check(&frame);
            }
            checked.ok()?;
        }
        let (group, from) = (frame.group, frame.message.from);
        if let Some(receiver) = connection.listener.shared.upgrade() {
            receiver.count((group, from), |stats| stats.frames_received += 1);
        }
        connection.listener.host.receive_one(frame);
        Some(())
    }

    /// Closes the connections that were cut or whose listener has changed, and reports the peers to the host.
    pub(crate) fn drop_broken(&self) {
        let (own, connections) = {
            let state = self.state();
            let own = state.own.as_ref().map(|(own, _)| *own);
            let generations = state.connections.iter().map(|(id, entry)| (*id, entry.listener.generation));
            (own, generations.collect::<Vec<_>>())
        };
        for (address, generation) in connections {
            let is_there = self.network.reach(own, address).is_some_and(|there| there.generation == generation);
            if !is_there {
                self.state().connections.remove(&address);
                self.report_lost(|entry| entry.connected == Some(address));
            }
        }
    }

    /// Marks peers as unreachable, and reports them to the host.
    fn report_lost(&self, which: impl Fn(&Entry) -> bool) {
        let (host, lost) = {
            let mut state = self.state();
            let lost = state.peers.values_mut().filter(|entry| which(entry));
            let lost: Vec<(GroupId, NodeId)> = lost
                .map(|entry| {
                    (entry.connected, entry.route) = (None, None);
                    entry.is_reported = true;
                    (entry.peer.group, entry.peer.id)
                })
                .collect();
            (state.own.clone().map(|(_, host)| host), lost)
        };
        if let Some(host) = host {
            lost.into_iter().for_each(|(group, id)| host.unreachable(group, id));
        }
    }

    fn close(&self) {
        self.closed.store(true, Ordering::Release);
        let own = {
            let mut state = self.state();
            // Connections refer to the hosts of other processes.
            state.connections.clear();
            state.peers.values_mut().for_each(|entry| entry.route = None);
            state.own.take()
        };
        if let Some((id, _)) = own {
            self.network.unbind(id);
        }
    }

    fn count(&self, key: (GroupId, NodeId), add: impl FnOnce(&mut PeerStats)) {
        if let Some(entry) = self.state().peers.get_mut(&key) {
            add(&mut entry.stats);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Does the handshake with a listener. Returns `None` if one side refuses the other.
fn shake_hands(host: &dyn Host, listener: Listener, peer: &Peer) -> Option<Arc<Connection>> {
    let inbound = Inbound::introduce(host, &listener.host, peer).ok()?;
    let their_hello = listener.host.hello();
    let theirs = Hosted::of(&their_hello);
    Some(Arc::new(Connection { listener, theirs, inbound: Mutex::new(inbound) }))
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

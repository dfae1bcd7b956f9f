//! A transport for a node with addresses in several networks.

mod fallback;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_core::{GroupId, NodeId};
use coracle_transport::{Address, Frame, Host, Network, Peer, PeerStats, Sent, Transport, TransportError, network};

use self::fallback::{Candidate, Routes, Watching};

/// Combines one transport for each bound address. Frames to a peer go through one transport at a time, in the order of
/// the peer's addresses. Frames from the peer may arrive through any transport.
pub(crate) struct MultiTransport {
    parts: Vec<Part>,
    routes: Arc<Routes>,
}

struct Part {
    /// `None` for the application's own transport.
    network: Option<Network>,
    transport: Arc<dyn Transport>,
    is_listening: AtomicBool,
}

impl MultiTransport {
    pub(crate) fn new(parts: impl IntoIterator<Item = (Option<Network>, Arc<dyn Transport>)>) -> MultiTransport {
        let part = |(network, transport)| Part { network, transport, is_listening: AtomicBool::new(false) };
        MultiTransport { parts: parts.into_iter().map(part).collect(), routes: Arc::new(Routes::new()) }
    }

    /// Returns the part that dials an address, which is the first one in its network.
    fn dialer(&self, address: &Address) -> Option<usize> {
        self.parts.iter().position(|part| part.network == network(address))
    }

    fn active(&self, group: GroupId, id: NodeId) -> Option<&dyn Transport> {
        self.routes.active((group, id)).map(|part| &*self.parts[part].transport)
    }
}

fn unsupported(address: &Address) -> TransportError {
    TransportError::Unsupported { address: address.to_string(), transport: "node's" }
}

#[async_trait]
impl Transport for MultiTransport {
    async fn listen(&self, bind: &Address, host: Arc<dyn Host>) -> Result<Address, TransportError> {
        let is_free = |part: &&Part| !part.is_listening.swap(true, Ordering::Relaxed);
        let mut supporting = self.parts.iter().filter(|part| part.network == network(bind));
        let (Some(listener), Some(part)) = (supporting.find(is_free), self.dialer(bind)) else {
            return Err(unsupported(bind));
        };
        listener.transport.listen(bind, Arc::new(Watching { host, routes: self.routes.clone(), part })).await
    }

    fn set_peer(&self, peer: Peer) {
        let mut candidates: Vec<Candidate> = Vec::new();
        for part in peer.addresses.iter().filter_map(|address| self.dialer(address)) {
            if candidates.iter().any(|candidate| candidate.part == part) {
                continue;
            }
            let mut peer = peer.clone();
            peer.addresses.retain(|address| self.dialer(address) == Some(part));
            let is_plain_text = peer.addresses.iter().all(Address::is_plain_text);
            candidates.push(Candidate { part, is_plain_text, has_tls: peer.addresses.iter().any(Address::is_tls) });
            self.parts[part].transport.set_peer(peer);
        }
        if candidates.is_empty() {
            let addresses = peer.addresses.iter().map(Address::to_string).collect::<Vec<_>>().join(", ");
            tracing::warn!(group = %peer.group, peer = %peer.id, addresses, "no transport can reach this peer");
        }
        // The peer may have had addresses in the other networks before.
        let unused = self.parts.iter().enumerate().filter(|(part, _)| candidates.iter().all(|it| it.part != *part));
        unused.for_each(|(_, part)| part.transport.remove_peer(peer.group, peer.id));
        self.routes.set((peer.group, peer.id), candidates);
    }

    fn remove_peer(&self, group: GroupId, id: NodeId) {
        self.routes.set((group, id), Vec::new());
        self.parts.iter().for_each(|part| part.transport.remove_peer(group, id));
    }

    fn greet(&self, group: GroupId, id: NodeId) {
        self.active(group, id).inspect(|transport| transport.greet(group, id));
    }

    fn send(&self, frame: Frame) -> Sent {
        self.active(frame.group, frame.message.to).map_or(Sent::Unreachable, |transport| transport.send(frame))
    }

    fn send_urgent(&self, frame: Frame) -> Sent {
        self.active(frame.group, frame.message.to).map_or(Sent::Unreachable, |transport| transport.send_urgent(frame))
    }

    async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, TransportError> {
        let part = self.dialer(address).ok_or_else(|| unsupported(address))?;
        self.parts[part].transport.ask(address, question).await
    }

    fn stats(&self, group: GroupId, peer: NodeId) -> PeerStats {
        let all = self.parts.iter().map(|part| part.transport.stats(group, peer));
        all.fold(PeerStats::default(), |sum, one| PeerStats {
            is_connected: sum.is_connected || one.is_connected,
            frames_sent: sum.frames_sent + one.frames_sent,
            frames_received: sum.frames_received + one.frames_received,
            frames_dropped: sum.frames_dropped + one.frames_dropped,
            bytes_sent: sum.bytes_sent + one.bytes_sent,
            bytes_received: sum.bytes_received + one.bytes_received,
        })
    }

    async fn shutdown(&self) {
        for part in &self.parts {
            part.transport.shutdown().await;
        }
    }
}

//! A transport for a node with addresses in several networks.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_core::{GroupId, NodeId};
use coracle_transport::{Address, Frame, Host, Network, Peer, PeerStats, Sent, Transport, TransportError, network};

/// Combines one transport for each bound address. Frames to a peer go through the first transport that supports one of
/// the peer's addresses. Frames from the peer may arrive through any transport.
pub(crate) struct MultiTransport {
    parts: Vec<Part>,
}

struct Part {
    network: Network,
    transport: Arc<dyn Transport>,
    is_listening: AtomicBool,
}

impl MultiTransport {
    pub(crate) fn new(parts: impl IntoIterator<Item = (Network, Arc<dyn Transport>)>) -> MultiTransport {
        let part = |(network, transport)| Part { network, transport, is_listening: AtomicBool::new(false) };
        MultiTransport { parts: parts.into_iter().map(part).collect() }
    }
}

fn unsupported(address: &Address) -> TransportError {
    TransportError::Unsupported { address: address.to_string(), transport: "node's" }
}

#[async_trait]
impl Transport for MultiTransport {
    async fn listen(&self, bind: &Address, host: Arc<dyn Host>) -> Result<Address, TransportError> {
        let is_free = |part: &&Part| !part.is_listening.swap(true, Ordering::Relaxed);
        let mut supporting = self.parts.iter().filter(|part| network(bind) == Some(part.network));
        let part = supporting.find(is_free).ok_or_else(|| unsupported(bind))?;
        part.transport.listen(bind, host).await
    }

    fn set_peer(&self, peer: Peer) {
        let reaches = |part: &Part| peer.addresses.iter().any(|address| network(address) == Some(part.network));
        let Some(chosen) = self.parts.iter().position(reaches) else {
            let addresses = peer.addresses.iter().map(Address::to_string).collect::<Vec<_>>().join(", ");
            tracing::warn!(group = %peer.group, peer = %peer.id, addresses, "no transport can reach this peer");
            return self.remove_peer(peer.group, peer.id);
        };
        for (at, part) in self.parts.iter().enumerate() {
            if at == chosen {
                let mut peer = peer.clone();
                peer.addresses.retain(|address| network(address) == Some(part.network));
                part.transport.set_peer(peer);
            } else {
                // The peer may have had addresses in this network before.
                part.transport.remove_peer(peer.group, peer.id);
            }
        }
    }

    fn remove_peer(&self, group: GroupId, id: NodeId) {
        self.parts.iter().for_each(|part| part.transport.remove_peer(group, id));
    }

    fn greet(&self, group: GroupId, id: NodeId) {
        // Only one transport has the peer.
        self.parts.iter().for_each(|part| part.transport.greet(group, id));
    }

    fn send(&self, frame: Frame) -> Sent {
        // Only one transport has the peer. The others return `Unreachable` at once.
        let mut attempts = self.parts.iter().map(|part| part.transport.send(frame.clone()));
        attempts.find(|sent| *sent != Sent::Unreachable).unwrap_or(Sent::Unreachable)
    }

    fn send_urgent(&self, frame: Frame) -> Sent {
        let mut attempts = self.parts.iter().map(|part| part.transport.send_urgent(frame.clone()));
        attempts.find(|sent| *sent != Sent::Unreachable).unwrap_or(Sent::Unreachable)
    }

    async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, TransportError> {
        let part = self.parts.iter().find(|part| network(address) == Some(part.network));
        part.ok_or_else(|| unsupported(address))?.transport.ask(address, question).await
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

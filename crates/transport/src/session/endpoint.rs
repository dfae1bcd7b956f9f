//! Turns an adapter into a transport.

use std::{io, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_core::{GroupId, NodeId};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{mpsc, watch},
    time::timeout,
};

use super::{Adapter, Server, SessionError, SessionOptions, outgoing, shared::Shared};
use crate::{Address, FaultCounters, Frame, Host, Peer, PeerStats, Sent, Transport, TransportError, links::Closing};

/// A transport that delegates I/O to an [`Adapter`]. Dropping it stops its tasks.
pub struct Endpoint<A> {
    adapter: Arc<A>,
    shared: Arc<Shared>,
    runtime: Handle,
    /// Stops the tasks when it becomes `true` or is dropped. The tasks hold only receivers.
    close: watch::Sender<bool>,
    state: Mutex<State>,
    /// Closed when the last task has exited.
    ended: tokio::sync::Mutex<mpsc::Receiver<()>>,
}

struct State {
    /// Cloned for each new task; `None` once the transport is closed.
    closing: Option<Closing>,
    is_listening: bool,
}

impl<A: Adapter> Endpoint<A> {
    /// Creates a transport that is not listening yet.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime, on which the transport spawns its tasks.
    pub fn new(adapter: A, options: SessionOptions) -> Endpoint<A> {
        let (close, signal) = watch::channel(false);
        let (alive, ended) = mpsc::channel(1);
        Endpoint {
            adapter: Arc::new(adapter),
            shared: Arc::new(Shared::new::<A>(options)),
            runtime: Handle::current(),
            close,
            state: Mutex::new(State { closing: Some(Closing::new(signal, alive)), is_listening: false }),
            ended: tokio::sync::Mutex::new(ended),
        }
    }

    /// Returns the counters for faults caused by remote processes.
    pub fn faults(&self) -> Arc<FaultCounters> {
        self.shared.faults.clone()
    }

    /// Marks the transport as listening, which can happen only once.
    fn begin_to_listen(&self, bind: &Address) -> Result<Closing, TransportError> {
        let mut state = self.state.lock();
        let closing = state.closing.clone().ok_or(TransportError::Closed)?;
        if std::mem::replace(&mut state.is_listening, true) {
            let source = io::Error::other("this transport is already listening");
            return Err(TransportError::Listen { address: bind.to_string(), source });
        }
        Ok(closing)
    }
}

/// Implements [`Transport`] for a type with an [`Endpoint`] in its field `endpoint`.
#[macro_export]
macro_rules! forward_to_endpoint {
    ($transport:ty $(where $parameter:ident: $bound:path)?) => { const _: () = {
        use ::{bytes::Bytes, coracle_core::{GroupId, NodeId}, std::sync::Arc};
        use $crate::{Address, Frame, Host, Peer, PeerStats, Sent, Transport, TransportError};

        #[::async_trait::async_trait]
        impl$(<$parameter: $bound>)? Transport for $transport {
            async fn listen(&self, bind: &Address, host: Arc<dyn Host>) -> Result<Address, TransportError> {
                self.endpoint.listen(bind, host).await
            }

            fn set_peer(&self, peer: Peer) {
                self.endpoint.set_peer(peer);
            }

            fn remove_peer(&self, group: GroupId, id: NodeId) {
                self.endpoint.remove_peer(group, id);
            }

            fn greet(&self, group: GroupId, id: NodeId) {
                self.endpoint.greet(group, id);
            }

            fn send(&self, frame: Frame) -> Sent {
                self.endpoint.send(frame)
            }

            fn send_urgent(&self, frame: Frame) -> Sent {
                self.endpoint.send_urgent(frame)
            }

            async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, TransportError> {
                self.endpoint.ask(address, question).await
            }

            fn stats(&self, group: GroupId, peer: NodeId) -> PeerStats {
                self.endpoint.stats(group, peer)
            }

            async fn shutdown(&self) {
                self.endpoint.shutdown().await;
            }
        }
    }; };
}

fn check_support<A: Adapter>(address: &Address) -> Result<(), TransportError> {
    if A::supports(address) {
        return Ok(());
    }
    Err(TransportError::Unsupported { address: address.to_string(), transport: A::NAME })
}

#[async_trait]
impl<A: Adapter> Transport for Endpoint<A> {
    async fn listen(&self, bind: &Address, host: Arc<dyn Host>) -> Result<Address, TransportError> {
        check_support::<A>(bind)?;
        let closing = self.begin_to_listen(bind)?;
        let bound = self.adapter.bind(bind).await;
        if bound.is_err() {
            // The caller may try another address.
            self.state.lock().is_listening = false;
        }
        let (listener, address) = bound.map_err(|error| {
            let address = bind.to_string();
            match error {
                SessionError::NoCertificates(reason) => TransportError::Tls { address, reason: reason.to_owned() },
                SessionError::Io(source) => TransportError::Listen { address, source },
                other => TransportError::Listen { address, source: io::Error::other(other) },
            }
        })?;
        // Cannot fail: `is_listening` allows one call.
        let _ = self.shared.host.set(host.clone());
        let server = Server { shared: self.shared.clone(), host, closing };
        self.runtime.spawn(self.adapter.clone().serve(listener, server));
        Ok(address)
    }

    fn set_peer(&self, peer: Peer) {
        if !peer.addresses.iter().any(A::supports) {
            let Peer { group, id, addresses, .. } = &peer;
            let addresses = Vec::from_iter(addresses.iter().map(Address::to_string)).join(", ");
            tracing::warn!(%group, %id, addresses, "the {} transport supports none of this peer's addresses", A::NAME);
        }
        for (line, peers) in self.shared.lines() {
            let new = peers.set(peer.clone());
            if let (Some(link), Some(closing)) = (new, self.state.lock().closing.clone()) {
                self.runtime.spawn(outgoing::run(self.adapter.clone(), self.shared.clone(), link, line, closing));
            }
        }
    }

    fn remove_peer(&self, group: GroupId, id: NodeId) {
        self.shared.lines().for_each(|(_, peers)| peers.remove(group, id));
    }

    fn greet(&self, group: GroupId, id: NodeId) {
        self.shared.peers.greet(group, id);
    }

    fn send(&self, frame: Frame) -> Sent {
        if self.shared.host.get().is_none() {
            return Sent::Unreachable;
        }
        self.shared.peers.send(frame)
    }

    fn send_urgent(&self, frame: Frame) -> Sent {
        let urgent = self.shared.urgent.as_ref();
        match urgent.filter(|_| self.shared.peers.allows_bypass(frame.group, frame.message.to)) {
            Some(urgent) => urgent.send_if_connected(frame).map_or(Sent::Queued, |frame| self.send(frame)),
            None => self.send(frame),
        }
    }

    async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, TransportError> {
        // Takes no `Closing`: the question has its own timeout, and must not delay a shutdown.
        if self.state.lock().closing.is_none() {
            return Err(TransportError::Closed);
        }
        check_support::<A>(address)?;
        self.adapter.ask(address, question).await.map_err(|error| {
            let address = address.to_string();
            let reason = error.to_string();
            TransportError::Unanswered { address, reason }
        })
    }

    fn stats(&self, group: GroupId, peer: NodeId) -> PeerStats {
        let main = self.shared.peers.stats(group, peer);
        let urgent = self.shared.urgent.as_ref().map(|urgent| urgent.stats(group, peer)).unwrap_or_default();
        PeerStats {
            is_connected: main.is_connected,
            frames_sent: main.frames_sent + urgent.frames_sent,
            frames_received: main.frames_received + urgent.frames_received,
            frames_dropped: main.frames_dropped + urgent.frames_dropped,
            bytes_sent: main.bytes_sent + urgent.bytes_sent,
            bytes_received: main.bytes_received + urgent.bytes_received,
        }
    }

    async fn shutdown(&self) {
        self.shared.lines().for_each(|(_, peers)| peers.close());
        drop(self.state.lock().closing.take());
        self.close.send_replace(true);
        // Twice the timeout: once for the current write, and once for the frames that are queued behind it.
        let limit = self.shared.options.shutdown_timeout * 2;
        let mut ended = self.ended.lock().await;
        if timeout(limit, ended.recv()).await.is_err() {
            tracing::warn!("timed out waiting for connections to close");
        }
    }
}

//! The encoding of side messages follows what each peer announces (C26).

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use coracle_core::{GroupId, NodeId, SideMessage};
use coracle_node::{DiskReserve, Group, RequestError, StartOptions};
use coracle_storage::InMemory;
use coracle_transport::{
    Address, Frame, GroupHello, Hello, Host, Peer, PeerStats, Refusal, RefusalScope, RemoteProcess, Sent, Transport,
    TransportError,
};
use coracle_transport_memory::{MemoryNetwork, MemoryTransport};
use coracle_wait::until;
use parking_lot::Mutex;

use crate::common::{Count, DEADLINE, DiskStore, options};

/// For each side message received, whether it came in the carrier.
type Received = Arc<Mutex<Vec<bool>>>;

/// A transport or host that records side messages, and can behave like a version without the carrier.
struct Tap<T> {
    inner: T,
    has_carrier: bool,
    received: Received,
}

impl Host for Tap<Arc<dyn Host>> {
    fn hello(&self) -> Hello {
        let hello = self.inner.hello();
        if self.has_carrier { hello } else { Hello { features: u64::from(hello.format_max()), ..hello } }
    }

    fn admit(&self, theirs: &GroupHello, process: &RemoteProcess) -> Result<(), Refusal> {
        let mut process = process.clone();
        process.features.has_carrier &= self.has_carrier;
        self.inner.admit(theirs, &process)
    }

    fn receive(&self, frames: Vec<Frame>) {
        let is_carrier = |frame: &Frame| {
            let body = &frame.message.body;
            Some(SideMessage::from_body(body)?.to_body_for(true).as_ref() == Some(body))
        };
        self.received.lock().extend(frames.iter().filter_map(is_carrier));
        self.inner.receive(frames);
    }

    fn replica(&self, group: GroupId) -> Option<(NodeId, u64)> {
        self.inner.replica(group)
    }

    fn unreachable(&self, group: GroupId, peer: NodeId) {
        self.inner.unreachable(group, peer);
    }

    fn advertised(&self) -> Vec<Address> {
        self.inner.advertised()
    }

    fn addresses(&self, group: GroupId, node: NodeId) -> Vec<Address> {
        self.inner.addresses(group, node)
    }

    fn refused(&self, group: GroupId, peer: NodeId, refusal: &Refusal, scope: RefusalScope) {
        self.inner.refused(group, peer, refusal, scope);
    }

    fn answer(&self, question: Bytes) -> Bytes {
        self.inner.answer(question)
    }
}

#[async_trait]
impl Transport for Tap<MemoryTransport> {
    async fn listen(&self, bind: &Address, inner: Arc<dyn Host>) -> Result<Address, TransportError> {
        let host = Tap { inner, has_carrier: self.has_carrier, received: self.received.clone() };
        self.inner.listen(bind, Arc::new(host)).await
    }

    fn set_peer(&self, peer: Peer) {
        self.inner.set_peer(peer);
    }

    fn remove_peer(&self, group: GroupId, id: NodeId) {
        self.inner.remove_peer(group, id);
    }

    fn send(&self, frame: Frame) -> Sent {
        self.inner.send(frame)
    }

    async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, TransportError> {
        self.inner.ask(address, question).await
    }

    fn stats(&self, group: GroupId, peer: NodeId) -> PeerStats {
        self.inner.stats(group, peer)
    }

    async fn shutdown(&self) {
        self.inner.shutdown().await;
    }
}

/// Starts one of two nodes whose disks are down to their reserve.
async fn start(network: &MemoryNetwork, at: u64, has_carrier: bool, received: &Received) -> Group {
    let transport = Arc::new(Tap { inner: network.transport(), has_carrier, received: received.clone() });
    let mut start = StartOptions::default();
    start.disk_reserve = Some(DiskReserve::new(None, |_| coracle_storage::Growth::Any));
    let store = Arc::new(DiskStore { has_volume: true, ..DiskStore::new() });
    let machine = Box::new(InMemory::new(Count::default()));
    Group::start(options(at, 2), start, store, transport, machine).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn c26_disk_reports_take_the_carrier_only_if_the_leader_announces_it() {
    for has_carrier in [true, false] {
        let network = MemoryNetwork::new();
        let at_leader = Received::default();
        let at_follower = Received::default();
        let (leader, follower) =
            tokio::join!(start(&network, 1, has_carrier, &at_leader), start(&network, 2, true, &at_follower));
        if follower.wait_for_leader(DEADLINE).await != Some(leader.id()) {
            follower.transfer(Some(leader.id())).await.unwrap();
        }
        until("the leader receives disk reports", || at_leader.lock().len() >= 2).await;
        assert!(at_leader.lock().iter().all(|is_carrier| *is_carrier == has_carrier), "{at_leader:?}");
        assert_eq!(leader.propose("1").await.map(drop), Err(RequestError::LowSpace));
    }
}

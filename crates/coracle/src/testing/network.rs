//! The in-memory network, with partitions and delays between numbered nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_core::{GroupId, NodeId};
use coracle_transport::{Address, Frame, Host, Peer, PeerStats, Route, Sent, Transport, TransportError};
use coracle_transport_memory::{MemoryNetwork, MemoryTransport};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, timeout},
};

/// Maximum number of delayed frames from one node to another.
const DELAYED_FRAMES_MAX: usize = 65_536;
/// Timeout for a request outside Raft, such as a join request.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);

/// Per-node delays, by ID.
type Delays = BTreeMap<NodeId, Duration>;

/// Returns the ID of the node at `index`, which is also the number in its address.
pub(super) fn id(index: usize) -> NodeId {
    NodeId(index as u64 + 1)
}

pub(super) fn address(index: usize) -> Address {
    Address::memory(id(index).0)
}

#[derive(Default)]
pub(super) struct Network {
    memory: MemoryNetwork,
    /// One side of each partition.
    sides: Mutex<Vec<BTreeSet<usize>>>,
    delays: watch::Sender<Delays>,
}

impl Network {
    /// Creates the transport for a node that is about to start.
    pub(super) fn transport(&self, index: usize) -> Arc<dyn Transport> {
        // The node may be newer than a partition, and is then outside it.
        for side in self.sides.lock().iter().filter(|side| !side.contains(&index)) {
            self.disconnect(side, index);
        }
        let inner = Arc::new(self.memory.transport());
        let delays = self.delays.subscribe();
        Arc::new(DelayedTransport { id: id(index), inner, delays, queues: Mutex::default() })
    }

    /// Separates `side` from the rest of the `len` nodes.
    pub(super) fn partition(&self, side: BTreeSet<usize>, len: usize) {
        (0..len).filter(|index| !side.contains(index)).for_each(|index| self.disconnect(&side, index));
        self.sides.lock().push(side);
    }

    fn disconnect(&self, side: &BTreeSet<usize>, outsider: usize) {
        side.iter().for_each(|index| self.memory.disconnect(id(*index).0, id(outsider).0));
    }

    pub(super) fn is_connected(&self, a: usize, b: usize) -> bool {
        self.sides.lock().iter().all(|side| side.contains(&a) == side.contains(&b))
    }

    pub(super) fn delay(&self, index: usize, delay: Duration) {
        self.delays.send_modify(|delays| *delays.entry(id(index)).or_default() = delay);
    }

    pub(super) fn heal(&self) {
        self.sides.lock().clear();
        self.memory.heal();
        self.delays.send_replace(Delays::new());
    }
}

/// The path between two nodes.
struct Link {
    ends: [NodeId; 2],
    delays: watch::Receiver<Delays>,
}

impl Link {
    fn delay(&self) -> Duration {
        let delays = self.delays.borrow();
        self.ends.iter().filter_map(|end| delays.get(end).copied()).max().unwrap_or_default()
    }

    /// Waits until a message sent at `sent` arrives. A new delay also applies to messages in flight.
    async fn travel(&mut self, sent: Instant) {
        loop {
            let left = self.delay().saturating_sub(sent.elapsed());
            if left.is_zero() || !matches!(timeout(left, self.delays.changed()).await, Ok(Ok(()))) {
                return;
            }
        }
    }
}

struct DelayedTransport {
    id: NodeId,
    inner: Arc<MemoryTransport>,
    delays: watch::Receiver<Delays>,
    /// A queue for each receiver whose link has ever had a delay. Later frames use it too, to stay in order.
    queues: Mutex<BTreeMap<NodeId, mpsc::Sender<(Instant, Frame)>>>,
}

impl DelayedTransport {
    fn link(&self, to: NodeId) -> Link {
        Link { ends: [self.id, to], delays: self.delays.clone() }
    }

    /// Spawns a task that delivers frames after the link's delay, and returns its queue.
    fn start_queue(&self, mut link: Link) -> mpsc::Sender<(Instant, Frame)> {
        let ((queue, mut frames), inner) = (mpsc::channel(DELAYED_FRAMES_MAX), self.inner.clone());
        tokio::spawn(async move {
            while let Some((sent, frame)) = frames.recv().await {
                link.travel(sent).await;
                inner.send(frame);
            }
        });
        queue
    }
}

#[async_trait]
impl Transport for DelayedTransport {
    async fn listen(&self, bind: &Address, host: Arc<dyn Host>) -> Result<Address, TransportError> {
        self.inner.listen(bind, host).await
    }

    fn set_peer(&self, peer: Peer) {
        self.inner.set_peer(peer);
    }

    fn remove_peer(&self, group: GroupId, id: NodeId) {
        self.inner.remove_peer(group, id);
    }

    fn greet(&self, group: GroupId, id: NodeId) {
        self.inner.greet(group, id);
    }

    fn send(&self, frame: Frame) -> Sent {
        let to = frame.message.to;
        let mut queues = self.queues.lock();
        let link = self.link(to);
        if link.delay().is_zero() && !queues.contains_key(&to) {
            drop(queues);
            return self.inner.send(frame);
        }
        let queue = queues.entry(to).or_insert_with(|| self.start_queue(link));
        queue.try_send((Instant::now(), frame)).map_or(Sent::Full, |()| Sent::Queued)
    }

    async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, TransportError> {
        let Route::Memory { id } = address.route() else { return self.inner.ask(address, question).await };
        let mut link = self.link(NodeId(*id));
        let round_trip = async {
            link.travel(Instant::now()).await;
            let answer = self.inner.ask(address, question).await;
            link.travel(Instant::now()).await;
            answer
        };
        timeout(ASK_TIMEOUT, round_trip).await.unwrap_or_else(|_| {
            Err(TransportError::Unanswered { address: address.to_string(), reason: "timed out".to_owned() })
        })
    }

    fn stats(&self, group: GroupId, peer: NodeId) -> PeerStats {
        self.inner.stats(group, peer)
    }

    async fn shutdown(&self) {
        self.inner.shutdown().await;
    }
}

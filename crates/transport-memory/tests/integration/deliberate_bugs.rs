//! Deliberate bugs, each of which the conformance suite has to find.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_core::{GroupId, NodeId};
use coracle_transport::{
    Address, Frame, GroupHello, Hello, Host, Peer, PeerStats, Refusal, RefusalScope, RemoteProcess, Sent, Transport,
    TransportError,
    conformance::{self, Factory},
};
use coracle_transport_memory::{MemoryNetwork, MemoryTransport};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    Repeats,
    Loses,
    KeepsCounters,
    HidesRefusals,
    AdmitsAll,
    NeverForgets,
    ChangesAnswers,
    AnswersAfterShutdown,
    QueuesAfterShutdown,
    AlwaysUnreachable,
}

struct Buggy {
    bug: Bug,
    inner: MemoryTransport,
    sent: AtomicU64,
    /// Number of frames that arrived for the host. Shared with [`BuggyHost`].
    received: Arc<AtomicU64>,
    is_closed: AtomicBool,
}

/// The host behind a transport with a bug.
struct BuggyHost {
    bug: Bug,
    host: Arc<dyn Host>,
    received: Arc<AtomicU64>,
}

impl Host for BuggyHost {
    fn hello(&self) -> Hello {
        self.host.hello()
    }
    fn replica(&self, group: GroupId) -> Option<(NodeId, u64)> {
        self.host.replica(group)
    }
    fn admit(&self, theirs: &GroupHello, process: &RemoteProcess) -> Result<(), Refusal> {
        if self.bug == Bug::AdmitsAll { Ok(()) } else { self.host.admit(theirs, process) }
    }
    fn receive(&self, mut frames: Vec<Frame>) {
        frames.retain(|_| {
            let is_tenth = self.received.fetch_add(1, Ordering::Relaxed) % 10 == 9;
            self.bug != Bug::Loses || !is_tenth
        });
        self.host.receive(frames);
    }
    fn unreachable(&self, group: GroupId, peer: NodeId) {
        self.host.unreachable(group, peer);
    }
    fn refused(&self, group: GroupId, peer: NodeId, refusal: &Refusal, scope: RefusalScope) {
        if self.bug != Bug::HidesRefusals {
            self.host.refused(group, peer, refusal, scope);
        }
    }
    fn advertised(&self) -> Vec<Address> {
        self.host.advertised()
    }
    fn addresses(&self, group: GroupId, node: NodeId) -> Vec<Address> {
        self.host.addresses(group, node)
    }
    fn answer(&self, question: Bytes) -> Bytes {
        if self.bug == Bug::ChangesAnswers { Bytes::from_static(b"no") } else { self.host.answer(question) }
    }
}

#[async_trait]
impl Transport for Buggy {
    async fn listen(&self, bind: &Address, host: Arc<dyn Host>) -> Result<Address, TransportError> {
        let received = self.received.clone();
        self.inner.listen(bind, Arc::new(BuggyHost { bug: self.bug, host, received })).await
    }
    fn set_peer(&self, peer: Peer) {
        self.inner.set_peer(peer);
    }
    fn remove_peer(&self, group: GroupId, id: NodeId) {
        if self.bug != Bug::NeverForgets {
            self.inner.remove_peer(group, id);
        }
    }
    fn send(&self, frame: Frame) -> Sent {
        let nth = self.sent.fetch_add(1, Ordering::Relaxed);
        if self.bug == Bug::Repeats && nth % 10 == 9 {
            self.inner.send(frame.clone());
        }
        let sent = self.inner.send(frame);
        match self.bug {
            Bug::QueuesAfterShutdown if self.is_closed.load(Ordering::Relaxed) => Sent::Queued,
            Bug::AlwaysUnreachable => Sent::Unreachable,
            _ => sent,
        }
    }
    async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, TransportError> {
        match self.inner.ask(address, question).await {
            Err(TransportError::Closed) if self.bug == Bug::AnswersAfterShutdown => Ok(Bytes::new()),
            other => other,
        }
    }
    fn stats(&self, group: GroupId, peer: NodeId) -> PeerStats {
        let stats = self.inner.stats(group, peer);
        match self.bug {
            Bug::KeepsCounters => PeerStats { frames_sent: 0, ..stats },
            // The network has lost these frames, so they were never received.
            Bug::Loses => {
                let lost = self.received.load(Ordering::Relaxed) / 10;
                PeerStats { frames_received: stats.frames_received.saturating_sub(lost), ..stats }
            }
            _ => stats,
        }
    }
    async fn shutdown(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        self.inner.shutdown().await;
    }
}

struct Broken {
    bug: Bug,
    network: MemoryNetwork,
    is_reliable: bool,
}

impl Factory for Broken {
    fn transport(&self) -> Arc<dyn Transport> {
        let (sent, received, is_closed) = Default::default();
        Arc::new(Buggy { bug: self.bug, inner: self.network.transport(), sent, received, is_closed })
    }
    fn bind(&self) -> Address {
        Address::memory(0)
    }
    fn frame_bytes_max(&self) -> Option<usize> {
        None
    }
    fn is_reliable(&self) -> bool {
        self.is_reliable
    }
}

/// Returns the panic message of the suite for a transport with this bug.
async fn verdict(bug: Bug, is_reliable: bool) -> String {
    let suite = tokio::spawn(conformance::transport(Broken { bug, network: MemoryNetwork::new(), is_reliable }));
    let Err(error) = suite.await else { return "passed".to_owned() };
    error.into_panic().downcast_ref::<String>().cloned().unwrap_or_default()
}

// The paused clock advances as soon as all tasks wait, so that deadlines pass at once.
#[tokio::test(start_paused = true)]
async fn each_bug_fails_its_check() {
    for (bug, check) in [
        (Bug::Repeats, "frames::frames_arrive_in_order_in_both_directions"),
        (Bug::Loses, "frames::frames_arrive_in_order_in_both_directions"),
        (Bug::KeepsCounters, "frames::frames_are_counted"),
        (Bug::HidesRefusals, "handshake::a_refused_process_gets_the_reason"),
        (Bug::AdmitsAll, "handshake::a_refused_process_gets_the_reason"),
        (Bug::NeverForgets, "addresses::a_removed_peer_is_unreachable"),
        (Bug::ChangesAnswers, "questions::questions_need_no_admission"),
        (Bug::AnswersAfterShutdown, "closing::nothing_works_after_a_shutdown"),
        (Bug::QueuesAfterShutdown, "closing::nothing_works_after_a_shutdown"),
        (Bug::AlwaysUnreachable, "frames::frames_arrive_in_order_in_both_directions"),
    ] {
        let verdict = verdict(bug, true).await;
        assert!(verdict.contains(&format!("the transport fails {check}: ")), "{bug:?}: {verdict}");
    }
}

#[tokio::test(start_paused = true)]
async fn lost_frames_are_accepted_unless_the_transport_is_reliable() {
    assert_eq!(verdict(Bug::Loses, false).await, "passed");
}

//! A test process: a transport, and a host that records its calls.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle_core::{Body, GroupId, Incarnation, Message, NodeId, Term};
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Notify, time::Instant};

use super::Factory;
use crate::{
    Address, Frame, GroupHello, Hello, Host, PROTOCOL_VERSION, Peer, Refusal, RefusalScope, RemoteProcess, Sent,
    Transport,
};

/// The group that single-group checks use.
pub(super) const GROUP: GroupId = GroupId(1);

/// Timeout for a condition. No correct transport needs this long, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until `condition` holds.
pub(super) async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "this did not happen within {TIMEOUT:?}: {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Waits for work that the transport has to finish by itself.
pub(super) async fn ends<T>(what: &str, work: impl Future<Output = T>) -> T {
    let ended = tokio::time::timeout(TIMEOUT, work).await;
    ended.unwrap_or_else(|_| panic!("this did not end within {TIMEOUT:?}: {what}"))
}

/// A host's settings, and the calls that it has received.
pub(super) struct Recorded {
    /// Its groups are sorted.
    pub(super) hello: Hello,
    /// Nodes that the host refuses, and the reasons.
    pub(super) refuses: HashMap<(GroupId, NodeId), Refusal>,
    pub(super) received: Vec<Frame>,
    pub(super) lost: Vec<(GroupId, NodeId)>,
    pub(super) refusals: Vec<(GroupId, NodeId, Refusal)>,
    generations: HashMap<GroupId, u64>,
    /// The latest format that each group's peer reported.
    pub(super) formats: HashMap<GroupId, u32>,
    /// Number of groups in all hellos so far.
    pub(super) listed: u64,
}

impl Recorded {
    fn position(&self, group: GroupId) -> Result<usize, usize> {
        self.hello.groups.binary_search_by_key(&group, |hosted| hosted.group)
    }

    fn group(&self, group: GroupId) -> Option<&GroupHello> {
        self.position(group).ok().map(|at| &self.hello.groups[at])
    }
}

/// A host that records its calls, and signals when frames arrive.
pub(super) struct Recorder(Mutex<Recorded>, Notify);

impl Recorder {
    fn new(groups: Vec<GroupHello>) -> Recorder {
        let hello = Hello { version: PROTOCOL_VERSION, features: 0, boot_nonce: 1, groups };
        let (refuses, received, lost, refusals, generations, formats) = Default::default();
        let recorded = Recorded { hello, refuses, received, lost, refusals, generations, formats, listed: 0 };
        Recorder(Mutex::new(recorded), Notify::new())
    }

    pub(super) fn state(&self) -> MutexGuard<'_, Recorded> {
        self.0.lock()
    }

    /// Waits until this many frames are recorded.
    pub(super) async fn has_received(&self, count: usize) {
        while self.state().received.len() < count {
            self.1.notified().await;
        }
    }
}

impl Host for Recorder {
    fn hello(&self) -> Hello {
        let mut state = self.state();
        state.listed += state.hello.groups.len() as u64;
        state.hello.clone()
    }

    fn hello_for(&self, groups: &[GroupId]) -> Hello {
        let mut state = self.state();
        let groups: Vec<GroupHello> = groups.iter().filter_map(|group| state.group(*group).cloned()).collect();
        state.listed += groups.len() as u64;
        Hello { groups, ..state.hello }
    }

    fn replica(&self, group: GroupId) -> Option<(NodeId, u64)> {
        let state = self.state();
        Some((state.group(group)?.node, state.generations.get(&group).copied().unwrap_or_default()))
    }

    fn admit(&self, theirs: &GroupHello, process: &RemoteProcess) -> Result<(), Refusal> {
        let mut state = self.state();
        if let Some(refusal) = state.refuses.get(&(theirs.group, theirs.node)) {
            return Err(refusal.clone());
        }
        match (state.group(theirs.group).ok_or(Refusal::NoGroup)?.cluster, theirs.cluster) {
            (Some(ours), Some(theirs)) if ours != theirs => Err(Refusal::Cluster { ours, theirs }),
            _ => {
                state.formats.insert(theirs.group, process.features.format_max);
                Ok(())
            }
        }
    }

    fn receive(&self, frames: Vec<Frame>) {
        self.state().received.extend(frames);
        self.1.notify_one();
    }

    fn unreachable(&self, group: GroupId, peer: NodeId) {
        self.state().lost.push((group, peer));
    }

    fn refused(&self, group: GroupId, peer: NodeId, refusal: &Refusal, _: RefusalScope) {
        self.state().refusals.push((group, peer, refusal.clone()));
    }

    fn advertised(&self) -> Vec<Address> {
        Vec::new()
    }

    fn addresses(&self, _: GroupId, _: NodeId) -> Vec<Address> {
        Vec::new()
    }

    /// Answers a number with that many bytes, and echoes any other question.
    fn answer(&self, question: Bytes) -> Bytes {
        let len = std::str::from_utf8(&question).ok().and_then(|text| text.parse().ok());
        len.map_or(question, |len: usize| vec![7; len].into())
    }
}

/// A listening transport and its host.
pub(super) struct Process {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) host: Arc<Recorder>,
    pub(super) address: Address,
    pub(super) node: NodeId,
}

pub(super) fn hosting(group: GroupId, node: NodeId) -> GroupHello {
    let incarnation = Incarnation(node.0 + 100);
    GroupHello { group, cluster_name: "conformance".to_owned(), cluster: None, node, incarnation }
}

impl Process {
    /// Starts a process with one node in [`GROUP`] on a new address.
    pub(super) async fn start(factory: &dyn Factory, node: u64) -> Process {
        Process::start_at(factory, node, &factory.bind()).await
    }

    pub(super) async fn start_at(factory: &dyn Factory, node: u64, bind: &Address) -> Process {
        Process::hosting(factory, node, bind, vec![hosting(GROUP, NodeId(node))]).await
    }

    pub(super) async fn hosting(factory: &dyn Factory, node: u64, bind: &Address, groups: Vec<GroupHello>) -> Process {
        let transport = factory.transport();
        let host = Arc::new(Recorder::new(groups));
        let address = match ends("listen", transport.listen(bind, host.clone())).await {
            Ok(address) => address,
            Err(error) => panic!("the transport cannot listen on {bind}: {error}"),
        };
        Process { transport, host, address, node: NodeId(node) }
    }

    /// Starts a group, or a new generation of it.
    pub(super) fn start_group(&self, hello: GroupHello) {
        let mut state = self.host.state();
        *state.generations.entry(hello.group).or_default() += 1;
        match state.position(hello.group) {
            Ok(at) => state.hello.groups[at] = hello,
            Err(at) => state.hello.groups.insert(at, hello),
        }
    }

    /// Adds all the other process's nodes as peers.
    pub(super) fn add_peer(&self, other: &Process) {
        self.add_peer_at(other, vec![other.address.clone()]);
    }

    pub(super) fn add_peer_at(&self, other: &Process, addresses: Vec<Address>) {
        let hello = other.host.hello();
        for GroupHello { group, node: id, incarnation, .. } in hello.groups {
            self.transport.set_peer(Peer { group, id, incarnation, addresses: addresses.clone() });
        }
    }

    /// Sends a small frame to a node in [`GROUP`].
    pub(super) fn send(&self, to: NodeId, round: u64) -> Sent {
        self.send_body(to, Body::HeartbeatResponse { round, promise: 0 })
    }

    pub(super) fn send_body(&self, to: NodeId, body: Body) -> Sent {
        self.transport.send(frame(GROUP, self.node, to, body))
    }

    /// Sends a small frame over an open connection, and returns its round. Only a reliable transport must have room for
    /// it.
    pub(super) fn send_next(&self, factory: &dyn Factory, group: GroupId, from: NodeId, to: NodeId) -> u64 {
        let round = next_round();
        let sent = self.transport.send(frame(group, from, to, Body::HeartbeatResponse { round, promise: 0 }));
        let is_accepted = sent == Sent::Queued || (sent == Sent::Full && !factory.is_reliable());
        assert!(is_accepted, "a small frame over an open connection was not accepted: {sent:?}");
        round
    }

    /// Waits until a node's last frames, which carry these rounds, have arrived at `other`. Checks that none was
    /// duplicated or reordered, and that a reliable transport lost none.
    pub(super) async fn ends_burst(
        &self,
        factory: &dyn Factory,
        (group, from, to): (GroupId, NodeId, NodeId),
        other: &Process,
        rounds: &[u64],
    ) {
        if factory.is_reliable() {
            let last = || other.rounds_in(group, from).last().copied();
            eventually("the last of many frames arrives", || last() == rounds.last().copied()).await;
        } else {
            // Frames arrive in order, so a later one ends the burst.
            self.reaches_in(group, from, other, to).await;
        }
        let received = other.rounds_in(group, from);
        assert_increasing(&received);
        assert!(!factory.is_reliable() || received.ends_with(rounds), "a frame over an open connection was lost");
    }

    /// Sends a frame until it arrives at `other`, as Raft does after a loss.
    pub(super) async fn delivers(&self, what: &str, other: &Process, frame: &Frame) {
        /// Enough for a large frame.
        const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
        let mut send_at = Instant::now();
        eventually(what, || {
            let now = Instant::now();
            if now >= send_at && self.transport.send(frame.clone()) == Sent::Queued {
                send_at = now + REPEAT_INTERVAL;
            }
            other.host.state().received.contains(frame)
        })
        .await;
    }

    /// Sends frames until one of them arrives at `other`, as Raft does after a loss.
    pub(super) async fn reaches(&self, other: &Process) {
        self.reaches_in(GROUP, self.node, other, other.node).await;
    }

    pub(super) async fn reaches_in(&self, group: GroupId, from: NodeId, other: &Process, to: NodeId) {
        let first = next_round();
        eventually("a frame arrives", || {
            let body = Body::HeartbeatResponse { round: next_round(), promise: 0 };
            self.transport.send(frame(group, from, to, body));
            other.rounds_in(group, from).into_iter().any(|round| round > first)
        })
        .await;
    }

    /// Returns the round of each small frame received from a node.
    pub(super) fn rounds_in(&self, group: GroupId, from: NodeId) -> Vec<u64> {
        let state = self.host.state();
        let ours = state.received.iter().filter(|frame| (frame.group, frame.message.from) == (group, from));
        ours.filter_map(|frame| match frame.message.body {
            Body::HeartbeatResponse { round, .. } => Some(round),
            _ => None,
        })
        .collect()
    }

    pub(super) fn rounds_from(&self, other: &Process) -> Vec<u64> {
        self.rounds_in(GROUP, other.node)
    }

    pub(super) fn has_received_nothing(&self) -> bool {
        self.host.state().received.is_empty()
    }

    pub(super) fn has_lost(&self, other: &Process) -> bool {
        self.host.state().lost.contains(&(GROUP, other.node))
    }

    pub(super) fn clear_records(&self) {
        let mut state = self.host.state();
        state.received.clear();
        state.lost.clear();
        state.refusals.clear();
    }

    pub(super) fn is_connected_to(&self, other: &Process) -> bool {
        self.transport.stats(GROUP, other.node).is_connected
    }
}

/// Starts two processes that are peers.
pub(super) async fn pair(factory: &dyn Factory) -> (Process, Process) {
    let a = Process::start(factory, 1).await;
    let b = Process::start(factory, 2).await;
    a.add_peer(&b);
    b.add_peer(&a);
    (a, b)
}

pub(super) fn frame(group: GroupId, from: NodeId, to: NodeId, body: Body) -> Frame {
    Frame { group, message: Message { from, to, term: Term(9), body } }
}

/// Returns a counter that increases with every frame in any process. It reveals reordered and duplicated frames, even
/// across restarts.
pub(super) fn next_round() -> u64 {
    static ROUND: AtomicU64 = AtomicU64::new(1 << 32);
    ROUND.fetch_add(1, Ordering::Relaxed)
}

/// Checks that no frame was duplicated or reordered. Gaps are allowed, because frames may be dropped.
pub(super) fn assert_increasing(rounds: &[u64]) {
    for pair in rounds.windows(2) {
        assert!(pair[0] < pair[1], "frame {} arrived after frame {}: it was reordered or repeated", pair[1], pair[0]);
    }
}

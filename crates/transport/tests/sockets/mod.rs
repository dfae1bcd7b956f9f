//! The part of the conformance suite that needs a socket transport's options and fault counters.
//!
//! The TCP and gRPC transports both include this module. Their test crates define `Subject` and `Options`, the bind
//! addresses `PLAIN` and `TLS`, and a few functions for what differs.
#![allow(unreachable_pub, reason = "the including crate's tests use the harness too")]

mod handshake;
mod limits;
#[cfg(feature = "tls")]
mod tls;
mod urgent;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use coracle_core::{Body, GroupId, Incarnation, Message, NodeId, Term};
use coracle_transport::{
    Address, Fault, Frame, GroupHello, Hello, Host, PROTOCOL_VERSION, Peer, Refusal, RefusalScope, RemoteProcess,
    Route, Sent, Transport, TransportError,
};
use coracle_wait::until;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use crate::{Options, PLAIN, Subject};

pub const GROUP: GroupId = GroupId(1);

pub struct TestHost {
    pub node: NodeId,
    pub incarnation: Incarnation,
    pub cluster: Mutex<String>,
    pub groups: Mutex<Vec<GroupId>>,
    pub received: Mutex<Vec<Frame>>,
    pub lost: Mutex<Vec<(GroupId, NodeId)>>,
    /// Addresses of members, for the check of their certificates.
    pub addresses: Mutex<Vec<(NodeId, Address)>>,
    /// Refusals of this process by others.
    pub refusals: Mutex<Vec<Refusal>>,
    /// Addresses that this process announces.
    pub advertised: Mutex<Vec<Address>>,
    /// Nodes and addresses of the processes that have introduced themselves.
    pub announced: Mutex<Vec<(NodeId, Vec<Address>)>>,
}

impl Host for TestHost {
    fn hello(&self) -> Hello {
        let group = |group: &GroupId| GroupHello {
            group: *group,
            cluster_name: self.cluster.lock().unwrap().clone(),
            cluster: None,
            node: self.node,
            incarnation: self.incarnation,
        };
        let groups = self.groups.lock().unwrap().iter().map(group).collect();
        Hello { version: PROTOCOL_VERSION, features: 0, boot_nonce: 1, groups }
    }

    fn advertised(&self) -> Vec<Address> {
        self.advertised.lock().unwrap().clone()
    }

    fn replica(&self, group: GroupId) -> Option<(NodeId, u64)> {
        self.groups.lock().unwrap().contains(&group).then_some((self.node, 0))
    }

    fn admit(&self, theirs: &GroupHello, process: &RemoteProcess) -> Result<(), Refusal> {
        let ours = self.cluster.lock().unwrap().clone();
        if theirs.cluster_name == ours {
            self.announced.lock().unwrap().push((theirs.node, process.addresses.clone()));
            return Ok(());
        }
        Err(Refusal::ClusterName { ours, theirs: theirs.cluster_name.clone() })
    }

    fn addresses(&self, _: GroupId, node: NodeId) -> Vec<Address> {
        let addresses = self.addresses.lock().unwrap();
        addresses.iter().filter(|(id, _)| *id == node).map(|(_, address)| address.clone()).collect()
    }

    fn receive(&self, frames: Vec<Frame>) {
        self.received.lock().unwrap().extend(frames);
    }

    fn unreachable(&self, group: GroupId, peer: NodeId) {
        self.lost.lock().unwrap().push((group, peer));
    }

    fn refused(&self, _: GroupId, _: NodeId, refusal: &Refusal, _: RefusalScope) {
        self.refusals.lock().unwrap().push(refusal.clone());
    }

    fn answer(&self, question: Bytes) -> Bytes {
        [b"re: ", question.as_ref()].concat().into()
    }
}

pub struct Process {
    pub transport: Subject,
    pub host: Arc<TestHost>,
    pub address: Address,
}

/// Options with short waits after failures.
pub fn options() -> Options {
    Options {
        backoff_min: Duration::from_millis(5),
        backoff_max: Duration::from_millis(20),
        shutdown_timeout: Duration::from_millis(500),
        ..Options::default()
    }
}

impl Process {
    pub async fn start(node: u64) -> Process {
        Process::start_at(node, node, PLAIN, options()).await
    }

    pub async fn start_at(node: u64, incarnation: u64, bind: &str, options: Options) -> Process {
        let host = Arc::new(TestHost {
            node: NodeId(node),
            incarnation: Incarnation(incarnation),
            cluster: Mutex::new("test".to_owned()),
            groups: Mutex::new(vec![GROUP]),
            received: Mutex::default(),
            lost: Mutex::default(),
            addresses: Mutex::default(),
            refusals: Mutex::default(),
            advertised: Mutex::default(),
            announced: Mutex::default(),
        });
        let transport = Subject::new(options);
        let address = transport.listen(&bind.parse().unwrap(), host.clone()).await.unwrap();
        Process { transport, host, address }
    }

    /// Adds the nodes of `other` as peers.
    pub fn add_peer(&self, other: &Process) {
        self.add_peer_at(other, vec![other.address.clone()]);
    }

    pub fn add_peer_at(&self, other: &Process, addresses: Vec<Address>) {
        for group in other.host.groups.lock().unwrap().iter() {
            let (id, incarnation) = (other.host.node, other.host.incarnation);
            self.transport.set_peer(Peer { group: *group, id, incarnation, addresses: addresses.clone() });
        }
    }

    pub fn send(&self, to: u64, round: u64) -> Sent {
        self.send_body(GROUP, to, Body::HeartbeatResponse { round, promise: 0 })
    }

    pub fn send_body(&self, group: GroupId, to: u64, body: Body) -> Sent {
        let message = Message { from: self.host.node, to: NodeId(to), term: Term(1), body };
        self.transport.send(Frame { group, message })
    }

    /// Sends frames until one arrives at `other`, as Raft does after a loss.
    pub async fn reaches(&self, other: &Process) {
        self.reaches_in(GROUP, other).await;
    }

    pub async fn reaches_in(&self, group: GroupId, other: &Process) {
        let body = || Body::HeartbeatResponse { round: 77, promise: 0 };
        until("a frame arrives", || {
            self.send_body(group, other.host.node.0, body());
            other.host.received.lock().unwrap().iter().any(|frame| frame.group == group)
        })
        .await;
    }

    pub fn rounds(&self) -> Vec<u64> {
        let round = |frame: &Frame| match frame.message.body {
            Body::HeartbeatResponse { round, .. } => round,
            _ => 0,
        };
        self.host.received.lock().unwrap().iter().map(round).collect()
    }

    pub fn lost(&self) -> usize {
        self.host.lost.lock().unwrap().len()
    }
}

/// Starts two processes that are peers.
pub async fn pair() -> (Process, Process) {
    let (a, b) = (Process::start(1).await, Process::start(2).await);
    a.add_peer(&b);
    b.add_peer(&a);
    (a, b)
}

/// Returns the address at which the transport under test would dial `listener`.
pub fn address_of(listener: &TcpListener) -> Address {
    PLAIN.parse::<Address>().unwrap().with_port(listener.local_addr().unwrap().port())
}

/// Opens a raw TCP connection to a process.
pub async fn connect(address: &Address) -> tokio::net::TcpStream {
    let (Route::Tcp { host, port } | Route::Grpc { host, port }) = address.route() else { panic!("{address}") };
    tokio::net::TcpStream::connect((host.as_str(), *port)).await.unwrap()
}

/// Starts a listener that accepts connections and never sends anything.
pub async fn silent_peer() -> (TcpListener, Peer) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addresses = vec![address_of(&listener)];
    (listener, Peer { group: GROUP, id: NodeId(9), incarnation: Incarnation(9), addresses })
}

/// Waits until `a` has counted `fault` and reported node 2 as unreachable.
pub async fn fails_with(a: &Process, fault: Fault) {
    until("a fault", || {
        a.send(2, 1);
        a.transport.faults().of(fault) > 0 && a.lost() > 0
    })
    .await;
}

/// Starts a listener that answers every connection with `bytes`. Returns its address.
pub async fn listener_with(bytes: Vec<u8>) -> Address {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = address_of(&listener);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.write_all(&bytes).await;
            // Closing with unread bytes would discard the answer.
            let _ = stream.shutdown().await;
            let _ = stream.read_to_end(&mut Vec::new()).await;
        }
    });
    address
}

pub async fn unanswered(to: &Address, question: Bytes) -> String {
    match Subject::new(options()).ask(to, question).await {
        Err(TransportError::Unanswered { address, reason }) => {
            assert_eq!(address, to.to_string());
            reason
        }
        other => panic!("{other:?}"),
    }
}

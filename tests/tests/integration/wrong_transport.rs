//! A node connects to an address of the other transport. Both nodes report the mistake, and nothing else happens.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use coracle_core::{Body, GroupId, Incarnation, Message, NodeId, Term};
use coracle_transport::{
    Address, Fault, FaultCounters, Frame, GroupHello, Hello, Host, PROTOCOL_VERSION, Peer, Refusal, RefusalScope,
    RemoteProcess, Transport,
};
use coracle_transport_grpc::{GrpcOptions, GrpcTransport};
use coracle_transport_tcp::{TcpOptions, TcpTransport};
use coracle_wait::until;

const GROUP: GroupId = GroupId(1);

struct TestHost {
    node: NodeId,
    received: Mutex<Vec<Frame>>,
    lost: Mutex<bool>,
}

impl Host for TestHost {
    fn hello(&self) -> Hello {
        let group = GroupHello {
            group: GROUP,
            cluster_name: "test".to_owned(),
            cluster: None,
            node: self.node,
            incarnation: Incarnation(self.node.0),
        };
        Hello { version: PROTOCOL_VERSION, features: 0, boot_nonce: 1, groups: vec![group] }
    }
    fn replica(&self, group: GroupId) -> Option<(NodeId, u64)> {
        (group == GROUP).then_some((self.node, 0))
    }
    fn admit(&self, _: &GroupHello, _: &RemoteProcess) -> Result<(), Refusal> {
        Ok(())
    }
    fn receive(&self, frames: Vec<Frame>) {
        self.received.lock().unwrap().extend(frames);
    }
    fn unreachable(&self, _: GroupId, _: NodeId) {
        *self.lost.lock().unwrap() = true;
    }
    fn advertised(&self) -> Vec<Address> {
        Vec::new()
    }
    fn addresses(&self, _: GroupId, _: NodeId) -> Vec<Address> {
        Vec::new()
    }
    fn refused(&self, _: GroupId, _: NodeId, _: &Refusal, _: RefusalScope) {}
    fn answer(&self, question: Bytes) -> Bytes {
        question
    }
}

struct Side {
    transport: Box<dyn Transport>,
    faults: Arc<FaultCounters>,
    host: Arc<TestHost>,
    address: Address,
}

impl Side {
    async fn start(node: u64, transport: Box<dyn Transport>, faults: Arc<FaultCounters>, bind: &str) -> Side {
        let host = Arc::new(TestHost { node: NodeId(node), received: Mutex::default(), lost: Mutex::default() });
        let address = transport.listen(&bind.parse().unwrap(), host.clone()).await.unwrap();
        Side { transport, faults, host, address }
    }

    async fn tcp(node: u64) -> Side {
        let transport = TcpTransport::new(TcpOptions::default());
        let faults = transport.faults();
        Side::start(node, Box::new(transport), faults, "/ip4/127.0.0.1/tcp/0").await
    }

    async fn grpc(node: u64) -> Side {
        let transport = GrpcTransport::new(GrpcOptions::default());
        let faults = transport.faults();
        Side::start(node, Box::new(transport), faults, "/ip4/127.0.0.1/tcp/0/http").await
    }
}

/// Connects `a` to `b` with the address `mistaken`, which has the transport of `a`.
async fn check_mistake(a: Side, b: Side, mistaken: Address, expected: &str) {
    let response = a.transport.ask(&mistaken, Bytes::new()).await;
    let error = response.unwrap_err().to_string();
    assert!(error.contains(expected), "{error}");
    until("the other node counts the mistake", || b.faults.of(Fault::Garbage) == 1).await;
    let id = b.host.node;
    a.transport.set_peer(Peer { group: GROUP, id, incarnation: Incarnation(id.0), addresses: vec![mistaken] });
    let body = Body::HeartbeatResponse { round: 1, promise: 0 };
    a.transport.send(Frame { group: GROUP, message: Message { from: a.host.node, to: id, term: Term(1), body } });
    until("the host gets the peer as unreachable", || *a.host.lost.lock().unwrap()).await;
    until("both nodes count the mistake", || a.faults.of(Fault::Garbage) > 0 && b.faults.of(Fault::Garbage) > 1).await;
    assert!(b.host.received.lock().unwrap().is_empty());
}

#[tokio::test]
async fn messagepack_client_at_a_grpc_address_gets_the_reason() {
    let (a, b) = (Side::tcp(1).await, Side::grpc(2).await);
    let mistaken = b.address.to_string().strip_suffix("/http").unwrap().parse().unwrap();
    check_mistake(a, b, mistaken, "which is gRPC (HTTP/2); use an address that ends with /http").await;
}

#[tokio::test]
async fn grpc_client_at_a_messagepack_address_gets_the_reason() {
    let (a, b) = (Side::grpc(1).await, Side::tcp(2).await);
    let mistaken: Address = format!("{}/http", b.address).parse().unwrap();
    let expected = format!("speaks MessagePack over TCP ({}), not gRPC ({mistaken})", b.address);
    check_mistake(a, b, mistaken, &expected).await;
}

//! Tests that the limits hold against processes that violate the protocol.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use coracle_core::{Body, GroupId, Incarnation, Message, NodeId, Term};
use coracle_transport::{
    Address, Fault, Frame, GroupHello, Hello, Host, PROTOCOL_VERSION, Peer, Refusal, RefusalScope, RemoteProcess,
    Transport, links::HTTP2_PREFACE, session::Greeting,
};
use coracle_wait::until;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc,
};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Code, Request, Response, Status, Streaming, transport::Server};

use crate::{
    GrpcOptions, GrpcTransport,
    convert::{encode_frame, encode_greeting as greeting},
    dial::Dialed,
    pb::{self, envelope::Content},
    transport::Grpc,
};

const MAX: usize = 1 << 20;

#[derive(Default)]
struct TestHost {
    received: Mutex<Vec<Frame>>,
    refuses: Mutex<bool>,
    lost: Mutex<usize>,
}

impl Host for TestHost {
    fn hello(&self) -> Hello {
        hello(1)
    }
    fn replica(&self, group: GroupId) -> Option<(NodeId, u64)> {
        (group == GroupId(1)).then_some((NodeId(1), 0))
    }
    fn admit(&self, _: &GroupHello, _: &RemoteProcess) -> Result<(), Refusal> {
        if *self.refuses.lock() { Err(Refusal::NoGroup) } else { Ok(()) }
    }
    fn receive(&self, frames: Vec<Frame>) {
        self.received.lock().extend(frames);
    }
    fn unreachable(&self, _: GroupId, _: NodeId) {
        *self.lost.lock() += 1;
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

fn hello(node: u64) -> Hello {
    let group = GroupHello {
        group: GroupId(1),
        cluster_name: "c".to_owned(),
        cluster: None,
        node: NodeId(node),
        incarnation: Incarnation(node),
    };
    Hello { version: PROTOCOL_VERSION, features: 0, boot_nonce: node, groups: vec![group] }
}

/// The feature bits that a session adds to a hello.
const SEPARATE: u64 = 1 << 32;
const ACCEPTS_URGENT: u64 = 1 << 36;

fn hello_with(features: u64) -> pb::Envelope {
    greeting(Greeting::Hello(Hello { features, ..hello(1) }.into()))
}

fn frame(from: u64, to: u64, term: u64) -> Frame {
    let body = Body::HeartbeatResponse { round: 1, promise: 0 };
    Frame { group: GroupId(1), message: Message { from: NodeId(from), to: NodeId(to), term: Term(term), body } }
}

fn envelope(frames: Vec<pb::Frame>) -> pb::Envelope {
    pb::Envelope { content: Some(Content::Frames(pb::Frames { frames })) }
}

fn frames(frames: &[Frame]) -> pb::Envelope {
    envelope(frames.iter().cloned().map(encode_frame).collect())
}

/// Node 1, which listens.
struct Node {
    transport: GrpcTransport,
    host: Arc<TestHost>,
    address: Address,
}

impl Node {
    async fn start(options: GrpcOptions) -> Node {
        let transport = GrpcTransport::new(options);
        let host = Arc::new(TestHost::default());
        let bind = "/ip4/127.0.0.1/tcp/0/http".parse().unwrap();
        let address = transport.listen(&bind, host.clone()).await.unwrap();
        Node { transport, host, address }
    }

    /// Waits for a fault, and checks that it is the only one and of this kind.
    async fn counts(&self, fault: Fault) {
        let faults = self.transport.faults();
        until("a fault is counted", || faults.total() > 0).await;
        assert_eq!((faults.of(fault), faults.total()), (1, 1), "{fault:?}");
    }

    fn received(&self) -> Vec<Frame> {
        self.host.received.lock().clone()
    }

    async fn raw(&self) -> TcpStream {
        let coracle_transport::Route::Grpc { host, port } = self.address.route() else { unreachable!() };
        TcpStream::connect((host.as_str(), *port)).await.unwrap()
    }
}

/// Node 2, message by message.
struct Client {
    sender: mpsc::Sender<pb::Envelope>,
    answers: Streaming<pb::Envelope>,
    dialed: Dialed,
}

impl Client {
    async fn connect(node: &Node) -> Client {
        let grpc = Grpc::new(GrpcOptions { message_bytes_max: 64 << 20, ..GrpcOptions::default() });
        let dialed = grpc.dial(&node.address).await.unwrap();
        let (sender, request) = mpsc::channel(16);
        let answers = dialed.client.clone().connect(ReceiverStream::new(request)).await.unwrap().into_inner();
        Client { sender, answers, dialed }
    }

    /// Connects and performs the handshake.
    async fn introduced(node: &Node) -> Client {
        let mut client = Client::connect(node).await;
        client.send(greeting(Greeting::Hello(hello(2).into()))).await;
        assert_eq!(client.receive().await, hello_with(SEPARATE | ACCEPTS_URGENT));
        client.send(greeting(Greeting::Welcome)).await;
        client
    }

    async fn send(&self, envelope: pb::Envelope) {
        self.sender.send(envelope).await.unwrap();
    }

    async fn receive(&mut self) -> pb::Envelope {
        self.answers.message().await.unwrap().expect("the stream has not ended")
    }

    /// Returns the status with which the other side closes the stream.
    async fn ends(&mut self) -> Code {
        loop {
            match self.answers.message().await {
                Ok(Some(_)) => {}
                Ok(None) => return Code::Ok,
                Err(status) => return status.code(),
            }
        }
    }
}

#[tokio::test]
async fn a_handshake_in_the_wrong_order_is_rejected() {
    for envelopes in [
        vec![greeting(Greeting::Welcome)],
        vec![frames(&[frame(2, 1, 1)])],
        vec![pb::Envelope::default()],
        vec![greeting(Greeting::Hello(hello(2).into())); 2],
        vec![greeting(Greeting::Hello(hello(2).into())), frames(&[frame(2, 1, 1)])],
    ] {
        let node = Node::start(GrpcOptions::default()).await;
        let mut client = Client::connect(&node).await;
        for envelope in envelopes {
            client.send(envelope).await;
        }
        assert_eq!(client.ends().await, Code::InvalidArgument);
        node.counts(Fault::Malformed).await;
        assert!(node.received().is_empty());
    }
}

#[tokio::test]
async fn a_refused_process_gets_the_reason() {
    let node = Node::start(GrpcOptions::default()).await;
    *node.host.refuses.lock() = true;
    let mut client = Client::connect(&node).await;
    client.send(greeting(Greeting::Hello(hello(2).into()))).await;
    assert_eq!(client.receive().await, greeting(Greeting::Refused(Refusal::NoGroup)));
    assert_eq!(client.ends().await, Code::PermissionDenied);
    node.counts(Fault::Refused).await;
    let later = Hello { version: 9, ..hello(2) };
    let node = Node::start(GrpcOptions::default()).await;
    let mut client = Client::connect(&node).await;
    client.send(greeting(Greeting::Hello(later.into()))).await;
    let refusal = Refusal::Version { ours: PROTOCOL_VERSION, theirs: 9 };
    assert_eq!(client.receive().await, greeting(Greeting::Refused(refusal)));
    node.counts(Fault::Version).await;
}

#[tokio::test]
async fn c20_faults_close_the_stream_and_are_counted() {
    let good = frame(2, 1, 5);
    let without_body = pb::Frame { body: None, ..encode_frame(good.clone()) };
    for (bad, fault) in [
        (encode_frame(frame(3, 1, 5)), Fault::Sender),
        (encode_frame(frame(2, 1, u64::MAX)), Fault::Impossible),
        (encode_frame(frame(2, 1, 4)), Fault::Impossible),
        (without_body, Fault::Malformed),
    ] {
        let node = Node::start(GrpcOptions::default()).await;
        let mut client = Client::introduced(&node).await;
        client.send(envelope(vec![encode_frame(good.clone()), bad, encode_frame(good.clone())])).await;
        assert_eq!(client.ends().await, Code::InvalidArgument);
        node.counts(fault).await;
        assert_eq!(node.received(), std::slice::from_ref(&good), "only the frames before the fault are received");
    }
}

#[tokio::test]
async fn frames_for_an_absent_node_are_dropped() {
    let node = Node::start(GrpcOptions::default()).await;
    let client = Client::introduced(&node).await;
    let good = frame(2, 1, 5);
    let misdirected = frame(2, 7, 5);
    client.send(frames(&[good.clone(), misdirected.clone(), misdirected, good.clone()])).await;
    let Client { sender, mut answers, dialed: _dialed } = client;
    drop(sender);
    assert!(answers.message().await.unwrap().is_none(), "there is only one hello");
    assert_eq!(node.received(), [good.clone(), good], "the stream stays open");
    assert_eq!((node.transport.faults().of(Fault::Receiver), node.transport.faults().total()), (2, 2));
}

#[tokio::test]
async fn a_further_hello_is_answered_with_a_hello() {
    let node = Node::start(GrpcOptions::default()).await;
    let mut client = Client::introduced(&node).await;
    client.send(greeting(Greeting::Hello(hello(3).into()))).await;
    assert_eq!(client.receive().await, hello_with(SEPARATE));
    client.send(frames(&[frame(3, 1, 1)])).await;
    until("a frame of the new node arrives", || node.received() == [frame(3, 1, 1)]).await;
}

#[tokio::test]
async fn a_process_that_is_not_admitted_cannot_send_much() {
    let options = GrpcOptions { hello_bytes_max: 1000, question_bytes_max: 2000, ..GrpcOptions::default() };
    for len in [1500, 100_000, 32 << 20] {
        let node = Node::start(options.clone()).await;
        let mut client = Client::connect(&node).await;
        let reason = Some(pb::refusal::Reason::Other("x".repeat(len)));
        client.send(pb::Envelope { content: Some(Content::Refusal(pb::Refusal { reason })) }).await;
        assert_eq!(client.ends().await, Code::OutOfRange, "{len} bytes");
        node.counts(Fault::Oversized).await;
    }
}

#[tokio::test]
async fn an_admitted_process_cannot_exceed_the_message_limit() {
    let node = Node::start(GrpcOptions { message_bytes_max: 100_000, ..GrpcOptions::default() }).await;
    let mut client = Client::introduced(&node).await;
    let large = |len| {
        let body = Body::Propose { nonce: 0, sequence: 0, commands: vec![vec![0; len].into()] };
        Frame { group: GroupId(1), message: Message { body, ..frame(2, 1, 1).message } }
    };
    client.send(frames(&[large(99_900)])).await;
    client.send(frames(&[large(100_000)])).await;
    assert_eq!(client.ends().await, Code::OutOfRange);
    node.counts(Fault::Oversized).await;
    assert_eq!(node.received().len(), 1);
}

#[tokio::test]
async fn an_admitted_process_cannot_exceed_the_memory_limit_of_a_message() {
    let node = Node::start(GrpcOptions::default()).await;
    let mut client = Client::introduced(&node).await;
    client.send(envelope(vec![pb::Frame::default(); 200_000])).await;
    assert_eq!(client.ends().await, Code::OutOfRange);
    node.counts(Fault::Oversized).await;
    assert!(node.received().is_empty());
}

#[tokio::test]
async fn a_second_stream_on_a_connection_is_rejected() {
    let node = Node::start(GrpcOptions::default()).await;
    let client = Client::introduced(&node).await;
    let second = client.dialed.client.clone().connect(tokio_stream::empty()).await;
    assert_eq!(second.unwrap_err().code(), Code::ResourceExhausted);
    node.counts(Fault::Overload).await;
    client.send(frames(&[frame(2, 1, 1)])).await;
    until("a frame arrives on the first stream", || node.received().len() == 1).await;
}

#[tokio::test]
async fn an_oversized_question_is_rejected_before_it_has_arrived() {
    let options = GrpcOptions { hello_bytes_max: 1000, question_bytes_max: 2000, ..GrpcOptions::default() };
    let node = Node::start(options).await;
    let client = Client::connect(&node).await;
    let question = vec![0; 1 << 20].into();
    let rejected = client.dialed.client.clone().ask(pb::AskRequest { question }).await;
    assert_eq!(rejected.unwrap_err().code(), Code::OutOfRange);
    node.counts(Fault::Oversized).await;
}

/// Sends `bytes`. Returns the answer when the other side has closed the connection.
async fn answer(node: &Node, bytes: &[u8]) -> Vec<u8> {
    let mut stream = node.raw().await;
    let mut answer = Vec::new();
    stream.write_all(bytes).await.unwrap();
    // Fails if the other side resets the connection, which also closes it.
    let _ = stream.read_to_end(&mut answer).await;
    answer
}

#[tokio::test]
async fn another_protocol_gets_no_answer() {
    for garbage in [&b"GET / HTTP/1.1\r\n\r\n"[..], b"PRI * HTTP/2.0\r\n\r\nXX"] {
        let node = Node::start(GrpcOptions::default()).await;
        assert!(answer(&node, garbage).await.is_empty());
        node.counts(Fault::Garbage).await;
    }
}

#[tokio::test]
async fn silent_connections_are_closed() {
    let hasty = GrpcOptions { handshake_timeout: Duration::from_millis(30), ..GrpcOptions::default() };
    for unfinished in [&b""[..], &HTTP2_PREFACE[..10], &HTTP2_PREFACE[..]] {
        let node = Node::start(hasty.clone()).await;
        answer(&node, unfinished).await;
        node.counts(Fault::Timeout).await;
    }
    let node = Node::start(hasty.clone()).await;
    // The connection's timeout must not fire before its stream's timeout, so the clock advances only on request.
    // Without a blocking task, a paused clock would jump ahead whenever the test waits for a socket.
    tokio::time::pause();
    let (release, released) = tokio::sync::oneshot::channel::<()>();
    tokio::task::spawn_blocking(|| released.blocking_recv());
    let mut silent = Client::connect(&node).await;
    tokio::time::advance(hasty.handshake_timeout * 3 / 2).await;
    assert_eq!(silent.ends().await, Code::DeadlineExceeded);
    drop(release);
    tokio::time::resume();
    node.counts(Fault::Timeout).await;
    let mut asking = silent.dialed.client.clone();
    let deadline = Instant::now() + Duration::from_secs(10);
    while asking.ask(pb::AskRequest::default()).await.is_ok() {
        assert!(Instant::now() < deadline, "deadline missed: a connection without a stream is closed");
    }
}

#[tokio::test]
async fn unfinished_handshakes_are_limited() {
    let node = Node::start(GrpcOptions { handshakes_max: 2, ..GrpcOptions::default() }).await;
    let _first = node.raw().await;
    let mut second = node.raw().await;
    assert!(answer(&node, b"").await.is_empty(), "the third connection is closed at once");
    node.counts(Fault::Overload).await;
    second.write_all(b"?").await.unwrap();
    assert!(second.read_to_end(&mut Vec::new()).await.is_ok());
    // One handshake slot is free again, and admitted processes do not occupy it.
    let mut members = Vec::new();
    for _ in 0..5 {
        members.push(Client::introduced(&node).await);
    }
}

/// A peer that completes the handshake and then reads nothing.
struct DeafPeer;

#[tonic::async_trait]
impl pb::peer_server::Peer for DeafPeer {
    type ConnectStream = ReceiverStream<Result<pb::Envelope, Status>>;

    async fn connect(
        &self,
        request: Request<Streaming<pb::Envelope>>,
    ) -> Result<Response<Self::ConnectStream>, Status> {
        let (answers, stream) = mpsc::channel(1);
        answers.try_send(Ok(greeting(Greeting::Hello(hello(2).into())))).unwrap();
        tokio::spawn(async move {
            let _unread = request;
            answers.closed().await;
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn ask(&self, _: Request<pb::AskRequest>) -> Result<Response<pb::AskResponse>, Status> {
        Err(Status::unimplemented("this test asks nothing"))
    }
}

#[tokio::test]
async fn a_peer_that_reads_nothing_is_unreachable() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = Address::grpc("127.0.0.1", listener.local_addr().unwrap().port()).unwrap();
    let service = pb::peer_server::PeerServer::new(DeafPeer);
    tokio::spawn(Server::builder().serve_with_incoming(service, TcpListenerStream::new(listener)));
    let node = Node::start(GrpcOptions { write_timeout: Duration::from_millis(50), ..GrpcOptions::default() }).await;
    let peer = Peer { group: GroupId(1), id: NodeId(2), incarnation: Incarnation(2), addresses: vec![address] };
    node.transport.set_peer(peer);
    let large = || {
        let body = Body::Propose { nonce: 0, sequence: 0, commands: vec![vec![0; MAX].into()] };
        Frame { group: GroupId(1), message: Message { body, ..frame(1, 2, 1).message } }
    };
    until("the peer is reported as unreachable", || {
        node.transport.send(large());
        *node.host.lost.lock() > 0
    })
    .await;
    assert!(node.transport.faults().of(Fault::Timeout) > 0);
}

use std::{
    future::ready,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use coracle_core::{Body, GroupId, Incarnation, Message, NodeId, Term};
use coracle_transport::{
    Address, Fault, FaultCounters, GroupHello, Hello, Host, PROTOCOL_VERSION, RefusalScope, RemoteProcess, Transport,
    session::{Adapter, Endpoint, Server, SessionOptions},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
    sync::oneshot,
    time::timeout,
};

use super::*;
use crate::{adapter::Protocol, inbound::serve, wire::put_raw};

const MAX: usize = 1 << 20;

#[derive(Default)]
struct TestHost {
    received: Mutex<Vec<Frame>>,
    refuses: Mutex<bool>,
}

impl Host for TestHost {
    fn hello(&self) -> Hello {
        hello(1)
    }
    fn replica(&self, group: GroupId) -> Option<(NodeId, u64)> {
        (group == GroupId(1)).then_some((NodeId(1), 0))
    }
    fn admit(&self, _: &GroupHello, _: &RemoteProcess) -> Result<(), Refusal> {
        if *self.refuses.lock().unwrap() { Err(Refusal::NoGroup) } else { Ok(()) }
    }
    fn receive(&self, frames: Vec<Frame>) {
        self.received.lock().unwrap().extend(frames);
    }
    fn unreachable(&self, _: GroupId, _: NodeId) {}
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

fn frame(from: u64, to: u64, term: u64) -> Frame {
    let body = Body::HeartbeatResponse { round: 1, promise: 0 };
    Frame { group: GroupId(1), message: Message { from: NodeId(from), to: NodeId(to), term: Term(term), body } }
}

/// An adapter whose listener accepts one in-memory connection, and serves it like a socket.
struct InMemory {
    protocol: Arc<Protocol>,
    stream: Mutex<Option<DuplexStream>>,
    /// Dropped when the connection has closed and its error is counted.
    ended: Mutex<Option<oneshot::Sender<()>>>,
}

impl Adapter for InMemory {
    const NAME: &'static str = "in memory";
    type Connection = TcpConnection;
    type Listener = Box<dyn Io>;

    fn supports(_: &Address) -> bool {
        true
    }

    async fn connect(&self, _: &Address) -> Result<TcpConnection, SessionError> {
        Err(SessionError::Closed)
    }

    async fn bind(&self, address: &Address) -> Result<(Box<dyn Io>, Address), SessionError> {
        let stream = self.stream.lock().unwrap().take().ok_or(SessionError::Closed)?;
        Ok((Box::new(stream), address.clone()))
    }

    async fn serve(self: Arc<Self>, listener: Box<dyn Io>, mut server: Server) {
        let mut stream = Some(listener);
        let accept = || ready(Ok((stream.take().unwrap(), "a test".to_owned())));
        let (stream, visitor) = server.accept(accept).await.unwrap();
        let ended = self.ended.lock().unwrap().take();
        if let Err(error) = serve(self.protocol.clone(), server.clone(), Address::memory(1), stream, visitor).await {
            server.report("a test", &error);
        }
        drop(ended);
    }

    async fn ask(&self, _: &Address, _: Bytes) -> Result<Bytes, SessionError> {
        Err(SessionError::Closed)
    }
}

/// Node 2's end of a connection to node 1, byte by byte.
struct Client {
    stream: DuplexStream,
    host: Arc<TestHost>,
    faults: Arc<FaultCounters>,
    /// Resolves to an error once node 1 has closed the connection.
    ended: oneshot::Receiver<()>,
    _node: Endpoint<InMemory>,
}

impl Client {
    async fn start(options: TcpOptions, buffer: usize) -> Client {
        let (near, far) = duplex(buffer);
        let (sender, ended) = oneshot::channel();
        let protocol = Arc::new(Protocol::new(options));
        let adapter = InMemory { protocol, stream: Mutex::new(Some(far)), ended: Mutex::new(Some(sender)) };
        let node = Endpoint::new(adapter, SessionOptions::default());
        let host = Arc::new(TestHost::default());
        node.listen(&Address::memory(1), host.clone()).await.unwrap();
        Client { stream: near, host, faults: node.faults(), ended, _node: node }
    }

    /// Sends `bytes` and closes. Returns the answer once the connection has closed.
    async fn sends(self, bytes: &[u8]) -> (Vec<u8>, Arc<FaultCounters>, Vec<Frame>) {
        let mut answer = Vec::new();
        let (mut read, mut write) = tokio::io::split(self.stream);
        let writing = async {
            // Fails if the other side closes before it has read everything.
            let _ = write.write_all(bytes).await;
            let _ = write.shutdown().await;
        };
        tokio::join!(writing, async { read.read_to_end(&mut answer).await.unwrap() });
        self.ended.await.unwrap_err();
        let received = std::mem::take(&mut *self.host.received.lock().unwrap());
        (answer, self.faults, received)
    }
}

/// Returns node 2's handshake.
fn introduction() -> Vec<u8> {
    let mut out = preamble(Purpose::Frames).to_vec();
    put_greeting(&mut out, &Greeting::Hello(hello(2).into()), MAX).unwrap();
    put_greeting(&mut out, &Greeting::Welcome, MAX).unwrap();
    out
}

fn introduction_and(frames: &[Frame]) -> Vec<u8> {
    let mut out = introduction();
    frames.iter().for_each(|frame| put_frame(&mut out, frame, MAX).unwrap());
    out
}

/// Returns node 1's answer to the handshake.
fn expected_answer() -> Vec<u8> {
    let mut out = preamble(Purpose::Frames).to_vec();
    put_greeting(&mut out, &Greeting::Hello(Hello { features: 1 << 32, ..hello(1) }.into()), MAX).unwrap();
    out
}

/// Sends `bytes`, and checks that they cause exactly this fault. Returns the frames that the host has received.
async fn received_before(fault: Fault, bytes: &[u8]) -> Vec<Frame> {
    let (_, faults, received) = Client::start(TcpOptions::default(), 4096).await.sends(bytes).await;
    assert_eq!((faults.of(fault), faults.total()), (1, 1), "{fault:?}");
    received
}

#[tokio::test]
async fn a_session_in_pieces_of_one_byte_is_understood() {
    let frames = [frame(2, 1, 1), frame(2, 1, 2)];
    let client = Client::start(TcpOptions::default(), 1).await;
    let (answer, faults, received) = client.sends(&introduction_and(&frames)).await;
    assert_eq!((answer, received.as_slice(), faults.total()), (expected_answer(), &frames[..], 0));
}

#[tokio::test]
async fn a_session_that_ends_at_any_byte_is_not_a_fault() {
    let whole = introduction_and(&[frame(2, 1, 1)]);
    for len in 0..whole.len() {
        let (_, faults, received) = Client::start(TcpOptions::default(), 4096).await.sends(&whole[..len]).await;
        assert_eq!((received.len(), faults.total()), (0, 0), "{len} bytes");
    }
}

#[tokio::test]
async fn another_protocol_gets_no_answer() {
    let client = Client::start(TcpOptions::default(), 4096).await;
    let (answer, faults, _) = client.sends(b"GET / HTTP/1.1\r\n\r\n").await;
    assert_eq!((answer.len(), faults.of(Fault::Garbage)), (0, 1));
}

#[tokio::test]
async fn a_grpc_client_gets_the_preamble_as_an_answer() {
    let preface = coracle_transport::links::HTTP2_PREFACE;
    let (answer, faults, _) = Client::start(TcpOptions::default(), 4096).await.sends(&preface).await;
    assert_eq!((answer.as_slice(), faults.of(Fault::Garbage)), (&preamble(Purpose::Frames)[..], 1));
}

#[tokio::test]
async fn another_version_gets_the_preamble_as_an_answer() {
    let mut bytes = introduction();
    bytes[11] = 9;
    let (answer, faults, _) = Client::start(TcpOptions::default(), 4096).await.sends(&bytes).await;
    assert_eq!((answer.as_slice(), faults.of(Fault::Version)), (&preamble(Purpose::Frames)[..], 1));
}

#[tokio::test]
async fn a_refused_process_gets_the_reason() {
    let client = Client::start(TcpOptions::default(), 4096).await;
    *client.host.refuses.lock().unwrap() = true;
    let (answer, faults, _) = client.sends(&introduction_and(&[frame(2, 1, 1)])).await;
    let mut expected = preamble(Purpose::Frames).to_vec();
    put_greeting(&mut expected, &Greeting::Refused(Refusal::NoGroup), MAX).unwrap();
    assert_eq!((answer, faults.of(Fault::Refused)), (expected, 1));
}

#[tokio::test]
async fn frames_before_the_handshake_are_rejected() {
    let mut bytes = preamble(Purpose::Frames).to_vec();
    put_frame(&mut bytes, &frame(2, 1, 1), MAX).unwrap();
    assert!(received_before(Fault::Malformed, &bytes).await.is_empty());
}

#[tokio::test]
async fn c20_faults_close_the_connection_and_are_counted() {
    let good = frame(2, 1, 5);
    for (bad, fault) in [
        (frame(3, 1, 5), Fault::Sender),
        (frame(2, 1, u64::MAX), Fault::Impossible),
        (frame(2, 1, 4), Fault::Impossible),
    ] {
        let received = received_before(fault, &introduction_and(&[good.clone(), bad, good.clone()])).await;
        assert_eq!(received, std::slice::from_ref(&good), "only the frames before the fault are received");
    }
    let mut raw = introduction_and(std::slice::from_ref(&good));
    put_raw(&mut raw, b"?", MAX).unwrap();
    assert_eq!(received_before(Fault::Malformed, &raw).await, [good]);
    received_before(Fault::Malformed, &[&introduction()[..], &[0, 0, 0, 2, 0, 0xc1]].concat()).await;
    received_before(Fault::Malformed, &[&introduction()[..], &[0, 0, 0, 0]].concat()).await;
    received_before(Fault::Oversized, &[&introduction()[..], &[0xff; 4]].concat()).await;
}

#[tokio::test]
async fn frames_for_an_absent_node_are_dropped() {
    let good = frame(2, 1, 5);
    let misdirected = frame(2, 7, 5);
    let frames = [good.clone(), misdirected.clone(), misdirected, good.clone()];
    let client = Client::start(TcpOptions::default(), 4096).await;
    let (answer, faults, received) = client.sends(&introduction_and(&frames)).await;
    assert_eq!((faults.of(Fault::Receiver), faults.total()), (2, 2));
    assert_eq!(received, [good.clone(), good], "the connection stays open");
    assert_eq!(answer, expected_answer());
}

#[tokio::test]
async fn a_frame_above_its_own_limit_is_rejected() {
    let options = TcpOptions { frame_bytes_max: 10, ..TcpOptions::default() };
    let (_, faults, received) = Client::start(options, 4096).await.sends(&introduction_and(&[frame(2, 1, 1)])).await;
    assert_eq!((received.len(), faults.of(Fault::Oversized)), (0, 1));
}

#[tokio::test]
async fn a_further_hello_is_answered_with_a_hello() {
    let mut bytes = introduction();
    put_greeting(&mut bytes, &Greeting::Hello(hello(3).into()), MAX).unwrap();
    put_frame(&mut bytes, &frame(3, 1, 1), MAX).unwrap();
    let (answer, faults, received) = Client::start(TcpOptions::default(), 4096).await.sends(&bytes).await;
    let hello_len = expected_answer().len() - preamble(Purpose::Frames).len();
    assert_eq!((answer.len() - expected_answer().len(), faults.total()), (hello_len, 0));
    assert_eq!(received, [frame(3, 1, 1)]);
}

#[tokio::test(start_paused = true)]
async fn silent_connections_are_closed() {
    let silent = Client::start(TcpOptions::default(), 4096).await;
    silent.ended.await.unwrap_err();
    assert_eq!(silent.faults.of(Fault::Timeout), 1);
    let mut idle = Client::start(TcpOptions::default(), 4096).await;
    idle.stream.write_all(&introduction()).await.unwrap();
    idle.ended.await.unwrap_err();
    assert_eq!(idle.faults.total(), 0, "an idle connection is not a fault");
}

#[tokio::test(start_paused = true)]
async fn a_process_that_does_not_read_the_answers_is_closed() {
    // The buffer has room for the answer to the handshake and for nothing else.
    let client = Client::start(TcpOptions::default(), expected_answer().len()).await;
    let mut bytes = introduction();
    for _ in 0..1000 {
        put_greeting(&mut bytes, &Greeting::Hello(hello(2).into()), MAX).unwrap();
    }
    let (_unread, mut write) = tokio::io::split(client.stream);
    let limit = Duration::from_secs(3600);
    let sending = timeout(limit, write.write_all(&bytes));
    let (sent, ended) = tokio::join!(sending, timeout(limit, client.ended));
    ended.expect("the connection ends in time").unwrap_err();
    assert!(sent.expect("the write ends in time").is_err(), "the connection is closed");
    assert_eq!(client.faults.of(Fault::Timeout), 1);
}

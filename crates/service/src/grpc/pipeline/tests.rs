//! Tests for pipelined calls, with a plain gRPC client and with ours.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use coracle::{
    client::{
        Client, ClientOptions,
        pb::{self, key_value_store_client::KeyValueStoreClient},
        status,
    },
    level::{
        Error, Level, MemoryKv, ReadAt, Result,
        machine::wire::Txn,
        store::{Answer, Call, Kv, KvExt},
    },
};
use futures_util::stream;
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::{Builder, Runtime},
    sync::{Semaphore, mpsc},
};
use tonic::{Status, Streaming, transport::Channel};

use crate::{
    auth::AccessControl,
    grpc::test_client::{blind, blind_put},
    grpc::{
        ApiLimits,
        tests::{FakeNode, Served, start_with, start_with_budget},
    },
    listener::PortSecurity,
};

/// Store whose commits wait for permission.
pub(in crate::grpc) struct Gated {
    kv: MemoryKv,
    gate: Semaphore,
    in_flight: AtomicUsize,
    in_flight_max: AtomicUsize,
    /// Number of value reads.
    reads: AtomicUsize,
}

impl Gated {
    pub(in crate::grpc) fn new() -> Arc<Gated> {
        let (in_flight, in_flight_max, reads) = Default::default();
        Arc::new(Gated { kv: MemoryKv::new(), gate: Semaphore::new(0), in_flight, in_flight_max, reads })
    }

    /// Creates a store with one value of this length.
    async fn with_value(key: &'static str, len: usize) -> Arc<Gated> {
        let gated = Gated::new();
        let op = coracle::level::machine::wire::Op::Put { key: Bytes::from(key), value: vec![0; len].into() };
        gated.kv.commit(Txn { ops: vec![op] }, None).await.unwrap();
        gated
    }

    /// Returns the highest number of concurrent commits so far.
    pub(in crate::grpc) fn in_flight_max(&self) -> usize {
        self.in_flight_max.load(Ordering::SeqCst)
    }

    pub(in crate::grpc) fn allow(&self, count: usize) {
        self.gate.add_permits(count);
    }

    pub(in crate::grpc) async fn wait_for_in_flight(&self, count: usize) {
        let reached = async {
            while self.in_flight.load(Ordering::SeqCst) != count {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), reached).await.unwrap();
    }
}

struct InFlight<'a>(&'a Gated);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::SeqCst);
    }
}

#[tonic::async_trait]
impl Kv for Gated {
    async fn call(&self, call: Call) -> Result<Answer> {
        if call.read_at().is_some() {
            self.reads.fetch_add(1, Ordering::SeqCst);
        }
        if !matches!(call, Call::Commit { .. }) {
            return self.kv.call(call).await;
        }
        let count = self.in_flight.fetch_add(1, Ordering::SeqCst) + 1;
        let _in_flight = InFlight(self);
        self.in_flight_max.fetch_max(count, Ordering::SeqCst);
        self.gate.acquire().await.map_err(|_| Error::Closed)?.forget();
        self.kv.call(call).await
    }
}

/// A call stream on a plain gRPC client.
struct Stream {
    sender: Option<mpsc::Sender<pb::PipelineRequest>>,
    answers: Streaming<pb::PipelineResponse>,
}

async fn channel(served: &Served) -> KeyValueStoreClient<Channel> {
    KeyValueStoreClient::connect(format!("http://{}", served.address)).await.unwrap()
}

async fn open(kv: &KeyValueStoreClient<Channel>) -> std::result::Result<Stream, Status> {
    let (sender, receiver) = mpsc::channel(1024);
    let calls = stream::unfold(receiver, |mut receiver| async move { Some((receiver.recv().await?, receiver)) });
    let answers = kv.clone().pipeline(calls).await?.into_inner();
    Ok(Stream { sender: Some(sender), answers })
}

impl Stream {
    async fn send(&self, calls: Vec<pb::PipelineCall>) {
        self.sender.as_ref().unwrap().send(pb::PipelineRequest { calls }).await.unwrap();
    }

    async fn next(&mut self) -> std::result::Result<Option<pb::PipelineResponse>, Status> {
        tokio::time::timeout(Duration::from_secs(20), self.answers.message()).await.unwrap()
    }

    /// Waits for this number of answers, and returns them by call number.
    async fn answers(&mut self, count: usize) -> HashMap<u64, pb::pipeline_reply::Response> {
        let mut all = HashMap::new();
        while all.len() < count {
            let message = self.next().await.unwrap().unwrap();
            all.extend(message.replies.into_iter().map(|reply| (reply.id, reply.response.unwrap())));
        }
        all
    }

    /// Returns the error that ends the stream.
    async fn error(&mut self) -> Error {
        let status = self.next().await.unwrap_err();
        status::to_error(&status).unwrap()
    }
}

fn call(number: u64, call: pb::pipeline_call::Request) -> pb::PipelineCall {
    pb::PipelineCall { id: number, request: Some(call) }
}

fn put(number: u64, len: usize) -> pb::PipelineCall {
    let key = Bytes::from(format!("k{number}"));
    call(number, pb::pipeline_call::Request::Transact(blind_put(key, vec![b'v'; len])))
}

fn get(number: u64, key: &'static str) -> pb::PipelineCall {
    let keys = vec![Bytes::from_static(key.as_bytes())];
    call(number, pb::pipeline_call::Request::GetMany(pb::GetManyRequest { at: None, keys }))
}

fn error_of(answer: &pb::pipeline_reply::Response) -> Error {
    match answer {
        pb::pipeline_reply::Response::Error(error) => status::from_wire(error),
        other => panic!("expected an error, got {other:?}"),
    }
}

#[tokio::test]
async fn each_call_gets_its_own_answer_or_error() {
    let served = start_with(Arc::new(MemoryKv::new()), ApiLimits::default()).await;
    let mut stream = open(&channel(&served).await).await.unwrap();
    let increment = |number, key| {
        call(
            number,
            pb::pipeline_call::Request::Transact(blind(pb::step::Step::Increment(pb::Increment { key, by: 7 }))),
        )
    };
    let long = Bytes::from(vec![b'k'; 5000]);
    let invalid_read = pb::ReadAt { consistency: 77, ..Default::default() };
    let invalid_read = pb::ContainsManyRequest { at: Some(invalid_read), keys: Vec::new() };
    let all = pb::ScanRequest { limit: 10, ..Default::default() };
    stream.send(vec![put(1, 3)]).await;
    stream.answers(1).await;
    let contains = pb::ContainsManyRequest { at: None, keys: vec![Bytes::from("k1"), Bytes::from("k2")] };
    stream
        .send(vec![
            get(20, "k1"),
            increment(21, Bytes::from("k1")),
            increment(22, long),
            increment(23, Bytes::from("n")),
            pb::PipelineCall { id: 24, request: None },
            call(25, pb::pipeline_call::Request::ContainsMany(invalid_read)),
            call(26, pb::pipeline_call::Request::ContainsMany(contains)),
            call(u64::MAX, pb::pipeline_call::Request::Scan(all)),
        ])
        .await;
    let answers = stream.answers(8).await;
    assert!(matches!(&answers[&20], pb::pipeline_reply::Response::GetMany(got)
        if got.values[0].value.as_ref().unwrap().value == "vvv"));
    assert_eq!(error_of(&answers[&21]), Error::NotAnInteger { key: "k1".to_owned() });
    assert!(matches!(error_of(&answers[&22]), Error::LimitExceeded { got: 5000, .. }));
    assert!(
        matches!(&answers[&23], pb::pipeline_reply::Response::Transact(done) if done.results[0].step_result == Some(pb::step_result::StepResult::Integer(7)))
    );
    assert!(matches!(error_of(&answers[&24]), Error::Unsupported(reason) if reason.contains("unknown call")));
    assert!(matches!(error_of(&answers[&25]), Error::Protocol(reason) if reason.contains("77")));
    assert!(matches!(&answers[&26], pb::pipeline_reply::Response::ContainsMany(got) if got.present == [true, false]));
    assert!(matches!(&answers[&u64::MAX], pb::pipeline_reply::Response::Scan(page) if !page.entries.is_empty()));
    stream.sender = None;
    assert_eq!(stream.next().await.unwrap(), None, "the stream ends after the client has closed its side");
}

#[tokio::test]
async fn answer_does_not_wait_for_earlier_calls() {
    let gated = Gated::new();
    let served = start_with(gated.clone(), ApiLimits::default()).await;
    let mut stream = open(&channel(&served).await).await.unwrap();
    stream.send(vec![put(1, 1), get(2, "k1")]).await;
    assert!(stream.answers(1).await.contains_key(&2));
    gated.allow(1);
    assert!(stream.answers(1).await.contains_key(&1));
}

#[tokio::test]
async fn message_with_too_many_calls_ends_the_stream_after_earlier_answers() {
    let served = start_with(Arc::new(MemoryKv::new()), ApiLimits { calls_max: 3, ..ApiLimits::default() }).await;
    let mut stream = open(&channel(&served).await).await.unwrap();
    stream.send((1..4).map(|number| put(number, 1)).collect()).await;
    stream.send((4..8).map(|number| put(number, 1)).collect()).await;
    assert_eq!(stream.answers(3).await.len(), 3);
    let error = stream.error().await;
    let limit = "calls per message".to_owned();
    assert_eq!(error, Error::LimitExceeded { limit, max: 3, got: 4 });
    let mut stream = open(&channel(&served).await).await.unwrap();
    stream.send(vec![get(1, "k4")]).await;
    let answers = stream.answers(1).await;
    assert!(matches!(&answers[&1], pb::pipeline_reply::Response::GetMany(got) if got.values[0].value.is_none()));
}

#[tokio::test]
async fn too_large_message_ends_the_stream_after_earlier_answers() {
    let gated = Gated::new();
    let served = start_with(gated.clone(), ApiLimits { message_bytes_max: 1000, ..ApiLimits::default() }).await;
    let mut stream = open(&channel(&served).await).await.unwrap();
    stream.send(vec![put(1, 1)]).await;
    gated.wait_for_in_flight(1).await;
    stream.send(vec![put(2, 2000)]).await;
    gated.allow(5);
    assert!(stream.answers(1).await.contains_key(&1));
    let error = stream.error().await;
    assert!(matches!(&error, Error::Protocol(reason) if reason.contains("too large")), "{error:?}");
}

#[tokio::test]
async fn too_large_answer_fails_only_its_own_call() {
    let kv = Arc::new(MemoryKv::new());
    let served = start_with(kv.clone(), ApiLimits { message_bytes_max: 1000, ..ApiLimits::default() }).await;
    let op = coracle::level::machine::wire::Op::Put { key: Bytes::from("large"), value: vec![0; 2000].into() };
    kv.commit(Txn { ops: vec![op] }, None).await.unwrap();
    let mut stream = open(&channel(&served).await).await.unwrap();
    stream.send(vec![get(1, "large"), get(2, "small")]).await;
    let answers = stream.answers(2).await;
    assert!(matches!(error_of(&answers[&1]), Error::LimitExceeded { max: 1000, .. }));
    assert!(matches!(&answers[&2], pb::pipeline_reply::Response::GetMany(_)));
}

#[tokio::test]
async fn calls_in_flight_of_a_stream_are_limited() {
    let gated = Gated::new();
    let served = start_with(gated.clone(), ApiLimits { requests_max: 4, ..ApiLimits::default() }).await;
    let mut stream = open(&channel(&served).await).await.unwrap();
    for number in 0..40 {
        stream.send(vec![put(number, 1)]).await;
    }
    gated.wait_for_in_flight(4).await;
    gated.allow(40);
    assert_eq!(stream.answers(40).await.len(), 40);
    assert_eq!(gated.in_flight_max(), 4);
}

#[tokio::test]
async fn calls_of_one_message_beyond_the_limit_wait() {
    let gated = Gated::new();
    let served = start_with(gated.clone(), ApiLimits { requests_max: 4, ..ApiLimits::default() }).await;
    let mut stream = open(&channel(&served).await).await.unwrap();
    let mut calls: Vec<_> = (0..40).map(|number| put(number, 1)).collect();
    // This call is rejected as soon as it leaves the queue.
    calls.insert(20, pb::PipelineCall { id: 40, request: None });
    stream.send(calls).await;
    // The client closes its side, but the calls before that still get answers.
    stream.sender = None;
    gated.wait_for_in_flight(4).await;
    gated.allow(40);
    assert_eq!(stream.answers(41).await.len(), 41);
    assert_eq!(gated.in_flight_max(), 4);
    assert_eq!(stream.next().await.unwrap(), None);
}

const LARGE: usize = 256 << 10;

fn large_gets(count: u64) -> Vec<pb::PipelineCall> {
    (0..count).map(|number| get(number, "large")).collect()
}

#[tokio::test]
async fn store_is_not_read_for_a_client_that_does_not_read_its_answers() {
    let gated = Gated::with_value("large", LARGE).await;
    let served = start_with(gated.clone(), ApiLimits::default()).await;
    let mut stream = open(&channel(&served).await).await.unwrap();
    stream.send(large_gets(200)).await;
    stream.answers(1).await;
    let reads = gated.reads.load(Ordering::SeqCst);
    assert!(reads < 100, "the store was read {reads} times for a client that has read one answer");
    stream.answers(199).await;
}

#[tokio::test]
async fn answers_hold_their_bytes_until_they_are_sent() {
    let served = start_with(Gated::with_value("large", LARGE).await, ApiLimits::default()).await;
    let mut stream = open(&channel(&served).await).await.unwrap();
    let idle = served.budget.bytes();
    stream.send(large_gets(100)).await;
    served.wait_for_bytes(|bytes| bytes > idle + 2 * LARGE).await;
    stream.answers(100).await;
    served.wait_for_bytes(|bytes| bytes < idle + LARGE).await;
}

#[tokio::test]
async fn c34_stream_with_unread_answers_gives_way_to_the_calls_of_others() {
    let served = start_with_budget(Gated::with_value("large", LARGE).await, ApiLimits::default(), 8 * LARGE).await;
    let unread = open(&channel(&served).await).await.unwrap();
    unread.send(large_gets(100)).await;
    // The budget may also close that connection right away.
    served.wait_for_bytes(|bytes| bytes > 2 * LARGE || bytes == 0).await;
    let mut other = open(&channel(&served).await).await.unwrap();
    other.send(large_gets(3)).await;
    assert!(other.answers(3).await.values().all(|answer| matches!(answer, pb::pipeline_reply::Response::GetMany(_))));
}

#[tokio::test]
async fn connection_carries_thousands_of_streams() {
    let served = start_with(Arc::new(MemoryKv::new()), ApiLimits::default()).await;
    let kv = channel(&served).await;
    let mut streams = Vec::new();
    for _ in 0..2000 {
        streams.push(open(&kv).await.unwrap());
    }
    streams[1999].send(vec![put(1, 1)]).await;
    assert!(matches!(streams[1999].answers(1).await[&1], pb::pipeline_reply::Response::Transact(_)));
}

#[tokio::test]
async fn thousands_of_unread_small_messages_keep_the_connection_open() {
    const CALLS: u64 = 10_000;
    let gated = Gated::new();
    let served = start_with(gated.clone(), ApiLimits { requests_max: 1, ..ApiLimits::default() }).await;
    let mut stream = open(&channel(&served).await).await.unwrap();
    for number in 0..CALLS {
        stream.send(vec![put(number, 1)]).await;
        // The client then sends each message in its own frame.
        tokio::task::yield_now().await;
    }
    // The client shares the server's thread, and would not see an answer until thousands of calls had run.
    for _ in 0..CALLS / 500 {
        gated.allow(500);
        stream.answers(500).await;
    }
}

#[tokio::test]
async fn calls_hold_their_bytes_until_they_are_answered() {
    let gated = Gated::new();
    let served = start_with_budget(gated.clone(), ApiLimits::default(), 8 * LARGE).await;
    let mut stream = open(&channel(&served).await).await.unwrap();
    let idle = served.budget.bytes();
    stream.send(vec![put(1, LARGE)]).await;
    gated.wait_for_in_flight(1).await;
    assert!(served.budget.bytes() > idle + LARGE);
    gated.allow(100);
    stream.answers(1).await;
    // Together, these calls exceed the budget.
    for number in 10..30 {
        stream.send(vec![put(number, LARGE)]).await;
        stream.answers(1).await;
    }
    // A message without calls takes no room after it has arrived.
    stream.send(Vec::new()).await;
    served.wait_for_bytes(|bytes| bytes < idle + 1000).await;
}

#[tokio::test]
async fn closed_stream_cancels_its_calls() {
    let gated = Gated::new();
    let served = start_with(gated.clone(), ApiLimits::default()).await;
    let stream = open(&channel(&served).await).await.unwrap();
    stream.send((0..9).map(|number| put(number, 1)).collect()).await;
    gated.wait_for_in_flight(9).await;
    drop(stream);
    gated.wait_for_in_flight(0).await;
}

#[tokio::test]
async fn stream_without_calls_does_not_keep_its_connection_open() {
    let mut limits = ApiLimits { idle_time_max: Duration::from_millis(100), ..ApiLimits::default() };
    let end = loop {
        let served = start_with(Arc::new(MemoryKv::new()), limits).await;
        if let Ok(mut stream) = open(&channel(&served).await).await
            && let Some(sender) = &stream.sender
            && sender.send(pb::PipelineRequest { calls: vec![put(1, 1)] }).await.is_ok()
            && matches!(stream.next().await, Ok(Some(_)))
        {
            break stream.next().await.unwrap_err();
        }
        // On a busy machine, the connection can be idle for that long before its first call.
        limits.idle_time_max *= 4;
        assert!(limits.idle_time_max < Duration::from_secs(10), "no call was answered");
    };
    assert_eq!(status::to_error(&end), Some(Error::Closed));
    assert!(end.message().contains("it was idle") && end.message().contains("reopen the stream"), "{end}");
}

#[tokio::test]
async fn stopping_server_answers_calls_in_flight_and_ends_the_stream() {
    let gated = Gated::new();
    let mut served = start_with(gated.clone(), ApiLimits::default()).await;
    let mut stream = open(&channel(&served).await).await.unwrap();
    stream.send(vec![put(1, 1), put(2, 1)]).await;
    gated.wait_for_in_flight(2).await;
    served.stop();
    gated.allow(2);
    assert_eq!(stream.answers(2).await.len(), 2);
    assert_eq!(stream.error().await, Error::Closed);
    served.serving.await.unwrap();
}

#[tokio::test]
async fn c21_stopping_server_does_not_start_waiting_calls() {
    let gated = Gated::new();
    let mut served = start_with(gated.clone(), ApiLimits { requests_max: 2, ..ApiLimits::default() }).await;
    let mut stream = open(&channel(&served).await).await.unwrap();
    stream.send((0..5).map(|number| put(number, 1)).collect()).await;
    gated.wait_for_in_flight(2).await;
    served.stop();
    // The server no longer accepts connections once it has begun to stop.
    let stopping = async { while TcpStream::connect(&served.address).await.is_ok() {} };
    tokio::time::timeout(Duration::from_secs(20), stopping).await.unwrap();
    gated.allow(5);
    let answered = stream.answers(2).await;
    assert_eq!(stream.error().await, Error::Closed);
    for number in 0..5 {
        let key = Bytes::from(format!("k{number}"));
        let is_stored = gated.kv.contains_many(ReadAt::Linearizable, vec![key]).await.unwrap().value[0];
        assert_eq!(is_stored, answered.contains_key(&number), "{number}");
    }
    served.serving.await.unwrap();
}

/// A server with its own runtime, so that a test can kill it together with its connections.
struct KillableServer {
    address: SocketAddr,
    runtime: Runtime,
}

impl KillableServer {
    fn start(kv: Arc<MemoryKv>, at: SocketAddr) -> KillableServer {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(TcpListener::bind(at)).unwrap();
        let address = listener.local_addr().unwrap();
        runtime.spawn(async move {
            let access = AccessControl::new(kv, None).unwrap();
            let security = PortSecurity::plaintext(false);
            let node = Arc::new(FakeNode::default());
            crate::grpc::serve(
                listener,
                &security,
                access,
                node,
                crate::grpc::OptionalApis::default(),
                ApiLimits::default(),
                std::future::pending(),
            )
            .await;
        });
        KillableServer { address, runtime }
    }
}

#[test]
fn c22_writes_take_effect_once_when_servers_are_killed() {
    let kv = Arc::new(MemoryKv::new());
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let mut servers: Vec<KillableServer> = (0..3).map(|_| KillableServer::start(kv.clone(), any)).collect();
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let endpoints: Vec<String> = servers.iter().map(|server| server.address.to_string()).collect();
    let options = ClientOptions::default().with_deadline(Duration::from_secs(30));
    let client = runtime.block_on(Client::connect(&endpoints, options)).unwrap();
    let level = Level::new(Arc::new(client));
    let done = Arc::new(AtomicUsize::new(0));
    let writers: Vec<_> = (0..16)
        .map(|_| {
            let level = level.clone();
            let done = done.clone();
            runtime.spawn(async move {
                for _ in 0..100 {
                    level.increment("n", 1).await.unwrap();
                    done.fetch_add(1, Ordering::SeqCst);
                }
            })
        })
        .collect();
    let deadline = Instant::now() + Duration::from_secs(60);
    // Two of the three servers are killed while clients write.
    for count in [200, 600] {
        while done.load(Ordering::SeqCst) < count {
            assert!(Instant::now() < deadline, "expected {count} increments, got {}", done.load(Ordering::SeqCst));
            std::thread::yield_now();
        }
        servers.remove(0).runtime.shutdown_background();
    }
    for writer in writers {
        let written = async { tokio::time::timeout(Duration::from_secs(60), writer).await };
        runtime.block_on(written).expect("the writer did not finish in time").unwrap();
    }
    assert_eq!(runtime.block_on(level.get("n")).unwrap().as_deref(), Some(&b"1600"[..]));
}

//! Tests for both services over an in-memory store, with a real client on a real socket.

use std::{
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle::{
    client::{
        CLUSTER_ID_HEADER, Client, ClientOptions, ClusterError, Refusal, RefusalKind,
        pb::{
            self, MembersResponse, Role, StatusResponse, cluster_client::ClusterClient,
            key_value_store_client::KeyValueStoreClient,
        },
        status,
    },
    core::{Index, NodeId},
    level::{
        Error, Level, MemoryKv, ReadAt, Revision,
        machine::wire::{Op, Txn},
        store::{IdempotencyKey, Kv, KvExt, ScanSpec, SessionId},
    },
    transport::Address,
};
use coracle_listener::Budget;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::oneshot,
    task::JoinHandle,
};
use tonic::{Request, Status, transport::Channel};

use super::{ApiLimits, pipeline::tests::Gated, serve, test_client::blind_put};
use crate::{
    admin::{ConnectionCount, NodeControl, OperatorResult},
    auth::AccessControl,
    listener::PortSecurity,
};

/// Node whose operations have fixed results.
#[derive(Default)]
pub(super) struct FakeNode {
    /// Number of requests that have been received and never complete.
    stuck: AtomicUsize,
}

#[tonic::async_trait]
impl NodeControl for FakeNode {
    fn status(&self) -> StatusResponse {
        StatusResponse { node_id: 5, cluster_id: Some(7), role: Role::Leader.into(), term: 2, ..Default::default() }
    }

    fn measure(&self) -> pb::Measurements {
        pb::Measurements { status: Some(self.status()), vote: Some(5), ..Default::default() }
    }

    fn details(&self) -> pb::NodeDetails {
        pb::NodeDetails::default()
    }

    fn problems(&self) -> pb::ProblemList {
        pb::ProblemList::default()
    }

    fn timing(&self) -> pb::Diagnosis {
        pb::Diagnosis::default()
    }

    async fn upgrade_status(&self) -> pb::UpgradeStatus {
        pb::UpgradeStatus::default()
    }

    fn heaviest_clients(&self) -> pb::ListClientsResponse {
        pb::ListClientsResponse::default()
    }

    fn record_backup(&self) {}

    fn count_connection(&self) -> ConnectionCount {
        ConnectionCount::default()
    }

    async fn members(&self) -> MembersResponse {
        MembersResponse { node_id: 5, leader_id: Some(5), ..Default::default() }
    }

    fn metadata(&self) -> pb::MetadataResponse {
        pb::MetadataResponse { members: vec![pb::MemberMetadata { node_id: 5, metadata: Bytes::from("rack 7") }] }
    }

    async fn join(&self, address: Address, learner: bool) -> OperatorResult<NodeId> {
        if address.to_string() == "/memory/404" {
            self.stuck.fetch_add(1, Ordering::Relaxed);
            std::future::pending::<()>().await;
        }
        Ok(NodeId(if learner { 2 } else { 1 }))
    }

    async fn leave(&self, id: NodeId) -> OperatorResult<()> {
        let refused = |kind, reason: &str| Err(ClusterError::from(Refusal::new(kind, reason)));
        match id {
            NodeId(1) => Ok(()),
            NodeId(2) => refused(RefusalKind::Refused, "it is the last voter"),
            _ => refused(RefusalKind::NotMember, "it is not a member"),
        }
    }

    async fn transfer(&self, to: Option<NodeId>) -> OperatorResult<NodeId> {
        to.ok_or_else(|| Error::Unavailable("no voter is reachable".to_owned()).into())
    }

    async fn start_comparison(&self, _: bool) -> Result<coracle::level::Revision, Error> {
        Err(Error::Closed)
    }

    fn last_comparison(&self) -> Option<coracle::level::machine::Comparison> {
        None
    }

    fn weaken(&self, _: Duration) {}

    async fn space_usage(&self, _: bool) -> Result<pb::UsageResponse, Error> {
        Ok(pb::UsageResponse::default())
    }

    async fn set_quota(&self, _: Option<u64>) -> Result<(), Error> {
        Ok(())
    }

    async fn set_archive(&self, _: bool) -> Result<(), Error> {
        Ok(())
    }

    async fn defragment(&self) -> Result<pb::DefragmentResponse, Error> {
        Ok(pb::DefragmentResponse::default())
    }

    async fn snapshot(&self) -> OperatorResult<Index> {
        Ok(Index(77))
    }

    async fn stale_backup(&self) -> coracle::level::Result<Box<dyn coracle::storage::SnapshotSource>> {
        Kv::backup(&MemoryKv::new()).await
    }

    async fn read_state(&self) -> Result<(Index, Box<dyn coracle::storage::SnapshotSource>), Error> {
        Err(Error::Unsupported("no typed state machine".to_owned()))
    }

    async fn read_log(&self, _: Index) -> Result<coracle::internal::LogPage, Error> {
        Err(Error::Unsupported("no typed state machine".to_owned()))
    }

    fn log_end(&self) -> pb::LogEndResponse {
        pb::LogEndResponse { node_id: 5, term: 2, index: 12, ..pb::LogEndResponse::default() }
    }

    fn set_log_level(&self, filter: &str) -> OperatorResult<()> {
        let refused = || Refusal::new(RefusalKind::Refused, format!("{filter} is no filter")).into();
        if filter.contains('=') { Err(refused()) } else { Ok(()) }
    }
}

pub(super) struct Served {
    pub(super) address: String,
    pub(super) budget: Budget,
    client: Client,
    node: Arc<FakeNode>,
    stop: Option<oneshot::Sender<()>>,
    pub(super) serving: JoinHandle<()>,
}

impl Served {
    /// Waits until the total of all reservations meets a condition.
    pub(super) async fn wait_for_bytes(&self, condition: impl Fn(usize) -> bool) {
        let reached = async {
            while !condition(self.budget.bytes()) {
                tokio::task::yield_now().await;
            }
        };
        assert!(tokio::time::timeout(Duration::from_secs(20), reached).await.is_ok(), "{:?}", self.budget);
    }

    /// Begins to stop the server, and closes the client's connection.
    pub(super) fn stop(&mut self) {
        self.stop = None;
        self.client = Client::connect_lazy([&self.address], ClientOptions::default()).unwrap();
    }
}

async fn start(limits: ApiLimits) -> Served {
    start_with(Arc::new(MemoryKv::new()), limits).await
}

pub(super) async fn start_with(kv: Arc<dyn Kv>, limits: ApiLimits) -> Served {
    start_with_budget(kv, limits, Budget::BYTES_DEFAULT).await
}

pub(super) async fn start_with_budget(kv: Arc<dyn Kv>, limits: ApiLimits, bytes_max: usize) -> Served {
    let budget = Budget::new(bytes_max);
    let security = PortSecurity { budget: budget.clone(), ..PortSecurity::plaintext(false) };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (stop, stopped) = oneshot::channel::<()>();
    let node = Arc::new(FakeNode::default());
    let control = node.clone();
    let serving = tokio::spawn(async move {
        let stop = async {
            let _ = stopped.await;
        };
        let access = AccessControl::new(kv, None).unwrap();
        serve(listener, &security, access, control, super::OptionalApis::default(), limits, stop).await;
    });
    let client = Client::connect([&address], ClientOptions::default()).await.unwrap();
    Served { address, budget, client, node, stop: Some(stop), serving }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn puts(keys: impl IntoIterator<Item = u32>) -> Txn {
    Txn {
        ops: keys
            .into_iter()
            .map(|n| Op::Put { key: bytes(&format!("k{n:04}")), value: bytes(&n.to_string()) })
            .collect(),
    }
}

fn all(limit: u32) -> ScanSpec {
    ScanSpec { from: Bound::Unbounded, to: Bound::Unbounded, reverse: false, limit, values: true }
}

#[tokio::test]
async fn c22_request_for_another_cluster_is_rejected_without_effect() {
    let served = start(ApiLimits::default()).await;
    let channel = Channel::from_shared(format!("http://{}", served.address)).unwrap().connect().await.unwrap();
    let with_cluster_id = |id: &'static str| {
        move |mut request: Request<()>| {
            request.metadata_mut().insert(CLUSTER_ID_HEADER, id.parse().unwrap());
            Ok::<_, Status>(request)
        }
    };
    let commit = blind_put("k", "v");
    let mut other = KeyValueStoreClient::with_interceptor(channel.clone(), with_cluster_id("0000000000000008"));
    let unary = other.transact(commit.clone()).await.unwrap_err();
    let call = pb::PipelineCall { id: 1, request: Some(pb::pipeline_call::Request::Transact(commit.clone())) };
    let calls = futures_util::stream::iter([pb::PipelineRequest { calls: vec![call] }]);
    let stream = other.pipeline(calls).await.unwrap_err();
    for rejection in [unary, stream] {
        let error = status::to_error(&rejection).unwrap();
        assert!(matches!(&error, Error::Unavailable(reason) if reason.contains("0000000000000007")), "{error:?}");
    }
    let mut operator = ClusterClient::with_interceptor(channel.clone(), with_cluster_id("0000000000000008"));
    assert!(operator.leave(pb::LeaveRequest { node_id: 1 }).await.is_err());
    // Any client may ask for the status, which contains the cluster's ID.
    assert_eq!(operator.status(pb::StatusRequest {}).await.unwrap().into_inner().cluster_id, Some(7));
    let mut own = KeyValueStoreClient::with_interceptor(channel, with_cluster_id("0000000000000007"));
    assert_eq!(
        own.transact(commit).await.unwrap().into_inner().revision,
        1,
        "the rejected requests have written nothing"
    );
}

#[tokio::test]
async fn written_values_are_read_at_each_consistency() {
    let served = start(ApiLimits::default()).await;
    let client = &served.client;
    let increment = Op::Increment { key: bytes("n"), by: -7 };
    let ops = [puts([1, 2]).ops, vec![increment, Op::Delete { key: bytes("k0002") }]].concat();
    let committed = client.commit(Txn { ops }, None).await.unwrap();
    assert_eq!(committed.integers, [-7]);
    let keys = vec![bytes("k0001"), bytes("k0002"), bytes("n")];
    for at in [ReadAt::Linearizable, ReadAt::Lease, ReadAt::Bounded(Duration::from_millis(5)), ReadAt::Stale] {
        let read = client.get_many(at, keys.clone()).await.unwrap();
        let values: Vec<_> = read.value.iter().map(|value| value.as_ref().map(|value| value.value.clone())).collect();
        assert_eq!(values, [Some(bytes("1")), None, Some(bytes("-7"))]);
        assert_eq!(read.value[0].as_ref().unwrap().modified, committed.revision);
        let contained = client.contains_many(at, keys.clone()).await.unwrap();
        assert_eq!(contained.value, [true, false, true]);
    }
}

#[tokio::test]
async fn pages_continue_in_both_directions() {
    let served = start(ApiLimits::default()).await;
    let client = &served.client;
    client.commit(puts(0..25), None).await.unwrap();
    let first = client.page(ReadAt::Linearizable, all(10)).await.unwrap().value;
    assert!(first.entries.len() == 10 && first.more);
    let rest = ScanSpec { from: Bound::Excluded(first.entries[9].0.clone()), ..all(100) };
    let rest = client.page(ReadAt::Linearizable, rest).await.unwrap().value;
    assert!(rest.entries.len() == 15 && !rest.more && rest.entries[0].0 == bytes("k0010"));
    let back = ScanSpec { reverse: true, values: false, to: Bound::Included(bytes("k0020")), ..all(2) };
    let back = client.page(ReadAt::Linearizable, back).await.unwrap().value;
    assert_eq!(back.entries, [(bytes("k0020"), Bytes::new()), (bytes("k0019"), Bytes::new())]);
}

#[tokio::test]
async fn snapshot_is_readable_until_its_release() {
    let served = start(ApiLimits::default()).await;
    let client = &served.client;
    client.commit(puts([1]), None).await.unwrap();
    let revision = client.snapshot(Duration::from_secs(60)).await.unwrap();
    client.commit(puts([1, 2]), None).await.unwrap();
    let seen = client.page(ReadAt::Revision(revision), all(10)).await.unwrap();
    assert_eq!((seen.value.entries.len(), seen.revision), (1, revision));
    client.release(revision).await.unwrap();
    let gone = client.page(ReadAt::Revision(revision), all(10)).await;
    assert_eq!(gone.unwrap_err(), Error::SnapshotGone(revision));
    let never = client.get_many(ReadAt::Revision(Revision(999)), vec![bytes("k")]).await;
    assert_eq!(never.unwrap_err(), Error::SnapshotGone(Revision(999)));
}

#[tokio::test]
async fn c22_repeated_commit_takes_effect_once() {
    let served = start(ApiLimits::default()).await;
    let client = &served.client;
    let session = client.open_session().await.unwrap();
    let txn = Txn { ops: vec![Op::Increment { key: bytes("n"), by: 1 }] };
    let once = Some(IdempotencyKey { session, sequence: 1, floor: 0 });
    let first = client.commit(txn.clone(), once).await.unwrap();
    let second = client.commit(txn.clone(), once).await.unwrap();
    assert_eq!((first.integers.clone(), first), (vec![1], second));
    client.close_session(session).await.unwrap();
    let once = Some(IdempotencyKey { session, sequence: 2, floor: 1 });
    assert_eq!(client.commit(txn.clone(), once).await, Err(Error::SessionExpired(session)));
    let once = Some(IdempotencyKey { session: SessionId(12345), sequence: 1, floor: 0 });
    assert_eq!(client.commit(txn, once).await, Err(Error::SessionExpired(SessionId(12345))));
}

#[tokio::test]
async fn errors_of_the_store_reach_the_client_unchanged() {
    let served = start(ApiLimits::default()).await;
    let client = &served.client;
    client.commit(Txn { ops: vec![Op::Put { key: bytes("n"), value: bytes("x") }] }, None).await.unwrap();
    let increment = Txn { ops: vec![Op::Increment { key: bytes("n"), by: 1 }] };
    assert_eq!(client.commit(increment, None).await, Err(Error::NotAnInteger { key: "n".to_owned() }));
    let long = Txn { ops: vec![Op::Increment { key: Bytes::from(vec![b'k'; 5000]), by: 1 }] };
    let error = client.commit(long, None).await.unwrap_err();
    assert!(matches!(error, Error::LimitExceeded { max: 4096, got: 5000, .. }), "{error:?}");
}

#[tokio::test]
async fn level_works_over_a_remote_client() {
    let served = start(ApiLimits::default()).await;
    let client = &served.client;
    let level = Level::new(Arc::new(client.clone()));
    let many: Vec<_> = (0..20)
        .map(|_| {
            tokio::spawn({
                let level = level.clone();
                async move { level.increment("n", 1).await }
            })
        })
        .collect();
    for one in many {
        one.await.unwrap().unwrap();
    }
    assert_eq!(level.get("n").await.unwrap(), Some(bytes("20")));
    level.close().await.unwrap();
}

#[tokio::test]
async fn client_gets_the_status() {
    let served = start(ApiLimits::default()).await;
    let client = &served.client;
    let address = &served.address;
    let status = client.status(address).await.unwrap();
    assert_eq!((status.node_id, status.role(), status.term), (5, Role::Leader, 2));
}

fn rejected<T>(kind: RefusalKind, reason: &str) -> OperatorResult<T> {
    Err(Refusal::new(kind, reason).into())
}

#[tokio::test]
async fn client_gets_the_results_and_rejections_of_operations() {
    let served = start(ApiLimits::default()).await;
    let client = &served.client;
    assert_eq!(client.members().await.unwrap().leader_id, Some(5));
    assert_eq!(client.metadata().await.unwrap()[0].metadata, "rack 7");
    assert_eq!(client.join("/memory/1", false).await, Ok(1));
    assert_eq!(client.join("/memory/1", true).await, Ok(2));
    assert_eq!(client.leave(1).await, Ok(()));
    assert_eq!(client.leave(2).await, rejected(RefusalKind::Refused, "it is the last voter"));
    assert_eq!(client.leave(3).await, rejected(RefusalKind::NotMember, "it is not a member"));
    assert_eq!(client.transfer(Some(7)).await, Ok(7));
    assert_eq!(client.take_snapshot(Some(5)).await, Ok(77));
    assert_eq!(client.weaken(5, Duration::from_secs(5)).await, Ok(()));
}

#[tokio::test]
async fn operator_requests_are_limited() {
    let served = start(ApiLimits::default()).await;
    let client = &served.client;
    let too_long = client.weaken(5, Duration::from_secs(86_401)).await;
    assert!(matches!(too_long, Err(ClusterError::Call(Error::LimitExceeded { got: 86_401_000, .. }))), "{too_long:?}");
    let too_long = client.join(&"x".repeat(2000), false).await;
    assert!(matches!(too_long, Err(ClusterError::Call(Error::LimitExceeded { max: 1024, .. }))), "{too_long:?}");
    let invalid = client.join("nonsense", false).await;
    assert!(
        matches!(&invalid, Err(ClusterError::Refused(refusal)) if refusal.reason.contains("nonsense")),
        "{invalid:?}"
    );
    let options = ClientOptions::default().with_deadline(Duration::from_millis(300));
    let hasty = Client::connect([&served.address], options).await.unwrap();
    let waiting: Vec<_> = (0..16)
        .map(|_| {
            let client = client.clone();
            tokio::spawn(async move { client.join("/memory/404", false).await })
        })
        .collect();
    let busy = async {
        // A request takes a permit when it arrives, so the permits run out one by one.
        while !matches!(hasty.join("/memory/1", false).await, Err(ClusterError::Call(Error::Busy { .. }))) {}
    };
    tokio::time::timeout(Duration::from_secs(20), busy).await.unwrap();
    waiting.iter().for_each(JoinHandle::abort);
    tokio::time::timeout(Duration::from_secs(20), async {
        // Cancelled requests return their permits.
        while hasty.join("/memory/1", false).await.is_err() {}
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn only_messages_within_the_limit_are_accepted() {
    let mut limits = ApiLimits::default();
    let served = start(limits).await;
    let client = &served.client;
    // Four values of 1 MiB make a response larger than gRPC's default limit.
    for n in 0..4 {
        let value = Bytes::from(vec![b'v'; 1 << 20]);
        client.commit(Txn { ops: vec![Op::Put { key: bytes(&format!("big{n}")), value }] }, None).await.unwrap();
    }
    let keys = (0..4).map(|n| bytes(&format!("big{n}"))).collect();
    assert_eq!(client.get_many(ReadAt::Linearizable, keys).await.unwrap().value.len(), 4);
    limits.message_bytes_max = 1000;
    let served = start(limits).await;
    let client = &served.client;
    let error = client.commit(puts(0..1000), None).await.unwrap_err();
    assert!(matches!(&error, Error::Protocol(reason) if reason.contains("too large")), "{error:?}");
}

/// Starts a server whose only connection has a request in flight, so that it cannot be evicted.
async fn full() -> (Served, JoinHandle<OperatorResult<u64>>) {
    let served = start(ApiLimits { connections_max: 1, ..ApiLimits::default() }).await;
    let client = served.client.clone();
    let waiting = tokio::spawn(async move { client.join("/memory/404", false).await });
    while served.node.stuck.load(Ordering::Relaxed) == 0 {
        tokio::task::yield_now().await;
    }
    (served, waiting)
}

#[tokio::test]
async fn connection_beyond_the_limit_is_closed() {
    let (served, waiting) = full().await;
    let mut surplus = Vec::new();
    for _ in 0..100 {
        surplus.push(TcpStream::connect(&served.address).await.unwrap());
    }
    for stream in &mut surplus {
        is_closed(stream).await;
    }
    assert!(!served.serving.is_finished() && !waiting.is_finished());
}

#[tokio::test]
async fn surplus_client_gets_the_limit_as_the_reason_until_there_is_room() {
    let (served, waiting) = full().await;
    let options = ClientOptions::default().with_deadline(Duration::from_millis(300));
    let second = Client::connect_lazy([&served.address], options).unwrap();
    let refused = async {
        // On a busy machine, the reason can arrive after the deadline.
        let names_limit = |why: &str| why.contains("client connections: this node allows 1");
        while !matches!(second.commit(puts([1]), None).await, Err(Error::Unavailable(why)) if names_limit(&why)) {}
    };
    tokio::time::timeout(Duration::from_secs(20), refused).await.unwrap();
    waiting.abort();
    // The request is over, and its connection is idle from then on.
    let accepted = async { while second.commit(puts([1]), None).await.is_err() {} };
    tokio::time::timeout(Duration::from_secs(20), accepted).await.unwrap();
}

#[tokio::test]
async fn client_reconnects_after_its_idle_connection_was_closed() {
    let idle_time_min = Duration::from_millis(50);
    let served = start(ApiLimits { connections_max: 1, idle_time_min, ..ApiLimits::default() }).await;
    let second = Client::connect_lazy([&served.address], ClientOptions::default()).unwrap();
    for _ in 0..3 {
        for client in [&served.client, &second] {
            // A client may send its request before it notices that the connection was closed. It retries reads, but not
            // writes.
            client.get_many(ReadAt::Linearizable, vec![bytes("k")]).await.unwrap();
        }
    }
}

#[tokio::test]
async fn connection_that_only_polls_the_status_is_idle() {
    let idle_time_min = Duration::from_millis(500);
    let served = start(ApiLimits { connections_max: 1, idle_time_min, ..ApiLimits::default() }).await;
    let options = ClientOptions::default().with_deadline(Duration::from_secs(20));
    let second = Client::connect_lazy([&served.address], options).unwrap();
    let polling = async {
        while served.client.status(&served.address).await.is_ok() {}
        std::future::pending().await
    };
    tokio::select! {
        read = second.get_many(ReadAt::Stale, vec![bytes("k")]) => drop(read.unwrap()),
        () = polling => {}
    }
}

/// Waits until the server has closed the connection, and ignores the bytes before that.
async fn is_closed(stream: &mut TcpStream) {
    let mut scratch = Vec::new();
    // A reset closes the connection too.
    let _ = tokio::time::timeout(Duration::from_secs(20), stream.read_to_end(&mut scratch)).await.unwrap();
}

/// The start of an HTTP/2 connection: the preface, and an empty SETTINGS frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

#[tokio::test]
async fn connection_without_a_preface_is_closed() {
    let short = Duration::from_millis(50);
    let served = start(ApiLimits { handshake_time_max: short, ..ApiLimits::default() }).await;
    for sent in [&b""[..], &PREFACE[..23]] {
        let mut silent = TcpStream::connect(&served.address).await.unwrap();
        silent.write_all(sent).await.unwrap();
        is_closed(&mut silent).await;
    }
    let client = &served.client;
    client.commit(puts([1]), None).await.unwrap();
}

/// Waits until the server has closed this number of idle connections, one after the other.
async fn idle_times(served: &Served, count: usize) {
    for _ in 0..count {
        let mut idle = TcpStream::connect(&served.address).await.unwrap();
        idle.write_all(PREFACE).await.unwrap();
        is_closed(&mut idle).await;
    }
}

#[tokio::test]
async fn idle_connection_is_closed_and_its_client_reconnects() {
    let short = Duration::from_millis(200);
    let served = start(ApiLimits { idle_time_max: short, ..ApiLimits::default() }).await;
    let client = &served.client;
    client.commit(puts([1]), None).await.unwrap();
    // This request takes longer than the idle timeout.
    let waiting = tokio::spawn({
        let client = client.clone();
        async move { client.join("/memory/404", false).await }
    });
    idle_times(&served, 3).await;
    let stuck = served.node.stuck.load(Ordering::Relaxed);
    assert_eq!((stuck, waiting.is_finished()), (1, false), "a connection with a request in flight is not idle");
    waiting.abort();
    // The client's connection is also idle now, and is closed before the last one of these.
    idle_times(&served, 3).await;
    client.commit(puts([2]), None).await.unwrap();
}

#[tokio::test]
async fn c34_large_requests_leave_room_for_small_ones() {
    const LARGE: usize = 1 << 20;
    let gated = Gated::new();
    let served = start_with_budget(gated.clone(), ApiLimits::default(), 8 * LARGE).await;
    // These clients have no deadline, and do not retry rejected requests.
    let connect = async || KeyValueStoreClient::connect(format!("http://{}", served.address)).await.unwrap();
    let put = async |mut client: KeyValueStoreClient<Channel>, len: usize| {
        client.transact(blind_put("k", vec![b'v'; len])).await
    };
    let mut waiting = Vec::new();
    for count in 1..=4 {
        waiting.push(tokio::spawn(put(connect().await, LARGE)));
        gated.wait_for_in_flight(count).await;
    }
    let rejection = put(connect().await, LARGE).await.unwrap_err();
    assert!(matches!(status::to_error(&rejection), Some(Error::Busy { .. })), "{rejection:?}");
    waiting.push(tokio::spawn(put(connect().await, 1000)));
    gated.wait_for_in_flight(5).await;
    gated.allow(6);
    for put in waiting {
        put.await.unwrap().unwrap();
    }
    served.wait_for_bytes(|bytes| bytes < LARGE).await;
    put(connect().await, LARGE).await.unwrap();
}

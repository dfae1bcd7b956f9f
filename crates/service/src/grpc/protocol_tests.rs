//! Tests with a client that knows only gRPC and the messages, as clients in other languages do.

use std::{
    future::pending,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use coracle::{
    BootstrapControl,
    client::{
        ANSWER_BYTES_HEADER, CLUSTER_ID_HEADER,
        pb::{self, pipeline_reply::Response as Answer},
    },
    level::MemoryKv,
};
use prost::Message;
use tokio::net::TcpListener;
use tonic::{Code, Status, codegen::http::Request};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus};
use tonic_reflection::pb::v1 as reflection;

use super::{
    ApiLimits,
    pipeline::tests::Gated,
    reject_requests,
    spool::LINGER,
    test_client::{
        DATA, END, END_HEADERS, FrameStream, GOAWAY, HEADERS, PlainClient, PlainStream, RESET, call_headers, frame,
    },
    test_client::{blind, blind_put},
    tests::{Served, start_with},
};
use crate::listener::PortSecurity;

const TRANSACT: &str = "/coracle.v1.KeyValueStore/Transact";
const GET_MANY: &str = "/coracle.v1.KeyValueStore/GetMany";
const SCAN: &str = "/coracle.v1.KeyValueStore/Scan";
const PIPELINE: &str = "/coracle.v1.KeyValueStore/Pipeline";
const JOIN: &str = "/coracle.v1.Cluster/Join";
const CHECK: &str = "/grpc.health.v1.Health/Check";
const WATCH: &str = "/grpc.health.v1.Health/Watch";

const SHORT: Duration = Duration::from_millis(50);

async fn start(limits: ApiLimits) -> (Served, PlainClient) {
    let served = start_with(Arc::new(MemoryKv::new()), limits).await;
    let client = PlainClient::connect(&served.address).await;
    (served, client)
}

fn put(key: &str, len: usize) -> pb::TransactRequest {
    blind_put(key.to_owned(), vec![b'v'; len])
}

fn get(keys: &[&str]) -> pb::GetManyRequest {
    pb::GetManyRequest { at: None, keys: keys.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect() }
}

fn exchange(number: u64, call: pb::pipeline_call::Request) -> pb::PipelineRequest {
    pb::PipelineRequest { calls: vec![pb::PipelineCall { id: number, request: Some(call) }] }
}

async fn next_answer(stream: &mut PlainStream) -> Answer {
    let response = stream.next::<pb::PipelineResponse>().await.unwrap().unwrap();
    let [pb::PipelineReply { response: Some(answer), .. }] = &response.replies[..] else { panic!("{response:?}") };
    answer.clone()
}

/// The message `google.rpc.Status`.
#[derive(Clone, PartialEq, prost::Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

/// The message `google.protobuf.Any`.
#[derive(Clone, PartialEq, prost::Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// Returns the error in a status, after the same checks that the Go and Python libraries make.
pub(super) fn error_in(status: &Status) -> pb::Error {
    let rpc_status = RpcStatus::decode(status.details()).unwrap();
    assert_eq!((rpc_status.code, &rpc_status.message[..]), (status.code() as i32, status.message()));
    let [detail] = &rpc_status.details[..] else { panic!("{rpc_status:?}") };
    assert_eq!(detail.type_url, "type.googleapis.com/coracle.v1.Error");
    pb::Error::decode(&detail.value[..]).unwrap()
}

#[tokio::test]
async fn error_details_have_the_standard_form() {
    let (_served, client) = start(ApiLimits { calls_max: 0, ..ApiLimits::default() }).await;
    client.call::<pb::TransactResponse>(TRANSACT, &[], &put("k", 1)).await.unwrap();
    let increment = blind(pb::step::Step::Increment(pb::Increment { key: Bytes::from_static(b"k"), by: 1 }));
    let failed = async |metadata: &[(&str, &str)]| {
        client.call::<pb::TransactResponse>(TRANSACT, metadata, &increment).await.unwrap_err()
    };
    let status = failed(&[]).await;
    assert_eq!((status.code(), &error_in(&status).code[..]), (Code::FailedPrecondition, "LEVEL_NOT_AN_INTEGER"));
    let status = failed(&[("user-agent", "tonic/0.14.9")]).await;
    assert_eq!(error_in(&status).code, "LEVEL_NOT_AN_INTEGER");
    // A rejection from another service, and a stream's final status.
    let leave = pb::LeaveRequest { node_id: 3 };
    let status = client.call::<pb::LeaveResponse>("/coracle.v1.Cluster/Leave", &[], &leave).await.unwrap_err();
    assert_eq!((status.code(), &error_in(&status).code[..]), (Code::NotFound, "CLUSTER_NOT_A_MEMBER"));
    let mut stream = client.open(PIPELINE, &[]);
    stream.send(&exchange(1, pb::pipeline_call::Request::GetMany(get(&["k"]))));
    let status = stream.next::<pb::PipelineResponse>().await.unwrap_err();
    assert_eq!(error_in(&status).code, "LEVEL_LIMIT_EXCEEDED");
}

#[tokio::test]
async fn cancelled_calls_do_not_affect_others_on_the_connection() {
    const CANCELLED: u32 = 2000;
    let (served, _client) = start(ApiLimits::default()).await;
    let mut connection = FrameStream::connect(&served.address).await;
    let headers = call_headers(GET_MANY);
    // Clients use odd numbers for their streams.
    let mut bytes = Vec::new();
    for stream in (0..CANCELLED).map(|call| 2 * call + 1) {
        bytes.extend(frame(HEADERS, END_HEADERS, stream, &headers));
        bytes.extend(frame(RESET, 0, stream, &8_u32.to_be_bytes()));
    }
    let last = 2 * CANCELLED + 1;
    bytes.extend(frame(HEADERS, END_HEADERS, last, &headers));
    bytes.extend(frame(DATA, END, last, &[0; 5]));
    connection.send(&bytes).await;
    loop {
        let received = connection.next().await.expect("the connection stays open");
        assert_ne!(received.kind, GOAWAY, "{:?}", String::from_utf8_lossy(&received.payload));
        if received.stream == last && received.kind == DATA {
            break;
        }
    }
}

#[tokio::test]
async fn late_messages_for_ended_streams_do_not_close_the_connection() {
    let (served, _client) = start(ApiLimits::default()).await;
    let mut connection = FrameStream::connect(&served.address).await;
    let undecodable = [0, 0, 0, 0, 1, 0xff];
    let mut late = Vec::new();
    for stream in (1..60).step_by(2) {
        let call = [frame(HEADERS, END_HEADERS, stream, &call_headers(PIPELINE)), frame(DATA, 0, stream, &undecodable)];
        connection.send(&[late, call.concat()].concat()).await;
        loop {
            let received = connection.next().await.expect("the connection stays open");
            assert_ne!(received.kind, GOAWAY, "{:?}", String::from_utf8_lossy(&received.payload));
            if received.stream == stream && received.kind == HEADERS && received.flags & END != 0 {
                break;
            }
        }
        late = frame(DATA, 0, stream, &[0; 5]).repeat(200);
    }
}

#[tokio::test]
async fn reset_flood_closes_its_connection() {
    const ENHANCE_YOUR_CALM: u32 = 11;
    let (served, client) = start(ApiLimits { resets_max: 20, ..ApiLimits::default() }).await;
    let mut connection = FrameStream::connect(&served.address).await;
    let headers = call_headers(GET_MANY);
    let cancelled = |stream| {
        [frame(HEADERS, END_HEADERS, stream, &headers), frame(RESET, 0, stream, &8_u32.to_be_bytes())].concat()
    };
    connection.send(&(0..100).flat_map(|call| cancelled(2 * call + 1)).collect::<Vec<_>>()).await;
    let mut reasons = Vec::new();
    while let Some(received) = connection.next().await {
        reasons.extend((received.kind == GOAWAY).then(|| received.payload[4..8].to_vec()));
    }
    assert_eq!(reasons, [ENHANCE_YOUR_CALM.to_be_bytes()]);
    client.call::<pb::TransactResponse>(TRANSACT, &[], &put("k", 1)).await.unwrap();
}

#[tokio::test]
async fn http_request_that_is_refused_before_its_body_arrives_is_not_reset() {
    const PING: u8 = 6;
    let (served, _client) = start(ApiLimits::default()).await;
    let mut connection = FrameStream::connect(&served.address).await;
    let mut headers = call_headers("/v3/kv/range");
    headers.splice(headers.len() - 4.., *b"json");
    let sent = Instant::now();
    connection.send(&frame(HEADERS, END_HEADERS, 1, &headers)).await;
    while connection.next().await.is_some_and(|received| received.stream != 1 || received.flags & END == 0) {}
    connection.send(&[frame(DATA, END, 1, b"{}"), frame(PING, 0, 0, &[0; 8])].concat()).await;
    loop {
        match connection.next().await.unwrap().kind {
            PING => break,
            kind => assert!(kind != RESET || sent.elapsed() >= LINGER),
        }
    }
}

async fn health(client: &PlainClient, service: &str) -> Result<ServingStatus, Status> {
    let request = HealthCheckRequest { service: service.to_owned() };
    Ok(client.call::<HealthCheckResponse>(CHECK, &[], &request).await?.status())
}

#[tokio::test]
async fn node_reports_its_health_to_standard_tools() {
    let (_served, client) = start(ApiLimits::default()).await;
    for service in ["", "live", "ready", "leader", "coracle.v1.KeyValueStore", "coracle.v1.Cluster"] {
        assert_eq!(health(&client, service).await.unwrap(), ServingStatus::Serving, "{service}");
    }
    assert_eq!(health(&client, "other").await.unwrap_err().code(), Code::NotFound);
    let mut watch = client.open(WATCH, &[]);
    watch.send(&HealthCheckRequest { service: "ready".to_owned() });
    watch.finish();
    assert_eq!(watch.next::<HealthCheckResponse>().await.unwrap().unwrap().status(), ServingStatus::Serving);
}

#[tokio::test]
async fn node_without_a_cluster_is_live_and_not_ready() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let control = BootstrapControl::default();
    let serving = tokio::spawn(async move {
        reject_requests(
            listener,
            &PortSecurity::plaintext(false),
            "it waits",
            control,
            ApiLimits::default(),
            pending(),
        )
        .await;
    });
    let client = PlainClient::connect(&address).await;
    assert_eq!(health(&client, "live").await.unwrap(), ServingStatus::Serving);
    assert_eq!(health(&client, "ready").await.unwrap(), ServingStatus::NotServing);
    let status = client.call::<pb::GetResponse>("/coracle.v1.KeyValueStore/Get", &[], &pb::GetRequest::default()).await;
    assert_eq!(error_in(&status.unwrap_err()).code, "LEVEL_UNAVAILABLE");
    // Load balancers without gRPC must not take the answer to any request as a sign of health.
    let request = Request::get(format!("http://{address}/healthz")).body(()).unwrap();
    assert_eq!(client.request(request).await.status(), 415);
    serving.abort();
}

#[tokio::test]
async fn services_are_listed_and_described_by_reflection() {
    use reflection::{
        ServerReflectionRequest, ServerReflectionResponse, server_reflection_request::MessageRequest,
        server_reflection_response::MessageResponse,
    };
    let (_served, client) = start(ApiLimits::default()).await;
    for version in ["v1", "v1alpha"] {
        let path = format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
        let mut stream = client.open(&path, &[]);
        let mut ask = async |request| {
            stream.send(&ServerReflectionRequest { host: String::new(), message_request: Some(request) });
            let response = stream.next::<ServerReflectionResponse>().await.unwrap().unwrap();
            response.message_response.unwrap()
        };
        let MessageResponse::ListServicesResponse(list) = ask(MessageRequest::ListServices(String::new())).await else {
            panic!("expected the services")
        };
        let names: Vec<_> = list.service.iter().map(|service| &service.name[..]).collect();
        assert!(
            ["coracle.v1.KeyValueStore", "grpc.health.v1.Health"].iter().all(|name| names.contains(name)),
            "{names:?}"
        );
        let symbol = MessageRequest::FileContainingSymbol("coracle.v1.KeyValueStore.Watch".to_owned());
        let MessageResponse::FileDescriptorResponse(files) = ask(symbol).await else { panic!("expected a file") };
        let file = String::from_utf8_lossy(&files.file_descriptor_proto[0]).into_owned();
        assert!(file.contains("coracle/v1/kv.proto") && file.contains("WatchRequest"), "{file}");
    }
}

#[tokio::test]
async fn answers_fit_into_the_default_limit_of_other_clients() {
    let (_served, mut client) = start(ApiLimits::default()).await;
    let keys = ["a", "b", "c", "d"];
    for key in keys {
        client.call::<pb::TransactResponse>(TRANSACT, &[], &put(key, 1 << 20)).await.unwrap();
    }
    // The values total exactly 4 MiB, so the whole response is larger.
    let status = client.call::<pb::GetManyResponse>(GET_MANY, &[], &get(&keys)).await.unwrap_err();
    assert_eq!((status.code(), &error_in(&status).code[..]), (Code::ResourceExhausted, "LEVEL_LIMIT_EXCEEDED"));
    // On a stream, the other calls are not affected.
    let mut stream = client.open(PIPELINE, &[]);
    stream.send(&exchange(1, pb::pipeline_call::Request::GetMany(get(&keys))));
    assert!(matches!(next_answer(&mut stream).await, Answer::Error(error) if error.code == "LEVEL_LIMIT_EXCEEDED"));
    stream.send(&exchange(2, pb::pipeline_call::Request::GetMany(get(&keys[1..]))));
    assert!(matches!(next_answer(&mut stream).await, Answer::GetMany(read) if read.values.len() == 3));
    // A write has taken effect, even if its answer does not fit.
    let mut stream = client.open(PIPELINE, &[(ANSWER_BYTES_HEADER, "30")]);
    stream.send(&exchange(1, pb::pipeline_call::Request::Transact(put("e", 1))));
    assert!(matches!(next_answer(&mut stream).await, Answer::Error(error) if error.code == "LEVEL_OUTCOME_UNKNOWN"));
    client.answer_bytes_max = 8 << 20;
    let metadata = [(ANSWER_BYTES_HEADER, "8388608")];
    let read = client.call::<pb::GetManyResponse>(GET_MANY, &metadata, &get(&keys)).await.unwrap();
    assert_eq!(read.values.len(), 4);
}

#[tokio::test]
async fn many_streams_share_a_connection() {
    let (_served, client) = start(ApiLimits::default()).await;
    let mut streams: Vec<_> = (0..200).map(|_| client.open(PIPELINE, &[])).collect();
    for stream in &mut streams {
        stream.send(&exchange(1, pb::pipeline_call::Request::Transact(put("k", 1))));
        assert!(matches!(next_answer(stream).await, Answer::Transact(_)));
    }
}

#[tokio::test]
async fn codes_are_those_of_the_table_of_grpc() {
    let (_served, client) = start(ApiLimits { message_bytes_max: 1000, ..ApiLimits::default() }).await;
    for malformed in ["", "7z"] {
        let metadata = [(CLUSTER_ID_HEADER, malformed)];
        let status = client.call::<pb::TransactResponse>(TRANSACT, &metadata, &put("k", 1)).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
    }
    let status = client.call::<pb::TransactResponse>(TRANSACT, &[], &put("k", 2000)).await.unwrap_err();
    assert_eq!((status.code(), &error_in(&status).code[..]), (Code::ResourceExhausted, "LEVEL_PROTOCOL"));
    // A different code path reads this request.
    let join = pb::JoinRequest { address: "x".repeat(2000), ..pb::JoinRequest::default() };
    let status = client.call::<pb::JoinResponse>(JOIN, &[], &join).await.unwrap_err();
    assert_eq!((status.code(), &error_in(&status).code[..]), (Code::ResourceExhausted, "LEVEL_PROTOCOL"));
}

#[tokio::test]
async fn only_the_client_limits_the_duration_of_a_call() {
    let gated = Gated::new();
    // The request has to arrive within this timeout, even on a busy machine. The calls below take longer.
    let request_time_max = Duration::from_millis(300);
    let limits = ApiLimits { request_time_max, ..ApiLimits::default() };
    let served = start_with(gated.clone(), limits).await;
    let client = PlainClient::connect(&served.address).await;
    let mut patient = client.open(TRANSACT, &[]);
    patient.send(&put("k", 2000));
    patient.finish();
    gated.wait_for_in_flight(1).await;
    let reserved = served.budget.bytes();
    let join = pb::JoinRequest { address: "/memory/404".to_owned(), ..pb::JoinRequest::default() };
    for _ in 0..4 {
        let metadata = [("grpc-timeout", "50m")];
        let status = client.call::<pb::TransactResponse>(TRANSACT, &metadata, &put("k", 2000)).await.unwrap_err();
        assert_eq!(status.code(), Code::DeadlineExceeded, "{status:?}");
        let status = client.call::<pb::JoinResponse>(JOIN, &metadata, &join).await.unwrap_err();
        assert_eq!(status.code(), Code::DeadlineExceeded, "{status:?}");
    }
    served.wait_for_bytes(|bytes| bytes <= reserved).await;
    gated.allow(1);
    assert!(patient.next::<pb::TransactResponse>().await.unwrap().is_some());
}

#[tokio::test]
async fn request_that_does_not_arrive_in_time_is_rejected_without_effect() {
    let (_served, client) = start(ApiLimits { request_time_max: SHORT, ..ApiLimits::default() }).await;
    for path in [TRANSACT, JOIN] {
        // The client never half-closes the stream.
        let status = client.open(path, &[]).next::<pb::TransactResponse>().await.unwrap_err();
        assert_eq!((status.code(), &error_in(&status).code[..]), (Code::Unavailable, "LEVEL_UNAVAILABLE"));
    }
}

#[tokio::test]
async fn idle_connection_ends_with_goaway() {
    let (served, _client) = start(ApiLimits { idle_time_max: SHORT, ..ApiLimits::default() }).await;
    let mut connection = FrameStream::connect(&served.address).await;
    let mut reasons = Vec::new();
    while let Some(received) = connection.next().await {
        if received.kind == GOAWAY {
            reasons.push(received.payload[4..8].to_vec());
        }
    }
    assert_eq!(reasons.first(), Some(&vec![0; 4]), "the first frame has no error");
}

#[tokio::test]
async fn requests_have_working_defaults() {
    let (_served, client) = start(ApiLimits::default()).await;
    for key in ["a", "b", "c"] {
        client.call::<pb::TransactResponse>(TRANSACT, &[], &put(key, 1)).await.unwrap();
    }
    let page = client.call::<pb::ScanResponse>(SCAN, &[], &pb::ScanRequest::default()).await.unwrap();
    assert_eq!((page.entries.len(), page.more), (3, false));
    let mut stream = client.open(PIPELINE, &[]);
    stream.send(&exchange(1, pb::pipeline_call::Request::Scan(pb::ScanRequest::default())));
    assert!(matches!(next_answer(&mut stream).await, Answer::Scan(page) if page.entries.len() == 3));
    let snapshot = "/coracle.v1.KeyValueStore/OpenSnapshot";
    let snapshot = client.call::<pb::SnapshotResponse>(snapshot, &[], &pb::SnapshotRequest::default()).await.unwrap();
    client.call::<pb::TransactResponse>(TRANSACT, &[], &put("d", 1)).await.unwrap();
    let read = |consistency: pb::Consistency| {
        let at = pb::ReadAt { consistency: consistency.into(), revision: snapshot.revision, max_age_ms: 0 };
        pb::GetManyRequest { at: Some(at), ..get(&["a", "d"]) }
    };
    let pinned = read(pb::Consistency::Revision);
    let pinned = client.call::<pb::GetManyResponse>(GET_MANY, &[], &pinned).await.unwrap();
    assert!(pinned.values[0].value.is_some() && pinned.values[1].value.is_none());
    let contradictory = read(pb::Consistency::Unspecified);
    let status = client.call::<pb::GetManyResponse>(GET_MANY, &[], &contradictory).await.unwrap_err();
    assert!(status.code() == Code::InvalidArgument && status.message().contains("CONSISTENCY_REVISION"), "{status:?}");
}

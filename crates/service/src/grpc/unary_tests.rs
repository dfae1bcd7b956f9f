//! Tests for slow unary requests.

use std::{future::poll_fn, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle::{
    client::pb::{self, key_value_store_client::KeyValueStoreClient},
    level::MemoryKv,
};
use http_body::Body as _;
use prost::Message;
use tonic::{
    Status,
    body::Body,
    codegen::{Service, http},
    transport::{Channel, Endpoint},
};

use super::{
    ApiLimits,
    pipeline::tests::Gated,
    test_client::blind_put,
    tests::{Served, start_with, start_with_budget},
};

const SHORT: Duration = Duration::from_millis(50);
const LONG: Duration = Duration::from_secs(20);

async fn connect(served: &Served) -> KeyValueStoreClient<Channel> {
    KeyValueStoreClient::connect(format!("http://{}", served.address)).await.unwrap()
}

async fn put(kv: &mut KeyValueStoreClient<Channel>, len: usize) -> Result<u64, Status> {
    Ok(kv.transact(blind_put("k", vec![0; len])).await?.into_inner().revision)
}

/// Sends a request and returns its response unread. The client still responds to pings.
async fn request_without_reading(channel: &mut Channel) -> http::Response<Body> {
    let message = pb::GetManyRequest { keys: vec![Bytes::from_static(b"k"); 2], ..pb::GetManyRequest::default() };
    let mut bytes = vec![0];
    bytes.extend(u32::try_from(message.encoded_len()).unwrap().to_be_bytes());
    message.encode(&mut bytes).unwrap();
    let request = http::Request::post("/coracle.v1.KeyValueStore/GetMany").header("content-type", "application/grpc");
    poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
    let body = String::from_utf8(bytes).expect("the message is ASCII");
    channel.call(request.body(Body::new(body)).unwrap()).await.unwrap()
}

/// Starts a server with a 1 MiB value. The returned channel buffers only 64 KiB of an unread response.
async fn serve_large(limits: ApiLimits) -> (Served, Channel) {
    let served = start_with_budget(Arc::new(MemoryKv::new()), limits, 8 << 20).await;
    put(&mut connect(&served).await, 1 << 20).await.unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{}", served.address)).unwrap();
    let channel = endpoint.initial_stream_window_size(1 << 16).connect().await.unwrap();
    (served, channel)
}

async fn assert_cut_off(response: http::Response<Body>) {
    let mut response = response.into_body();
    let cut_off = async {
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut response).poll_frame(cx)).await {
            if frame.is_err() {
                return true;
            }
        }
        false
    };
    assert!(tokio::time::timeout(LONG, cut_off).await.unwrap(), "the rest of the response is never sent");
}

#[tokio::test]
async fn c34_unread_response_gives_way_to_the_reads_of_others() {
    let (served, mut channel) = serve_large(ApiLimits::default()).await;
    let unread = request_without_reading(&mut channel).await;
    served.wait_for_bytes(|bytes| bytes > 2 << 20).await;
    let mut other = connect(&served).await;
    put(&mut other, 1 << 20).await.unwrap();
    let keys = vec![Bytes::from_static(b"k"); 2];
    other.get_many(pb::GetManyRequest { keys, ..pb::GetManyRequest::default() }).await.unwrap();
    assert_cut_off(unread).await;
}

#[tokio::test]
async fn connection_with_an_unread_response_is_closed() {
    let (served, mut channel) = serve_large(ApiLimits { idle_time_max: SHORT, ..ApiLimits::default() }).await;
    let unread = request_without_reading(&mut channel).await;
    served.wait_for_bytes(|bytes| bytes < 1 << 20).await;
    assert_cut_off(unread).await;
}

#[tokio::test]
async fn requests_in_flight_complete_before_the_server_stops() {
    let gated = Gated::new();
    let mut served = start_with(gated.clone(), ApiLimits::default()).await;
    let mut kv = connect(&served).await;
    let in_flight = tokio::spawn(async move { put(&mut kv, 10).await });
    gated.wait_for_in_flight(1).await;
    served.stop();
    gated.allow(1);
    assert!(tokio::time::timeout(LONG, in_flight).await.unwrap().unwrap().is_ok());
    tokio::time::timeout(LONG, served.serving).await.unwrap().unwrap();
}

#[tokio::test]
async fn concurrent_requests_of_a_connection_are_limited() {
    let gated = Gated::new();
    let served = start_with(gated.clone(), ApiLimits { streams_max: 2, ..ApiLimits::default() }).await;
    let mut kv = connect(&served).await;
    gated.allow(1);
    assert!(put(&mut kv, 10).await.is_ok(), "the client receives the limit with the first response");
    let puts: Vec<_> = (0..5)
        .map(|_| {
            let mut kv = kv.clone();
            tokio::spawn(async move { put(&mut kv, 10).await })
        })
        .collect();
    gated.wait_for_in_flight(2).await;
    gated.allow(puts.len());
    for put in puts {
        assert!(tokio::time::timeout(LONG, put).await.unwrap().unwrap().is_ok());
    }
    assert_eq!(gated.in_flight_max(), 2);
}

//! Tests for multiplexed watch streams, with a plain gRPC client.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use coracle::{
    client::pb::key_value_store_client::KeyValueStoreClient,
    level::{Level, MemoryKv, Revision, store::WatchSpec},
};
use coracle_listener::Budget;
use futures_util::stream;
use tokio::sync::mpsc;
use tonic::transport::Endpoint;

use super::*;
use crate::grpc::{
    ApiLimits,
    tests::{Served, start_with_budget},
};

const LONG: Duration = Duration::from_secs(30);

struct Client {
    requests: mpsc::Sender<pb::WatchManyRequest>,
    responses: Streaming<pb::WatchManyResponse>,
    events: VecDeque<pb::WatchEvent>,
}

/// Starts a server, and returns it with a handle on its store and a stream.
async fn start(budget_bytes: usize) -> (Served, Level, Client) {
    let kv: Arc<dyn Kv> = Arc::new(MemoryKv::new());
    let served = start_with_budget(Arc::clone(&kv), ApiLimits::default(), budget_bytes).await;
    let client = connect(&served).await;
    (served, Level::new(kv), client)
}

async fn connect(served: &Served) -> Client {
    let endpoint = Endpoint::from_shared(format!("http://{}", served.address)).unwrap();
    // A small window makes the server wait for the client.
    let channel = endpoint.initial_stream_window_size(1 << 16).connect().await.unwrap();
    let (requests, receiver) = mpsc::channel(16);
    let sent = stream::unfold(receiver, |mut receiver| async move { Some((receiver.recv().await?, receiver)) });
    let responses = KeyValueStoreClient::new(channel).watch_many(sent).await.unwrap().into_inner();
    Client { requests, responses, events: VecDeque::new() }
}

/// Returns a watch on all keys with a prefix.
fn watch(number: u64, prefix: &str, after: Option<u64>) -> pb::NumberedWatch {
    let spec = WatchSpec { range: KeyRange::prefix(prefix), after: after.map(Revision), values: true };
    pb::NumberedWatch { number, watch: Some(wire::watch_to_wire(spec)) }
}

impl Client {
    async fn send(&self, close: &[u64], open: Vec<pb::NumberedWatch>) {
        self.requests.send(pb::WatchManyRequest { open, close: close.to_vec() }).await.unwrap();
    }

    async fn message(&mut self) -> std::result::Result<Option<pb::WatchManyResponse>, Status> {
        tokio::time::timeout(LONG, self.responses.message()).await.expect("a message comes in time")
    }

    /// Returns the error that ends the stream.
    async fn end(&mut self) -> Error {
        loop {
            match self.message().await {
                Ok(message) => assert!(message.is_some(), "the stream has ended without an error"),
                Err(ended) => return status::to_error(&ended).expect("the status has an error"),
            }
        }
    }

    /// Returns the next event's watches, and its changed keys or its error. A progress report has no keys.
    async fn event(&mut self) -> (Vec<u64>, Result<Vec<Bytes>>) {
        while self.events.is_empty() {
            let message = self.message().await.unwrap().expect("the stream goes on");
            self.events.extend(message.events);
        }
        let event = self.events.pop_front().unwrap();
        let result = match event.event.unwrap() {
            Event::Changes(changes) => Ok(changes.changes.into_iter().map(|change| change.key).collect()),
            Event::Error(error) => Err(status::from_wire(&error)),
            other => panic!("unexpected event {other:?}"),
        };
        (event.watches, result)
    }

    /// Returns the next event, skipping progress reports.
    async fn next(&mut self) -> (Vec<u64>, Result<Vec<Bytes>>) {
        loop {
            let event = self.event().await;
            if event.1 != Ok(vec![]) {
                return event;
            }
        }
    }

    /// Waits until watches have begun, which their first events report.
    async fn began(&mut self, watches: &[u64]) {
        let mut begun = BTreeSet::new();
        while !watches.iter().all(|watch| begun.contains(watch)) {
            let (numbers, keys) = self.event().await;
            assert_eq!(keys, Ok(vec![]), "{numbers:?}");
            begun.extend(numbers);
        }
    }
}

#[tokio::test]
async fn watch_gets_its_own_changes_until_it_is_closed() {
    let (_served, level, mut client) = start(Budget::BYTES_DEFAULT).await;
    client.send(&[], vec![watch(1, "a/", None), watch(2, "b/", None)]).await;
    client.began(&[1, 2]).await;
    for (key, number) in [("a/1", 1), ("b/1", 2), ("a/2", 1)] {
        level.put("c/1", "").await.unwrap();
        level.put(key, "").await.unwrap();
        assert_eq!(client.next().await, (vec![number], Ok(vec![key.into()])));
    }
    // A request closes watches before it opens others.
    client.send(&[1, 99], vec![watch(3, "a/", None)]).await;
    client.began(&[3]).await;
    level.put("a/3", "").await.unwrap();
    assert_eq!(client.next().await, (vec![3], Ok(vec!["a/3".into()])));
    client.send(&[2, 3], vec![]).await;
    client.requests = mpsc::channel(1).0;
    // Without watches and requests, nothing can follow.
    while client.message().await.unwrap().is_some() {}
}

/// Puts a key, and returns the watches for each resulting event, starting with the event that has the fewest watches.
async fn put(level: &Level, client: &mut Client, key: &'static str, events: usize) -> Vec<Vec<u64>> {
    level.put(key, "").await.unwrap();
    let mut all = Vec::new();
    for _ in 0..events {
        let (watches, keys) = client.next().await;
        assert_eq!(keys, Ok(vec![key.into()]));
        all.push(watches);
    }
    all.sort_by_key(Vec::len);
    all
}

#[tokio::test]
async fn watches_of_the_same_keys_share_their_events() {
    let (_served, level, mut client) = start(Budget::BYTES_DEFAULT).await;
    level.put("a/0", "").await.unwrap();
    let mut without_values = watch(5, "a/", None);
    without_values.watch.as_mut().unwrap().keys_only = true;
    let from_past = watch(4, "a/", Some(0));
    client.send(&[], vec![watch(1, "a/", None), watch(2, "a/", None), from_past, without_values]).await;
    // This watch has to catch up first.
    client.began(&[1, 2, 4, 5]).await;
    assert_eq!(client.next().await, (vec![4], Ok(vec!["a/0".into()])));
    assert_eq!(put(&level, &mut client, "a/1", 2).await, [vec![5], vec![1, 2, 4]]);
    // Any watch can be closed, even the first one.
    client.send(&[1], vec![watch(3, "a/", None)]).await;
    client.began(&[3]).await;
    assert_eq!(put(&level, &mut client, "a/2", 2).await, [vec![5], vec![2, 3, 4]]);
    client.send(&[2, 3, 4], vec![watch(1, "a/", None)]).await;
    client.began(&[1]).await;
    assert_eq!(put(&level, &mut client, "a/3", 2).await.concat().len(), 2);
}

#[tokio::test]
async fn watches_beyond_the_budget_fail_alone_with_one_error() {
    let (_served, level, mut client) = start(8 << 20).await;
    // The stream and the store each keep both bounds of a prefix.
    let long = "k".repeat(300 << 10);
    client.send(&[], vec![watch(1, "", None), watch(2, &long, None)]).await;
    client.began(&[1, 2]).await;
    client.send(&[], vec![watch(3, &long, None), watch(4, &long, None)]).await;
    let (numbers, error) = client.next().await;
    assert!(matches!(&error, Err(Error::Unavailable(why)) if why.contains("too many watches")), "{error:?}");
    assert_eq!(numbers, [3, 4]);
    level.put("a", "").await.unwrap();
    assert_eq!(client.next().await, (vec![1], Ok(vec!["a".into()])));
    client.send(&[2], vec![watch(3, &long, None)]).await;
    client.began(&[3]).await;
}

#[tokio::test]
async fn watch_that_catches_up_does_not_delay_others() {
    const OLD: usize = 1000;
    let (_served, level, mut client) = start(Budget::BYTES_DEFAULT).await;
    for _ in 0..OLD {
        level.put("old", vec![0; 4096]).await.unwrap();
    }
    client.send(&[], vec![watch(1, "old", Some(0)), watch(2, "new", None)]).await;
    client.began(&[1]).await;
    level.put("new", "").await.unwrap();
    let mut watches = Vec::new();
    while watches.len() <= OLD {
        watches.extend(client.next().await.0);
    }
    let new = watches.iter().position(|watch| *watch == 2);
    assert!(new.is_some_and(|new| new < OLD), "{new:?}");
}

#[tokio::test]
async fn closed_watches_return_their_bytes() {
    let (served, _, mut client) = start(Budget::BYTES_DEFAULT).await;
    let long = "k".repeat(4000);
    let idle = served.budget.bytes();
    for number in 1..100 {
        client.send(&[number - 1], vec![watch(number, &long, None)]).await;
        client.began(&[number]).await;
    }
    assert!(served.budget.bytes() > idle + long.len());
    client.send(&[99], Vec::new()).await;
    served.wait_for_bytes(|bytes| bytes < idle + long.len()).await;
}

#[tokio::test]
async fn repeated_number_and_stopped_server_end_the_stream() {
    let (mut served, _, mut client) = start(Budget::BYTES_DEFAULT).await;
    client.send(&[], vec![watch(1, "", None)]).await;
    client.began(&[1]).await;
    client.send(&[], vec![watch(1, "", None)]).await;
    let error = client.end().await;
    assert!(matches!(&error, Error::Protocol(why) if why.contains("number 1")), "{error:?}");
    let mut client = connect(&served).await;
    client.send(&[], vec![watch(1, "", None)]).await;
    client.began(&[1]).await;
    served.stop();
    assert_eq!(client.end().await, Error::Closed);
}

//! The client uses `KeyValueStore`, and the deprecated services only on nodes that lack it.

use std::{future::poll_fn, sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use coracle_client::{Client, ClientOptions, status};
use coracle_level::{
    Change, Changes, Error, KeyRange, LeaseId, ReadAt, Revision, Step,
    store::{Call, Kv, ReadRequest, WatchSpec, WriteRequest},
};
use tonic::Status;

use crate::common::{Node, Version, follower, leader};

/// Too large for the pipeline and for the shared watch stream.
const LARGE: usize = 100_000;

async fn connect(node: &Node) -> Client {
    Client::connect([node.address()], ClientOptions::default()).await.unwrap()
}

/// Writes without an idempotency key.
async fn put(client: &Client, len: usize) -> Result<(), Error> {
    let step = Step::Put { key: "k".into(), value: vec![0; len].into(), expiry: coracle_level::Expiry::Never };
    client.call(Call::write(vec![step], None)).await.map(drop)
}

/// Makes one call of each kind that the fake node supports.
async fn call_everything(node: &Node) {
    let client = connect(node).await;
    put(&client, LARGE).await.unwrap();
    put(&client, 1).await.unwrap();
    client.get_many(ReadAt::Stale, vec![vec![0; LARGE].into()]).await.unwrap();
    client.close_session(client.open_session().await.unwrap()).await.unwrap();
    client.release(client.snapshot(Duration::from_secs(60)).await.unwrap()).await.unwrap();
    node.state.slow.notify_one();
    client.lookup(ReadAt::Stale, ReadRequest::Count(KeyRange::all())).await.unwrap();
    for range in [KeyRange::all(), KeyRange::key(vec![0; LARGE])] {
        let mut watch = client.watch(WatchSpec { range, after: None, values: true });
        assert_eq!(poll_fn(|cx| watch.as_mut().poll_next(cx)).await.unwrap().unwrap().revision, Revision(5));
    }
    assert_eq!(node.commits(), 2);
}

#[tokio::test]
async fn current_node_receives_no_call_on_a_deprecated_service() {
    let node = Node::start();
    call_everything(&node).await;
    let methods =
        "Transact Pipeline GetMany OpenSession CloseSession OpenSnapshot ReleaseSnapshot Count WatchMany Watch";
    assert_eq!(node.take_paths(), Vec::from_iter(methods.split(' ').map(|method| format!("KeyValueStore/{method}"))));
}

#[tokio::test]
async fn old_node_is_served_through_the_deprecated_services() {
    let node = Node::start().with_version(Version::V0_1_1);
    call_everything(&node).await;
    // A slow count adds probes, which are reads.
    let paths: Vec<_> = node.take_paths().into_iter().filter(|path| path != "Kv/GetMany").collect();
    let expected = "KeyValueStore/Transact Kv/Commit Kv/Commit Kv/OpenSession Kv/CloseSession Kv/Snapshot Kv/Release \
                    Store/Lookup KeyValueStore/Watch Store/Watch KeyValueStore/Watch Store/Watch";
    assert_eq!(paths.join(" "), expected);
}

#[tokio::test]
async fn c21_write_that_reached_its_handler_never_falls_back() {
    // The second status has the code `UNIMPLEMENTED`, like an old node's rejection.
    for status in [Status::unavailable("a proxy"), status::from_error(&Error::Unsupported("a step".to_owned()))] {
        let node = Node::start();
        *node.state.lost_response.lock().unwrap() = Some(status);
        put(&connect(&node).await, LARGE).await.unwrap_err();
        assert_eq!((node.commits(), node.take_paths()), (1, vec!["KeyValueStore/Transact".to_owned()]));
    }
}

#[tokio::test]
async fn fallback_on_one_node_does_not_affect_another() {
    let (mut old, current) = (Node::start().with_version(Version::V0_1_0), Node::start());
    old.set_status(leader(1, 1));
    current.set_status(follower(1, 1, &old.address()));
    let client = Client::connect([old.address(), current.address()], ClientOptions::default()).await.unwrap();
    client.open_session().await.unwrap();
    assert_eq!(old.take_paths(), ["KeyValueStore/OpenSession", "Kv/OpenSession"]);
    current.set_status(leader(2, 1));
    old.kill();
    client.open_session().await.unwrap();
    assert_eq!(current.take_paths(), ["KeyValueStore/OpenSession"]);
}

#[tokio::test]
async fn call_without_a_deprecated_rpc_always_tries_the_current_service() {
    let node = Node::start().with_version(Version::V0_1_1);
    let client = connect(&node).await;
    for _ in 0..2 {
        is_unsupported(&client.lookup(ReadAt::Stale, ReadRequest::History).await);
    }
    let paths: Vec<_> = node.take_paths().into_iter().filter(|path| path != "Kv/GetMany").collect();
    assert_eq!(paths, ["KeyValueStore/Pipeline", "KeyValueStore/GetHistory", "KeyValueStore/GetHistory"]);
}

fn is_unsupported<T: std::fmt::Debug>(result: &Result<T, Error>) {
    assert!(matches!(result, Err(Error::Unsupported(why)) if why.contains("version")), "{result:?}");
}

#[tokio::test]
async fn older_version_is_the_reason_of_unsupported_operations() {
    let node = Node::start().with_version(Version::V0_1_0);
    let client = Client::connect([node.address()], ClientOptions::default()).await.unwrap();
    // The first call opens a stream, and later ones become single requests.
    for _ in 0..2 {
        is_unsupported(&client.update(WriteRequest::Revoke(LeaseId(1)), None).await);
        is_unsupported(&client.lookup(ReadAt::Stale, ReadRequest::Count(KeyRange::all())).await);
    }
    let mut watch = client.watch(WatchSpec { range: KeyRange::all(), after: None, values: true });
    is_unsupported(&poll_fn(|cx| watch.as_mut().poll_next(cx)).await.unwrap());
    assert!(poll_fn(|cx| watch.as_mut().poll_next(cx)).await.is_none());
}

#[tokio::test]
async fn older_node_gets_a_stream_for_each_watch() {
    let node = Node::start().with_version(Version::V0_1_1);
    let client = Client::connect([node.address()], ClientOptions::default()).await.unwrap();
    let mut watches = Vec::new();
    for count in 1..4 {
        let mut watch = client.watch(WatchSpec { range: KeyRange::all(), after: None, values: true });
        let changes = [vec![], vec![Change::Deleted { key: Bytes::from_static(b"k") }]];
        for (revision, changes) in [Revision(5), Revision(6)].into_iter().zip(changes) {
            let next = poll_fn(|cx| watch.as_mut().poll_next(cx)).await.unwrap();
            assert_eq!(next, Ok(Changes { revision, changes }));
        }
        watches.push(watch);
        assert_eq!(node.state.watches.load(Ordering::SeqCst), count);
    }
    assert_eq!(node.take_paths().iter().filter(|path| path.ends_with("WatchMany")).count(), 1);
}

//! Calls that do not fit on a shared stream become single requests.

use std::{future::poll_fn, time::Duration};

use coracle_client::{Client, ClientOptions, status};
use coracle_level::{
    Error, KeyRange, ReadAt, Revision, Step,
    store::{Call, Kv, KvExt, ReadRequest, WatchSpec},
};
use tonic::Status;

use crate::common::Node;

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
async fn each_call_uses_its_method() {
    let node = Node::start();
    call_everything(&node).await;
    let methods =
        "Transact Pipeline GetMany OpenSession CloseSession OpenSnapshot ReleaseSnapshot Count WatchMany Watch";
    assert_eq!(node.take_paths(), Vec::from_iter(methods.split(' ')));
}

#[tokio::test]
async fn c21_write_that_reached_its_handler_is_not_sent_again() {
    // The second status has the code `UNIMPLEMENTED`, like a rejected stream.
    for status in [Status::unavailable("a proxy"), status::from_error(&Error::Unsupported("a step".to_owned()))] {
        let node = Node::start();
        *node.state.lost_response.lock().unwrap() = Some(status);
        put(&connect(&node).await, LARGE).await.unwrap_err();
        assert_eq!((node.commits(), node.take_paths()), (1, vec!["Transact".to_owned()]));
    }
}

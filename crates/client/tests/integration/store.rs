//! Tests of conditional updates, lookups and watches against nodes without the service `Store`, or with an older
//! version of it.

use std::{future::poll_fn, sync::atomic::Ordering};

use crate::common::Node;
use bytes::Bytes;
use coracle_client::{Client, ClientOptions};
use coracle_level::{
    Change, Changes, Error, KeyRange, LeaseId, ReadAt, Revision,
    store::{Kv, ReadRequest, WatchSpec, WriteRequest},
};

fn is_unsupported<T: std::fmt::Debug>(result: &Result<T, Error>) {
    assert!(matches!(result, Err(Error::Unsupported(why)) if why.contains("version")), "{result:?}");
}

#[tokio::test]
async fn older_version_is_the_reason_of_unsupported_operations() {
    let node = Node::start().without_streams();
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
    let node = Node::start();
    node.state.has_store.store(true, Ordering::SeqCst);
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
        let (own, shared) = (&node.state.watches, &node.state.shared_streams);
        assert_eq!((own.load(Ordering::SeqCst), shared.load(Ordering::SeqCst)), (count, 1));
    }
}

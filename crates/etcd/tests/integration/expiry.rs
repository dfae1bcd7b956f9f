//! Reads while more keys are due than one log entry deletes.

use std::{collections::BTreeSet, time::Duration};

use coracle_etcd::{
    internal::Client,
    pb::{self, request_op::Request, response_op::Response},
};
use coracle_level::{Expiry, Level, Step, Transaction};

use crate::common::{Etcd, bytes, range, revision};

fn count() -> pb::RangeRequest {
    pb::RangeRequest { key: bytes("e/"), range_end: bytes("e0"), count_only: true, ..Default::default() }
}

/// Counts the keys in a transaction, which may also write another key.
async fn count_in_txn(client: &Client, writes: bool) -> pb::RangeResponse {
    let put = Request::RequestPut(pb::PutRequest { key: bytes("other"), ..Default::default() });
    let requests = writes.then_some(put).into_iter().chain([Request::RequestRange(count())]);
    let success = requests.map(|request| pb::RequestOp { request: Some(request) }).collect();
    let request = pb::TxnRequest { success, ..Default::default() };
    match client.call::<pb::TxnResponse>("kv/txn", request).await.unwrap().responses.pop().and_then(|it| it.response) {
        Some(Response::ResponseRange(response)) => response,
        other => panic!("unexpected {other:?}"),
    }
}

/// Lets many keys expire at once, and reads each revision again that `read` has returned meanwhile.
async fn expect_one_content(read: impl AsyncFn(&Client) -> pb::RangeResponse) {
    let (cluster, etcd) = Etcd::start().await;
    // The first request waits until history is enabled.
    range(&etcd.client, count()).await.unwrap();
    let put = |number| Step::put_with(format!("e/{number}"), "", Expiry::After(Duration::from_millis(100)));
    let transaction = Transaction { then: (0..8000).map(put).collect(), ..Transaction::default() };
    Level::new(cluster.node(0).kv()).transact(transaction).await.unwrap();
    let mut seen = BTreeSet::new();
    while seen.last().is_none_or(|(_, keys)| *keys > 0) {
        let response = read(&etcd.client).await;
        seen.insert((revision(response.header), response.count));
    }
    for (revision, keys) in seen {
        assert!(keys == 0 || keys == 8000, "revision {revision} shows {keys} keys that have expired");
        let again = range(&etcd.client, pb::RangeRequest { revision, ..count() }).await.unwrap();
        assert_eq!(again.count, keys, "revision {revision}");
    }
}

#[tokio::test]
async fn range_shows_the_content_of_its_revision() {
    for serializable in [false, true] {
        let request = || pb::RangeRequest { serializable, ..count() };
        expect_one_content(async |client| range(client, request()).await.unwrap()).await;
    }
}

#[tokio::test]
async fn transaction_shows_the_content_of_its_revision() {
    for writes in [false, true] {
        expect_one_content(async |client| count_in_txn(client, writes).await).await;
    }
}

#[tokio::test]
async fn branch_that_is_not_taken_may_read_any_number_of_keys() {
    let (cluster, etcd) = Etcd::start().await;
    let db = Level::new(cluster.node(0).kv());
    for batch in 0..11 {
        let then = (0..10_000).map(|number| Step::put(format!("e/{batch}/{number}"), "")).collect();
        db.transact(Transaction { then, ..Transaction::default() }).await.unwrap();
    }
    let failure = vec![pb::RequestOp { request: Some(Request::RequestRange(count())) }];
    let request = pb::TxnRequest { failure, ..Default::default() };
    assert!(etcd.client.call::<pb::TxnResponse>("kv/txn", request).await.unwrap().succeeded);
}

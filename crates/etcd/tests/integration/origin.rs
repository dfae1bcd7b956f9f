//! Revision 1, which precedes the entry that enables the history.

use coracle::testing::TestCluster;
use coracle_etcd::{
    internal::Code,
    pb::{self, request_op::Request, response_op::Response},
};

use crate::common::{Etcd, Watch, all, bytes, compact, put, range, watch_all};

fn first() -> pb::RangeRequest {
    pb::RangeRequest { revision: 1, ..all() }
}

/// Returns the first response after `created` for a watch from revision 1.
async fn watch_from_first(etcd: &Etcd) -> pb::WatchResponse {
    let mut watch = Watch::open(&etcd.client, watch_all(1)).await.unwrap();
    assert!(watch.next().await.unwrap().created);
    watch.next().await.unwrap()
}

async fn expect_compacted(etcd: &Etcd) {
    assert_eq!(range(&etcd.client, first()).await.unwrap_err().code(), Code::OutOfRange);
    assert!(watch_from_first(etcd).await.compact_revision > 1);
}

#[tokio::test]
async fn new_cluster_has_revision_1_until_it_is_compacted() {
    for size in [1, 3] {
        let cluster = TestCluster::start(size).await;
        let etcd = Etcd::serve(&cluster.node(0)).await;
        let client = &etcd.client;
        let written = put(client, "a", "1").await.unwrap();
        let delete = pb::DeleteRangeRequest { key: bytes("a"), ..Default::default() };
        client.call::<pb::DeleteRangeResponse>("kv/deleterange", delete).await.unwrap();
        let last = put(client, "b", "2").await.unwrap();

        assert_eq!(range(client, first()).await.unwrap().count, 0);
        assert_eq!(watch_from_first(&etcd).await.events[0].kv.as_ref().unwrap().mod_revision, written);
        let write = Request::RequestPut(pb::PutRequest { key: bytes("c"), ..Default::default() });
        for requests in [vec![Request::RequestRange(first())], vec![Request::RequestRange(first()), write]] {
            let success = requests.into_iter().map(|it| pb::RequestOp { request: Some(it) }).collect();
            let txn: pb::TxnResponse =
                client.call("kv/txn", pb::TxnRequest { success, ..Default::default() }).await.unwrap();
            assert!(matches!(&txn.responses[0].response, Some(Response::ResponseRange(page)) if page.count == 0));
        }

        compact(client, last).await.unwrap();
        expect_compacted(&etcd).await;
    }
}

#[tokio::test]
async fn changes_before_the_history_count_as_compacted() {
    for is_deleted in [false, true] {
        let cluster = TestCluster::start(1).await;
        let db = cluster.node(0).db();
        db.put("early", "1").await.unwrap();
        if is_deleted {
            db.del("early").await.unwrap();
        }
        expect_compacted(&Etcd::serve(&cluster.node(0)).await).await;
    }
}

//! Watches and large reads on one node.

use coracle_etcd::pb::{self, watch_request::RequestUnion};

use crate::common::{Etcd, Watch, all, bytes, compact, put, range, revision, watch_all};

#[tokio::test]
async fn progress_follows_the_events_of_every_watcher() {
    let (_cluster, etcd) = Etcd::start().await;
    let client = &etcd.client;
    let first = put(client, "a", "1").await.unwrap();
    let mut watch = Watch::open(client, watch_all(first)).await.unwrap();
    watch.send(RequestUnion::CreateRequest(pb::WatchCreateRequest {
        key: bytes("b"),
        start_revision: first,
        ..Default::default()
    }));
    let last = put(client, "b", "2").await.unwrap();
    watch.request_progress();
    let mut events = [0, 0];
    let progress = loop {
        match watch.next().await.unwrap() {
            response if response.watch_id == -1 => break response,
            response => events[response.watch_id as usize] += response.events.len(),
        }
    };
    assert_eq!((events, revision(progress.header)), ([2, 1], last));
}

#[tokio::test]
async fn idle_watcher_is_sent_progress_only_on_request() {
    let (_cluster, etcd) = Etcd::start().await;
    let last = put(&etcd.client, "a", "1").await.unwrap();
    let mut watch = Watch::open(&etcd.client, watch_all(0)).await.unwrap();
    watch.send(RequestUnion::CreateRequest(pb::WatchCreateRequest { progress_notify: true, ..watch_all(0) }));
    assert!(watch.next().await.unwrap().created && watch.next().await.unwrap().created);
    let progress = watch.next().await.unwrap();
    assert_eq!((progress.watch_id, progress.events.len(), revision(progress.header)), (1, 0, last));
}

#[tokio::test]
async fn watcher_behind_the_compaction_is_created_and_then_canceled() {
    let (_cluster, etcd) = Etcd::start().await;
    let client = &etcd.client;
    let (first, second) = (put(client, "a", "1").await.unwrap(), put(client, "a", "2").await.unwrap());
    compact(client, second).await.unwrap();
    let mut watch = Watch::open(client, watch_all(first)).await.unwrap();
    let (created, canceled) = (watch.next().await.unwrap(), watch.next().await.unwrap());
    assert_eq!((created.created, created.canceled, canceled.canceled), (true, false, true));
    assert_eq!(canceled.compact_revision, second);
    watch.send(RequestUnion::CreateRequest(watch_all(second)));
    assert!(watch.next().await.unwrap().created);
    assert_eq!(watch.next().await.unwrap().events[0].prev_kv.as_ref().unwrap().value, "1");
}

#[tokio::test]
async fn large_range_and_its_deletion_each_arrive_whole() {
    let (_cluster, etcd) = Etcd::start().await;
    let client = &etcd.client;
    for number in (0..12).rev() {
        put(client, &format!("key{number:02}"), vec![number; 1_000_000]).await.unwrap();
    }
    for (sort_target, sort_order, first) in [(0, 0, 0), (0, 2, 11), (3, 0, 11)] {
        let page = range(client, pb::RangeRequest { sort_target, sort_order, limit: 11, ..all() }).await.unwrap();
        assert_eq!((page.kvs.len(), page.more, page.count), (11, true, 12));
        assert!(page.kvs.iter().map(|kv| kv.value[0].abs_diff(first)).eq(0..11));
    }
    let mut whole = Watch::open(client, watch_all(0)).await.unwrap();
    let mut split = Watch::open(client, pb::WatchCreateRequest { fragment: true, ..watch_all(0) }).await.unwrap();
    assert!(whole.next().await.unwrap().created && split.next().await.unwrap().created);
    let delete = pb::DeleteRangeRequest { key: bytes("k"), range_end: bytes("l"), prev_kv: false };
    client.call::<pb::DeleteRangeResponse>("kv/deleterange", delete).await.unwrap();
    assert_eq!(whole.next().await.unwrap().events.len(), 12);
    for number in 0..12 {
        let response = split.next().await.unwrap();
        assert_eq!((response.events.len(), response.fragment), (1, number < 11));
    }
}

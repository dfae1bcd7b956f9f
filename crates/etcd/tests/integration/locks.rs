//! Locks and elections.

use coracle_etcd::pb;
use futures_util::stream;

use crate::common::{Etcd, Watch, bytes, grant, watch_all};

#[tokio::test]
async fn lock_passes_to_the_next_contender_that_still_waits() {
    let (_cluster, etcd) = Etcd::start().await;
    let mut watch = Watch::open(&etcd.client, watch_all(0)).await.unwrap();
    assert!(watch.next().await.unwrap().created);
    let mut contenders = Vec::new();
    for _ in 0..3 {
        let (client, lease) = (etcd.client.clone(), grant(&etcd.client, 600).await);
        let request = pb::LockRequest { name: bytes("lock"), lease };
        contenders
            .push((lease, tokio::spawn(async move { client.call::<pb::LockResponse>("lock/lock", request).await })));
        assert_eq!(watch.next().await.unwrap().events[0].kv.as_ref().unwrap().key, format!("lock/{lease:x}"));
    }
    let [(id, first), (_, second), (lease, third)] = contenders.try_into().unwrap();
    first.await.unwrap().unwrap();
    second.abort();
    assert_eq!(watch.next().await.unwrap().events[0].r#type(), pb::event::EventType::Delete);
    assert!(!third.is_finished());
    etcd.client.call::<pb::LeaseRevokeResponse>("lease/revoke", pb::LeaseRevokeRequest { id }).await.unwrap();
    assert_eq!(third.await.unwrap().unwrap().key, format!("lock/{lease:x}"));
}

#[tokio::test]
async fn observer_sees_each_value_of_each_leader() {
    let (_cluster, etcd) = Etcd::start().await;
    let (client, name) = (&etcd.client, bytes("election"));
    let campaign = async |value| {
        let request = pb::CampaignRequest { name: name.clone(), lease: grant(client, 600).await, value: bytes(value) };
        client.call::<pb::CampaignResponse>("election/campaign", request).await.unwrap().leader
    };
    let leader = campaign("one").await;
    let request = stream::iter([pb::LeaderRequest { name: name.clone() }]);
    let mut observed = client.stream::<_, pb::LeaderResponse>("election/observe", request).await.unwrap();
    assert_eq!(observed.message().await.unwrap().unwrap().kv.unwrap().value, "one");
    let proclaim = pb::ProclaimRequest { leader: leader.clone(), value: bytes("two") };
    client.call::<pb::ProclaimResponse>("election/proclaim", proclaim.clone()).await.unwrap();
    let resign = client.call::<pb::ResignResponse>("election/resign", pb::ResignRequest { leader });
    tokio::join!(campaign("three"), resign).1.unwrap();
    for value in ["two", "three"] {
        assert_eq!(observed.message().await.unwrap().unwrap().kv.unwrap().value, value);
    }
    let deposed = client.call::<pb::ProclaimResponse>("election/proclaim", proclaim).await.unwrap_err();
    assert_eq!(deposed.message(), "election: not leader");
}

//! Health checks, `Status` and `MoveLeader`.

use coracle::testing::TestCluster;
use coracle_etcd::pb;

use crate::{
    common::Etcd,
    gateway::{get, post, send},
};

#[tokio::test]
async fn probes_list_and_exclude_their_checks() {
    let (_cluster, etcd) = Etcd::start().await;
    for (path, status, text) in [
        ("/livez", 200, "ok\n"),
        ("/readyz", 200, "ok\n"),
        ("/livez?verbose", 200, "[+]serializable_read ok\nok\n"),
        ("/readyz/linearizable_read?verbose=1", 200, "[+]linearizable_read ok\nok\n"),
        (
            "/readyz?exclude=data_corruption&verbose&exclude=non_learner&exclude=unknown",
            200,
            "[+]serializable_read ok\n[+]linearizable_read ok\nok\n",
        ),
        ("/livez/linearizable_read", 404, "404 page not found\n"),
    ] {
        assert_eq!(get(&etcd, path).await, (status, text.to_owned()), "{path}");
    }
    assert_eq!(send(&etcd, "POST /livez", "", "").await.0, 405);
}

#[tokio::test]
async fn node_that_has_never_reached_a_leader_is_live_but_not_ready() {
    let cluster = TestCluster::start(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    cluster.isolate(follower);
    let etcd = Etcd::serve(&cluster.node(follower)).await;
    let live = ["/livez", "/health?serializable=true", "/readyz?exclude=linearizable_read"];
    let ((status, text), live) =
        tokio::join!(get(&etcd, "/readyz"), futures_util::future::join_all(live.map(|path| get(&etcd, path))));
    assert!(live.iter().all(|(status, _)| *status == 200), "{live:?}");
    assert!(status == 503 && text.contains("[+]serializable_read ok\n[-]linearizable_read failed: "), "{text}");
}

#[tokio::test]
async fn empty_database_has_a_size() {
    let (_cluster, etcd) = Etcd::start().await;
    let (_, status) = post(&etcd, "/v3/maintenance/status", "", "{}").await;
    assert_eq!([&status["dbSize"], &status["dbSizeInUse"]], ["4096"; 2]);
}

#[tokio::test]
async fn only_the_leader_moves_leadership_and_only_to_a_voter() {
    let cluster = TestCluster::start(3).await;
    let leader = cluster.leader().await;
    let (etcd, target) = (Etcd::serve(&cluster.node(leader)).await, cluster.node((leader + 1) % 3));
    let move_to = async |target_id| {
        let request = pb::MoveLeaderRequest { target_id };
        let moved = etcd.client.call::<pb::MoveLeaderResponse>("maintenance/transfer-leadership", request).await;
        moved.map(drop).map_err(|status| status.message().to_owned())
    };
    assert_eq!(move_to(0).await.unwrap_err(), "etcdserver: bad leader transferee");
    move_to(target.id().0).await.unwrap();
    assert_eq!(cluster.node(leader).status().leader, Some(target.id()));
    assert_eq!(move_to(target.id().0).await.unwrap_err(), "etcdserver: not leader");
}

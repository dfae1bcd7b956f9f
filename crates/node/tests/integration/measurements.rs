//! Measurements of nodes: latencies, numbers of events, and votes.

use coracle_node::{Consistency, Group};
use coracle_transport_memory::MemoryNetwork;
use coracle_wait::until;

use crate::common::{cluster, stores};

#[tokio::test(flavor = "multi_thread")]
async fn latencies_are_measured_from_the_first_call_on() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(3)).await;
    let is_leader = |node: &Group| node.status().role == "leader";
    until("a node is the leader", || nodes.iter().any(is_leader)).await;
    let leader = nodes.iter().find(|node| is_leader(node)).unwrap();
    leader.propose("before").await.unwrap();
    let before = leader.measurements();
    assert_eq!((before.writes.count(), before.commits.count(), before.syncs.count()), (0, 0, 0));

    for _ in 0..3 {
        leader.propose("after").await.unwrap();
    }
    leader.query("", Consistency::Linearizable).await.unwrap();
    let after = leader.measurements();
    assert_eq!((after.writes.count(), after.reads.count(), after.failed_writes), (3, 1, 0));
    assert!(after.commits.count() >= 3 && after.applies.count() > 0 && after.syncs.count() > 0, "{after:?}");
    let elections: u64 = nodes.iter().map(|node| node.measurements().elections).sum();
    assert!(elections > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn voters_report_their_votes() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(3)).await;
    // A leader has the votes of a majority, which includes its own.
    until("a majority has voted for the leader", || {
        let leader = nodes.iter().find(|node| node.status().role == "leader");
        leader.is_some_and(|leader| nodes.iter().filter(|node| node.vote() == Some(leader.id())).count() >= 2)
    })
    .await;
}

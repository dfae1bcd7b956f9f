//! Membership calls that are safe to follow.

use coracle::{
    JoinRole, MembershipError, MemoryNetwork,
    core::{MembershipChange, NodeId, NodeRecord},
};

use super::{MINUTE, THREE, bootstrap, empty_node, members};
use crate::common::{get, leader};

#[tokio::test(start_paused = true)]
async fn c16_member_can_be_stopped_as_soon_as_leave_returns() {
    for (is_leader_leaving, is_leader_asked) in [(false, false), (false, true), (true, false), (true, true)] {
        let network = MemoryNetwork::new();
        let nodes = bootstrap(2, |at| empty_node(&network, at)).await;
        let leader = leader(&nodes).await;
        let leaving = if is_leader_leaving { leader } else { 1 - leader };
        nodes[if is_leader_asked { leader } else { 1 - leader }].leave(nodes[leaving].id()).await.unwrap();
        network.isolate(leaving as u64 + 1);
        nodes[1 - leaving].db().put("boat", "dory").await.unwrap();
        assert_eq!(members(&nodes[1 - leaving]), [format!("voter {}", THREE[1 - leaving])]);
    }
}

#[tokio::test(start_paused = true)]
async fn c16_leave_outlasts_a_joining_node_that_has_died() {
    let network = MemoryNetwork::new();
    let nodes = bootstrap(2, |at| empty_node(&network, at)).await;
    let leader = leader(&nodes).await;
    let own = nodes[leader].group().raft_status().membership.nodes[0].clone();
    let dead = NodeRecord { id: NodeId(3), addresses: vec![THREE[2].to_owned()], ..own };
    nodes[leader].change_membership(MembershipChange { set: vec![dead], remove: Vec::new() }).await.unwrap();
    nodes[leader].leave(nodes[1 - leader].id()).await.unwrap();
    network.isolate(2 - leader as u64);
    nodes[leader].db().put("boat", "dory").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn c16_wait_until_removed_gives_a_definite_answer() {
    let network = MemoryNetwork::new();
    let nodes = bootstrap(3, |at| empty_node(&network, at)).await;
    let leader = leader(&nodes).await;
    let leaving = &nodes[(leader + 1) % 3];
    let unasked = leaving.wait_until_removed(leaving.id(), MINUTE).await;
    assert_eq!(unasked, Err(MembershipError::StillMember { reason: None }));

    // The two voters that would remain have no majority, although both have only just responded.
    let down = (leader as u64 + 2) % 3 + 1;
    network.isolate(down);
    assert_eq!(nodes[leader].leave(leaving.id()).await, Err(MembershipError::Unknown));
    nodes[leader].db().put("boat", "dory").await.unwrap();
    let aborted = nodes[leader].wait_until_removed(leaving.id(), 10 * MINUTE).await;
    assert!(matches!(aborted, Err(MembershipError::StillMember { reason: Some(_) })), "{aborted:?}");

    network.rejoin(down);
    nodes[leader].leave(leaving.id()).await.unwrap();
    for node in &nodes {
        node.wait_until_removed(leaving.id(), MINUTE).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn node_is_added_by_the_address_that_its_builder_takes() {
    let network = MemoryNetwork::new();
    let first = bootstrap(1, |at| empty_node(&network, at)).await.remove(0);
    let invalid = first.join_at("nonsense", JoinRole::Voter).await;
    assert!(matches!(invalid, Err(MembershipError::Address(_))), "{invalid:?}");
    let waiting = tokio::spawn(empty_node(&network, 1).standby().build());
    tokio::time::sleep(MINUTE).await;
    let id = first.join_at(THREE[1], JoinRole::Voter).await.unwrap();
    let second = waiting.await.unwrap().unwrap();
    assert_eq!((second.id(), get(&second.db(), "boat").await.as_deref()), (id, Some("coracle")));
}

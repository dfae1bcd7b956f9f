//! A hold keeps a cluster at its format, and never keeps a node out (C26).

use std::time::Duration;

use coracle::{Groups, MemoryNetwork, Node, core::FORMAT_MAX, testing::TestCluster};
use tokio::time::sleep;

const HELD: u32 = 15;

fn formats(cluster: &TestCluster) -> Vec<u32> {
    cluster.nodes().iter().map(|node| node.format()).collect()
}

#[tokio::test(start_paused = true)]
async fn c26_one_held_member_keeps_the_format_under_any_leader() {
    let cluster = TestCluster::start_with(3, |_, builder| builder.hold_format(HELD)).await;
    cluster.reconfigure(|_, builder| builder.leader_priority(1));
    cluster.restart(0).await;
    cluster.restart(1).await;
    sleep(Duration::from_secs(30)).await;
    let leader = cluster.leader().await;
    assert_ne!(leader, 2);
    assert_eq!(formats(&cluster), [HELD; 3]);
    let upgrade = cluster.node(leader).upgrade_status();
    assert_eq!(upgrade.blocking_members, [cluster.node(2).id()]);
    assert!(!upgrade.is_final() && !upgrade.pending_features().is_empty());

    cluster.stop(2).await;
    sleep(Duration::from_secs(30)).await;
    assert_eq!(formats(&cluster), [HELD; 2], "a member that is down keeps its hold");
    cluster.restart(0).await;
    cluster.restart(1).await;
    let upgrade = cluster.node(cluster.leader().await).upgrade_status();
    assert_eq!((upgrade.format, upgrade.blocking_members.len()), (HELD, 1), "even if no other member remembers it");
    cluster.restart(2).await;
    cluster.wait_until("the switch", async || formats(&cluster) == [FORMAT_MAX; 3]).await;
    let upgrade = cluster.node(2).upgrade_status();
    assert!(upgrade.is_final() && upgrade.pending_features().is_empty() && upgrade.blocking_members.is_empty());
}

#[tokio::test(start_paused = true)]
async fn c26_late_hold_keeps_no_node_from_starting_or_joining() {
    let cluster = TestCluster::start(3).await;
    cluster.reconfigure(|_, builder| builder.hold_format(HELD));
    cluster.restart(0).await;
    let joined = cluster.add_node().await;
    cluster.node(0).db().put("key", "value").await.unwrap();
    assert_eq!(cluster.node(joined).db().get("key").await.unwrap().unwrap(), "value");
    assert_eq!(formats(&cluster), [FORMAT_MAX; 4]);
}

#[tokio::test]
async fn c26_new_node_starts_with_the_latest_format_within_its_hold() {
    for (hold, expected) in [(HELD, HELD), (18, HELD), (u32::MAX, FORMAT_MAX)] {
        let builder = Node::builder().address("/memory/1").network(&MemoryNetwork::new()).storage("memory:");
        let node = builder.hold_format(hold).build().await.unwrap();
        node.db().put("key", "value").await.unwrap();
        assert_eq!((node.format(), node.group().store_format().await.unwrap()), (expected, expected), "{hold}");
    }
}

#[tokio::test]
async fn c26_hold_covers_every_group_in_a_process() {
    let builder = Groups::builder().address("/memory/1").network(&MemoryNetwork::new()).storage("memory:");
    let groups = builder.hold_format(HELD).open().await.unwrap();
    for number in 1..=2 {
        let node = groups.group(number).start().await.unwrap();
        node.db().put("key", "value").await.unwrap();
        assert_eq!(node.group().store_format().await.unwrap(), HELD);
    }
}

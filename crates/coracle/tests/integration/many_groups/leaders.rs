//! Leader priorities and balancing (C15), and lease reads.

use coracle::{level::ReadAt, testing::TestCluster};

use super::*;

fn terms(processes: &Processes) -> Vec<u64> {
    processes.nodes(1).iter().map(|node| node.status().term.0).collect()
}

#[tokio::test(start_paused = true)]
async fn c15_leaders_spread_evenly_after_a_restart_and_then_stay() {
    let mut processes = Processes::open_with(3, |builder| builder.balance_leaders(true)).await;
    processes.create(1..=30).await;
    processes.kill(0).await;
    within(10 * SECOND, "the others lead", || processes.leader_counts().iter().sum::<usize>() == 30).await;
    processes.restart(0).await;
    within(15 * SECOND, "an even spread", || processes.leader_counts() == [10, 10, 10]).await;
    sleep(5 * SECOND).await;
    let settled = terms(&processes);
    sleep(60 * SECOND).await;
    assert_eq!((terms(&processes), processes.is_hibernating()), (settled, true));
}

#[tokio::test(start_paused = true)]
async fn leaders_stay_where_they_are_without_balancing() {
    let processes = Processes::open(3).await;
    processes.create(1..=6).await;
    for node in processes.nodes(0) {
        node.transfer(Some(node.id())).await.unwrap();
    }
    sleep(30 * SECOND).await;
    assert_eq!(processes.leader_counts(), [6, 0, 0]);
    processes.all[0].set_leader_balancing(true);
    within(15 * SECOND, "an even spread", || processes.leader_counts() == [2, 2, 2]).await;
}

#[tokio::test(start_paused = true)]
async fn c15_the_preferred_leader_wins_over_balancing_but_never_over_availability() {
    let processes = Processes::open_with(3, |builder| builder.balance_leaders(true)).await;
    processes.create_with(1..=6, |at, builder| builder.leader_priority(u8::from(at == 2))).await;
    within(15 * SECOND, "the preferred process leads", || processes.leader_counts() == [0, 0, 6]).await;
    let settled = terms(&processes);
    sleep(30 * SECOND).await;
    assert_eq!(terms(&processes), settled);

    processes.node(0, 1).group().set_leader_priority(9);
    within(15 * SECOND, "a hibernating group follows a change", || processes.leader(1) == Some(0)).await;

    processes.network.isolate(3);
    within(10 * SECOND, "the others take over", || processes.leader_counts()[..2].iter().sum::<usize>() == 6).await;
    processes.network.heal();
    within(30 * SECOND, "it leads again", || processes.leader_counts() == [1, 0, 5]).await;
}

#[tokio::test(start_paused = true)]
async fn c13_lease_reads_need_no_messages_once_they_are_enabled() {
    for (is_on, expected) in [(None, 1000..u64::MAX), (Some(true), 0..10)] {
        let cluster = TestCluster::start_with(3, move |_, builder| match is_on {
            // The lease follows a timeout that is set later.
            Some(is_on) => builder.lease_reads(is_on).election_timeout(SECOND / 4..=SECOND / 2),
            None => builder,
        })
        .await;
        let leader = cluster.node(cluster.leader().await);
        let db = leader.db().reading_at(ReadAt::Lease);
        db.put("a", "b").await.unwrap();
        let sent = || leader.peers().iter().map(|peer| peer.messages_sent).sum::<u64>();
        let before = sent();
        for _ in 0..1000 {
            assert!(db.get("a").await.unwrap().is_some());
        }
        assert!(expected.contains(&(sent() - before)), "{is_on:?}: {} messages", sent() - before);
    }
}

//! Many groups without a leader take turns.

use std::ops::RangeInclusive;

use coracle_test_scope::{require, runs_long_tests};
use futures_util::future::try_join_all;
use tokio::time::sleep;

use super::{Processes, SECOND, leads, within};

/// Groups on the first three processes.
const MANY: RangeInclusive<u64> = 1..=500;

/// Stops the second and third process, and waits until every group on the first has campaigned in vain.
async fn lose_quorums(processes: &Processes) {
    within(60 * SECOND, "all groups hibernate", || processes.is_hibernating()).await;
    tokio::join!(processes.kill(1), processes.kill(2));
    sleep(10 * SECOND).await;
    assert_eq!(processes.nodes(0).into_iter().filter(leads).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn groups_without_a_quorum_take_turns_until_it_returns() {
    require!(runs_long_tests());
    let mut processes = Processes::open(3).await;
    processes.create(MANY).await;
    lose_quorums(&processes).await;
    let pre_votes = || -> u64 {
        let peers = processes.nodes(0).into_iter().flat_map(|node| node.peers());
        peers.filter_map(|peer| peer.sent_by_type.get("PreVote").copied()).sum()
    };
    let before = pre_votes();
    sleep(5 * SECOND).await;
    // Without turns, each group would send more than two per second.
    let per_second = (pre_votes() - before) / 5;
    assert!((64..=512).contains(&per_second), "{per_second} pre-votes per second");

    processes.restart(1).await;
    within(5 * SECOND, "all groups have a leader", || MANY.into_iter().all(|it| processes.leader(it).is_some())).await;
}

#[tokio::test(start_paused = true)]
async fn a_group_whose_peer_returns_with_an_older_log_skips_the_queue() {
    require!(runs_long_tests());
    let mut processes = Processes::open(3).await;
    processes.create(MANY).await;
    // Only the first process has the whole log of these groups, so the second cannot lead them.
    let behind = 1..=5;
    for number in behind.clone() {
        processes.node(1, number).shutdown().await;
        processes.node(0, number).db().put("missed", "yes").await.unwrap();
    }
    lose_quorums(&processes).await;

    processes.all[1] = processes.open_one(1).await;
    processes.network.rejoin(2);
    for number in behind.clone() {
        processes.all[1].group(number).keep_running().start().await.unwrap();
    }
    within(2 * SECOND, "they have a leader", || behind.clone().all(|it| processes.leader(it) == Some(0))).await;
}

#[tokio::test(start_paused = true)]
async fn groups_that_lose_their_quorum_do_not_delay_a_failover() {
    require!(runs_long_tests());
    let processes = Processes::open(4).await;
    let create = async |numbers: RangeInclusive<u64>, members: [usize; 3]| {
        let peers = members.map(|at| format!("/memory/{}", at + 1));
        let start = |number, at: usize| {
            processes.all[at].group(number).peers(&peers).leader_priority(u8::from(at == 1)).keep_running().start()
        };
        try_join_all(numbers.flat_map(|number| members.map(|at| start(number, at)))).await.unwrap();
    };
    // All groups lose their leader. Both survivors have many that also lose their quorum, and share a few that keep it.
    let spared = 2001..=2020;
    tokio::join!(create(MANY, [0, 1, 2]), create(1001..=1500, [1, 2, 3]), create(spared.clone(), [0, 1, 3]));
    within(60 * SECOND, "one process leads all", || processes.leader_counts() == [0, 1020, 0, 0]).await;
    within(60 * SECOND, "all groups hibernate", || processes.is_hibernating()).await;
    tokio::join!(processes.kill(1), processes.kill(2));
    within(2 * SECOND, "they have a new leader", || spared.clone().all(|it| processes.leader(it).is_some())).await;
}

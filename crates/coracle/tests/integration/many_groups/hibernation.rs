//! Idle groups send nothing, yet react like waking ones (C17).

use coracle::level::ReadAt;

use super::*;

async fn hibernating(count: u64) -> Processes {
    let processes = Processes::open(3).await;
    processes.create(1..=count).await;
    within(5 * SECOND, "all hibernate", || processes.is_hibernating()).await;
    processes
}

fn messages(processes: &Processes) -> u64 {
    let nodes = (0..processes.all.len()).flat_map(|at| processes.nodes(at));
    nodes.flat_map(|node| node.peers()).map(|peer| peer.messages_sent).sum()
}

#[tokio::test(start_paused = true)]
async fn c17_idle_groups_are_silent_until_a_request_wakes_one() {
    let processes = hibernating(10).await;
    let (before, term) = (messages(&processes), processes.node(0, 1).status().term);
    sleep(60 * SECOND).await;
    assert_eq!(messages(&processes), before);
    for at in 0..3 {
        let (db, began) = (processes.node(at, 1).db(), Instant::now());
        db.put("a", at.to_string()).await.unwrap();
        assert!(began.elapsed() < SECOND / 10 && processes.node(at, 2).group().is_hibernating());
        within(5 * SECOND, "all hibernate again", || processes.is_hibernating()).await;
        for read in [ReadAt::Linearizable, ReadAt::Bounded(SECOND / 10)] {
            let other = processes.node((at + 1) % 3, 1).db().reading_at(read);
            assert_eq!(other.get("a").await.unwrap().unwrap(), at.to_string());
            within(5 * SECOND, "all hibernate again", || processes.is_hibernating()).await;
        }
    }
    assert_eq!(processes.node(0, 1).status().term, term);
}

#[tokio::test(start_paused = true)]
async fn c17_expiring_replies_wakes_a_group_only_once() {
    let processes = Processes::open(3).await;
    processes.create_with([1], |_, builder| builder.verify_interval(None)).await;
    within(5 * SECOND, "it hibernates although it keeps a reply", || processes.is_hibernating()).await;
    let written = processes.node(0, 1).group().raft_status().last_index;
    sleep(3600 * SECOND).await;
    assert!(processes.node(0, 1).group().raft_status().last_index > written && processes.is_hibernating());
    let before = messages(&processes);
    sleep(1800 * SECOND).await;
    assert_eq!(messages(&processes), before);
}

#[tokio::test(start_paused = true)]
async fn c17_a_dead_leader_is_replaced_without_a_request_and_catches_up_later() {
    let mut processes = hibernating(10).await;
    let dead = processes.leader(1).unwrap();
    let other = (dead + 1) % 3;
    processes.kill(dead).await;
    within(5 * SECOND, "all have a leader", || processes.leader_counts().iter().sum::<usize>() == 10).await;
    for node in processes.nodes(other) {
        node.db().put("missed", "yes").await.unwrap();
    }
    within(5 * SECOND, "the survivors hibernate", || processes.is_hibernating()).await;

    processes.restart(dead).await;
    let is_level = |number| {
        processes.node(dead, number).status().applied_index == processes.node(other, number).status().applied_index
    };
    within(10 * SECOND, "it catches up", || (1..=10).all(is_level) && processes.is_hibernating()).await;
}

#[tokio::test(start_paused = true)]
async fn c17_a_leader_that_fails_in_a_living_process_is_replaced() {
    let processes = hibernating(2).await;
    let leader = processes.leader(1).unwrap();
    processes.node(leader, 1).group().crash();
    within(5 * SECOND, "a new leader", || processes.leader(1).is_some_and(|now| now != leader)).await;
}

#[tokio::test(start_paused = true)]
async fn c17_a_partitioned_leader_steps_down_and_the_group_reunites() {
    let processes = hibernating(1).await;
    let old = processes.leader(1).unwrap();
    processes.network.isolate(old as u64 + 1);
    within(5 * SECOND, "only a new leader", || !leads(&processes.node(old, 1)) && processes.leader(1).is_some()).await;
    processes.node((old + 1) % 3, 1).db().put("a", "b").await.unwrap();
    sleep(10 * SECOND).await;
    processes.network.heal();
    within(10 * SECOND, "all hibernate", || processes.is_hibernating()).await;
    assert_eq!(processes.node(old, 1).db().reading_at(ReadAt::Stale).get("a").await.unwrap().unwrap(), "b");
}

#[tokio::test(start_paused = true)]
async fn c27_a_ttl_expires_on_time_in_an_otherwise_idle_group() {
    let processes = hibernating(1).await;
    let db = processes.node(0, 1).db();
    db.put_with("a", "b", 60 * SECOND).await.unwrap();
    // Stale reads do not wake a group.
    let db = db.reading_at(ReadAt::Stale);
    sleep(59 * SECOND).await;
    assert!(db.get("a").await.unwrap().is_some());
    sleep(2 * SECOND).await;
    assert!(db.get("a").await.unwrap().is_none());
    within(5 * SECOND, "it hibernates afterwards", || processes.is_hibernating()).await;
}

#[tokio::test(start_paused = true)]
async fn metadata_and_new_members_reach_a_hibernating_group() {
    let processes = Processes::open(4).await;
    processes.create([1]).await;
    sleep(10 * SECOND).await;
    let follower = processes.node((processes.leader(1).unwrap() + 1) % 3, 1);
    follower.set_metadata("rack 7", 10 * SECOND).await.unwrap();
    within(5 * SECOND, "all hibernate", || processes.is_hibernating()).await;
    let fourth = processes.all[3].group(1).join(THREE).start().await.unwrap();
    fourth.wait_until_voter(fourth.id(), 10 * SECOND).await.unwrap();
    within(5 * SECOND, "all four hibernate", || processes.is_hibernating()).await;
}

#[tokio::test(start_paused = true)]
async fn one_member_without_hibernation_keeps_the_group_awake_and_stable() {
    let processes = Processes::open(3).await;
    processes.create_with([1], |at, builder| if at == 0 { builder.hibernate_after(None) } else { builder }).await;
    let term = processes.node(0, 1).status().term;
    sleep(30 * SECOND).await;
    assert!(!processes.node(0, 1).group().is_hibernating());
    assert_eq!(processes.node(0, 1).status().term, term);
    let zero = processes.all[0].group(2).hibernate_after(Some(Duration::ZERO)).start().await.unwrap_err();
    assert!(zero.to_string().contains("hibernate_after must be greater than zero"), "{zero}");
}

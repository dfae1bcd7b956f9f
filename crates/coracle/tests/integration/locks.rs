//! Locks and elections on embedded nodes.

use std::{collections::VecDeque, time::Duration};

use coracle::{
    level::{
        Election, Lock, Prefix, Result,
        handle::{LeaderWatch, LockGuard},
    },
    testing::TestCluster,
};
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

use crate::common::DEADLINE;

const TTL: Duration = Duration::from_secs(10);

fn lock_on(cluster: &TestCluster, node: usize) -> Lock {
    Lock::new(&cluster.node(node).db(), "lock").with_ttl(TTL)
}

/// Starts a task that waits for the lock on `node`, and returns once it is in the queue.
async fn enqueue(cluster: &TestCluster, node: usize) -> JoinHandle<Result<LockGuard>> {
    let (db, lock) = (cluster.node(node).db(), lock_on(cluster, node));
    let keys = db.count(Prefix("lock/")).await.unwrap();
    let waiter = tokio::spawn(async move { lock.lock().await });
    cluster.wait_until("the waiter is in the queue", async || db.count(Prefix("lock/")).await.unwrap() > keys).await;
    waiter
}

async fn acquired(waiter: JoinHandle<Result<LockGuard>>) -> LockGuard {
    timeout(DEADLINE, waiter).await.expect("the waiter acquires the lock").unwrap().unwrap()
}

/// Returns the value of the next leader.
async fn next_leader(leaders: &mut LeaderWatch) -> String {
    loop {
        let leader = timeout(DEADLINE, leaders.next()).await.expect("the leader changes").unwrap().unwrap();
        if let Some(leader) = leader {
            return String::from_utf8(leader.value.into()).unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn queue_keeps_its_order_when_each_handoff_meets_a_failover() {
    let cluster = TestCluster::start(3).await;
    let mut guard = lock_on(&cluster, 0).lock().await.unwrap();
    let mut waiters = VecDeque::new();
    for at in 0..6 {
        waiters.push_back(enqueue(&cluster, at % 3).await);
    }
    while let Some(next) = waiters.pop_front() {
        assert!(guard.is_held() && !next.is_finished());
        let (token, leader) = (guard.token(), cluster.leader().await);
        cluster.isolate(leader);
        drop(guard);
        sleep(TTL / 4).await;
        cluster.heal();
        guard = acquired(next).await;
        assert!(guard.token() > token);
        cluster.converge().await;
    }
}

#[tokio::test(start_paused = true)]
async fn holder_on_an_isolated_leader_learns_of_the_loss_first_and_is_fenced() {
    let cluster = TestCluster::start(3).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let old = lock_on(&cluster, leader).lock().await.unwrap();
    let waiter = enqueue(&cluster, follower).await;
    cluster.isolate(leader);
    timeout(TTL, old.lost()).await.unwrap();
    assert!(!waiter.is_finished());
    let new = acquired(waiter).await;
    cluster.heal();

    let db = cluster.node(leader).db();
    for (guard, is_held) in [(&old, false), (&new, true)] {
        assert_eq!(db.write_if([guard.condition()], db.batch()).await.unwrap().is_some(), is_held);
    }
    assert!(new.token() > old.token());
}

#[tokio::test(start_paused = true)]
async fn waiters_keep_their_places_through_an_outage_longer_than_the_ttl() {
    let cluster = TestCluster::start(3).await;
    let guard = lock_on(&cluster, 0).lock().await.unwrap();
    let (first, second) = (enqueue(&cluster, 1).await, enqueue(&cluster, 2).await);
    let db = cluster.node(1).db();
    let queue = async || db.prefix("lock/#0").keys().collect_all().await.unwrap();
    let before = queue().await;
    (0..3).for_each(|node| cluster.isolate(node));
    sleep(3 * TTL).await;
    assert!(!guard.is_held());
    cluster.heal();

    let guard = acquired(first).await;
    assert!(guard.is_held() && !second.is_finished());
    assert_eq!(queue().await, before[1..]);
    guard.unlock().await.unwrap();
    assert!(acquired(second).await.is_held());
}

#[tokio::test(start_paused = true)]
async fn candidate_takes_over_from_a_leader_whose_node_crashes() {
    let cluster = TestCluster::start(3).await;
    let election = |node| Election::new(&cluster.node(node).db(), "election").with_ttl(TTL);
    let leader = cluster.leader().await;
    let mut leaders = election((leader + 1) % 3).observe().await.unwrap();
    let old = election(leader).campaign("old").await.unwrap();
    assert_eq!(next_leader(&mut leaders).await, "old");

    let successor = election((leader + 2) % 3);
    let (new, ()) = tokio::join!(timeout(DEADLINE, successor.campaign("new")), cluster.crash(leader));
    let new = new.unwrap().unwrap();
    assert!(!old.is_held() && new.token() > old.token());
    new.proclaim("newer").await.unwrap();
    assert_eq!([next_leader(&mut leaders).await, next_leader(&mut leaders).await], ["new", "newer"]);
    cluster.restart(leader).await;
    assert_eq!(election(leader).leader().await.unwrap().unwrap().token, new.token());
}

//! Concurrent commands travel in runs, and applications notice nothing.

use std::pin::pin;

use coracle::typed::ChangeKind;
use futures_util::{future::join_all, poll};

use super::*;

/// Returns a handle whose node has seen enough small replies to form full runs.
async fn warmed_up(cluster: &TestCluster, index: usize) -> TypedHandle<Counter> {
    let counter = handle::<1>(cluster, index);
    for _ in 0..10 {
        counter.propose(Command::Ignore(Bytes::new())).await.unwrap();
    }
    counter.query(()).await.unwrap();
    counter
}

/// Sends `count` commands at once, and returns the number of log entries that they have needed.
async fn entries_for(node: &Node, counter: &TypedHandle<Counter>, count: u64, command: Command) -> usize {
    let (from, before) = counter.query_with_index(()).await.unwrap();
    let replies = join_all((0..count).map(|_| counter.propose(command.clone()))).await;
    let mut counts: Vec<u64> = replies.into_iter().map(|reply| reply.unwrap().0).collect();
    counts.sort_unstable();
    assert!(counts.iter().copied().eq(before + 1..=before + count), "{counts:?}");
    let end = node.propose(coracle_typed::wire::Command::Open(Default::default()).encode()).await.unwrap().index;
    let (mut raw, mut entries) = (node.subscribe(from.next()), 0);
    while raw.next().await.unwrap().unwrap().index < end {
        entries += 1;
    }
    entries
}

#[tokio::test(start_paused = true)]
async fn concurrent_commands_share_entries_and_both_feeds_resume_at_each_of_them() {
    let cluster = TestCluster::start_with(3, counter::<1>).await;
    let follower = cluster.follower().await;
    let counter = warmed_up(&cluster, follower).await;
    let (mut next, _) = counter.query_with_index(()).await.unwrap();
    let entries = entries_for(&cluster.node(follower), &counter, 300, Command::Increment).await;
    assert!(entries <= 10, "{entries}");
    for count in 1..=300 {
        let change = counter.changes(next.next()).next().await.unwrap().unwrap();
        let applied = counter.subscribe(next.next()).next().await.unwrap().unwrap();
        assert_eq!(change.kind, ChangeKind::Command { command: Command::Increment, reply: (count, Bytes::new()) });
        assert_eq!((applied.index, applied.command), (change.index, Command::Increment));
        next = change.index;
    }
}

#[tokio::test(start_paused = true)]
async fn c26_commands_travel_alone_while_the_format_is_held() {
    let cluster = TestCluster::start_with(3, |index, builder| counter::<1>(index, builder).hold_format(19)).await;
    let counter = warmed_up(&cluster, 0).await;
    assert_eq!(entries_for(&cluster.node(0), &counter, 20, Command::Increment).await, 20);
}

#[tokio::test(start_paused = true)]
async fn runs_respect_a_low_command_limit() {
    let limited = |index, builder| counter::<1>(index, builder).options(|it| it.replica.command_bytes_max = 200);
    let cluster = TestCluster::start_with(1, limited).await;
    let counter = warmed_up(&cluster, 0).await;
    let entries = entries_for(&cluster.node(0), &counter, 100, Command::Increment).await;
    assert!((9..50).contains(&entries), "{entries}");
}

#[tokio::test(start_paused = true)]
async fn large_replies_arrive_and_then_shorten_the_runs() {
    let cluster = TestCluster::start_with(1, counter::<1>).await;
    let counter = warmed_up(&cluster, 0).await;
    assert!(entries_for(&cluster.node(0), &counter, 12, Command::Pad(200_000)).await <= 3);
    assert_eq!(entries_for(&cluster.node(0), &counter, 12, Command::Pad(200_000)).await, 12);
}

#[tokio::test(start_paused = true)]
async fn run_drops_a_cancelled_command_and_waits_for_no_caller() {
    let cluster = TestCluster::start_with(3, counter::<1>).await;
    let counter = warmed_up(&cluster, 0).await;
    // The first one travels alone, and the second opens the run. Neither is polled again.
    let mut idle = [(); 2].map(|()| Box::pin(counter.propose(Command::Increment)));
    for command in &mut idle {
        assert!(poll!(command).is_pending());
    }
    assert!(counter.propose(Command::Pad(1)).now_or_never().is_none());
    assert_eq!(counter.propose(Command::Pad(2)).await.unwrap().1.len(), 2);
    assert_eq!(counter.query(()).await, Ok(3));
    assert!(join_all(idle).await.into_iter().all(|reply| reply.unwrap().1.is_empty()));
}

#[tokio::test(start_paused = true)]
async fn run_ends_with_its_last_caller_and_each_timeout_has_its_own_run() {
    let cluster = TestCluster::start_with(3, counter::<1>).await;
    let follower = cluster.follower().await;
    let counter = warmed_up(&cluster, follower).await;
    cluster.isolate(follower);
    sleep(Duration::from_secs(5)).await;
    let patient = counter.with_timeout(Duration::from_secs(600));
    let hasty = counter.with_timeout(Duration::from_secs(1));
    let mut waiting = [(); 3].map(|()| Box::pin(patient.propose(Command::Increment)));
    for command in &mut waiting {
        assert!(poll!(command).is_pending());
    }
    let start = Instant::now();
    assert!(hasty.propose(Command::Increment).await.is_err());
    assert!(start.elapsed() <= Duration::from_secs(2));
    drop(waiting);
    cluster.heal();
    sleep(Duration::from_secs(30)).await;
    assert_eq!(counter.query(()).await, Ok(0));
}

#[tokio::test(start_paused = true)]
async fn caller_waits_for_no_other_runtime_and_learns_if_its_own_shuts_down() {
    let cluster = TestCluster::start_with(1, counter::<1>).await;
    let counter = warmed_up(&cluster, 0).await;
    let mut alone = pin!(counter.propose(Command::Increment));
    assert!(poll!(&mut alone).is_pending());
    let idle = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let mut stranded = pin!(counter.propose(Command::Increment));
    let entered = idle.enter();
    assert!((&mut stranded).now_or_never().is_none());
    drop(entered);
    assert_eq!(counter.propose(Command::Increment).await.unwrap().0, 2);
    idle.shutdown_background();
    assert!(matches!(stranded.await, Err(TypedError::Unknown(_))));
}

//! Typed state machines: exactly-once commands, deadlines, rolling upgrades and change data capture.

mod attributes;
mod external;
mod initial;
mod new_cluster;
mod releases;
mod replies;
mod runs;
mod states;
mod suspension;
mod time;

use std::time::Duration;

use bytes::Bytes;
use coracle::{prelude::*, testing::TestCluster, typed::Index};
use futures_util::FutureExt;
use serde::{Deserialize, Serialize};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

#[test]
fn counter_example_runs_and_has_at_most_thirty_lines() {
    crate::examples::run("counter");
    assert!(include_str!("../../examples/counter.rs").lines().count() <= 30);
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Command {
    Increment,
    /// Increments, and replies with this many bytes.
    Pad(usize),
    /// Increments after this long.
    Later(Duration),
    /// Requires version 2.
    Double,
    Ignore(Bytes),
}

#[derive(Default, Serialize, Deserialize)]
struct Counter<const VERSION: u32 = 1>(u64);

impl<const VERSION: u32> TypedMachine for Counter<VERSION> {
    type Command = Command;
    type Reply = (u64, Bytes);
    type Query = ();
    type Answer = u64;
    const VERSION: u32 = VERSION;

    fn apply(&mut self, command: Command, context: &mut ApplyContext) -> (u64, Bytes) {
        match command {
            Command::Increment | Command::Pad(_) => self.0 += 1,
            Command::Later(delay) => drop(context.wake_after(delay)),
            Command::Double => self.0 *= 2,
            Command::Ignore(_) => {}
        }
        (self.0, if let Command::Pad(len) = command { vec![7; len].into() } else { Bytes::new() })
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    fn wake(&mut self, _: &mut ApplyContext) {
        self.0 += 1;
    }

    fn command_version(command: &Command) -> u32 {
        if *command == Command::Double { 2 } else { 1 }
    }
}

fn counter<const VERSION: u32>(_: usize, builder: Builder) -> Builder {
    builder.state_machine(Typed::new(Counter::<VERSION>::default()))
}

fn handle<const VERSION: u32>(cluster: &TestCluster, index: usize) -> TypedHandle<Counter<VERSION>> {
    cluster.node(index).typed().unwrap()
}

/// Sends commands from 16 tasks, and cuts the leader off while they are in flight. Returns their number.
async fn write_during_failover(cluster: &TestCluster, counter: &TypedHandle<Counter>, leader: usize) -> u64 {
    // The leader's messages arrive late, so the others hold commands whose replies never come.
    cluster.delay(leader, Duration::from_millis(20));
    let mut writers = JoinSet::new();
    for _ in 0..16 {
        let counter = counter.clone();
        writers.spawn(async move {
            let mut counts = Vec::new();
            for _ in 0..20 {
                counts.push(counter.propose(Command::Increment).await.unwrap().0);
            }
            counts
        });
    }
    let stale = counter.with_consistency(Consistency::Stale);
    while stale.query(()).await.unwrap() < 50 {
        sleep(Duration::from_millis(1)).await;
    }
    // By now the next commands are in the followers' logs.
    sleep(Duration::from_millis(50)).await;
    cluster.isolate(leader);
    let mut counts: Vec<u64> = writers.join_all().await.concat();
    counts.sort_unstable();
    assert!(counts.iter().copied().eq(1..=16 * 20), "{counts:?}");
    counts.len() as u64
}

#[tokio::test(start_paused = true)]
async fn c22_commands_take_effect_once_across_a_failover() {
    let cluster = TestCluster::start_with(3, counter::<1>).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let counter = handle::<1>(&cluster, follower);
    let done = write_during_failover(&cluster, &counter, leader).await;
    assert_eq!(counter.query(()).await, Ok(done));

    counter.propose(Command::Pad(0)).await.unwrap();
    let (mut raw, mut proposed) = (cluster.node(follower).subscribe(Index(1)), 0);
    let (mut commands, mut last) = (counter.subscribe(Index(1)), Index(0));
    for expected in (0..done).map(|_| Command::Increment).chain([Command::Pad(0)]) {
        let applied = commands.next().await.unwrap().unwrap();
        assert!(applied.command == expected && applied.index > last, "{applied:?}");
        last = applied.index;
    }
    while let entry = raw.next().await.unwrap().unwrap()
        && entry.index < last
    {
        proposed += coracle_typed::wire::run_length(&entry.data).map_or(1, |count| u64::from(count.get()));
    }
    assert!(proposed > done + 1, "the log holds the session, every command and at least one retry");
}

#[tokio::test(start_paused = true)]
async fn subscription_reports_a_compacted_index() {
    let compacting = |index, builder| counter::<1>(index, builder).options(|it| it.replica.log_entries_kept = 0);
    let cluster = TestCluster::start_with(1, compacting).await;
    let counter = handle::<1>(&cluster, 0);
    counter.propose(Command::Increment).await.unwrap();
    cluster.node(0).snapshot().await.unwrap();
    cluster.wait_until("the log is compacted", async || cluster.node(0).status().base_index > Index(1)).await;
    let mut commands = counter.subscribe(Index(1));
    assert!(matches!(commands.next().await, Some(Err(TypedError::Compacted { .. }))));
    assert!(commands.next().await.is_none());

    let (index, count) = counter.query_with_index(()).await.unwrap();
    assert_eq!(counter.propose_at_most_once(Command::Pad(1)).await.unwrap().0, 2);
    let next = counter.subscribe(index.next()).next().await.unwrap().unwrap();
    assert_eq!((count, next.command), (1, Command::Pad(1)));
}

#[tokio::test(start_paused = true)]
async fn many_callers_large_replies_and_cancellations_share_the_sessions() {
    let cluster = TestCluster::start_with(3, counter::<1>).await;
    let counter = handle::<1>(&cluster, cluster.follower().await);
    let mut callers = JoinSet::new();
    for len in [9 << 20; 4].into_iter().chain([0; 5000]) {
        let counter = counter.clone();
        callers.spawn(async move { assert_eq!(counter.propose(Command::Pad(len)).await.unwrap().1.len(), len) });
    }
    callers.join_all().await;
    for _ in 0..5000 {
        assert!(counter.propose(Command::Ignore(Bytes::new())).now_or_never().is_none());
    }
    assert_eq!(counter.propose(Command::Increment).await.unwrap().0, 5005);
}

#[tokio::test(start_paused = true)]
async fn c27_deadline_survives_a_snapshot_and_a_restart_of_all_nodes() {
    let cluster = TestCluster::start_with(3, counter::<1>).await;
    let (start, delay) = (Instant::now(), Duration::from_secs(20));
    handle::<1>(&cluster, 0).propose(Command::Later(delay)).await.unwrap();
    cluster.converge().await;
    for index in 0..3 {
        cluster.node(index).snapshot().await.unwrap();
        cluster.crash(index).await;
        cluster.restart(index).await;
    }
    cluster.wait_until("the deadline passes", async || handle::<1>(&cluster, 1).query(()).await == Ok(1)).await;
    assert!(start.elapsed() >= delay);
}

#[tokio::test(start_paused = true)]
async fn c20_new_commands_wait_for_the_end_of_a_rolling_upgrade() {
    let cluster = TestCluster::start_with(3, counter::<1>).await;
    cluster.reconfigure(counter::<2>);
    for index in 0..3 {
        if index > 0 {
            let error = handle::<2>(&cluster, 0).propose(Command::Double).await.unwrap_err();
            assert!(matches!(error, TypedError::UnsupportedVersion { version: 2, supported: 1, .. }), "{error}");
            handle::<2>(&cluster, 0).propose(Command::Increment).await.unwrap();
        }
        cluster.stop(index).await;
        cluster.restart(index).await;
    }
    assert_eq!(handle::<2>(&cluster, 0).propose(Command::Double).await.unwrap().0, 4);
    assert_eq!(handle::<2>(&cluster, 1).cluster_version().await, Ok(2));

    cluster.converge().await;
    cluster.reconfigure(counter::<1>);
    cluster.stop(2).await;
    let reason = match cluster.try_restart(2).await {
        Ok(node) => node.suspended().await.unwrap(),
        Err(error) => error.to_string(),
    };
    assert!(reason.contains("version 2, but this node supports up to 1; upgrade"), "{reason}");
    assert_eq!(handle::<2>(&cluster, 0).propose(Command::Double).await.unwrap().0, 8);
}

#[tokio::test(start_paused = true)]
async fn errors_say_whether_the_command_may_take_effect() {
    let cluster = TestCluster::start_with(3, counter::<1>).await;
    let leader = cluster.leader().await;
    let (node, counter) = (cluster.node(leader), handle::<1>(&cluster, leader));
    let error = node.typed::<Counter<2>>().unwrap_err().to_string();
    assert!(error.contains("Counter<2>, but the node runs integration::typed::Counter"), "{error}");
    let huge = Command::Ignore(vec![0; 7 << 20].into());
    assert!(matches!(counter.propose(huge).await, Err(TypedError::TooLarge { .. })));
    counter.propose(Command::Ignore(Bytes::new())).await.unwrap();

    cluster.isolate(leader);
    assert!(counter.propose(Command::Increment).await.unwrap_err().has_unknown_outcome());
    assert!(counter.query(()).await.unwrap_err().is_retryable());
    assert_eq!(counter.with_consistency(Consistency::Stale).query(()).await, Ok(0));
    cluster.stop(leader).await;
    assert_eq!(counter.propose(Command::Increment).await, Err(TypedError::Stopped));
}

#[tokio::test(start_paused = true)]
async fn c28_typed_and_untyped_machines_refuse_each_others_data() {
    let untyped = |_, builder: Builder| builder.state_machine(InMemory::new(crate::slow_state::Slow::default()));
    for is_typed in [true, false] {
        let cluster = match is_typed {
            true => TestCluster::start_with(1, counter::<1>).await,
            false => TestCluster::start_with(1, untyped).await,
        };
        assert_eq!(cluster.node(0).typed::<Counter>().is_ok(), is_typed);
        cluster.stop(0).await;
        if is_typed {
            cluster.reconfigure(untyped)
        } else {
            cluster.reconfigure(counter::<1>)
        }
        let error = cluster.try_restart(0).await.unwrap_err().to_string();
        assert!(error.contains("state machine mismatch") && error.contains("a typed state machine"), "{error}");
    }
}

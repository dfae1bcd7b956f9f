//! Log time without deadlines, withdrawn deadlines, and the feed that shows both.

use std::time::Duration;

use coracle::{
    MemoryNetwork,
    prelude::*,
    testing::TestCluster,
    typed::{ChangeKind, Index, LogTime},
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Command {
    Now,
    /// Requests a wake-up after this many seconds, unless two are pending.
    Wake(u64),
    Cancel(LogTime),
}

#[derive(Default, Serialize, Deserialize)]
struct Timer;

impl TypedMachine for Timer {
    type Command = Command;
    type Reply = Option<LogTime>;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, command: Command, context: &mut ApplyContext) -> Option<LogTime> {
        match command {
            Command::Now => {}
            Command::Wake(seconds) => return context.try_wake_after(Duration::from_secs(seconds), 2),
            Command::Cancel(deadline) => context.cancel_wake(deadline),
        }
        Some(context.time())
    }

    fn query(&self, (): ()) {}
}

const IDLE: Duration = Duration::from_secs(300);

/// Checks that the log time has kept up with the real time across `event`, and has not passed it.
async fn assert_keeps_time(timer: &TypedHandle<Timer>, event: impl Future<Output = ()>) {
    let start = Instant::now();
    let before = timer.propose(Command::Now).await.unwrap().unwrap();
    sleep(IDLE).await;
    event.await;
    let passed = timer.propose(Command::Now).await.unwrap().unwrap() - before;
    let bounds = IDLE - Duration::from_secs(1)..=start.elapsed() + coracle::core::TIME_RESOLUTION;
    assert!(bounds.contains(&passed), "{passed:?} is outside of {bounds:?}");
}

#[tokio::test(start_paused = true)]
async fn c27_idle_time_survives_a_transfer_a_restart_and_a_crash() {
    let cluster = TestCluster::start_with(3, async |_, builder| builder.state_machine(Typed::new(Timer))).await;
    for event in ["transfer", "stop", "crash"] {
        let (leader, follower) = (cluster.leader().await, cluster.follower().await);
        assert!(cluster.node(leader).is_leader() && !cluster.node(follower).is_leader());
        assert_keeps_time(&cluster.node(follower).typed().unwrap(), async {
            match event {
                "transfer" => _ = cluster.node(leader).transfer(None).await.unwrap(),
                "stop" => cluster.stop(leader).await,
                _ => cluster.crash(leader).await,
            }
        })
        .await;
        cluster.restart(leader).await;
        cluster.converge().await;
    }
}

#[tokio::test(start_paused = true)]
async fn c27_idle_group_hibernates_and_keeps_its_time_across_a_transfer() {
    const ADDRESSES: [&str; 3] = ["/memory/1", "/memory/2", "/memory/3"];
    let network = MemoryNetwork::new();
    let start = async |address| {
        let groups = Groups::builder().address(address).network(&network).storage("memory:").open().await.unwrap();
        let node = groups.group(1).peers(ADDRESSES).state_machine(Typed::new(Timer)).start().await.unwrap();
        (groups, node)
    };
    let members = futures_util::future::join_all(ADDRESSES.map(start)).await;
    assert_keeps_time(&members[0].1.typed().unwrap(), async {
        assert!(members.iter().all(|(_, node)| node.group().is_hibernating()));
        members.iter().find(|(_, node)| node.is_leader()).unwrap().1.transfer(None).await.unwrap();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn changes_show_replies_and_only_the_deadlines_that_remain() {
    let cluster = TestCluster::start_with(3, |_, builder| builder.state_machine(Typed::new(Timer))).await;
    let timer = cluster.node(cluster.follower().await).typed::<Timer>().unwrap();
    let mut changes = timer.changes(Index(1));
    let withdrawn = timer.propose(Command::Wake(5)).await.unwrap().unwrap();
    let kept = timer.propose(Command::Wake(9)).await.unwrap().unwrap();
    assert_eq!(timer.propose(Command::Wake(1)).await, Ok(None));
    let now = timer.propose(Command::Cancel(withdrawn)).await.unwrap();

    let expected = [
        (Command::Wake(5), Some(withdrawn)),
        (Command::Wake(9), Some(kept)),
        (Command::Wake(1), None),
        (Command::Cancel(withdrawn), now),
    ];
    for (command, reply) in expected {
        assert_eq!(changes.next().await.unwrap().unwrap().kind, ChangeKind::Command { command, reply });
    }
    let woken = changes.next().await.unwrap().unwrap();
    assert!(woken.kind == ChangeKind::WakeUp && woken.time >= kept, "{woken:?}");
    let leader = cluster.leader().await;
    assert_eq!(cluster.node(leader).typed::<Timer>().unwrap().changes(woken.index).next().await, Some(Ok(woken)));

    cluster.stop(cluster.follower().await).await;
    assert_eq!(changes.next().await, Some(Err(TypedError::Stopped)));
}

#[tokio::test(start_paused = true)]
async fn changes_report_what_is_no_longer_in_memory() {
    let cluster = TestCluster::start_with(1, |_, it| it.state_machine(Typed::new(Timer).change_history(1000))).await;
    let timer = cluster.node(0).typed::<Timer>().unwrap();
    for _ in 0..100 {
        timer.propose(Command::Now).await.unwrap();
    }
    let Some(Err(TypedError::Compacted { first_available, .. })) = timer.changes(Index(1)).next().await else {
        panic!("the history is unbounded");
    };
    assert!(timer.changes(first_available).next().await.unwrap().is_ok());
    let last = timer.query_with_index(()).await.unwrap().0;
    cluster.restart(0).await.typed::<Timer>().unwrap().query(()).await.unwrap();
    assert!(cluster.node(0).snapshot().await.unwrap() > last);
    let timer = cluster.restart(0).await.typed::<Timer>().unwrap();
    let (mut behind, mut current) = (timer.changes(last), timer.changes(last.next()));
    let compacted = TypedError::Compacted { requested: last, first_available: last.next() };
    assert_eq!((behind.next().await, behind.next().await), (Some(Err(compacted)), None));
    let reply = timer.propose(Command::Now).await.unwrap();
    assert_eq!(current.next().await.unwrap().unwrap().kind, ChangeKind::Command { command: Command::Now, reply });
}

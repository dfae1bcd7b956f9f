//! Releases of an application that change its commands, and entries that no release can apply.

use std::time::Duration;

use coracle::{
    BuildError, Groups, MemoryNetwork, Recovery, StopReason, StoreOptions, prelude::*, testing::TestCluster,
    typed::Index,
};
use coracle_node::internal::propose_unchecked;
use coracle_typed::{internal::Encoding, wire::Command};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
enum First {
    Deposit { cents: u64 },
}

#[derive(Serialize, Deserialize)]
enum Second {
    Deposit {
        cents: u64,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        memo: String,
    },
    Double,
}

/// Has a new field without a default.
#[derive(Serialize, Deserialize)]
enum Incompatible {
    Deposit { cents: u64, currency: String },
}

/// Defines a release whose state is one balance.
macro_rules! release {
    ($name:ident, $version:literal, $command:ty, $apply:expr $(, $item:item)*) => {
        #[derive(Default, Serialize, Deserialize)]
        struct $name(u64);

        impl TypedMachine for $name {
            type Command = $command;
            type Reply = u64;
            type Query = ();
            type Answer = u64;
            const VERSION: u32 = $version;

            fn apply(&mut self, command: $command, context: &mut ApplyContext) -> u64 {
                const APPLY: fn(u64, $command, u32) -> u64 = $apply;
                self.0 = APPLY(self.0, command, context.version());
                self.0
            }

            fn query(&self, (): ()) -> u64 {
                self.0
            }

            $($item)*
        }
    };
}

fn second(balance: u64, command: Second, version: u32) -> u64 {
    match command {
        Second::Deposit { cents, .. } => balance + cents * if version == 3 { 10 } else { 1 },
        Second::Double => 2 * balance,
    }
}

release!(One, 1, First, |balance, First::Deposit { cents }, _| balance + cents);
release!(
    Two,
    2,
    Second,
    second,
    fn command_version(command: &Second) -> u32 {
        if matches!(command, Second::Double) { 2 } else { 1 }
    }
);
release!(
    Tenths,
    3,
    Second,
    second,
    fn migrate(&mut self, version: u32) {
        self.0 *= if version == 3 { 10 } else { 1 };
    }
);
release!(Broken, 3, Incompatible, |balance, Incompatible::Deposit { cents, .. }, _| balance + cents);
release!(Unversioned, 1, Second, second);
release!(Words, 1, String, |count, _, _| count + 1);
release!(Fragile, 1, First, |balance, First::Deposit { cents }, _| {
    assert!(cents != 13, "unlucky amount");
    balance + cents
});

fn with<M>(_: usize, builder: Builder) -> Builder
where
    M: TypedMachine + Default + Serialize + serde::de::DeserializeOwned,
{
    builder.state_machine(Typed::new(M::default()))
}

fn deposit(cents: u64) -> Second {
    Second::Deposit { cents, memo: String::new() }
}

async fn balance<M: TypedMachine<Query = (), Answer = u64>>(cluster: &TestCluster, index: usize) -> u64 {
    cluster.node(index).typed::<M>().unwrap().query(()).await.unwrap()
}

async fn suspension(node: Node) -> String {
    tokio::time::timeout(Duration::from_secs(60), node.suspended()).await.expect("the node keeps serving").unwrap()
}

async fn stop_message(node: Node) -> String {
    let reason = tokio::time::timeout(Duration::from_secs(60), node.stopped()).await.expect("the node keeps running");
    assert!(matches!(reason, StopReason::Application(_)), "{reason:?}");
    reason.to_string()
}

#[tokio::test(start_paused = true)]
async fn c20_three_releases_with_a_rollback_and_an_incompatible_build_lose_nothing() {
    let cluster = TestCluster::start_with(3, with::<One>).await;
    let on_one = async |cents| cluster.node(2).typed::<One>().unwrap().propose(First::Deposit { cents }).await.unwrap();
    on_one(100).await;

    // The second release reaches two nodes, is rolled back, and then reaches all three.
    cluster.reconfigure(with::<Two>);
    for index in 0..2 {
        let upgraded = cluster.restart(index).await.typed::<Two>().unwrap();
        upgraded.propose(deposit(10)).await.unwrap();
        assert!(matches!(upgraded.propose(Second::Double).await, Err(TypedError::UnsupportedVersion { .. })));
    }
    cluster.node(0).snapshot().await.unwrap();
    cluster.reconfigure(with::<One>);
    for index in 0..2 {
        cluster.restart(index).await;
        on_one(1).await;
    }
    assert_eq!(balance::<One>(&cluster, 0).await, 122);
    cluster.reconfigure(with::<Two>);
    for index in 0..3 {
        cluster.restart(index).await;
        cluster.converge().await;
    }
    assert_eq!(cluster.node(1).typed::<Two>().unwrap().propose(Second::Double).await, Ok(244));

    // A build that cannot read the log stops on every node, before it could migrate anything.
    cluster.node(0).typed::<Two>().unwrap().propose(deposit(6)).await.unwrap();
    cluster.converge().await;
    for index in 0..3 {
        cluster.reconfigure(|_, builder| builder.state_machine(Typed::new(Broken::default()).migrate_early()));
        let message = cluster.try_restart(index).await.unwrap_err().to_string();
        let parts = ["at index ", "releases::Incompatible", "missing field `currency`", "roll this node back"];
        assert!(parts.iter().all(|part| message.contains(part)), "{message}");
        cluster.reconfigure(with::<Two>);
        cluster.restart(index).await;
        assert_eq!(balance::<Two>(&cluster, index).await, 250);
    }

    cluster.reconfigure(|_, builder| builder.state_machine(Typed::new(Tenths::default()).migrate_early()));
    for index in 0..3 {
        assert_eq!(balance::<Two>(&cluster, index).await, 250);
        cluster.restart(index).await;
        cluster.converge().await;
    }
    let account = cluster.node(0).typed::<Tenths>().unwrap();
    cluster.wait_until("the state is migrated", async || account.cluster_version().await == Ok(3)).await;
    assert_eq!(account.query(()).await, Ok(2500));
    assert_eq!(account.propose(deposit(1)).await, Ok(2510));
    cluster.converge().await;
}

#[tokio::test(start_paused = true)]
async fn c20_upgrade_can_be_rolled_back_until_the_first_new_command_by_default() {
    let cluster = TestCluster::start_with(1, with::<One>).await;
    cluster.node(0).typed::<One>().unwrap().propose(First::Deposit { cents: 5 }).await.unwrap();
    cluster.reconfigure(with::<Tenths>);
    let account = cluster.restart(0).await.typed::<Tenths>().unwrap();
    cluster.wait_until("the version is announced", async || account.cluster_version().await == Ok(3)).await;
    cluster.reconfigure(with::<One>);
    cluster.restart(0).await;
    assert_eq!(balance::<One>(&cluster, 0).await, 5);
}

#[tokio::test(start_paused = true)]
async fn c20_forgotten_version_suspends_the_old_nodes_until_they_are_upgraded() {
    let cluster = TestCluster::start_with(3, with::<One>).await;
    cluster.node(0).typed::<One>().unwrap().propose(First::Deposit { cents: 100 }).await.unwrap();
    let upgraded = cluster.follower().await;
    cluster.reconfigure(with::<Unversioned>);
    let account = cluster.restart(upgraded).await.typed::<Unversioned>().unwrap();
    assert_eq!(account.propose(Second::Double).await, Ok(200));
    for index in (0..3).filter(|index| *index != upgraded) {
        let message = suspension(cluster.node(index)).await;
        assert!(message.contains("unknown variant `Double`") && message.contains("upgrade this node"), "{message}");
        cluster.restart(index).await;
    }
    for index in 0..3 {
        assert_eq!(balance::<Unversioned>(&cluster, index).await, 200);
    }
}

#[tokio::test(start_paused = true)]
async fn c28_unrelated_machine_runs_neither_from_the_log_nor_from_a_snapshot() {
    for has_snapshot in [false, true] {
        let cluster = TestCluster::start_with(1, with::<One>).await;
        cluster.node(0).typed::<One>().unwrap().propose(First::Deposit { cents: 100 }).await.unwrap();
        if has_snapshot {
            cluster.node(0).snapshot().await.unwrap();
        }
        cluster.reconfigure(with::<Words>);
        let error = cluster.try_restart(0).await.unwrap_err().to_string();
        let expected = if has_snapshot { "releases::One wrote it after a command" } else { "owns the data" };
        assert!(error.contains(expected), "{error}");
        cluster.reconfigure(with::<One>);
        cluster.restart(0).await;
        assert_eq!(balance::<One>(&cluster, 0).await, 100);
    }
}

#[tokio::test(start_paused = true)]
async fn c20_undecodable_command_of_an_older_format_needs_the_right_release_or_an_accepted_loss() {
    let older = |builder: Builder| builder.options(|it| (it.replica.format_max, it.replica.log_entries_kept) = (9, 0));
    let cluster = TestCluster::start_with(3, move |index, builder| older(with::<One>(index, builder))).await;
    // Otherwise the snapshot that stores the initial state may include the command.
    cluster.node(1).group().snapshot_for_new_members().await.unwrap();
    let encoding = Encoding::Legacy;
    let payload = &encoding.encode_checked(&First::Deposit { cents: 100 }).unwrap();
    let command = Command::Apply { once: None, version: 1, encoding, payload }.encode();
    propose_unchecked(cluster.node(0).group(), command).await.unwrap();
    cluster.converge().await;
    cluster.stop(1).await;
    cluster.reconfigure(move |index, builder| older(with::<Words>(index, builder)));
    let error = cluster.try_restart(1).await.unwrap_err().to_string();
    let hint = error.split_once("accept_undecodable_up_to(Index(").expect(&error).1;
    let last = Index(hint.split_once(')').unwrap().0.parse().unwrap());

    cluster.reconfigure(move |index, builder| older(with::<One>(index, builder)));
    cluster.restart(1).await;
    assert_eq!(balance::<One>(&cluster, 1).await, 100);
    let accepting = move || Typed::new(Words::default()).accept_undecodable_up_to(last);
    cluster.reconfigure(move |_, builder| older(builder.state_machine(accepting())));
    let node = cluster.restart(1).await;
    assert_eq!(balance::<Words>(&cluster, 1).await, 0);
    assert!(node.snapshot().await.unwrap() >= last);
}

#[tokio::test(start_paused = true)]
async fn c20_renamed_optional_field_fails_the_start_until_it_is_restored() {
    #[derive(Serialize, Deserialize)]
    enum Renamed {
        Deposit { amount: Option<u64> },
    }
    release!(Forgetful, 2, Renamed, |balance, Renamed::Deposit { amount }, _| balance + amount.unwrap_or(0));
    let cluster = TestCluster::start_with(1, with::<One>).await;
    cluster.node(0).typed::<One>().unwrap().propose(First::Deposit { cents: 100 }).await.unwrap();
    cluster.reconfigure(with::<Forgetful>);
    let error = cluster.try_restart(0).await.unwrap_err().to_string();
    assert!(error.contains("\"cents\"") && error.contains("renamed"), "{error}");
    cluster.reconfigure(with::<One>);
    cluster.restart(0).await;
    assert_eq!(balance::<One>(&cluster, 0).await, 100);
}

#[tokio::test(start_paused = true)]
async fn c20_added_field_without_a_version_suspends_old_nodes_until_the_upgrade() {
    #[derive(Serialize, Deserialize)]
    enum WithTip {
        Deposit {
            cents: u64,
            #[serde(default)]
            tip: u64,
        },
    }
    release!(
        Tips,
        2,
        WithTip,
        |balance, WithTip::Deposit { cents, tip }, _| balance + cents + tip,
        fn command_version(_: &WithTip) -> u32 {
            1
        }
    );
    release!(WithoutTips, 3, First, |balance, First::Deposit { cents }, _| balance + cents);
    let cluster = TestCluster::start_with(3, with::<One>).await;
    cluster.converge().await;
    cluster.reconfigure(with::<Tips>);
    let upgraded = cluster.restart(0).await.typed::<Tips>().unwrap();
    assert_eq!(upgraded.propose(WithTip::Deposit { cents: 100, tip: 15 }).await, Ok(115));
    for index in 1..3 {
        assert!(suspension(cluster.node(index)).await.contains("\"tip\""));
        cluster.restart(index).await;
        assert_eq!(balance::<Tips>(&cluster, index).await, 115);
    }
    // The newest release may drop a field.
    cluster.reconfigure(with::<WithoutTips>);
    cluster.restart(0).await.snapshot().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn c20_incompatible_build_fails_at_startup() {
    for (nodes, commands, has_quorum) in [(1, 1, true), (3, 1, true), (3, 5, false)] {
        let cluster = TestCluster::start_with(nodes, with::<One>).await;
        for cents in 0..commands {
            cluster.node(0).typed::<One>().unwrap().propose(First::Deposit { cents }).await.unwrap();
            cluster.converge().await;
        }
        for index in (1..nodes).filter(|_| !has_quorum) {
            cluster.stop(index).await;
        }
        cluster.reconfigure(with::<Broken>);
        let error = cluster.try_restart(0).await.unwrap_err();
        let BuildError::Stopped(StopReason::Application(reason)) = error else { panic!("unexpected {error}") };
        assert!(reason.contains("missing field `currency`"), "{reason}");

        cluster.reconfigure(with::<One>);
        assert!(cluster.restart(0).await.is_running());
    }
}

#[tokio::test(start_paused = true)]
async fn c20_requests_say_why_the_node_is_suspended() {
    let release =
        |index, builder| if index == 0 { with::<Broken>(index, builder) } else { with::<One>(index, builder) };
    let cluster = TestCluster::start_with(3, release).await;
    let account = cluster.node(0).typed::<Broken>().unwrap();
    cluster.node(1).typed::<One>().unwrap().propose(First::Deposit { cents: 1 }).await.unwrap();
    let reason = suspension(cluster.node(0)).await;
    assert!(account.query(()).await.unwrap_err().to_string().contains(&reason));
    let failed = Some(TypedError::Failed(reason));
    assert_eq!(account.propose(Incompatible::Deposit { cents: 1, currency: String::new() }).await.err(), failed);
    assert_eq!(account.changes(Index(1)).next().await.unwrap().err(), failed);
    assert_eq!(account.subscribe(Index(1)).next().await.unwrap().err(), failed);
}

#[tokio::test(start_paused = true)]
async fn c20_incompatible_group_fails_at_startup_and_can_be_started_again() {
    let process = Groups::builder().address("/memory/1").network(&MemoryNetwork::new()).storage("memory:");
    let groups = process.open().await.unwrap();
    let start = |group| groups.group(group).state_machine(Typed::new(One::default())).start();
    let other = start(2).await.unwrap();
    let node = start(1).await.unwrap();
    node.typed::<One>().unwrap().propose(First::Deposit { cents: 7 }).await.unwrap();
    node.shutdown().await;

    let broken = groups.group(1).state_machine(Typed::new(Broken::default())).keep_running();
    assert!(matches!(broken.start().await, Err(BuildError::Stopped(StopReason::Application(_)))));
    assert!(other.is_running());
    assert_eq!(start(1).await.unwrap().typed::<One>().unwrap().query(()).await, Ok(7));
}

#[tokio::test(start_paused = true)]
async fn c20_version_that_is_too_new_suspends_the_node_and_appears_in_errors() {
    let cluster = TestCluster::start_with(3, with::<One>).await;
    cluster.reconfigure(with::<Two>);
    for index in 0..3 {
        cluster.restart(index).await.typed::<Two>().unwrap().propose(deposit(1)).await.unwrap();
    }
    cluster.stop(0).await;
    cluster.node(1).typed::<Two>().unwrap().propose(Second::Double).await.unwrap();
    cluster.isolate(0);
    cluster.reconfigure(with::<One>);
    let account = cluster.restart(0).await.typed::<One>().unwrap();
    cluster.heal();
    suspension(cluster.node(0)).await;
    let error = account.query(()).await.unwrap_err();
    assert!(error.to_string().contains("version 2, but this node supports up to 1"), "{error}");

    let error = cluster.try_restart(0).await.unwrap_err();
    assert!(matches!(error, BuildError::Stopped(StopReason::Application(_))), "{error:?}");
}

/// Returns the index that a panic's message tells the operator to skip.
fn index_to_skip(message: &str) -> Index {
    assert!(message.contains("releases::Fragile panicked at index ") && message.contains("unlucky"), "{message}");
    Index(message.split_once("skip_entry(Index(").unwrap().1.trim_end_matches(')').parse().unwrap())
}

#[tokio::test(start_paused = true)]
async fn c20_skip_gets_past_a_command_that_has_stopped_every_node() {
    let cluster = TestCluster::start_with(3, with::<Fragile>).await;
    let account = cluster.node(0).typed::<Fragile>().unwrap();
    account.propose(First::Deposit { cents: 100 }).await.unwrap();
    let leader = cluster.node(cluster.leader().await);
    assert!(account.propose(First::Deposit { cents: 13 }).await.unwrap_err().has_unknown_outcome());
    let index = index_to_skip(&stop_message(leader).await);
    for node in 0..3 {
        cluster.stop(node).await;
    }
    cluster.reconfigure(|_, builder| builder.state_machine(Typed::new(Fragile::default()).skip_entry(Index(4711))));
    assert!(cluster.try_restart(0).await.unwrap_err().to_string().contains("cannot skip entry 4711"));
    cluster.reconfigure(move |_, builder| builder.state_machine(Typed::new(Fragile::default()).skip_entry(index)));
    let alone = cluster.restart(0).await.typed::<Fragile>().unwrap().with_consistency(Consistency::Stale);
    cluster.restart(1).await;
    assert_eq!(cluster.node(1).typed::<Fragile>().unwrap().propose(First::Deposit { cents: 1 }).await, Ok(101));
    cluster.restart(2).await;
    cluster.converge().await;
    assert_eq!(alone.query(()).await, Ok(101));

    cluster.node(2).snapshot().await.unwrap();
    cluster.reconfigure(with::<Fragile>);
    cluster.restart(2).await;
    assert_eq!(balance::<Fragile>(&cluster, 2).await, 101);
}

#[tokio::test(start_paused = true)]
async fn c20_replicas_that_applied_a_skipped_command_rebuild() {
    let cluster = TestCluster::start_with(3, |index, builder| match index {
        0 => with::<Fragile>(index, builder),
        1 => with::<One>(index, builder),
        _ => with::<One>(index, builder).options(|options| options.replica.log_entries_kept = 0),
    })
    .await;
    let account = cluster.node(1).typed::<One>().unwrap();
    for cents in [100, 13, 1] {
        account.propose(First::Deposit { cents }).await.unwrap();
    }
    let index = index_to_skip(&stop_message(cluster.node(0)).await);
    // One replica can replay its own log, and the other needs a snapshot.
    assert_eq!(balance::<One>(&cluster, 2).await, 114);
    cluster.node(2).snapshot().await.unwrap();
    if cluster.leader().await == 2 {
        cluster.node(2).transfer(Some(cluster.node(1).id())).await.unwrap();
    }
    cluster.reconfigure(move |_, builder| builder.state_machine(Typed::new(Fragile::default()).skip_entry(index)));
    cluster.restart(0).await;
    assert_eq!(balance::<Fragile>(&cluster, 0).await, 101);
    for _ in 0..2 {
        for node in 1..3 {
            let account = cluster.node(node).typed::<One>().unwrap().with_timeout(Duration::from_secs(60));
            assert_eq!(account.query(()).await, Ok(101));
        }
        // The log alone leads to the same state again.
        cluster.reconfigure(with::<One>);
        cluster.restart(1).await;
        cluster.restart(2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn c20_recovery_from_quorum_loss_can_skip_an_entry() {
    let folder = tempfile::tempdir().unwrap();
    let storage = format!("file:{}", folder.path().display());
    let builder = || Node::builder().address("/memory/1").network(&MemoryNetwork::new()).storage(&storage);
    let node = with::<Fragile>(0, builder()).build().await.unwrap();
    for cents in [100, 13] {
        let _ = node.typed::<Fragile>().unwrap().propose(First::Deposit { cents }).await;
    }
    let index = index_to_skip(&stop_message(node).await);
    let mut recovery = Recovery::open(&storage.parse().unwrap(), &StoreOptions::default()).unwrap();
    recovery.recover_with(1, Typed::new(Fragile::default()).skip_entry(index)).unwrap();
    drop(recovery);
    let node = with::<Fragile>(0, builder()).build().await.unwrap();
    assert_eq!(node.typed::<Fragile>().unwrap().query(()).await, Ok(100));
    node.shutdown().await;
}

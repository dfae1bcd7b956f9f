//! Replicas that would lose data, or that a majority contradicts.

use std::time::Duration;

use coracle::{
    BuildError, Detail, NodeEvent, Observation, ProblemKind, RequestError, StopReason, level::machine::Verdict,
    prelude::*, testing::TestCluster, typed::Index,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::{sleep, timeout};

const MINUTE: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
struct Sale {
    price: u64,
}

/// Adds up sales, with a fee that only a faulty build charges.
#[derive(Default, Serialize, Deserialize)]
struct Till<const VERSION: u32 = 1, const FEE: u64 = 0> {
    total: u64,
}

impl<const VERSION: u32, const FEE: u64> TypedMachine for Till<VERSION, FEE> {
    type Command = Sale;
    type Reply = u64;
    type Query = ();
    type Answer = u64;
    const VERSION: u32 = VERSION;

    fn command_version(_: &Sale) -> u32 {
        1
    }

    fn apply(&mut self, sale: Sale, _: &mut ApplyContext) -> u64 {
        self.total += sale.price + FEE;
        self.total
    }

    fn query(&self, (): ()) -> u64 {
        self.total
    }
}

#[derive(Serialize, Deserialize)]
struct SaleWithTip {
    price: u64,
    tip: Option<u64>,
}

/// Has another field in its commands and in its state.
#[derive(Default, Serialize, Deserialize)]
struct WithTips<const VERSION: u32 = 1> {
    total: u64,
    tips: Option<u64>,
}

impl<const VERSION: u32> TypedMachine for WithTips<VERSION> {
    type Command = SaleWithTip;
    type Reply = u64;
    type Query = ();
    type Answer = (u64, Option<u64>);
    const VERSION: u32 = VERSION;

    fn command_version(sale: &SaleWithTip) -> u32 {
        if sale.tip.is_some() { VERSION } else { 1 }
    }

    fn apply(&mut self, sale: SaleWithTip, _: &mut ApplyContext) -> u64 {
        self.total += sale.price;
        self.tips = sale.tip.map(|tip| tip + self.tips.unwrap_or(0)).or(self.tips);
        self.total
    }

    fn query(&self, (): ()) -> (u64, Option<u64>) {
        (self.total, self.tips)
    }
}

fn with<M: TypedMachine + Default + Serialize + DeserializeOwned>(_: usize, builder: Builder) -> Builder {
    let builder = builder.state_machine(Typed::new(M::default()));
    builder.options(|options| options.replica.log_entries_kept = 0)
}

fn tip(price: u64, tip: u64) -> SaleWithTip {
    SaleWithTip { price, tip: Some(tip) }
}

/// Waits for a node's suspension, and checks that every request and the diagnosis report it.
async fn assert_suspended<M: TypedMachine<Command = Sale, Query = (), Answer = u64, Reply = u64>>(
    node: &Node,
    parts: &[&str],
) -> String {
    let reason =
        timeout(MINUTE, node.suspended()).await.expect("the node keeps serving").expect("the node has stopped");
    assert!(parts.iter().all(|part| reason.contains(part)), "{reason}");
    let till = node.typed::<M>().unwrap();
    let failed = Some(TypedError::Failed(reason.clone()));
    assert_eq!(till.query(()).await.err(), failed);
    assert_eq!(till.with_consistency(Consistency::Stale).query(()).await.err(), failed);
    assert_eq!(till.propose(Sale { price: 1000 }).await.err(), failed);
    assert_eq!(till.changes(Index(1_000_000)).next().await.unwrap().err(), failed);
    assert_eq!(till.subscribe(Index(1_000_000)).next().await.unwrap().err(), failed);
    assert_eq!(node.snapshot().await, Err(RequestError::Suspended(reason.clone())));
    assert!(node.backup().await.unwrap_err().to_string().contains(&reason));
    assert!(node.verify().await.unwrap_err().to_string().contains(&reason));
    let diagnosis = node.diagnose().await;
    let problem = diagnosis.critical().unwrap();
    assert!(problem.kind == ProblemKind::Suspended && problem.cause.contains(&reason), "{diagnosis:?}");
    let is_blocked = |line: &str| line.starts_with("coracle_compaction_blocked") && line.ends_with(" 1");
    assert!(node.is_running() && node.metrics().to_string().lines().any(is_blocked), "{}", node.metrics());
    reason
}

#[tokio::test(start_paused = true)]
async fn c20_old_majority_is_suspended_at_an_added_field_and_keeps_the_quorum_and_the_store() {
    let cluster = TestCluster::start_with(3, |index, it| with::<Till>(index, it).key_value_store(true)).await;
    cluster.node(0).db().put("key", "before").await.unwrap();
    cluster.reconfigure(|index, builder| with::<WithTips>(index, builder).key_value_store(true));
    let upgraded = cluster.restart(0).await.typed::<WithTips>().unwrap();
    cluster.node(1).transfer(Some(cluster.node(1).id())).await.unwrap();
    let mut events = cluster.node(1).observe(Detail::Changes);
    assert_eq!(upgraded.propose(tip(100, 15)).await, Ok(100));
    while !matches!(events.next().await.unwrap(), Observation::Error(NodeEvent::Suspended { .. })) {}
    for index in [1, 2] {
        assert_suspended::<Till>(&cluster.node(index), &["\"tip\" in the command at index ", "upgrade this node"])
            .await;
        cluster.node(index).db().put("key", "during").await.unwrap();
    }
    assert!(cluster.node(0).diagnose().await.problems.iter().any(|problem| problem.cause.contains("\"tip\"")));
    for index in [1, 2] {
        cluster.stop(index).await;
        upgraded.propose(tip(1, 1)).await.unwrap();
        cluster.restart(index).await;
    }
    for node in cluster.nodes() {
        assert_eq!(node.typed::<WithTips>().unwrap().query(()).await, Ok((102, Some(17))));
    }
}

#[tokio::test(start_paused = true)]
async fn c20_old_build_does_not_start_on_a_snapshot_or_an_initial_state_with_another_field() {
    for what in ["snapshot", "initial state"] {
        let open = || Typed::new(WithTips::<1> { total: 0, tips: Some(5) });
        let cluster = TestCluster::start_with(1, move |_, builder| builder.state_machine(open())).await;
        cluster.node(0).typed::<WithTips>().unwrap().propose(SaleWithTip { price: 10, tip: None }).await.unwrap();
        if what == "snapshot" {
            cluster.node(0).snapshot().await.unwrap();
        }
        cluster.reconfigure(with::<Till>);
        let Err(BuildError::Stopped(StopReason::Application(error))) = cluster.try_restart(0).await else {
            panic!("the {what} has not stopped the start")
        };
        let parts = [&format!("\"tips\" in the {what} at index "), "raise VERSION", "accept_undecodable_up_to"];
        assert!(parts.iter().all(|part| error.contains(part)), "{error}");
        cluster.reconfigure(with::<WithTips>);
        assert_eq!(cluster.restart(0).await.typed::<WithTips>().unwrap().query(()).await, Ok((10, Some(5))));
        cluster.reconfigure(with::<Till<2>>);
        assert_eq!(cluster.restart(0).await.typed::<Till<2>>().unwrap().query(()).await, Ok(10), "a removal");
    }
}

#[tokio::test(start_paused = true)]
async fn c20_old_build_is_suspended_by_the_leaders_snapshot_and_keeps_the_quorum() {
    let release = |index, it| if index == 0 { with::<Till>(index, it) } else { with::<WithTips>(index, it) };
    let cluster = TestCluster::start_with(3, release).await;
    let till = cluster.node(1).typed::<WithTips>().unwrap().with_timeout(MINUTE);
    for _ in 0..2 {
        cluster.isolate(0);
        till.propose(tip(100, 15)).await.unwrap();
        // The leader keeps its log for a while after it has sent a snapshot.
        sleep(2 * MINUTE).await;
        for index in [1, 2] {
            cluster.node(index).snapshot().await.unwrap();
        }
        cluster.heal();
        assert_suspended::<Till>(&cluster.node(0), &["\"tips\" in the snapshot at index "]).await;
    }
    cluster.stop(2).await;
    assert_eq!(till.propose(tip(1, 1)).await, Ok(201));
    cluster.reconfigure(with::<WithTips>);
    assert_eq!(cluster.restart(0).await.typed::<WithTips>().unwrap().query(()).await, Ok((201, Some(31))));
}

/// Restarts each node in turn, and has it execute a command, compare the replicas and write a snapshot.
async fn deploy<M>(cluster: &TestCluster, command: fn() -> M::Command)
where
    M: TypedMachine + Default + Serialize + DeserializeOwned,
{
    cluster.reconfigure(with::<M>);
    for index in 0..3 {
        let node = cluster.restart(index).await;
        node.typed::<M>().unwrap().propose(command()).await.map(drop).unwrap();
        assert!(node.verify().await.unwrap().suspects.is_empty());
        node.snapshot().await.unwrap();
        assert!(cluster.nodes().iter().all(|node| node.suspension().is_none()));
    }
}

#[tokio::test(start_paused = true)]
async fn c20_right_releases_add_and_remove_fields_and_roll_back_without_a_suspension() {
    let cluster = TestCluster::start_with(3, with::<Till>).await;
    cluster.node(0).typed::<Till>().unwrap().propose(Sale { price: 1 }).await.unwrap();
    deploy::<WithTips<2>>(&cluster, || SaleWithTip { price: 1, tip: None }).await;
    deploy::<Till>(&cluster, || Sale { price: 1 }).await;
    deploy::<WithTips<2>>(&cluster, || SaleWithTip { price: 1, tip: None }).await;
    cluster.node(0).typed::<WithTips<2>>().unwrap().propose(tip(1, 15)).await.unwrap();
    cluster.node(2).snapshot().await.unwrap();
    deploy::<Till<3>>(&cluster, || Sale { price: 1 }).await;

    // The node that is rolled back sends the removed field with its first command.
    cluster.reconfigure(with::<WithTips<2>>);
    assert_eq!(cluster.restart(0).await.typed::<WithTips<2>>().unwrap().propose(tip(1, 15)).await, Ok(15));
    assert_eq!(cluster.node(1).typed::<Till<3>>().unwrap().query(()).await, Ok(15));
}

#[tokio::test(start_paused = true)]
async fn c29_contradicted_replica_is_suspended_across_restarts_until_it_is_replaced() {
    for is_leader in [false, true] {
        let release = |index, it| if index == 0 { with::<Till<1, 1>>(index, it) } else { with::<Till>(index, it) };
        let cluster = TestCluster::start_with(3, release).await;
        let (odd, good) = (cluster.node(0), cluster.node(1));
        good.typed::<Till>().unwrap().propose(Sale { price: 100 }).await.unwrap();
        odd.transfer(Some(if is_leader { odd.id() } else { good.id() })).await.unwrap();
        let comparison = odd.verify().await.unwrap();
        assert_eq!((comparison.verdict, comparison.suspects), (Verdict::Diverged, vec![odd.id().0]));
        let reason = assert_suspended::<Till<1, 1>>(&odd, &["diverged", "replace this node"]).await;
        assert_eq!(good.typed::<Till>().unwrap().propose(Sale { price: 1 }).await, Ok(101));

        cluster.isolate(0);
        let error = cluster.try_restart(0).await.unwrap_err();
        let expected = reason.split_once(" at index ").unwrap().1;
        assert!(
            matches!(&error, BuildError::Stopped(StopReason::Application(why)) if why.ends_with(expected)),
            "{error}"
        );
        cluster.heal();
        cluster.reconfigure(with::<Till>);
        good.leave(odd.id()).await.unwrap();
        let successor = cluster.node(cluster.add_node().await);
        assert_eq!(successor.typed::<Till>().unwrap().query(()).await, Ok(101));
        let comparison = good.verify().await.unwrap();
        assert_eq!((comparison.verdict, comparison.suspects), (Verdict::Agreed, vec![]));
    }
}

#[tokio::test(start_paused = true)]
async fn c29_contradicted_replica_continues_once_its_replay_matches_the_majority() {
    let cluster = TestCluster::start_with(3, with::<Till>).await;
    cluster.node(1).typed::<Till>().unwrap().propose(Sale { price: 100 }).await.unwrap();
    // This release has another field, which is unused, but the same version.
    cluster.reconfigure(with::<WithTips>);
    let canary = cluster.restart(0).await;
    assert_eq!(canary.verify().await.unwrap().verdict, Verdict::Diverged);
    assert!(canary.suspended().await.unwrap().contains("roll it back and raise VERSION"));
    cluster.reconfigure(with::<Till>);
    let node = cluster.restart(0).await;
    assert_eq!(node.typed::<Till>().unwrap().query(()).await, Ok(100));
    assert_eq!(node.verify().await.unwrap().verdict, Verdict::Agreed);
    cluster.reconfigure(with::<WithTips<2>>);
    assert_eq!(cluster.restart(0).await.typed::<WithTips<2>>().unwrap().query(()).await, Ok((100, None)));
}

/// Has a new field where an earlier release had the tips.
#[derive(Default, Serialize, Deserialize)]
struct WithCount {
    total: u64,
    #[serde(default)]
    count: u64,
}

impl TypedMachine for WithCount {
    type Command = Sale;
    type Reply = u64;
    type Query = ();
    type Answer = u64;
    const VERSION: u32 = 3;

    fn apply(&mut self, sale: Sale, _: &mut ApplyContext) -> u64 {
        self.total += sale.price;
        self.total
    }

    fn query(&self, (): ()) -> u64 {
        self.total
    }
}

#[tokio::test(start_paused = true)]
async fn c20_field_can_be_added_one_release_after_another_was_removed() {
    let first = || Typed::new(WithTips::<1> { total: 0, tips: Some(5) });
    let cluster = TestCluster::start_with(3, move |_, builder| builder.state_machine(first())).await;
    cluster.node(0).typed::<WithTips>().unwrap().propose(tip(10, 1)).await.unwrap();
    cluster.reconfigure(|_, builder| builder.state_machine(Typed::new(Till::<2>::default()).migrate_early()));
    for index in 0..3 {
        cluster.restart(index).await;
    }
    sleep(MINUTE).await;
    cluster.reconfigure(with::<WithCount>);
    for index in 0..3 {
        assert_eq!(cluster.restart(index).await.typed::<WithCount>().unwrap().query(()).await, Ok(10));
    }
    let joined = cluster.node(cluster.add_node().await);
    assert_eq!(joined.typed::<WithCount>().unwrap().query(()).await, Ok(10));
}

#[tokio::test(flavor = "multi_thread")]
async fn c29_recovery_refuses_a_contradicted_replica_before_it_changes_anything() {
    let network = coracle::MemoryNetwork::new();
    let peers = ["/memory/1", "/memory/2", "/memory/3"];
    let folder = tempfile::tempdir().unwrap();
    let url = |at: usize| format!("file:{}", folder.path().join(at.to_string()).display());
    let member = |at: usize| Node::builder().network(&network).address(peers[at]).storage(url(at)).peers(peers);
    let start = |at| if at == 0 { with::<Till<1, 1>>(at, member(at)) } else { with::<Till>(at, member(at)) }.build();
    let (odd, good, _third) = tokio::try_join!(start(0), start(1), start(2)).unwrap();
    good.typed::<Till>().unwrap().with_timeout(MINUTE).propose(Sale { price: 100 }).await.unwrap();
    while odd.suspension().is_none() {
        // A slow replica may miss a comparison.
        let _ = odd.verify().await;
    }
    odd.shutdown().await;
    drop(odd);
    let machine = Box::new(Typed::new(Till::<1, 1>::default()));
    let stopped = coracle::internal::open_typed_node(&url(0).parse().unwrap(), Till::<1, 1>::NAME, machine);
    let error = stopped.and_then(|mut node| node.backup().map(drop)).unwrap_err().to_string();
    assert!(error.contains("has diverged"), "{error}");
    let store = coracle::open_store(&url(0).parse().unwrap()).unwrap();
    let clusters = || store.identity().unwrap().unwrap().clusters;
    let before = clusters();
    let recovery = || coracle::Recovery::from_store(store.clone()).unwrap();
    let error = recovery().recover_with(1, Typed::new(Till::<1, 1>::default())).unwrap_err().to_string();
    assert!(error.contains("has diverged"), "{error}");
    assert_eq!(clusters(), before);
    recovery().accept_data_loss().recover_with(1, Typed::new(Till::<1, 1>::default())).unwrap();
}

/// Serializes its set as one text, in the set's own order.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
struct Scopes(std::collections::HashSet<char>);

impl From<String> for Scopes {
    fn from(text: String) -> Scopes {
        Scopes(text.chars().collect())
    }
}

impl From<Scopes> for String {
    fn from(scopes: Scopes) -> String {
        scopes.0.into_iter().collect()
    }
}

impl TypedMachine for Scopes {
    type Command = char;
    type Reply = bool;
    type Query = ();
    type Answer = usize;

    fn apply(&mut self, scope: char, _: &mut ApplyContext) -> bool {
        self.0.insert(scope)
    }

    fn query(&self, (): ()) -> usize {
        self.0.len()
    }
}

#[tokio::test(start_paused = true)]
async fn c29_set_that_is_serialized_as_text_suspends_no_replica() {
    // The orders are random, and give a majority against one node in three of four clusters.
    for _ in 0..6 {
        let cluster = TestCluster::start_with(3, with::<Scopes>).await;
        cluster.set_state_checks(false);
        for scope in ['r', 'w'] {
            cluster.node(0).typed::<Scopes>().unwrap().propose(scope).await.unwrap();
        }
        cluster.node(0).verify().await.unwrap();
        for node in cluster.nodes() {
            assert_eq!(node.typed::<Scopes>().unwrap().query(()).await, Ok(2));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn c20_accepted_loss_needs_the_option_only_once() {
    let first = || Typed::new(WithTips::<1> { total: 0, tips: Some(5) });
    let cluster = TestCluster::start_with(1, move |_, builder| builder.state_machine(first())).await;
    cluster.node(0).typed::<WithTips>().unwrap().propose(tip(10, 1)).await.unwrap();
    let accepting = || Typed::new(WithCount::default()).accept_undecodable_up_to(Index(1000));
    cluster.reconfigure(move |_, builder| builder.state_machine(accepting()));
    cluster.restart(0).await;
    sleep(MINUTE).await;
    cluster.reconfigure(with::<WithCount>);
    assert_eq!(cluster.restart(0).await.typed::<WithCount>().unwrap().query(()).await, Ok(10));
}

#[tokio::test(start_paused = true)]
async fn c20_snapshot_after_a_migration_keeps_the_log_for_subscribers() {
    let cluster = TestCluster::start_with(1, with::<Till>).await;
    let till = cluster.node(0).typed::<Till>().unwrap();
    till.propose(Sale { price: 1 }).await.unwrap();
    let (first, _) = till.query_with_index(()).await.unwrap();
    cluster.reconfigure(with::<WithTips<2>>);
    let node = cluster.restart(0).await;
    node.typed::<WithTips<2>>().unwrap().propose(tip(1, 1)).await.unwrap();
    sleep(MINUTE).await;
    let base = node.group().raft_status().base_index;
    assert!(Index::ZERO < base && base < first, "the log starts after {base}");
}

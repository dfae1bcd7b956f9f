//! A typed state machine with the key-value store beside it.

use std::{pin::pin, sync::Arc, time::Duration};

use coracle::{
    Builder, Detail, Groups, JoinRole, MemoryNetwork, Node, NodeEvent, ProblemKind, Recovery, RecoveryError,
    StopReason,
    level::{Error, machine::Verdict},
    open_store,
    storage::Store,
    testing::TestCluster,
    typed::{ApplyContext, Typed, TypedMachine},
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::common::{build_all, get};

const MINUTE: Duration = Duration::from_secs(60);
const THREE: [&str; 3] = ["/memory/1", "/memory/2", "/memory/3"];

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Counter(u64);

impl TypedMachine for Counter {
    type Command = u64;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, amount: u64, _: &mut ApplyContext) -> u64 {
        self.0 = self.0.checked_add(amount).expect("the counter overflows");
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

pub(crate) fn typed(_: usize, builder: Builder) -> Builder {
    builder.state_machine(Typed::new(Counter::default()))
}

fn combined(index: usize, builder: Builder) -> Builder {
    typed(index, builder).key_value_store(true)
}

fn on(network: &MemoryNetwork, at: usize, store: &Arc<dyn Store>) -> Builder {
    combined(at, Node::builder()).address(THREE[at]).network(network).store(store.clone())
}

fn empty_store() -> Arc<dyn Store> {
    open_store(&"memory:".parse().unwrap()).unwrap()
}

/// Writes to both groups, which must have had `earlier` such writes.
async fn write_both(node: &Node, earlier: u64) {
    assert_eq!(node.typed::<Counter>().unwrap().propose(1).await, Ok(earlier + 1));
    assert_eq!(node.db().increment("writes", 1).await.unwrap(), earlier as i64 + 1);
}

#[tokio::test(start_paused = true)]
async fn c38_both_groups_survive_crashes_and_share_a_leader() {
    let cluster = TestCluster::start_with(3, combined).await;
    for round in 0..4 {
        let leader = cluster.leader().await;
        cluster.crash(leader).await;
        write_both(&cluster.node((leader + 1) % 3), round).await;
        cluster.restart(leader).await;
        cluster.converge().await;
    }
    sleep(MINUTE).await;
    let leader = cluster.node(cluster.leader().await);
    let diagnosis = leader.diagnose().await;
    assert_eq!((diagnosis.problems, diagnosis.failures_tolerated), (Vec::new(), 1));
    assert_eq!(leader.verify().await.unwrap().verdict, Verdict::Agreed);
    let metrics = leader.metrics().to_string();
    let expected =
        "# TYPE coracle_is_leader gauge\ncoracle_is_leader{group=\"1\"} 1\ncoracle_is_leader{group=\"2\"} 1\n";
    assert!(metrics.contains(expected) && !metrics.contains("coracle_compared_index{group=\"2\"} 0"), "{metrics}");
}

#[tokio::test(start_paused = true)]
async fn c38_rolling_deploy_adds_the_store_while_the_typed_machine_works() {
    let cluster = TestCluster::start_with(3, typed).await;
    assert!(!cluster.node(0).metrics().to_string().contains("group="));
    cluster.reconfigure(combined);
    for index in 0..3 {
        let node = cluster.restart(index).await;
        assert_eq!(node.typed::<Counter>().unwrap().propose(1).await, Ok(index as u64 + 1));
        let put = node.db().put("boat", "coracle").await;
        let diagnosis = node.diagnose().await;
        if index < 2 {
            assert!(matches!(put, Err(Error::Unavailable(_))), "{put:?}");
            assert!(diagnosis.has(ProblemKind::StoreIncomplete) && diagnosis.critical().is_none(), "{diagnosis:?}");
        }
    }
    assert_eq!(get(&cluster.node(0).db(), "boat").await.as_deref(), Some("coracle"));
}

#[tokio::test(start_paused = true)]
async fn c38_offers_of_a_deploy_that_was_rolled_back_create_no_store() {
    let cluster = TestCluster::start_with(3, typed).await;
    for index in 0..3 {
        cluster.reconfigure(combined);
        cluster.restart(index).await;
        sleep(MINUTE).await;
        if index < 2 {
            cluster.reconfigure(typed);
            cluster.restart(index).await;
        }
    }
    let last = cluster.node(2);
    last.transfer(Some(last.id())).await.unwrap();
    sleep(MINUTE).await;
    drop(cluster.node(0).backup().await.expect("there is no store that the backup would lack"));
    cluster.restart(0).await;
    cluster.restart(1).await;
    write_both(&last, 0).await;
}

#[tokio::test(start_paused = true)]
async fn c38_leaving_member_is_told_to_stop_only_once_the_store_has_removed_it() {
    let cluster = TestCluster::start_with(1, combined).await;
    cluster.reconfigure(typed);
    cluster.add_node().await;
    let leaving = cluster.node(0);
    let mut events = leaving.observe(Detail::Changes);
    let mut removed = pin!(async { while events.next().await.unwrap().event() != Some(&NodeEvent::Removed) {} });
    // The other member lacks the store, which therefore cannot remove its only voter.
    leaving.leave(leaving.id()).await.unwrap_err();
    timeout(MINUTE, &mut removed).await.unwrap_err();
    let advice = async || format!("{:?}", leaving.diagnose().await.problems);
    assert!(advice().await.contains("Keep it running"), "{}", advice().await);

    cluster.reconfigure(combined);
    cluster.restart(1).await;
    timeout(MINUTE, removed).await.unwrap();
    assert!(advice().await.contains("Stop it"), "{}", advice().await);
    cluster.crash(0).await;
    write_both(&cluster.node(1), 0).await;
}

#[tokio::test(start_paused = true)]
async fn c26_format_hold_postpones_the_store() {
    let cluster = TestCluster::start_with(1, |index, builder| combined(index, builder).hold_format(15)).await;
    assert!(cluster.node(0).db().put("boat", "coracle").await.is_err());
    let problems = cluster.node(0).diagnose().await.problems;
    assert!(problems[0].cause.contains("cluster format"), "{problems:?}");
    cluster.reconfigure(combined);
    write_both(&cluster.restart(0).await, 0).await;
}

#[tokio::test(start_paused = true)]
async fn c38_node_that_has_never_seen_the_store_does_not_create_another() {
    let cluster = TestCluster::start_with(1, combined).await;
    write_both(&cluster.node(0), 0).await;
    cluster.reconfigure(typed);
    cluster.add_node().await;
    let refused = cluster.node(1).backup().await.unwrap_err().to_string();
    assert!(refused.contains("key-value store"), "{refused}");
    // The only node with the store leaves the main group, and is stopped although the call has failed.
    let first = cluster.node(0).id();
    assert_eq!(cluster.node(0).leave(first).await, Err(coracle::MembershipError::Unknown));
    cluster.stop(0).await;

    cluster.reconfigure(combined);
    let second = cluster.restart(1).await;
    sleep(MINUTE).await;
    assert!(matches!(second.db().get("writes").await, Err(Error::Unavailable(_))));
    assert_eq!(second.diagnose().await.critical().map(|problem| problem.kind), Some(ProblemKind::StoreIncomplete));

    cluster.restart(0).await;
    second.wait_until_removed(first, MINUTE).await.unwrap();
    cluster.stop(0).await;
    write_both(&second, 1).await;
}

#[tokio::test(start_paused = true)]
async fn c38_member_can_be_stopped_as_soon_as_leave_returns() {
    for (is_leader_leaving, is_leader_asked) in [(false, false), (false, true), (true, false), (true, true)] {
        let cluster = TestCluster::start_with(2, combined).await;
        let leader = cluster.leader().await;
        let leaving = if is_leader_leaving { leader } else { 1 - leader };
        let asked = cluster.node(if is_leader_asked { leader } else { 1 - leader });
        asked.leave(cluster.node(leaving).id()).await.unwrap();
        cluster.crash(leaving).await;
        write_both(&cluster.node(1 - leaving), 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn c38_joined_node_votes_in_both_groups_and_a_learner_in_neither() {
    let network = MemoryNetwork::new();
    let first = on(&network, 0, &empty_store()).build().await.unwrap();
    write_both(&first, 0).await;
    let mut joined = Vec::new();
    for (at, role) in [(1, JoinRole::Voter), (2, JoinRole::Learner)] {
        let waiting = tokio::spawn(on(&network, at, &empty_store()).standby().build());
        sleep(MINUTE).await;
        let id = first.join_at(THREE[at], role).await.unwrap();
        assert_eq!(first.wait_until_voter(id, MINUTE).await.is_ok(), role == JoinRole::Voter);
        if role == JoinRole::Voter {
            assert!(first.status().members.iter().all(|member| member.role == "voter"));
        }
        joined.push(waiting.await.unwrap().unwrap());
    }
    first.leave(first.id()).await.unwrap();
    first.shutdown().await;
    write_both(&joined[1], 1).await;
    joined[1].shutdown().await;
    write_both(&joined[0], 2).await;
}

#[tokio::test(start_paused = true)]
async fn c38_successor_starts_only_once_it_votes_in_both_groups() {
    let network = MemoryNetwork::new();
    let empty = |at| on(&network, at, &empty_store()).peers(THREE).replace_wiped(true);
    let mut nodes = build_all((0..3).map(empty).collect()).await;
    write_both(&nodes[0], 0).await;
    for (at, node) in nodes.iter_mut().enumerate() {
        network.isolate(at as u64 + 1);
        node.shutdown().await;
        network.heal();
        *node = empty(at).build().await.unwrap();
        let own = node.status().members.into_iter().find(|member| member.is_self).unwrap();
        assert!(own.role == "voter" && !node.last_diagnosis().has(ProblemKind::StoreIncomplete), "{own:?}");
    }
    write_both(&nodes[0], 1).await;
}

#[tokio::test(start_paused = true)]
async fn backup_restores_both_groups_or_neither() {
    let cluster = TestCluster::start_with(3, combined).await;
    write_both(&cluster.node(0), 0).await;
    let mut backup = Vec::new();
    cluster.node(cluster.follower().await).backup().await.unwrap().write_to(&mut backup).await.unwrap();

    let store = empty_store();
    let mut recovery = Recovery::from_store(store.clone()).unwrap();
    for len in 0..backup.len() {
        recovery.restore(1, &backup[..len]).unwrap_err();
    }
    recovery.restore(1, &backup[..]).unwrap();
    let ends = recovery.groups().unwrap().into_iter().map(|group| group.log_end);
    assert_eq!(ends.filter(|(term, index)| term.0 >= 20_000 && index.0 > 1_000_000_000).count(), 2);
    let network = MemoryNetwork::new();
    let restored = on(&network, 0, &store).build().await.unwrap();
    write_both(&restored, 1).await;
    let joined = on(&network, 1, &empty_store()).join([THREE[0]]).build().await.unwrap();
    write_both(&joined, 2).await;
}

#[tokio::test(start_paused = true)]
async fn recovery_from_quorum_loss_covers_both_groups() {
    let network = MemoryNetwork::new();
    let stores = [(); 3].map(|()| empty_store());
    let nodes = build_all((0..3).map(|at| on(&network, at, &stores[at]).peers(THREE)).collect()).await;
    write_both(&nodes[0], 0).await;
    for node in &nodes {
        node.shutdown().await;
    }
    Recovery::from_store(stores[0].clone()).unwrap().recover_with(1, Typed::new(Counter::default())).unwrap();
    write_both(&on(&network, 0, &stores[0]).build().await.unwrap(), 1).await;
}

#[tokio::test(start_paused = true)]
async fn recovery_changes_nothing_on_a_node_without_the_store_unless_its_loss_is_accepted() {
    let network = MemoryNetwork::new();
    let first = on(&network, 0, &empty_store()).build().await.unwrap();
    write_both(&first, 0).await;
    let store = empty_store();
    let second = on(&network, 1, &store).key_value_store(false).join([THREE[0]]).build().await.unwrap();
    second.typed::<Counter>().unwrap().query(()).await.unwrap();
    second.shutdown().await;
    first.shutdown().await;

    let mut recovery = Recovery::from_store(store.clone()).unwrap();
    let before = recovery.groups().unwrap();
    let refused = recovery.recover_with(1, Typed::new(Counter::default()));
    assert!(matches!(refused, Err(RecoveryError::StoreMissing { .. })), "{refused:?}");
    assert_eq!(recovery.groups().unwrap(), before);
    recovery.accept_data_loss().recover_with(1, Typed::new(Counter::default())).unwrap();
    let recovered = on(&network, 1, &store).build().await.unwrap();
    assert_eq!(recovered.typed::<Counter>().unwrap().query(()).await, Ok(1));
    assert_eq!(recovered.db().increment("writes", 1).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn failure_of_the_typed_machine_stops_the_store() {
    let node = on(&MemoryNetwork::new(), 0, &empty_store()).build().await.unwrap();
    write_both(&node, 0).await;
    node.typed::<Counter>().unwrap().propose(u64::MAX).await.unwrap_err();
    assert!(matches!(node.stopped().await, StopReason::Application(_)));
    assert_eq!(node.db().get("writes").await, Err(Error::Closed));
}

#[cfg(all(feature = "file-redb", feature = "sled"))]
#[tokio::test(flavor = "multi_thread")]
async fn either_handle_keeps_the_node_running_and_a_shutdown_releases_its_directory() {
    for engine in ["file", "sled"] {
        let directory = tempfile::tempdir().unwrap();
        let url = format!("{engine}:{}", directory.path().display());
        let network = MemoryNetwork::new();
        let builder = || combined(0, Node::builder()).address(THREE[0]).network(&network).storage(&url);
        // The store never starts here.
        builder().hold_format(15).build().await.unwrap().shutdown().await;
        for earlier in 0..2 {
            let node = builder().build().await.unwrap();
            let weak = node.group().downgrade();
            let db = node.db();
            drop(node);
            assert_eq!(db.increment("writes", 1).await.unwrap(), earlier + 1);
            weak.upgrade().unwrap().shutdown().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn c38_store_that_began_as_a_second_group_is_recorded_and_not_created_again() {
    let network = MemoryNetwork::new();
    let store = empty_store();
    let groups = Groups::builder().address(THREE[0]).network(&network).store(store.clone()).open().await.unwrap();
    let counter = groups.group(1).state_machine(Typed::new(Counter::default())).start().await.unwrap();
    counter.typed::<Counter>().unwrap().propose(1).await.unwrap();
    groups.group(2).start().await.unwrap().db().increment("writes", 1).await.unwrap();
    groups.shutdown().await;

    let first = on(&network, 0, &store).build().await.unwrap();
    let second = on(&network, 1, &empty_store()).join([THREE[0]]).build().await.unwrap();
    second.wait_until_voter(second.id(), MINUTE).await.unwrap();
    first.leave(first.id()).await.unwrap();
    first.shutdown().await;
    write_both(&second, 1).await;
}

#[cfg(feature = "file-redb")]
#[tokio::test(flavor = "multi_thread")]
async fn c38_backup_of_a_stopped_node_has_a_store_that_its_typed_log_does_not_record() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file:{}", directory.path().display());
    let network = MemoryNetwork::new();
    let groups = Groups::builder().address(THREE[0]).network(&network).storage(&url).open().await.unwrap();
    let counter = groups.group(1).state_machine(Typed::new(Counter::default())).state_machine_name("counter");
    counter.start().await.unwrap().typed::<Counter>().unwrap().propose(1).await.unwrap();
    groups.group(2).start().await.unwrap().db().increment("writes", 1).await.unwrap();
    groups.shutdown().await;

    let machine = Box::new(Typed::new(Counter::default()));
    let mut stopped = coracle::internal::open_typed_node(&url.parse().unwrap(), "counter", machine).unwrap();
    let store = empty_store();
    Recovery::from_store(store.clone()).unwrap().restore(1, stopped.backup().unwrap()).unwrap();
    write_both(&on(&network, 0, &store).state_machine_name("counter").build().await.unwrap(), 1).await;
}

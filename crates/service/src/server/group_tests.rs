//! Operators' calls to a process with several groups.

use std::time::Duration;

use coracle::{
    Groups, MemoryNetwork, ProblemKind, client::pb::MemberRole, core, internal::read_backup, level::auth::UserRole,
    testing::TestCluster, typed::TypedError,
};

use super::typed_tests::{
    ADD, Counter, add_user, as_user, combined, connect, counter, grpc, patient, serve_all, typed,
};

#[tokio::test(flavor = "multi_thread")]
async fn c38_backup_verify_and_leave_cover_both_groups() {
    let cluster = TestCluster::start_with(2, combined).await;
    let servers = serve_all(&cluster, |_| grpc()).await;
    let client = connect(&servers, patient());
    cluster.node(0).db().put("boat", "coracle").await.unwrap();

    let mut backup = client.backup().await.unwrap();
    let mut bytes = Vec::new();
    while let Some(piece) = backup.next().await.unwrap() {
        bytes.extend_from_slice(&piece);
    }
    assert_eq!(read_backup(&bytes[..], |_| Ok(())).unwrap().store.map(|store| store.keys), Some(1));
    assert_eq!(client.verify(false).await.unwrap().verdict, "agreed");
    assert_eq!(client.other_groups(&client.endpoints()[0]).await, Ok(0));

    let leaving = cluster.follower().await;
    client.leave(cluster.node(leaving).id().0).await.unwrap();
    let is_removed = async || {
        let members = client.members().await.unwrap().members;
        matches!(&members[..], [member] if member.role() == Some(MemberRole::Voter))
    };
    cluster.wait_until("the removal", is_removed).await;
    cluster.crash(leaving).await;
    cluster.node(1 - leaving).db().put("boat", "dory").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn c39_node_serves_before_the_store_exists_but_not_while_it_lacks_the_users() {
    let cluster = TestCluster::start_with(2, typed).await;
    cluster.reconfigure(combined);
    let early = [grpc().typed::<Counter>().serve(&cluster.restart(0).await).await.unwrap()];
    let anonymous = counter::<Counter>(&early, patient());
    anonymous.propose(ADD).await.unwrap();
    connect(&early, patient()).backup().await.unwrap();
    cluster.restart(1).await;
    cluster.converge().await;
    add_user(&cluster.node(0), "root", UserRole::Admin).await;
    cluster.converge().await;
    assert!(matches!(anonymous.propose(ADD).await, Err(TypedError::Denied(_))));
    counter::<Counter>(&early, as_user("root")).propose(ADD).await.unwrap();

    // This node has only the main group, and the store has no leader that could add it.
    cluster.reconfigure(typed);
    cluster.restart(1).await;
    let late = cluster.add_node().await;
    cluster.reconfigure(combined);
    let late = [grpc().typed::<Counter>().serve(&cluster.restart(late).await).await.unwrap()];
    let refused = counter::<Counter>(&late, patient().with_deadline(Duration::from_secs(7))).query(()).await;
    assert!(matches!(refused, Err(TypedError::Unavailable(_))), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_do_not_speak_for_groups_that_they_cannot_see() {
    let network = MemoryNetwork::new();
    let peers = ["/memory/1", "/memory/2"];
    let open = |address| Groups::builder().address(address).network(&network).storage("memory:").open();
    let (here, there) = tokio::try_join!(open(peers[0]), open(peers[1])).unwrap();
    let start = |groups: &Groups, number| groups.group(number).peers(peers).keep_running().start();
    let (served, other, ..) =
        tokio::try_join!(start(&here, 1), start(&here, 2), start(&there, 1), start(&there, 2)).unwrap();
    served.db().put("boat", "coracle").await.unwrap();
    let servers = [grpc().serve(&served).await.unwrap()];
    let client = connect(&servers, patient());
    assert_eq!(client.other_groups(&client.endpoints()[0]).await, Ok(1));
    let refused = client.leave(there.id().0).await.unwrap_err().to_string();
    assert!(refused.contains("also a member of group 2"), "{refused}");

    there.get(2).unwrap().shutdown().await;
    other.db().put("boat", "coracle").await.unwrap_err();
    assert!(served.diagnose().await.has(ProblemKind::OtherGroup));
    assert!(other.metrics().to_string().contains("coracle_has_leader{group=\"2\"} 0"));

    // Each group now has its own port.
    let _other_server = grpc().serve(&other).await.unwrap();
    client.leave(there.id().0).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn c39_member_without_the_store_serves_nobody_and_does_not_let_its_only_voter_leave() {
    let cluster = TestCluster::start_with(1, combined).await;
    add_user(&cluster.node(0), "root", UserRole::Admin).await;
    cluster.reconfigure(typed);
    cluster.add_node().await;
    cluster.node(1).typed::<Counter>().unwrap().query(()).await.unwrap();
    let servers = serve_all(&cluster, |_| grpc().typed::<Counter>()).await;
    let anonymous = counter::<Counter>(&servers[1..], patient().with_deadline(Duration::from_secs(1)));
    anonymous.with_consistency(coracle::Consistency::Stale).query(()).await.unwrap_err();
    let client = connect(&servers[1..], patient());
    let problems = client.problems(&client.endpoints()[0]).await.unwrap().problems;
    assert!(problems.iter().any(|problem| problem.next_step.contains("key_value_store(true)")), "{problems:?}");
    let refused = connect(&servers[..1], as_user("root")).leave(cluster.node(0).id().0).await.unwrap_err();
    assert!(refused.to_string().contains("only voter"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn c39_member_without_the_store_serves_nobody_while_its_creation_is_unapplied() {
    let cluster = TestCluster::start_with(2, typed).await;
    cluster.reconfigure(combined);
    cluster.restart(0).await;
    cluster.restart(1).await;
    cluster.converge().await;
    add_user(&cluster.node(0), "root", UserRole::Admin).await;
    // A crash loses the commit index, and without a quorum the node cannot learn it again.
    cluster.crash(0).await;
    cluster.crash(1).await;
    cluster.reconfigure(typed);
    let node = cluster.restart(1).await;
    let servers = [grpc().typed::<Counter>().serve(&node).await.unwrap()];
    // The node looks for a leader first.
    let anonymous = counter::<Counter>(&servers, patient().with_deadline(Duration::from_secs(5)));
    anonymous.with_consistency(coracle::Consistency::Stale).query(()).await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn c39_learner_without_the_store_catches_up_before_it_serves() {
    let cluster = TestCluster::start_with(2, typed).await;
    let mut learner = cluster.node(0).group().raft_status().membership.node(cluster.node(1).id()).unwrap().clone();
    learner.role = core::MemberRole::Learner;
    cluster.node(0).transfer(Some(cluster.node(0).id())).await.unwrap();
    cluster.node(0).change_membership(core::MembershipChange { set: vec![learner], remove: vec![] }).await.unwrap();
    cluster.converge().await;
    cluster.stop(1).await;
    cluster.reconfigure(combined);
    let voter = cluster.restart(0).await;
    cluster.wait_until("the store's creation", async || voter.db().get("key").await.is_ok()).await;
    add_user(&voter, "root", UserRole::Admin).await;
    cluster.reconfigure(typed);
    cluster.delay(1, Duration::from_millis(100));
    let servers = [grpc().typed::<Counter>().serve(&cluster.restart(1).await).await.unwrap()];
    let anonymous = counter::<Counter>(&servers, patient().with_deadline(Duration::from_secs(3)));
    anonymous.with_consistency(coracle::Consistency::Stale).query(()).await.unwrap_err();
}

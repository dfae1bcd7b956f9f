//! Nodes that join a running cluster, and members that leave it.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::common::{DEADLINE, DiskStore, Mode, cluster, options, start, stores};
use coracle_core::{CallOff, Event, GroupId, Incarnation, MembershipChange, NodeId, Recovered, RejectReason};
use coracle_node::{
    BootstrapMode, Detail, Group, JoinRefusal, JoinRole, MembershipError, NodeEvent, NodeOptions, NodeRole, StartError,
};
use coracle_replica::{Answer, AnswerState, Inquiry, Question, Wire};
use coracle_storage::{Identity, LogBatch, StorageError, Store};
use coracle_transport::{Address, Transport};
use coracle_transport_memory::MemoryNetwork;
use coracle_wait::until;
use tokio::task::JoinHandle;

fn options_with(at: u64, mode: BootstrapMode) -> NodeOptions {
    NodeOptions { founding: mode, ..options(at, 1) }
}

pub(crate) fn standby(at: u64) -> NodeOptions {
    options_with(at, BootstrapMode::Standby)
}

fn joiner(at: u64, members: &[u64]) -> NodeOptions {
    options_with(at, BootstrapMode::Join(members.iter().copied().map(Address::memory).collect()))
}

/// Spawns the start of a node, which may have to wait for others.
pub(crate) fn spawn_start(
    network: &MemoryNetwork,
    store: &Arc<DiskStore>,
    options: NodeOptions,
) -> JoinHandle<Result<Group, StartError>> {
    let (network, store) = (network.clone(), store.clone());
    tokio::spawn(async move { start(&network, &store, options).await })
}

pub(crate) async fn leader(nodes: &[Group]) -> Group {
    let mut leader = None;
    until("there is a leader", || {
        leader = nodes.iter().find(|node| node.status().role == "leader").cloned();
        leader.is_some()
    })
    .await;
    leader.unwrap()
}

/// Adds the node at `/memory/AT` to the cluster. Retries until that node listens.
pub(crate) async fn join(nodes: &[Group], at: u64, role: JoinRole) -> Result<NodeId, MembershipError> {
    let start = Instant::now();
    loop {
        let result = leader(nodes).await.join(&Address::memory(at), role).await;
        if !matches!(result, Err(MembershipError::Unreachable { .. })) {
            return result;
        }
        assert!(start.elapsed() < DEADLINE, "deadline missed: {result:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub(crate) async fn leave(nodes: &[Group], id: NodeId) {
    remove(nodes, |_| id).await;
}

/// Removes the member that `select` returns for the current leader.
async fn remove(nodes: &[Group], select: impl Fn(&Group) -> NodeId) -> NodeId {
    let leading = leader(nodes).await;
    let id = select(&leading);
    leading.leave(id).await.unwrap();
    id
}

async fn wait_for_roles(node: &Group, expected: &[&str]) {
    let roles = || {
        let members = node.status().members;
        let mut roles: Vec<String> = members.into_iter().map(|member| member.role).collect();
        roles.sort();
        roles
    };
    until(&format!("the members' roles are {expected:?}"), || roles() == expected).await;
}

async fn wait_for_role(node: &Group, role: &str) {
    until(&format!("the node's role is {role}"), || node.status().role == role).await;
}

async fn propose(node: &Group, count: u64) {
    for _ in 0..count {
        node.propose("x").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_a_standby_node_is_invited_and_promoted() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let nodes = cluster(&network, &stores[..1]).await;
    let waiting = spawn_start(&network, &stores[1], standby(2));
    propose(&nodes[0], 5).await;
    let id = join(&nodes, 2, JoinRole::Voter).await.unwrap();
    let second = waiting.await.unwrap().unwrap();
    assert_eq!(second.id(), id);
    leader(&nodes).await.wait_until_voter(id, DEADLINE).await.unwrap();
    wait_for_role(&second, "follower").await;
    assert_eq!(second.status().cluster, nodes[0].status().cluster);
    // Both nodes are necessary for a majority from here on.
    second.propose("x").await.unwrap();
    assert_eq!(join(&nodes, 2, JoinRole::Voter).await, Ok(id), "joining again changes nothing");
    assert_eq!(join(&nodes, 2, JoinRole::Learner).await, Ok(id), "a voter stays a voter");
    wait_for_roles(&nodes[0], &["voter", "voter"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_a_follower_redirects_a_joining_node_to_the_leader() {
    let (network, stores) = (MemoryNetwork::new(), stores(4));
    let nodes = cluster(&network, &stores[..3]).await;
    let leading = leader(&nodes).await.id();
    let follower = (1..).zip(&nodes).find(|(_, node)| node.id() != leading).unwrap().0;
    let fourth = spawn_start(&network, &stores[3], joiner(4, &[follower])).await.unwrap().unwrap();
    wait_for_role(&fourth, "follower").await;
    wait_for_roles(&nodes[0], &["voter"; 4]).await;
    // After a restart, the node ignores the list of members, as its store belongs to the cluster.
    fourth.shutdown().await;
    let fourth = start(&network, &stores[3], joiner(4, &[9])).await.unwrap();
    fourth.propose("x").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_a_node_that_joined_later_names_its_cluster_to_peers_that_bootstrap() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let nodes = cluster(&network, &stores[..1]).await;
    let second = spawn_start(&network, &stores[1], joiner(2, &[1])).await.unwrap().unwrap();
    wait_for_role(&second, "follower").await;
    let question = Question {
        group: GroupId(1),
        at: "/memory/2".to_owned(),
        id: NodeId(1),
        incarnation: Incarnation(2),
        cluster_name: "test".to_owned(),
        addresses: vec!["/memory/9".to_owned()],
    };
    let inquiry = Inquiry::Founding(question).encode();
    let answer = network.transport().ask(&Address::memory(2), inquiry).await.unwrap();
    let cluster = nodes[0].status().cluster.unwrap();
    assert_eq!(Answer::decode(&answer).unwrap().state, AnswerState::Joined { cluster });
}

#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_join_at_the_same_time() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let nodes = cluster(&network, &stores[..1]).await;
    let joining = [2, 3].map(|at| spawn_start(&network, &stores[at as usize - 1], joiner(at, &[1])));
    let mut joined = Vec::new();
    for node in joining {
        joined.push(node.await.unwrap().unwrap());
    }
    for node in &joined {
        wait_for_role(node, "follower").await;
    }
    wait_for_roles(&nodes[0], &["voter"; 3]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_joins_and_is_promoted_by_joining_again() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let nodes = cluster(&network, &stores[..1]).await;
    let mut learner = joiner(2, &[1]);
    learner.join_role = JoinRole::Learner;
    let second = spawn_start(&network, &stores[1], learner).await.unwrap().unwrap();
    wait_for_role(&second, "learner").await;
    assert_eq!(
        nodes[0].wait_until_voter(second.id(), DEADLINE).await,
        Err(MembershipError::StillLearner { reason: None })
    );
    assert_eq!(join(&nodes, 2, JoinRole::Voter).await, Ok(second.id()));
    nodes[0].wait_until_voter(second.id(), DEADLINE).await.unwrap();
    wait_for_role(&second, "follower").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joining_node_catches_up_by_a_snapshot() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let mut small = options(1, 1);
    small.replica.log_entries_max = 20;
    small.replica.log_entries_kept = 0;
    let first = start(&network, &stores[0], small).await.unwrap();
    propose(&first, 100).await;
    until("the log is compacted", || first.status().base_index.0 > 1).await;
    let second = spawn_start(&network, &stores[1], joiner(2, &[1])).await.unwrap().unwrap();
    wait_for_role(&second, "follower").await;
    assert!(second.status().base_index.0 > 1, "the log begins after a snapshot");
    second.propose("x").await.unwrap();
    // The node's log has no membership entry, only the snapshot's membership. The node is a member after a restart,
    // too.
    second.shutdown().await;
    let second = start(&network, &stores[1], joiner(2, &[1])).await.unwrap();
    wait_for_role(&second, "follower").await;
    assert_eq!(second.propose("x").await.unwrap().data, "102");
}

#[tokio::test(flavor = "multi_thread")]
async fn c01_a_wiped_node_is_refused_until_its_old_member_is_removed() {
    let (network, mut stores) = (MemoryNetwork::new(), stores(3));
    let mut nodes = cluster(&network, &stores).await;
    let wiped = nodes.remove(2);
    let member = wiped.id();
    wiped.shutdown().await;
    stores[2] = Arc::new(DiskStore::new());
    let refused = start(&network, &stores[2], joiner(3, &[1, 2])).await.unwrap_err();
    assert!(
        matches!(&refused, StartError::NotTakenIn(JoinRefusal::Wiped { member: at }) if *at == member),
        "{refused}"
    );
    assert!(refused.to_string().contains(&format!("`coracle leave {member}`, then `join`")), "{refused}");

    let waiting = spawn_start(&network, &stores[2], standby(3));
    let refused = join(&nodes, 3, JoinRole::Voter).await.unwrap_err();
    let MembershipError::Refused { refusal: JoinRefusal::Wiped { member: at }, .. } = refused else {
        panic!("{refused}")
    };
    assert_eq!(at, member);
    leave(&nodes, member).await;
    let id = join(&nodes, 3, JoinRole::Voter).await.unwrap();
    assert_ne!(id, member);
    let back = waiting.await.unwrap().unwrap();
    wait_for_role(&back, "follower").await;
    wait_for_roles(&nodes[0], &["voter"; 3]).await;
    back.propose("x").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_nodes_of_other_clusters_cannot_join() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let first = start(&network, &stores[0], options(1, 1)).await.unwrap();
    let second =
        start(&network, &stores[1], NodeOptions { founding: BootstrapMode::Alone, ..options(2, 1) }).await.unwrap();
    first.wait_for_leader(DEADLINE).await.unwrap();
    let refused = join(std::slice::from_ref(&first), 2, JoinRole::Voter).await.unwrap_err();
    let MembershipError::Refused { refusal: JoinRefusal::OtherCluster { cluster }, .. } = refused else {
        panic!("{refused}")
    };
    assert_eq!(Some(cluster), second.status().cluster);
    let other = NodeOptions { cluster_name: "other".to_owned(), ..joiner(3, &[1]) };
    let refused = start(&network, &stores[2], other).await.unwrap_err();
    assert!(matches!(refused, StartError::NotTakenIn(JoinRefusal::ClusterName { .. })), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_unreachable_or_bootstraps_cannot_be_added() {
    let (network, stores) = (MemoryNetwork::new(), stores(4));
    let nodes = cluster(&network, &stores[..3]).await;
    let leading = leader(&nodes).await;
    let follower = nodes.iter().find(|node| node.id() != leading.id()).unwrap();
    follower.wait_for_leader(DEADLINE).await.unwrap();
    let refused = follower.join(&Address::memory(4), JoinRole::Voter).await.unwrap_err();
    assert!(matches!(refused, MembershipError::Unreachable { .. }), "{refused}");
    let refused = leading.join(&Address::memory(9), JoinRole::Voter).await.unwrap_err();
    assert!(matches!(refused, MembershipError::Unreachable { .. }), "{refused}");
    let bootstrapping = options_with(4, BootstrapMode::Peers(vec![Address::memory(9)]));
    let waiting = spawn_start(&network, &stores[3], bootstrapping);
    let refused = join(&nodes, 4, JoinRole::Voter).await.unwrap_err();
    assert!(matches!(refused, MembershipError::Refused { refusal: JoinRefusal::Founding, .. }), "{refused}");
    waiting.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_without_an_answer_does_not_become_a_member() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(1)).await;
    nodes[0].wait_for_leader(DEADLINE).await.expect("the node becomes the leader");
    let refused = nodes[0].join(&Address::memory(9), JoinRole::Voter).await.unwrap_err();
    assert!(matches!(refused, MembershipError::Unreachable { .. }), "{refused}");
    // With another voter that never answers, there would be no majority.
    propose(&nodes[0], 1).await;
    assert_eq!(nodes[0].status().members.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn h08_a_removed_node_stops_campaigning() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let nodes = cluster(&network, &stores).await;
    let first = leader(&nodes).await;
    let removed = nodes.iter().find(|node| node.id() != first.id()).unwrap();
    let mut events = removed.observe(Detail::Changes);
    leave(&nodes, removed.id()).await;
    wait_for_role(removed, "removed").await;
    assert_eq!(removed.status().role(), Some(NodeRole::Removed));
    crate::common::wait_for_event(&mut events, "the node publishes its removal", |event| {
        matches!(event, NodeEvent::Removed)
    })
    .await;
    let leading = leader(&nodes).await;
    let term = leading.status().term;
    // This takes longer than an election would.
    let start = Instant::now();
    while start.elapsed() < Duration::from_millis(1500) {
        propose(&leading, 10).await;
    }
    assert_eq!((leading.status().term, leading.status().role.as_str()), (term, "leader"));
    assert!(removed.is_running());
    assert!(removed.propose("x").await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_removed_right_after_joining_stays_removed() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let nodes = cluster(&network, &stores[..1]).await;
    let second = start(&network, &stores[1], joiner(2, &[1])).await.unwrap();
    second.wait_until_voter(second.id(), DEADLINE).await.unwrap();
    leave(&nodes, second.id()).await;
    wait_for_roles(&nodes[0], &["voter"]).await;
    // This takes longer than the interval between join requests.
    let start = Instant::now();
    while start.elapsed() < Duration::from_millis(1500) {
        propose(&nodes[0], 10).await;
        assert_eq!(nodes[0].status().members.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn c16_a_removed_leader_transfers_its_leadership() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let nodes = cluster(&network, &stores).await;
    let id = remove(&nodes, Group::id).await;
    let (first, others): (Vec<Group>, Vec<Group>) = nodes.into_iter().partition(|node| node.id() == id);
    wait_for_role(&first[0], "removed").await;
    let next = leader(&others).await;
    next.propose("x").await.unwrap();
    wait_for_roles(&next, &["voter", "voter"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn h08_a_node_that_was_removed_while_it_was_down_learns_it_from_rejections() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let nodes = cluster(&network, &stores).await;
    let leading = leader(&nodes).await;
    let at = nodes.iter().position(|node| node.id() != leading.id()).unwrap();
    nodes[at].shutdown().await;
    leave(&nodes, nodes[at].id()).await;
    wait_for_roles(&leading, &["voter", "voter"]).await;
    let back = start(&network, &stores[at], options(at as u64 + 1, 3)).await.unwrap();
    wait_for_role(&back, "removed").await;
    assert!(back.is_running());
    // A removed node may join again with the same store.
    let others: Vec<Group> = nodes.iter().filter(|node| node.id() != back.id()).cloned().collect();
    assert_eq!(join(&others, at as u64 + 1, JoinRole::Voter).await, Ok(back.id()));
    wait_for_role(&back, "follower").await;
    back.propose("x").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_promotion_of_a_silent_node_is_aborted() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let mut impatient = options(1, 1);
    impatient.replica.raft.promotion_timeout = Duration::from_millis(500);
    let first = start(&network, &stores[0], impatient).await.unwrap();
    first.wait_for_leader(DEADLINE).await.unwrap();
    let mut events = first.observe(Detail::Changes);
    // The node accepts the invitation, but its disk hangs, so that it never starts.
    stores[1].disk.set(Mode::Hangs);
    let waiting = spawn_start(&network, &stores[1], standby(2));
    let id = join(std::slice::from_ref(&first), 2, JoinRole::Voter).await.unwrap();
    let reason = CallOff::Silent { node: id };
    assert_eq!(first.wait_until_voter(id, DEADLINE).await, Err(MembershipError::StillLearner { reason: Some(reason) }));
    let aborted = first.status().called_off.into_iter().map(|change| (change.reason, change.nodes));
    assert_eq!(aborted.collect::<Vec<_>>(), [(reason, vec![id])]);
    crate::common::wait_for_event(&mut events, "the leader publishes the abort", |event| {
        matches!(event, NodeEvent::Replica(Event::ChangeCalledOff { .. }))
    })
    .await;
    wait_for_roles(&first, &["learner", "voter"]).await;
    leave(std::slice::from_ref(&first), id).await;
    wait_for_roles(&first, &["voter"]).await;
    first.propose("x").await.unwrap();
    stores[1].disk.set(Mode::Works);
    waiting.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_a_crash_between_the_logs_base_and_the_identity_is_repaired_from_the_log() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let nodes = cluster(&network, &stores[..1]).await;
    let identity = Identity {
        node: NodeId(7),
        incarnation: Incarnation(8),
        engine: "memory".to_owned(),
        cluster_name: "test".to_owned(),
        clusters: BTreeMap::new(),
        format: 1,
    };
    let cluster = nodes[0].status().cluster.unwrap();
    let base = Recovered::joining(cluster).base;
    let group = GroupId(1);
    let batch = LogBatch { base: Some(base), ..LogBatch::append(group, Vec::new()) };
    stores[1].set_identity(&identity).unwrap();
    stores[1].log().write(&[batch]).unwrap();
    // The node continues to join its cluster, instead of waiting for an invitation of any cluster.
    let second = start(&network, &stores[1], standby(2)).await.unwrap();
    assert_eq!(
        stores[1].identity().unwrap().unwrap(),
        Identity { clusters: BTreeMap::from([(group, cluster)]), ..identity }
    );
    assert_eq!((second.status().role.as_str(), second.id()), ("joining", NodeId(7)));
    second.shutdown().await;
    let second = start(&network, &stores[1], joiner(2, &[1])).await.unwrap();
    wait_for_role(&second, "follower").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_a_joining_store_that_lost_its_log_is_refused() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let nodes = cluster(&network, &stores[..1]).await;
    let second = spawn_start(&network, &stores[1], joiner(2, &[1])).await.unwrap().unwrap();
    second.shutdown().await;
    let empty = Arc::new(DiskStore::new());
    empty.set_identity(&stores[1].identity().unwrap().unwrap()).unwrap();
    let error = start(&network, &empty, joiner(2, &[1])).await.unwrap_err();
    assert!(matches!(error, StartError::Storage(StorageError::Damaged { .. })), "{error}");
    drop(nodes);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joining_node_continues_after_restarts() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let nodes = cluster(&network, &stores[..2]).await;
    for attempt in 0..3 {
        let third = spawn_start(&network, &stores[2], joiner(3, &[1, 2])).await.unwrap().unwrap();
        if attempt == 2 {
            wait_for_role(&third, "follower").await;
            third.propose("x").await.unwrap();
        }
        // The node stops right after its start, whether it has received anything or not.
        third.shutdown().await;
    }
    wait_for_roles(&leader(&nodes).await, &["voter"; 3]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_an_old_membership_accepts_an_unknown_leader() {
    let (network, stores) = (MemoryNetwork::new(), stores(5));
    let mut nodes = cluster(&network, &stores[..3]).await;
    // One member is down while two nodes join, and one of these becomes the leader.
    let down = nodes.remove(2);
    down.shutdown().await;
    for at in [4, 5] {
        nodes.push(spawn_start(&network, &stores[at as usize - 1], joiner(at, &[1, 2])).await.unwrap().unwrap());
        let id = nodes.last().unwrap().id();
        leader(&nodes).await.wait_until_voter(id, DEADLINE).await.unwrap();
    }
    let last = nodes.last().unwrap().clone();
    wait_for_role(&last, "follower").await;
    leader(&nodes).await.transfer(Some(last.id())).await.unwrap();
    let back = start(&network, &stores[2], options(3, 3)).await.unwrap();
    until("the member follows the unknown leader", || {
        let status = back.status();
        status.leader == Some(last.id()) && status.members.len() == 5
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_moved_joins_again_with_its_address() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let nodes = cluster(&network, &stores).await;
    let leading = leader(&nodes).await;
    let at = nodes.iter().position(|node| node.id() != leading.id()).unwrap();
    nodes[at].shutdown().await;
    let moved = start(&network, &stores[at], NodeOptions { addresses: vec![Address::memory(9)], ..options(9, 3) });
    let moved = moved.await.unwrap();
    let others: Vec<Group> = nodes.iter().filter(|node| node.id() != moved.id()).cloned().collect();
    assert_eq!(join(&others, 9, JoinRole::Voter).await, Ok(moved.id()));
    until("the cluster has the new address", || {
        let members = moved.status().members;
        let own = members.iter().find(|member| member.is_self).unwrap();
        own.addresses == ["/memory/9"] && moved.status().leader.is_some()
    })
    .await;
    moved.propose("x").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_list_of_members_and_the_removal_of_a_non_member_are_refused() {
    let error = start(&MemoryNetwork::new(), &stores(1)[0], joiner(1, &[])).await.unwrap_err();
    assert!(matches!(error, StartError::Configuration(_)), "{error}");
    let nodes = cluster(&MemoryNetwork::new(), &stores(1)).await;
    let unknown = nodes[0].change_membership(MembershipChange { set: vec![], remove: vec![NodeId(9)] }).await;
    assert!(matches!(unknown, Err(MembershipError::Rejected(RejectReason::Membership { .. }))), "{unknown:?}");
}

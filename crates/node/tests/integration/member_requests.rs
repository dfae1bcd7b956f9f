//! Requests between members: those of applications, and administrative calls that are forwarded to the leader.

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_core::{GroupId, MembershipChange, NodeId, NodeRecord, RejectReason};
use coracle_node::{Group, JoinRole, MemberRequestError, MembershipError, NodeRole, StartOptions, TransferError};
use coracle_storage::InMemory;
use coracle_transport::{Address, Frame, Host, Peer, PeerStats, Sent, Transport, TransportError};
use coracle_transport_memory::{MemoryNetwork, MemoryTransport};
use coracle_wait::until;

use crate::{
    common::{Count, DEADLINE, cluster, options, start, stores},
    join::{spawn_start, standby},
};

/// Further address of the second node, at which no process listens.
const ALIAS: u64 = 12;

#[tokio::test(flavor = "multi_thread")]
async fn member_request_gets_the_answer_of_the_other_program() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let nodes = cluster(&network, &stores).await;
    let member = nodes[1].id();
    let unanswered = nodes[0].ask_member(member, "x", DEADLINE).await;
    assert_eq!(unanswered, Err(MemberRequestError::Unsupported { member }));
    nodes[1].answer_members(|request| async move {
        tokio::task::yield_now().await;
        Bytes::from([&b"answer to "[..], &request].concat())
    });
    assert_eq!(nodes[0].ask_member(member, "x", DEADLINE).await, Ok(Bytes::from("answer to x")));
    network.isolate(2);
    let cut_off = nodes[0].ask_member(member, "x", Duration::from_millis(50)).await;
    assert!(matches!(cut_off, Err(MemberRequestError::TimedOut { .. })), "{cut_off:?}");
}

/// The sender cannot distinguish this from a member that has processed the first question, and has restarted before its
/// response arrived.
#[tokio::test(flavor = "multi_thread")]
async fn member_request_may_have_had_an_effect_after_an_unanswered_question() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let nodes = cluster(&network, &stores).await;
    let mut asking = pin!(nodes[0].ask_member(nodes[1].id(), "x", Duration::from_millis(200)));
    network.isolate(2);
    assert!(poll_fn(|cx| Poll::Ready(asking.as_mut().poll(cx))).await.is_pending());
    network.heal();
    let outcome = asking.await;
    assert!(matches!(outcome, Err(MemberRequestError::TimedOut { .. })), "{outcome:?}");
}

/// Starts two nodes, of which the first has this transport. The first address of the second node is [`ALIAS`].
async fn with_alias(network: &MemoryNetwork, transport: impl Transport + 'static) -> (Group, Group) {
    let (stores, mut aliased) = (stores(2), options(2, 2));
    aliased.bind = aliased.addresses.clone();
    aliased.addresses.insert(0, Address::memory(ALIAS));
    let machine = Box::new(InMemory::new(Count::default()));
    let first = Group::start(options(1, 2), StartOptions::default(), stores[0].clone(), Arc::new(transport), machine);
    tokio::try_join!(first, start(network, &stores[1], aliased)).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_address_of_a_member_does_not_leave_the_outcome_unknown() {
    let network = MemoryNetwork::new();
    let (first, second) = with_alias(&network, network.transport()).await;
    let member = second.id();
    assert_eq!(first.ask_member(member, "x", DEADLINE).await, Err(MemberRequestError::Unsupported { member }));
    second.answer_members(std::future::ready);
    assert_eq!(first.ask_member(member, "x", DEADLINE).await, Ok(Bytes::from("x")));
}

/// The second node answers no requests, like a member that has restarted after the question at its first address.
#[tokio::test(flavor = "multi_thread")]
async fn member_request_may_have_had_an_effect_after_a_lost_response_at_another_address() {
    let network = MemoryNetwork::new();
    let (first, second) = with_alias(&network, Meddling::LosesResponses.on(&network)).await;
    let outcome = first.ask_member(second.id(), "x", Duration::from_millis(200)).await;
    assert!(matches!(outcome, Err(MemberRequestError::TimedOut { .. })), "{outcome:?}");
}

/// Returns the leader and the followers, once all of them agree on the leader.
async fn roles(nodes: &[Group]) -> (Group, Vec<Group>) {
    let leads = |leader: &Group| nodes.iter().all(|node| node.status().leader == Some(leader.id()));
    let mut leader = None;
    until("all nodes know the leader", || {
        leader = nodes.iter().find(|node| leads(node)).cloned();
        leader.is_some()
    })
    .await;
    let leader = leader.unwrap();
    let followers = nodes.iter().filter(|node| node.id() != leader.id()).cloned().collect();
    (leader, followers)
}

fn isolate(network: &MemoryNetwork, nodes: &[Group], node: &Group) {
    network.isolate(nodes.iter().position(|other| other.id() == node.id()).unwrap() as u64 + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_adds_promotes_and_removes_a_node() {
    let (network, stores) = (MemoryNetwork::new(), stores(4));
    let nodes = cluster(&network, &stores[..3]).await;
    let follower = &roles(&nodes).await.1[0];
    let waiting = spawn_start(&network, &stores[3], standby(4));
    let id = loop {
        match follower.join(&Address::memory(4), JoinRole::Learner).await {
            Err(MembershipError::Unreachable { .. }) => tokio::task::yield_now().await,
            joined => break joined.unwrap(),
        }
    };
    let learner = waiting.await.unwrap().unwrap();
    assert_eq!(follower.wait_until_voter(id, DEADLINE).await, Err(MembershipError::StillLearner { reason: None }));
    let refused = follower.transfer(Some(id)).await.unwrap_err();
    assert_eq!(refused.to_string(), format!("node {id} is a learner; only voters can become leader"));
    assert_eq!(learner.join(&Address::memory(4), JoinRole::Voter).await, Ok(id), "a learner promotes itself");
    for node in [follower, &learner] {
        node.wait_until_voter(id, DEADLINE).await.unwrap();
    }
    follower.leave(id).await.unwrap();
    until("the node is removed", || learner.status().role() == Some(NodeRole::Removed)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_takes_leadership_removes_the_leader_and_leaves() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(4)).await;
    let (old, followers) = roles(&nodes).await;
    let new = followers[0].id();
    for _ in 0..2 {
        assert_eq!(followers[0].transfer(Some(new)).await, Ok(new));
    }
    roles(&nodes).await;
    assert_ne!(old.transfer(None).await.unwrap(), new);
    let (leader, followers) = roles(&nodes).await;
    followers[0].leave(leader.id()).await.unwrap();
    until("the leader is removed", || leader.status().role() == Some(NodeRole::Removed)).await;
    let (leader, followers) = roles(&followers).await;
    for follower in followers {
        follower.leave(follower.id()).await.unwrap();
    }
    until("one member remains", || leader.status().members.len() == 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_calls_survive_the_loss_of_the_leader() {
    let network = MemoryNetwork::new();
    let nodes = cluster(&network, &stores(3)).await;
    let (leader, followers) = roles(&nodes).await;
    isolate(&network, &nodes, &leader);
    let (node, id) = (&followers[0], followers[0].id());
    let (left, transferred) = tokio::join!(followers[1].leave(leader.id()), node.transfer(Some(id)));
    assert_eq!((left.map(drop), transferred), (Ok(()), Ok(id)));
    until("two members remain", || node.status().members.len() == 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_gets_the_same_errors_as_the_leader() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(2)).await;
    let (leader, followers) = roles(&nodes).await;
    let (ids, record) = (vec![nodes[0].id(), nodes[1].id()], leader.raft_status().membership.nodes[0].clone());
    let mut impostor = record.clone();
    impostor.incarnation.0 ^= 1;
    for (set, remove) in [
        (vec![], vec![NodeId(9)]),
        (vec![], vec![ids[0], ids[0]]),
        (vec![], ids),
        (vec![impostor], vec![]),
        (vec![NodeRecord { role: coracle_core::MemberRole::Retiring, ..record.clone() }], vec![]),
        (vec![NodeRecord { metadata: vec![0; 300 << 10].into(), ..record }], vec![]),
    ] {
        let change = MembershipChange { set, remove };
        let expected = leader.change_membership(change.clone()).await;
        assert!(matches!(expected, Err(MembershipError::Rejected(RejectReason::Membership { .. }))), "{expected:?}");
        assert_eq!(followers[0].change_membership(change).await, expected);
    }
    assert_eq!(followers[0].transfer(Some(NodeId(9))).await, Err(TransferError::NotMember { node: NodeId(9) }));
    followers[0].shutdown().await;
    assert_eq!(followers[0].transfer(None).await, Err(TransferError::Stopped));
    assert_eq!(followers[0].leave(leader.id()).await, Err(MembershipError::Rejected(RejectReason::Stopped)));
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_without_a_leader_fail_in_bounded_time() {
    let network = MemoryNetwork::new();
    let nodes = cluster(&network, &stores(3)).await;
    let node = &roles(&nodes).await.1[0];
    isolate(&network, &nodes, node);
    until("the leader is lost", || node.status().leader.is_none()).await;
    let address = Address::memory(9);
    let (joined, left, transferred) =
        tokio::join!(node.join(&address, JoinRole::Voter), node.leave(node.id()), node.transfer(None));
    assert_eq!(joined, Err(MembershipError::NotLeader { leader: None, client_address: None }));
    assert_eq!(left, Err(MembershipError::NotLeader { leader: None, client_address: None }));
    assert!(transferred.unwrap_err().to_string().starts_with("no leader is available"));
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_that_takes_no_forwarded_calls_is_named_in_the_error() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let (transport, machine) =
        (Arc::new(Meddling::UnreadyPeers.on(&network)), Box::new(InMemory::new(Count::default())));
    let first = Group::start(options(1, 2), StartOptions::default(), stores[0].clone(), transport, machine);
    let (first, second) = tokio::try_join!(first, start(&network, &stores[1], options(2, 2))).unwrap();
    let leader = second.transfer(Some(second.id())).await.ok();
    until("the follower knows the leader", || first.status().leader == leader).await;
    assert_eq!(first.transfer(None).await, Err(TransferError::NotLeader { leader }));
    let left = first.leave(first.id()).await;
    assert!(matches!(left, Err(MembershipError::NotLeader { leader: named, .. }) if named == leader), "{left:?}");
    first.wait_until_voter(first.id(), DEADLINE).await.unwrap();
}

enum Meddling {
    /// Reaches the second node at [`ALIAS`] too, and loses the responses to all questions with content there.
    LosesResponses,
    /// Answers forwarded calls as a node does that is still starting.
    UnreadyPeers,
}

impl Meddling {
    fn on(self, network: &MemoryNetwork) -> MeddlingTransport {
        MeddlingTransport(network.transport(), self)
    }
}

struct MeddlingTransport(MemoryTransport, Meddling);

#[async_trait]
impl Transport for MeddlingTransport {
    async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, TransportError> {
        match self.1 {
            Meddling::UnreadyPeers if question.first() == Some(&0xa6) => Ok(Bytes::new()),
            Meddling::LosesResponses if *address == Address::memory(ALIAS) => {
                let response = self.0.ask(&Address::memory(2), question.clone()).await;
                let lost = TransportError::Unanswered { address: address.to_string(), reason: "lost".to_owned() };
                if question.is_empty() { response } else { Err(lost) }
            }
            _ => self.0.ask(address, question).await,
        }
    }

    async fn listen(&self, bind: &Address, host: Arc<dyn Host>) -> Result<Address, TransportError> {
        self.0.listen(bind, host).await
    }

    fn set_peer(&self, peer: Peer) {
        self.0.set_peer(peer);
    }

    fn remove_peer(&self, group: GroupId, id: NodeId) {
        self.0.remove_peer(group, id);
    }

    fn send(&self, frame: Frame) -> Sent {
        self.0.send(frame)
    }

    fn stats(&self, group: GroupId, peer: NodeId) -> PeerStats {
        self.0.stats(group, peer)
    }

    async fn shutdown(&self) {
        self.0.shutdown().await;
    }
}

//! Requests between the programs of members.

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_core::{GroupId, NodeId};
use coracle_node::{MemberRequestError, Node};
use coracle_storage::InMemory;
use coracle_transport::{Address, Frame, Host, Peer, PeerStats, Sent, Transport, TransportError};
use coracle_transport_memory::{MemoryNetwork, MemoryTransport};

use crate::common::{Count, DEADLINE, cluster, options, start, stores};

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
async fn with_alias(network: &MemoryNetwork, transport: impl Transport + 'static) -> (Node, Node) {
    let (stores, mut aliased) = (stores(2), options(2, 2));
    aliased.bind = aliased.addresses.clone();
    aliased.addresses.insert(0, Address::memory(ALIAS));
    let machine = Box::new(InMemory::new(Count::default()));
    let first = Node::start(options(1, 2), stores[0].clone(), Arc::new(transport), machine);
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
    let (first, second) = with_alias(&network, LosingResponses(network.transport())).await;
    let outcome = first.ask_member(second.id(), "x", Duration::from_millis(200)).await;
    assert!(matches!(outcome, Err(MemberRequestError::TimedOut { .. })), "{outcome:?}");
}

/// Transport that reaches the second node at [`ALIAS`] too, and loses the responses to all questions with content
/// there.
struct LosingResponses(MemoryTransport);

#[async_trait]
impl Transport for LosingResponses {
    async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, TransportError> {
        if *address != Address::memory(ALIAS) {
            return self.0.ask(address, question).await;
        }
        let response = self.0.ask(&Address::memory(2), question.clone()).await;
        let lost = TransportError::Unanswered { address: address.to_string(), reason: "lost".to_owned() };
        if question.is_empty() { response } else { Err(lost) }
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

//! Requests between the programs of members.

use std::{future::poll_fn, pin::pin, task::Poll, time::Duration};

use bytes::Bytes;
use coracle_node::MemberRequestError;
use coracle_transport_memory::MemoryNetwork;

use crate::common::{DEADLINE, cluster, stores};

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

/// The sender cannot distinguish this from a member that has processed the first question, and has restarted before its response arrived.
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

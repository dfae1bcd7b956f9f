//! The identity of a store, and the repair of a bootstrap that a crash has interrupted.

use crate::common;
use std::{collections::BTreeMap, sync::Arc};

use crate::common::{DEADLINE, options, start, stores};
use coracle_core::{
    ClusterId, Entry, EntryBatch, EntryKind, GroupId, HardState, Incarnation, Index, Membership, NodeId, Term,
};
use coracle_node::{Configuration, StartError, StopReason};
use coracle_replica::{Answer, AnswerState, Inquiry, Question, Wire};
use coracle_storage::{Identity, LogBatch, StorageError, Store};
use coracle_transport::{Address, Transport};
use coracle_transport_memory::MemoryNetwork;
use coracle_wait::until;

/// Bootstraps a cluster of one node, and shuts it down.
async fn bootstrapped() -> (MemoryNetwork, Arc<common::DiskStore>, Identity) {
    let (network, store) = (MemoryNetwork::new(), stores(1).remove(0));
    let node = start(&network, &store, options(1, 1)).await.unwrap();
    node.shutdown().await;
    let identity = store.identity().unwrap().expect("the store has an identity");
    (network, store, identity)
}

async fn refused(network: &MemoryNetwork, store: &Arc<common::DiskStore>) -> StartError {
    start(network, store, options(1, 1)).await.expect_err("the start is refused")
}

#[tokio::test(flavor = "multi_thread")]
async fn c01_an_identity_survives_a_restart() {
    let (network, store, before) = bootstrapped().await;
    let node = start(&network, &store, options(1, 1)).await.unwrap();
    assert_eq!(store.identity().unwrap().unwrap(), before);
    assert_eq!((node.id(), node.status().incarnation), (before.node, before.incarnation));
    assert!(!before.clusters.is_empty());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_a_crash_between_the_first_entry_and_the_identity_is_repaired_from_the_log() {
    let (network, store, before) = bootstrapped().await;
    let mut incomplete = before.clone();
    incomplete.clusters.remove(&GroupId(1)).expect("the identity has the cluster");
    store.set_identity(&incomplete).unwrap();
    let node = start(&network, &store, options(1, 1)).await.unwrap();
    assert_eq!(store.identity().unwrap().unwrap(), before);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_a_crash_before_the_first_entry_is_in_the_log_does_not_prevent_a_bootstrap() {
    let (network, store) = (MemoryNetwork::new(), stores(1).remove(0));
    // The copy of the first entry, which is written first, of a cluster that no other node knows.
    let entry = Entry { kind: EntryKind::Membership, data: Membership::of_voters([NodeId(9)]).encode() };
    let copy = LogBatch {
        hard_state: Some(HardState { term: Term(1), commit_index: Index(1), ..HardState::default() }),
        ..LogBatch::append(GroupId(1 | 1 << 63), vec![EntryBatch::new(Index(1), Term(1), [entry])])
    };
    store.log().write(&[copy]).unwrap();
    let node = start(&network, &store, options(1, 1)).await.unwrap();
    let question = Question {
        group: GroupId(1),
        at: "/memory/1".to_owned(),
        id: NodeId(1),
        incarnation: Incarnation(2),
        cluster_name: "test".to_owned(),
        addresses: vec!["/memory/9".to_owned()],
    };
    let answer = network.transport().ask(&Address::memory(1), Inquiry::Founding(question).encode()).await.unwrap();
    let AnswerState::Founded { first } = Answer::decode(&answer).unwrap().state else {
        panic!("expected the first entry")
    };
    let membership = Membership::decode(first).unwrap();
    assert_eq!((Some(membership.cluster), membership.node(node.id()).is_some()), (node.status().cluster, true));
    assert_eq!(node.shutdown().await, StopReason::Shutdown);
    start(&network, &store, options(1, 1)).await.unwrap().shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn c01_a_log_of_another_node_or_cluster_is_refused() {
    let (network, store, before) = bootstrapped().await;
    store
        .set_identity(&Identity { clusters: BTreeMap::new(), node: NodeId(before.node.0 ^ 1), ..before.clone() })
        .unwrap();
    let error = refused(&network, &store).await;
    assert!(matches!(error, StartError::Configuration(Configuration::NotInLog { .. })), "{error}");
    store.set_identity(&Identity { clusters: BTreeMap::from([(GroupId(1), ClusterId(1))]), ..before }).unwrap();
    let error = refused(&network, &store).await;
    assert!(matches!(error, StartError::Configuration(Configuration::ClusterId { .. })), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_a_store_that_lost_its_log_does_not_bootstrap_again() {
    let (network, _, before) = bootstrapped().await;
    let empty = stores(1).remove(0);
    empty.set_identity(&before).unwrap();
    let error = refused(&network, &empty).await;
    assert!(matches!(error, StartError::Storage(StorageError::Damaged { .. })), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn c01_a_store_of_another_engine_is_refused() {
    let (network, store, before) = bootstrapped().await;
    store.set_identity(&Identity { engine: "sled".to_owned(), ..before }).unwrap();
    let error = refused(&network, &store).await;
    assert!(matches!(error, StartError::Configuration(Configuration::Engine { .. })), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_options_are_refused_before_anything_is_written() {
    let store = stores(1).remove(0);
    let mut wrong = options(1, 1);
    wrong.replica.raft.election_timeout_max = wrong.replica.raft.heartbeat_interval;
    let error = start(&MemoryNetwork::new(), &store, wrong).await.expect_err("the start is refused");
    assert!(matches!(error, StartError::Configuration(Configuration::Replica(_))), "{error}");
    assert!(store.identity().unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_peers_get_the_first_entry_after_its_compaction() {
    let (network, store) = (MemoryNetwork::new(), stores(1).remove(0));
    let mut small = options(1, 1);
    small.replica.log_entries_max = 10;
    small.replica.log_entries_kept = 0;
    let node = start(&network, &store, small.clone()).await.unwrap();
    node.wait_for_leader(DEADLINE).await.expect("the node becomes the leader");
    for _ in 0..50 {
        node.propose("x").await.unwrap();
    }
    until("the log is compacted", || node.status().base_index.0 > 1).await;
    let id = node.id();
    assert_eq!(node.shutdown().await, StopReason::Shutdown);
    let node = start(&network, &store, small).await.unwrap();
    let question = Question {
        group: GroupId(1),
        at: "/memory/1".to_owned(),
        id: NodeId(1),
        incarnation: Incarnation(2),
        cluster_name: "test".to_owned(),
        addresses: vec!["/memory/9".to_owned()],
    };
    let answer = network.transport().ask(&Address::memory(1), Inquiry::Founding(question).encode()).await.unwrap();
    let answer = Answer::decode(&answer).unwrap();
    let AnswerState::Founded { first } = answer.state else { panic!("{answer:?}") };
    assert_eq!(answer.echo, Incarnation(2));
    assert!(Membership::decode(first).unwrap().node(id).is_some());
    node.shutdown().await;
}

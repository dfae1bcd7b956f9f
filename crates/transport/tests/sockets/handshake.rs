//! Admission and refusal of processes, and the faults that each side counts.

use bytes::Bytes;
use coracle_core::{Incarnation, NodeId};
use coracle_transport::{Address, Fault, Peer, Transport};
use coracle_wait::until;
use tokio::net::TcpListener;

use super::{GROUP, Process, address_of, fails_with, options, pair, unanswered};
use crate::{Options, PLAIN, Subject};

#[tokio::test]
async fn a_process_of_another_cluster_is_refused_on_both_sides() {
    let (a, b) = pair().await;
    *a.host.cluster.lock().unwrap() = "other".to_owned();
    fails_with(&a, Fault::RefusedThere).await;
    until("the refusing process counts the fault", || b.transport.faults().of(Fault::Refused) > 0).await;
    assert!(b.rounds().is_empty());
    *a.host.cluster.lock().unwrap() = "test".to_owned();
    a.reaches(&b).await;
}

#[tokio::test]
async fn c01_another_incarnation_is_refused_on_both_sides() {
    let (a, b) = pair().await;
    let expected =
        Peer { group: GROUP, id: NodeId(2), incarnation: Incarnation(99), addresses: vec![b.address.clone()] };
    a.transport.set_peer(expected);
    fails_with(&a, Fault::Refused).await;
    until("the other process counts the refusal", || b.transport.faults().of(Fault::RefusedThere) > 0).await;
    assert!(b.rounds().is_empty());
    a.add_peer(&b);
    a.reaches(&b).await;
}

#[tokio::test]
async fn a_process_announces_its_addresses_without_a_frame() {
    let (a, b) = pair().await;
    let advertised: Vec<Address> = vec!["/dns4/a.example/tcp/9490".parse().unwrap()];
    a.host.advertised.lock().unwrap().clone_from(&advertised);
    a.transport.greet(GROUP, NodeId(2));
    let introduced = (NodeId(1), advertised);
    until("the other process gets the addresses", || b.host.announced.lock().unwrap().contains(&introduced)).await;
    assert!(b.rounds().is_empty() && a.transport.faults().total() == 0);
    a.reaches(&b).await;
}

#[tokio::test]
async fn another_node_at_the_address_is_refused() {
    let (a, b) = pair().await;
    let c = Process::start(3).await;
    a.add_peer_at(&b, vec![c.address.clone()]);
    fails_with(&a, Fault::Refused).await;
    assert!(c.rounds().is_empty());
}

#[tokio::test]
async fn a_process_that_never_answers_times_out() {
    let hasty = Options { handshake_timeout: std::time::Duration::from_millis(20), ..options() };
    let a = Process::start_at(1, 1, PLAIN, hasty).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addresses = vec![address_of(&listener)];
    a.transport.set_peer(Peer { group: GROUP, id: NodeId(2), incarnation: Incarnation(2), addresses });
    fails_with(&a, Fault::Timeout).await;
}

#[tokio::test]
async fn questions_are_answered_without_admission() {
    let b = Process::start(2).await;
    *b.host.cluster.lock().unwrap() = "other".to_owned();
    let outsider = Subject::new(options());
    let answer = outsider.ask(&b.address, Bytes::from_static(b"who?")).await.unwrap();
    assert_eq!(answer, "re: who?");
    let large = Bytes::from(vec![1; (1 << 20) - 4]);
    assert_eq!(outsider.ask(&b.address, large).await.unwrap().len(), 1 << 20, "the largest answer");
    assert_eq!(b.transport.faults().total(), 0);
}

#[tokio::test]
async fn an_unanswered_question_reports_the_cause() {
    let b = Process::start(2).await;
    let oversized = unanswered(&b.address, vec![0; (1 << 20) + 1].into()).await;
    assert!(oversized.contains("1048577 bytes") && oversized.contains("maximum 1048576"), "{oversized}");
    b.transport.shutdown().await;
    assert!(unanswered(&b.address, Bytes::new()).await.contains("refused"));
}

//! Delivery, reconnects and limits.

use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_core::{Body, GroupId, NodeId};
use coracle_transport::{Fault, Peer, Sent, Transport};
use coracle_wait::until;

use super::{GROUP, Process, connect, options, pair, silent_peer};
use crate::{Options, PLAIN};

#[tokio::test]
async fn frames_arrive_in_order_both_ways_and_are_counted() {
    let (a, b) = pair().await;
    for round in 1..=1000 {
        assert_eq!((a.send(2, round), b.send(1, round)), (Sent::Queued, Sent::Queued));
    }
    let all: Vec<u64> = (1..=1000).collect();
    until("all frames arrive", || a.rounds() == all && b.rounds() == all).await;
    let (sent, received) = (a.transport.stats(GROUP, NodeId(2)), b.transport.stats(GROUP, NodeId(1)));
    assert!(sent.is_connected && sent.bytes_sent > received.bytes_received, "sent bytes include headers");
    assert_eq!((sent.frames_sent, sent.frames_dropped), (1000, 0));
    until("all frames are counted", || b.transport.stats(GROUP, NodeId(1)).frames_received == 1000).await;
    assert_eq!((a.transport.faults().total(), a.lost()), (0, 0));
    assert_eq!(a.transport.stats(GROUP, NodeId(9)), Default::default());
}

#[tokio::test]
async fn a_peer_that_was_down_for_longer_than_the_idle_timeout_is_reachable_again() {
    let idle_timeout = Duration::from_millis(50);
    let a = Process::start_at(1, 1, PLAIN, Options { idle_timeout, ..options() }).await;
    let (b, c) = (Process::start(2).await, Process::start(3).await);
    a.add_peer(&b);
    a.add_peer(&c);
    a.reaches(&b).await;
    let bind = b.address.to_string();
    b.transport.shutdown().await;
    let down = Instant::now();
    until("connecting still fails after the timeout", || {
        a.send(2, 1);
        down.elapsed() > 4 * idle_timeout && a.lost() > 2
    })
    .await;
    a.reaches(&c).await;
    let b = Process::start_at(2, 2, &bind, options()).await;
    a.reaches(&b).await;
}

#[tokio::test]
async fn groups_of_a_process_share_one_limited_queue() {
    let small = Options { queue_frames_max: 3, ..options() };
    let a = Process::start_at(1, 1, PLAIN, small).await;
    let (listener, peer) = silent_peer().await;
    a.transport.set_peer(Peer { group: GroupId(2), ..peer.clone() });
    a.transport.set_peer(peer);
    let sent = [1, 2, 3, 4].map(|round| a.send(9, round));
    assert_eq!(sent, [Sent::Queued, Sent::Queued, Sent::Queued, Sent::Full]);
    assert_eq!(
        a.send_body(GroupId(2), 9, Body::HeartbeatResponse { round: 1, promise: 0 }),
        Sent::Full,
        "the process has one queue"
    );
    let _first = listener.accept().await.unwrap();
    assert_eq!(a.transport.stats(GROUP, NodeId(9)).frames_dropped, 1);
}

#[tokio::test]
async fn a_new_group_is_introduced_before_its_first_frame() {
    let slow = Options { backoff_max: Duration::from_secs(3600), ..options() };
    let a = Process::start_at(1, 1, PLAIN, slow).await;
    let b = Process::start(2).await;
    a.add_peer(&b);
    a.send(2, 0);
    until("the first frame arrives", || !b.host.received.lock().unwrap().is_empty()).await;
    let later = GroupId(7);
    a.host.groups.lock().unwrap().push(later);
    b.host.groups.lock().unwrap().push(later);
    a.add_peer(&b);
    until("the group is introduced", || a.transport.stats(later, NodeId(2)).is_connected).await;
    a.send_body(later, 2, Body::HeartbeatResponse { round: 1, promise: 0 });
    until("the first frame of the group arrives", || b.host.received.lock().unwrap().len() == 2).await;
}

#[tokio::test]
async fn connections_above_the_limit_are_closed() {
    let one = Options { connections_max: 1, ..options() };
    let b = Process::start_at(2, 2, PLAIN, one).await;
    let (a, c) = (Process::start(1).await, Process::start(3).await);
    a.add_peer(&b);
    c.add_peer(&b);
    a.reaches(&b).await;
    assert_eq!(c.send(2, 1), Sent::Queued);
    until("the connection above the limit is closed", || b.transport.faults().of(Fault::Overload) > 0 && c.lost() > 0)
        .await;
    a.transport.shutdown().await;
    b.host.received.lock().unwrap().clear();
    c.reaches(&b).await;
}

#[tokio::test]
async fn unfinished_handshakes_are_limited() {
    let two = Options { handshakes_max: 2, ..options() };
    let b = Process::start_at(2, 2, PLAIN, two).await;
    let a = Process::start(1).await;
    a.add_peer(&b);
    a.reaches(&b).await;
    let mut silent = Vec::new();
    while b.transport.faults().of(Fault::Overload) == 0 {
        assert!(silent.len() < 100, "the handshakes are not limited");
        silent.push(connect(&b.address).await);
        tokio::task::yield_now().await;
    }
    b.host.received.lock().unwrap().clear();
    a.reaches(&b).await;
    let c = Process::start(3).await;
    c.add_peer(&b);
    until("another process is rejected", || {
        c.send(2, 1);
        c.lost() > 0
    })
    .await;
    silent.clear();
    c.reaches(&b).await;
}

#[tokio::test]
async fn idle_connections_are_closed_and_reopened_for_frames() {
    let short = Options { idle_timeout: Duration::from_millis(50), ..options() };
    let (a, b) = (Process::start_at(1, 1, PLAIN, short).await, Process::start(2).await);
    a.add_peer(&b);
    a.reaches(&b).await;
    until("the idle connection is closed", || !a.transport.stats(GROUP, NodeId(2)).is_connected).await;
    b.host.received.lock().unwrap().clear();
    assert_eq!(a.send(2, 5), Sent::Queued);
    until("a frame arrives over a new connection", || b.rounds().contains(&5)).await;
    assert_eq!((a.lost(), a.transport.faults().total() + b.transport.faults().total()), (0, 0));
}

#[tokio::test]
async fn shutdown_does_not_wait_for_a_peer_that_does_not_read() {
    let a = Process::start(1).await;
    let (_listener, peer) = silent_peer().await;
    a.transport.set_peer(peer);
    assert_eq!(a.send(9, 1), Sent::Queued);
    tokio::time::timeout(Duration::from_secs(3), a.transport.shutdown()).await.unwrap();
}

#[tokio::test]
async fn large_frames_arrive() {
    let (a, b) = pair().await;
    let data = Bytes::from(vec![7; 6 << 20]);
    let body = Body::Propose { nonce: 1, sequence: 1, commands: vec![data] };
    assert_eq!(a.send_body(GROUP, 2, body.clone()), Sent::Queued);
    until("the frame arrives", || !b.host.received.lock().unwrap().is_empty()).await;
    assert_eq!(b.host.received.lock().unwrap()[0].message.body, body);
}

#[tokio::test]
async fn names_and_ipv6_are_supported() {
    for bind in ["/ip6/::1", "/dns4/localhost", "/dns/localhost"].map(|host| PLAIN.replace("/ip4/127.0.0.1", host)) {
        let b = Process::start_at(2, 2, &bind, options()).await;
        let a = Process::start(1).await;
        a.add_peer(&b);
        b.add_peer(&a);
        a.reaches(&b).await;
        b.reaches(&a).await;
        assert_eq!(a.transport.ask(&b.address, Bytes::new()).await.unwrap(), "re: ");
    }
}

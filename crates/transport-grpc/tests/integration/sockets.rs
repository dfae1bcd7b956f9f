//! Streams between several processes, and keepalive pings.

use std::time::Duration;

use coracle_transport::{Sent, Transport};
use coracle_transport_grpc::GrpcOptions;
use coracle_wait::until;

use crate::common::{Process, options, silent_peer};

#[tokio::test]
async fn three_processes_exchange_frames() {
    let all = [Process::start(1).await, Process::start(2).await, Process::start(3).await];
    let others = |this: &Process| all.iter().filter(|other| other.host.node != this.host.node).collect::<Vec<_>>();
    all.iter().for_each(|this| others(this).into_iter().for_each(|other| this.add_peer(other)));
    for round in 1..=100 {
        for this in &all {
            others(this).iter().for_each(|other| assert_eq!(this.send(other.host.node.0, round), Sent::Queued));
        }
    }
    for this in &all {
        until("all frames of both others arrive", || this.rounds().len() == 200).await;
    }
}

#[tokio::test]
async fn a_peer_that_answers_no_ping_is_unreachable() {
    let hasty = GrpcOptions {
        keep_alive_interval: Duration::from_millis(20),
        write_timeout: Duration::from_millis(20),
        handshake_timeout: Duration::from_secs(60),
        ..options()
    };
    let a = Process::start_at(1, 1, "/ip4/127.0.0.1/tcp/0/http", hasty).await;
    let (_listener, peer) = silent_peer().await;
    a.transport.set_peer(peer);
    a.send(9, 1);
    until("the peer is reported as unreachable", || a.lost() > 0).await;
}

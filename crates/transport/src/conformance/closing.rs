//! Transport shutdown.

use std::sync::Arc;

use bytes::Bytes;
use coracle_core::Body;

use super::{
    Factory, Verdict,
    messages::pattern,
    process::{GROUP, Process, assert_increasing, ends, eventually, next_round, pair},
    proxy::Proxy,
};
use crate::{Sent, TransportError};

pub(super) async fn queued_frames_are_written(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    a.reaches(&b).await;
    let rounds: Vec<u64> = (0..500).map(|_| a.send_next(factory, GROUP, a.node, b.node)).collect();
    ends("shutdown", a.transport.shutdown()).await;
    if factory.is_reliable() {
        eventually("frames from before the shutdown arrive", || b.rounds_from(&a).ends_with(&rounds)).await;
    }
    assert_increasing(&b.rounds_from(&a));
    Verdict::Passed
}

pub(super) async fn nothing_works_after_a_shutdown(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    a.reaches(&b).await;
    b.reaches(&a).await;
    ends("shutdown", a.transport.shutdown()).await;
    ends("a second shutdown", a.transport.shutdown()).await;
    a.clear_records();
    assert_eq!(a.send(b.node, 1), Sent::Unreachable, "after the shutdown");
    assert!(!a.is_connected_to(&b), "after the shutdown");
    a.add_peer(&b);
    assert_eq!(a.send(b.node, 1), Sent::Unreachable, "to a peer that was added after the shutdown");
    let asked = a.transport.ask(&b.address, Bytes::new()).await;
    assert!(matches!(asked, Err(TransportError::Closed)), "a question after the shutdown: {asked:?}");
    let again = a.transport.listen(&factory.bind(), Arc::clone(&a.host) as _).await;
    assert!(matches!(again, Err(TransportError::Closed)), "listen after the shutdown: {again:?}");
    eventually("the peer is unreachable for other processes", || b.send(a.node, next_round()) == Sent::Unreachable)
        .await;
    assert!(a.has_received_nothing(), "a frame reached the host after the shutdown");
    Verdict::Passed
}

pub(super) async fn other_processes_notice_a_shutdown(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    a.reaches(&b).await;
    ends("shutdown", b.transport.shutdown()).await;
    eventually("the loss is reported", || {
        if !factory.is_reliable() {
            // Without a connection, only frames show that the process is absent.
            a.send(b.node, next_round());
        }
        a.has_lost(&b) && !a.is_connected_to(&b)
    })
    .await;
    let address = b.address.clone();
    let next = Process::start_at(factory, 3, &address).await;
    assert_eq!(next.address, address, "the address can be used again");
    Verdict::Passed
}

pub(super) async fn the_end_does_not_wait_for_who_does_not_read(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    let Some(proxy) = Proxy::to(&b.address).await else { return Verdict::Skipped };
    a.add_peer_at(&b, vec![proxy.address.clone()]);
    a.reaches(&b).await;
    proxy.set(|settings| settings.is_stalled = true);
    let body = Body::Propose { nonce: 1, sequence: 1, commands: vec![pattern(1 << 20)] };
    for _ in 0..16 {
        a.send_body(b.node, body.clone());
    }
    ends("the shutdown of a process whose peer does not read", a.transport.shutdown()).await;
    Verdict::Passed
}

//! Peers that do not read: the transport drops frames and never blocks.

use std::time::Duration;

use coracle_core::Body;

use super::{
    Factory, Verdict,
    messages::pattern,
    process::{GROUP, Process, eventually, frame, pair},
    proxy::Proxy,
};
use crate::Sent;

/// Maximum bytes that this process may buffer for a peer that does not read, including kernel buffers.
const BYTES_MAX: usize = 512 << 20;

/// Sends frames until the queue is full. Runs on its own thread, so that a blocking transport cannot hang the suite.
pub(super) async fn fill(factory: &dyn Factory, a: &Process, b: &Process) {
    let transport = a.transport.clone();
    let from = a.node;
    let to = b.node;
    let bytes = factory.frame_bytes_max().unwrap_or(1 << 20).min(2 << 20) / 2;
    let filled = tokio::task::spawn_blocking(move || {
        let body = Body::Propose { nonce: 1, sequence: 1, commands: vec![pattern(bytes)] };
        let is_full = |_: &usize| match transport.send(frame(GROUP, from, to, body.clone())) {
            Sent::Queued => false,
            Sent::Full => true,
            Sent::Unreachable => panic!("a peer that does not read counts as unreachable too early"),
        };
        (0..BYTES_MAX / bytes).find(is_full).is_some()
    });
    let filled = tokio::time::timeout(Duration::from_secs(20), filled).await;
    let filled = filled.unwrap_or_else(|_| panic!("send blocks when the other side does not read"));
    let filled = filled.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
    assert!(filled, "{BYTES_MAX} bytes were queued for a process that does not read, and the queue is not full");
}

pub(super) async fn a_host_that_does_not_read_fills_the_queue(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    let Some(proxy) = Proxy::to(&b.address).await else { return Verdict::Skipped };
    a.add_peer_at(&b, vec![proxy.address.clone()]);
    a.reaches(&b).await;
    proxy.set(|settings| settings.is_stalled = true);
    let before = a.transport.stats(GROUP, b.node).frames_dropped;
    fill(factory, &a, &b).await;
    assert!(a.transport.stats(GROUP, b.node).frames_dropped > before, "a frame was dropped without being counted");
    proxy.set(|settings| settings.is_stalled = false);
    a.reaches(&b).await;
    eventually("the queue accepts frames again", || a.send(b.node, 1) == Sent::Queued).await;
    Verdict::Passed
}

pub(super) async fn a_slow_reader_does_not_hold_up_others(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    let c = Process::start(factory, 3).await;
    let Some(proxy) = Proxy::to(&b.address).await else { return Verdict::Skipped };
    a.add_peer_at(&b, vec![proxy.address.clone()]);
    a.add_peer(&c);
    a.reaches(&b).await;
    proxy.set(|settings| settings.is_stalled = true);
    fill(factory, &a, &b).await;
    for _ in 0..20 {
        a.reaches(&c).await;
    }
    let large = Body::Propose { nonce: 1, sequence: 1, commands: vec![pattern(1 << 20)] };
    a.delivers("a large frame for another process arrives", &c, &frame(GROUP, a.node, c.node, large)).await;
    Verdict::Passed
}

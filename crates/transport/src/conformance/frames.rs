//! Frames arrive unchanged and in order, or not at all.

use coracle_core::{Body, Message, NodeId, Term};

use super::{
    Factory, Verdict,
    messages::{every_kind, pattern},
    process::{GROUP, Process, eventually, frame, pair},
};
use crate::{Frame, PeerStats, Sent};

pub(super) async fn frames_arrive_in_order_in_both_directions(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    a.reaches(&b).await;
    b.reaches(&a).await;
    let burst = |from: &Process, to: &Process| -> Vec<u64> {
        (0..1000).map(|_| from.send_next(factory, GROUP, from.node, to.node)).collect()
    };
    let from_a = burst(&a, &b);
    let from_b = burst(&b, &a);
    a.ends_burst(factory, (GROUP, a.node, b.node), &b, &from_a).await;
    b.ends_burst(factory, (GROUP, b.node, a.node), &a, &from_b).await;
    assert!(!a.has_lost(&b) && !b.has_lost(&a), "a reachable peer was reported as unreachable");
    Verdict::Passed
}

pub(super) async fn every_message_arrives_unchanged(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    a.reaches(&b).await;
    let mut frames: Vec<Frame> = every_kind().into_iter().map(|body| frame(GROUP, a.node, b.node, body)).collect();
    let body = Body::Heartbeat { round: 0, leader_commit: Default::default() };
    frames.push(Frame { group: GROUP, message: Message { from: a.node, to: b.node, term: Term::MAX, body } });
    for frame in &frames {
        a.delivers(&format!("this frame arrives unchanged: {frame:?}"), &b, frame).await;
    }
    Verdict::Passed
}

fn large(bytes: usize) -> Body {
    Body::Propose { nonce: 1, sequence: 2, commands: vec![pattern(bytes)] }
}

pub(super) async fn a_large_frame_arrives(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    a.reaches(&b).await;
    let bytes = factory.frame_bytes_max().unwrap_or(16 << 20) / 2;
    let large = frame(GROUP, a.node, b.node, large(bytes));
    a.delivers(&format!("a frame of {bytes} bytes, half of the limit, arrives unchanged"), &b, &large).await;
    Verdict::Passed
}

pub(super) async fn only_the_oversized_frame_is_dropped(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    a.reaches(&b).await;
    let Some(bytes_max) = factory.frame_bytes_max() else { return Verdict::Passed };
    let dropped = a.transport.stats(GROUP, b.node).frames_dropped;
    let sent = a.send_body(b.node, large(bytes_max * 2));
    assert_ne!(sent, Sent::Unreachable, "the peer is reachable, although the frame is too large");
    a.reaches(&b).await;
    eventually("the oversized frame is counted as dropped", || {
        a.transport.stats(GROUP, b.node).frames_dropped > dropped
    })
    .await;
    let oversized = |frame: &Frame| matches!(frame.message.body, Body::Propose { .. });
    assert!(!b.host.state().received.iter().any(oversized), "a frame of twice the limit arrived");
    assert!(!a.has_lost(&b), "one oversized frame cost the connection");
    Verdict::Passed
}

pub(super) async fn frames_are_counted(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    assert_eq!(a.transport.stats(GROUP, NodeId(9)), PeerStats::default(), "an unknown peer has no counters");
    assert!(!a.is_connected_to(&b), "the transport connects only when there is a frame to send");
    a.reaches(&b).await;
    let before = a.transport.stats(GROUP, b.node);
    assert!(before.is_connected, "a frame arrived, and the peer does not count as connected");
    let rounds: Vec<u64> = (0..100).map(|_| a.send_next(factory, GROUP, a.node, b.node)).collect();
    a.ends_burst(factory, (GROUP, a.node, b.node), &b, &rounds).await;
    let counted = |stats: PeerStats| stats.frames_sent + stats.frames_dropped;
    eventually("each frame is counted as sent or dropped", || {
        counted(a.transport.stats(GROUP, b.node)) >= counted(before) + 100
    })
    .await;
    let arrived = || b.rounds_from(&a).len() as u64;
    if factory.is_reliable() {
        let sent = a.transport.stats(GROUP, b.node);
        assert_eq!((sent.frames_sent, sent.frames_dropped), (arrived(), 0), "all frames have arrived");
    }
    eventually("each frame is counted as received", || b.transport.stats(GROUP, a.node).frames_received == arrived())
        .await;
    Verdict::Passed
}

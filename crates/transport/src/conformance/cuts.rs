//! Broken connections and reconnects.

use super::{
    Factory, Verdict,
    messages::every_kind,
    process::{GROUP, Process, assert_increasing, eventually, frame, next_round, pair},
    proxy::{Line, Proxy},
};

pub(super) async fn a_restarted_peer_is_reached_again(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    a.reaches(&b).await;
    let Process { transport, address, .. } = b;
    transport.shutdown().await;
    drop(transport);
    let b = Process::start_at(factory, 2, &address).await;
    a.reaches(&b).await;
    b.add_peer(&a);
    b.reaches(&a).await;
    Verdict::Passed
}

pub(super) async fn a_cut_is_reported_and_mended(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    let Some(line) = Line::between(factory, &a, &b).await else { return Verdict::Skipped };
    a.reaches(&b).await;
    assert!(!a.has_lost(&b), "a reachable peer was reported as unreachable");
    line.cut();
    eventually("the peer is reported as unreachable", || {
        a.send(b.node, next_round());
        a.has_lost(&b) && !a.is_connected_to(&b)
    })
    .await;
    line.mend();
    a.reaches(&b).await;
    assert!(a.is_connected_to(&b), "a frame arrived, and the peer does not count as connected");
    Verdict::Passed
}

pub(super) async fn nothing_is_repeated_or_reordered_over_cuts(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    let Some(line) = Line::between(factory, &a, &b).await else { return Verdict::Skipped };
    for _ in 0..10 {
        a.reaches(&b).await;
        for _ in 0..50 {
            a.send(b.node, next_round());
        }
        line.cut();
        eventually("the cut is noticed", || {
            a.send(b.node, next_round());
            !a.is_connected_to(&b)
        })
        .await;
        line.mend();
    }
    a.reaches(&b).await;
    assert_increasing(&b.rounds_from(&a));
    Verdict::Passed
}

pub(super) async fn frames_split_at_every_byte(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    let Some(proxy) = Proxy::to(&b.address).await else { return Verdict::Skipped };
    proxy.set(|settings| settings.piece_bytes_max = 1);
    a.add_peer_at(&b, vec![proxy.address.clone()]);
    a.reaches(&b).await;
    let sent: Vec<_> = every_kind().into_iter().map(|body| frame(GROUP, a.node, b.node, body)).collect();
    if factory.is_reliable() {
        for frame in &sent {
            a.transport.send(frame.clone());
        }
        eventually("all frames arrive, in order", || b.host.state().received.ends_with(&sent)).await;
    } else {
        for frame in &sent {
            a.delivers("each frame arrives", &b, frame).await;
        }
    }
    assert!(!a.has_lost(&b), "a slow connection was reported as lost");
    Verdict::Passed
}

/// A connection is cut at every byte offset up to this one, which covers the handshake and the first frames.
const BYTES_CUT: usize = 400;

pub(super) async fn connections_cut_at_every_byte(factory: &dyn Factory) -> Verdict {
    // Spread the work over eight process pairs, because each spends most of its time in reconnect backoff.
    let cut = |first: usize| cut_at(factory, (first..=BYTES_CUT).step_by(8));
    let (verdict, ..) = tokio::join!(cut(1), cut(2), cut(3), cut(4), cut(5), cut(6), cut(7), cut(8));
    verdict
}

/// Cuts a connection at each byte offset, and then expects a frame to arrive.
async fn cut_at(factory: &dyn Factory, cuts: impl Iterator<Item = usize>) -> Verdict {
    let (a, b) = pair(factory).await;
    let Some(proxy) = Proxy::to(&b.address).await else { return Verdict::Skipped };
    a.add_peer_at(&b, vec![proxy.address.clone()]);
    for bytes in cuts {
        let connections = proxy.accepted();
        proxy.set(|settings| settings.bytes_max = bytes);
        eventually("a new connection is made and cut", || {
            a.send(b.node, next_round());
            proxy.accepted() > connections
        })
        .await;
    }
    proxy.set(|settings| settings.bytes_max = usize::MAX);
    a.reaches(&b).await;
    assert_increasing(&b.rounds_from(&a));
    Verdict::Passed
}

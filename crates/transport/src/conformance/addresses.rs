//! Peer addresses and listen addresses.

use std::sync::Arc;

use coracle_core::NodeId;

use super::{
    Factory, Verdict,
    process::{GROUP, Process, ends, eventually, next_round, pair},
};
use crate::{Address, Route, Sent, TransportError};

pub(super) async fn further_addresses_are_tried_after_a_failure(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    let stopped = Process::start(factory, 4).await;
    let other = Process::start(factory, 3).await;
    stopped.transport.shutdown().await;
    a.add_peer_at(&b, vec![unsupported(&b.address), stopped.address.clone(), other.address.clone(), b.address.clone()]);
    a.reaches(&b).await;
    assert!(other.has_received_nothing(), "a frame reached another node than it was for");
    Verdict::Passed
}

pub(super) async fn a_peer_with_new_addresses_is_reached(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    a.reaches(&b).await;
    b.transport.shutdown().await;
    let moved = Process::start(factory, 2).await;
    a.add_peer(&moved);
    a.reaches(&moved).await;
    // The connection to the previous address is still open.
    let again = Process::start(factory, 2).await;
    a.add_peer(&again);
    a.reaches(&again).await;
    again.clear_records();
    moved.clear_records();
    a.reaches(&again).await;
    assert!(moved.has_received_nothing(), "a frame was sent to the previous address");
    Verdict::Passed
}

pub(super) async fn a_removed_peer_is_unreachable(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    a.reaches(&b).await;
    a.transport.remove_peer(GROUP, b.node);
    assert_eq!(a.send(b.node, next_round()), Sent::Unreachable, "a peer that was removed");
    assert!(!a.is_connected_to(&b), "a peer that was removed");
    a.transport.remove_peer(GROUP, b.node);
    a.add_peer(&b);
    a.reaches(&b).await;
    Verdict::Passed
}

pub(super) async fn an_unknown_peer_is_unreachable(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    assert_eq!(a.send(NodeId(9), 1), Sent::Unreachable, "an unknown node");
    a.add_peer_at(&b, vec![]);
    eventually("a peer without addresses is unreachable", || a.send(b.node, next_round()) == Sent::Unreachable).await;
    assert!(b.has_received_nothing(), "a frame reached a peer without addresses");
    Verdict::Passed
}

pub(super) async fn an_absent_peer_is_reported(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    b.transport.shutdown().await;
    a.reaches_nobody(&b).await;
    Verdict::Passed
}

impl Process {
    async fn reaches_nobody(&self, other: &Process) {
        eventually("the peer is unreachable, and the frames are counted as dropped", || {
            let sent = self.send(other.node, next_round());
            let dropped = self.transport.stats(GROUP, other.node).frames_dropped;
            // A transport without connections may not call `Host::unreachable`.
            sent == Sent::Unreachable && dropped > 0
        })
        .await;
        assert!(!self.is_connected_to(other), "an absent peer counts as connected");
    }
}

pub(super) async fn listening_on_a_wrong_address_fails(factory: &dyn Factory) -> Verdict {
    let a = Process::start(factory, 1).await;
    let host = || Arc::clone(&a.host);
    let busy = ends("listen", factory.transport().listen(&a.address, host())).await;
    match busy {
        Err(TransportError::Listen { address, .. }) => assert_eq!(address, a.address.to_string(), "the busy address"),
        other => panic!("an address that is in use is listened on: {other:?}"),
    }
    let again = ends("listen", a.transport.listen(&factory.bind(), host())).await;
    assert!(matches!(again, Err(TransportError::Listen { .. })), "a transport listens twice: {again:?}");
    let foreign = ends("listen", factory.transport().listen(&unsupported(&a.address), host())).await;
    assert!(matches!(foreign, Err(TransportError::Unsupported { .. })), "another transport's address: {foreign:?}");
    Verdict::Passed
}

/// Returns an address for a different transport than `own`.
pub(super) fn unsupported(own: &Address) -> Address {
    match own.route() {
        Route::Memory { .. } => "/ip4/127.0.0.1/tcp/1".parse().unwrap_or_else(|error| panic!("{error}")),
        _ => Address::memory(1),
    }
}

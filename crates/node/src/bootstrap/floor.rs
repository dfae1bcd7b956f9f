//! Stops a rolling upgrade from below the format floor at its first node, before it costs the quorum (C26).

use coracle_core::Membership;
use coracle_replica::FoundingRefusal;
use coracle_transport::{Introduction, Peer, Transport};
use tokio::time::timeout;

use crate::{
    bootstrap::moved::START_CHECK_MAX,
    cluster::shared_state::{MembershipState, SharedNodeState},
};

/// Refuses to start on data below the floor beside a running member that this node would have to reject. `latest` is
/// the last membership in the log. The replica must not run yet, so that the earlier version can still open the data.
pub(super) async fn check(
    state: &SharedNodeState,
    transport: &dyn Transport,
    latest: &Membership,
) -> Result<(), FoundingRefusal> {
    let floor = state.bootstrap.formats.floor();
    let format = latest.format;
    if format >= floor || state.membership() == MembershipState::Joining {
        return Ok(());
    }
    let group = state.group();
    let others = || latest.nodes.iter().filter(|node| node.id != state.own().id);
    let known = state.peer_formats();
    state.greeted.send_replace(others().map(|node| node.id).filter(|id| !known.contains_key(id)).collect());
    for node in others() {
        let addresses = state.dial_order(Introduction::parse_addresses(&node.addresses));
        transport.set_peer(Peer { group, id: node.id, incarnation: node.incarnation, addresses });
        transport.greet(group, node.id);
    }
    // A member that is too slow counts as stopped. It is rejected later, if necessary.
    let mut greeted = state.greeted.subscribe();
    let _ = timeout(START_CHECK_MAX, async { greeted.wait_for(|greeted| greeted.is_empty()).await.map(drop) }).await;
    let Some((member, _)) = state.peer_formats().into_iter().find(|(_, formats)| formats.target() < floor) else {
        return Ok(());
    };
    others().for_each(|node| transport.remove_peer(group, node.id));
    Err(FoundingRefusal::OldMember { member, format })
}

//! Chooses the transport for each peer, and moves on to the next one when that fails.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use coracle_core::{GroupId, NodeId};
use coracle_transport::{
    Address, Frame, GroupHello, Hello, Host, LogLimit, Refusal, RefusalScope, RemoteProcess, links::LOG_INTERVAL,
};
use parking_lot::RwLock;

/// A transport that supports some of a peer's addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) part: usize,
    /// Whether all of those addresses are plain text.
    pub(super) is_plain_text: bool,
    pub(super) has_tls: bool,
}

struct Route {
    candidates: Vec<Candidate>,
    active: Candidate,
    /// Whether a connection has failed since the last handshake. A single lost connection is no reason to move on.
    has_failed: bool,
}

pub(super) struct Routes {
    routes: RwLock<HashMap<(GroupId, NodeId), Route>>,
    log: LogLimit,
}

impl Routes {
    pub(super) fn new() -> Routes {
        Routes { routes: RwLock::default(), log: LogLimit::new(1, LOG_INTERVAL) }
    }

    /// Sets a peer's transports, in the order to try. Without any, the peer is removed.
    pub(super) fn set(&self, peer: (GroupId, NodeId), candidates: Vec<Candidate>) {
        let mut routes = self.routes.write();
        match candidates.first() {
            None => drop(routes.remove(&peer)),
            Some(_) if routes.get(&peer).is_some_and(|route| route.candidates == candidates) => {}
            Some(&active) => drop(routes.insert(peer, Route { candidates, active, has_failed: false })),
        }
    }

    pub(super) fn active(&self, peer: (GroupId, NodeId)) -> Option<usize> {
        self.routes.read().get(&peer).map(|route| route.active.part)
    }

    fn failed(&self, peer: (GroupId, NodeId), part: usize) {
        let mut routes = self.routes.write();
        let Some(route) = routes.get_mut(&peer).filter(|route| route.active.part == part) else { return };
        if route.has_failed {
            let mut next = route.candidates.iter().cycle().skip_while(|candidate| candidate.part != part);
            let next = next.nth(1).copied().unwrap_or(route.active);
            self.switch(peer, route, next);
        }
        route.has_failed = true;
    }

    /// Records a handshake in either direction, which shows that the peer runs this transport.
    fn heard(&self, peer: (GroupId, NodeId), part: usize) {
        let mut routes = self.routes.write();
        let Some(route) = routes.get_mut(&peer) else { return };
        let Some(&candidate) = route.candidates.iter().find(|candidate| candidate.part == part) else { return };
        if route.has_failed || candidate.has_tls && route.active.is_plain_text {
            self.switch(peer, route, candidate);
            route.has_failed = false;
        }
    }

    fn switch(&self, (group, peer): (GroupId, NodeId), route: &mut Route, next: Candidate) {
        if route.active.has_tls
            && next.is_plain_text
            && let Some(suppressed) = self.log.permit()
        {
            tracing::warn!(%group, %peer, suppressed, "cannot reach a peer over TLS; falling back to plain text");
        }
        route.active = next;
    }
}

/// The host of one transport, which reports handshakes and failures to the routes.
pub(super) struct Watching {
    pub(super) host: Arc<dyn Host>,
    pub(super) routes: Arc<Routes>,
    /// The transport that dials the addresses in this one's network.
    pub(super) part: usize,
}

impl Host for Watching {
    fn unreachable(&self, group: GroupId, peer: NodeId) {
        self.routes.failed((group, peer), self.part);
        self.host.unreachable(group, peer);
    }

    fn hello(&self) -> Hello {
        self.host.hello()
    }

    fn hello_for(&self, groups: &[GroupId]) -> Hello {
        self.host.hello_for(groups)
    }

    fn advertised(&self) -> Vec<Address> {
        self.host.advertised()
    }

    fn replica(&self, group: GroupId) -> Option<(NodeId, u64)> {
        self.host.replica(group)
    }

    fn admit(&self, theirs: &GroupHello, process: &RemoteProcess) -> Result<(), Refusal> {
        self.host.admit(theirs, process)?;
        self.routes.heard((theirs.group, theirs.node), self.part);
        Ok(())
    }

    fn addresses(&self, group: GroupId, node: NodeId) -> Vec<Address> {
        self.host.addresses(group, node)
    }

    fn receive(&self, frames: Vec<Frame>) {
        self.host.receive(frames);
    }

    fn receive_one(&self, frame: Frame) {
        self.host.receive_one(frame);
    }

    fn refused(&self, group: GroupId, peer: NodeId, refusal: &Refusal, scope: RefusalScope) {
        self.host.refused(group, peer, refusal, scope);
    }

    fn answer(&self, question: Bytes) -> Bytes {
        self.host.answer(question)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: (GroupId, NodeId) = (GroupId(1), NodeId(2));

    #[test]
    fn peer_moves_on_after_a_failed_reconnect_and_follows_its_next_handshake() {
        let routes = Routes::new();
        routes.set(PEER, [2, 0].map(|part| Candidate { part, is_plain_text: true, has_tls: false }).into());
        let after = |event: fn(&Routes, (GroupId, NodeId), usize), part| {
            event(&routes, PEER, part);
            routes.active(PEER).unwrap()
        };
        assert_eq!(after(Routes::heard, 0), 2, "a working transport stays");
        assert_eq!([after(Routes::failed, 2), after(Routes::heard, 2), after(Routes::failed, 2)], [2; 3]);
        assert_eq!([after(Routes::failed, 2), after(Routes::failed, 2), after(Routes::failed, 0)], [0, 0, 2]);
        assert_eq!([after(Routes::heard, 1), after(Routes::heard, 0)], [2, 0]);
        let secure = Candidate { part: 1, is_plain_text: false, has_tls: true };
        routes.set(PEER, vec![secure, Candidate { part: 0, is_plain_text: true, has_tls: false }]);
        assert_eq!([after(Routes::failed, 1), after(Routes::heard, 0), after(Routes::heard, 1)], [1, 0, 1]);
        routes.set(PEER, Vec::new());
        assert_eq!(routes.active(PEER), None);
    }
}

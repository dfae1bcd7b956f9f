//! Admission and refusal of processes.

use coracle_core::{ClusterId, Incarnation, NodeId};

use super::{
    Factory, Verdict,
    process::{GROUP, Process, eventually, hosting, next_round, pair},
};
use crate::{GroupHello, PROTOCOL_VERSION, Peer, Refusal};

/// Returns every refusal that a host can give.
fn refusals(node: NodeId) -> Vec<Refusal> {
    let ours = "b".to_owned();
    let theirs = "a".to_owned();
    vec![
        Refusal::ClusterName { ours, theirs },
        Refusal::Cluster { ours: ClusterId(u64::MAX), theirs: ClusterId(1) },
        Refusal::Stranger { node },
        Refusal::Incarnation { node },
        Refusal::NotHosted { group: GROUP, node },
        Refusal::NoGroup,
    ]
}

/// Waits until `b` has refused `a`, and `a` has reported `b` as unreachable.
async fn is_refused(a: &Process, b: &Process, expected: &Refusal) {
    let what = format!("the refused host gets the reason: {expected}");
    eventually(&what, || {
        a.send(b.node, next_round());
        a.has_lost(b) && a.host.state().refusals.contains(&(GROUP, b.node, expected.clone()))
    })
    .await;
    let received: Vec<Refusal> = a.host.state().refusals.iter().map(|(_, _, refusal)| refusal.clone()).collect();
    assert!(received.iter().all(|refusal| refusal == expected), "the host got {received:?} instead of {expected:?}");
    assert!(b.has_received_nothing(), "a frame of a process that was refused reached the host ({expected:?})");
    assert!(!a.is_connected_to(b), "there is a connection to the refusing process ({expected:?})");
}

pub(super) async fn a_refused_process_gets_the_reason(factory: &dyn Factory) -> Verdict {
    for refusal in refusals(NodeId(1)) {
        let (a, b) = pair(factory).await;
        b.host.state().refuses.insert((GROUP, a.node), refusal.clone());
        is_refused(&a, &b, &refusal).await;
    }
    let (a, b) = pair(factory).await;
    a.host.state().hello.version = PROTOCOL_VERSION + 8;
    is_refused(&a, &b, &Refusal::Version { ours: PROTOCOL_VERSION, theirs: PROTOCOL_VERSION + 8 }).await;
    let (a, b) = pair(factory).await;
    a.host.state().hello.groups.clear();
    is_refused(&a, &b, &Refusal::NoGroup).await;
    Verdict::Passed
}

pub(super) async fn a_refused_process_can_be_admitted_later(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    let refusal = Refusal::Stranger { node: a.node };
    b.host.state().refuses.insert((GROUP, a.node), refusal.clone());
    is_refused(&a, &b, &refusal).await;
    b.host.state().refuses.clear();
    a.reaches(&b).await;
    Verdict::Passed
}

/// Waits until `a` has reported `b` as unreachable and dropped a few more frames.
async fn is_unreachable(a: &Process, b: &Process) {
    let mut frames = 0;
    eventually("the peer is reported as unreachable, and frames for it are dropped", || {
        a.send(b.node, next_round());
        frames += 1;
        frames > 10 && a.has_lost(b) && a.transport.stats(GROUP, b.node).frames_dropped > 5
    })
    .await;
}

pub(super) async fn refused_peers_receive_no_frames(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    a.host.state().refuses.insert((GROUP, b.node), Refusal::Stranger { node: b.node });
    is_unreachable(&a, &b).await;
    assert!(b.has_received_nothing(), "a frame was sent to a refused peer");
    Verdict::Passed
}

pub(super) async fn another_incarnation_receives_no_frames(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    let addresses = vec![b.address.clone()];
    a.transport.set_peer(Peer { group: GROUP, id: b.node, incarnation: Incarnation(99), addresses });
    is_unreachable(&a, &b).await;
    assert!(b.has_received_nothing(), "a frame for another incarnation of the node arrived");
    a.add_peer(&b);
    a.reaches(&b).await;
    Verdict::Passed
}

pub(super) async fn another_node_at_the_address_receives_no_frames(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    let c = Process::start(factory, 3).await;
    a.add_peer_at(&b, vec![c.address.clone()]);
    is_unreachable(&a, &b).await;
    assert!(c.has_received_nothing() && b.has_received_nothing(), "a frame for another node arrived");
    Verdict::Passed
}

pub(super) async fn each_group_is_admitted_separately(factory: &dyn Factory) -> Verdict {
    let groups = |node: u64| -> Vec<GroupHello> {
        (1..=2).map(|group| hosting(coracle_core::GroupId(group), NodeId(node))).collect()
    };
    let a = Process::hosting(factory, 1, &factory.bind(), groups(1)).await;
    let b = Process::hosting(factory, 2, &factory.bind(), groups(2)).await;
    a.add_peer(&b);
    b.host.state().refuses.insert((GROUP, a.node), Refusal::Stranger { node: a.node });
    let other = coracle_core::GroupId(2);
    for _ in 0..5 {
        a.send(b.node, next_round());
        a.reaches_in(other, a.node, &b, b.node).await;
    }
    assert!(b.rounds_from(&a).is_empty(), "a frame of a group that is not admitted arrived");
    b.host.state().refuses.clear();
    a.reaches(&b).await;
    Verdict::Passed
}

//! Several groups and nodes in one process.

use coracle_core::{Body, GroupId, NodeId};

use super::{
    Factory, Verdict,
    process::{GROUP, Process, eventually, frame, hosting, next_round, pair},
    proxy::Proxy,
};
use crate::GroupHello;

/// Returns hellos for a process's groups, each with its own node.
fn groups(process: u64, count: u64) -> Vec<GroupHello> {
    (1..=count).map(|group| hosting(GroupId(group), NodeId(process * 1000 + group))).collect()
}

pub(super) async fn many_groups_and_nodes_share_a_connection(factory: &dyn Factory) -> Verdict {
    const COUNT: u64 = 50;
    let a = Process::hosting(factory, 1, &factory.bind(), groups(1, COUNT)).await;
    let b = Process::hosting(factory, 2, &factory.bind(), groups(2, COUNT)).await;
    let proxy = Proxy::to(&b.address).await;
    let address = proxy.as_ref().map_or(&b.address, |proxy| &proxy.address);
    a.add_peer_at(&b, vec![address.clone()]);
    let ends = |group: u64| (GroupId(group), NodeId(1000 + group), NodeId(2000 + group));
    for group in 1..=COUNT {
        let (group, from, to) = ends(group);
        a.reaches_in(group, from, &b, to).await;
    }
    let mut sent = vec![Vec::new(); COUNT as usize];
    for _ in 0..20 {
        for (group, rounds) in (1..=COUNT).zip(&mut sent) {
            let (group, from, to) = ends(group);
            rounds.push(a.send_next(factory, group, from, to));
        }
    }
    for (group, rounds) in (1..=COUNT).zip(&sent) {
        a.ends_burst(factory, ends(group), &b, rounds).await;
    }
    let connections = proxy.map_or(1, |proxy| proxy.accepted());
    assert_eq!(connections, 1, "{COUNT} groups share one connection");
    Verdict::Passed
}

pub(super) async fn a_new_group_uses_the_open_connection(factory: &dyn Factory) -> Verdict {
    let (a, b) = pair(factory).await;
    a.reaches(&b).await;
    let later = GroupId(7);
    for process in [&a, &b] {
        process.host.state().hello.groups.push(hosting(later, process.node));
    }
    a.add_peer(&b);
    a.reaches_in(later, a.node, &b, b.node).await;
    a.reaches(&b).await;
    assert!(!a.has_lost(&b), "another group lost its connection when a group was opened");
    Verdict::Passed
}

pub(super) async fn a_closed_group_does_not_affect_others(factory: &dyn Factory) -> Verdict {
    let bind = factory.bind();
    let a = Process::hosting(factory, 1, &bind, groups(1, 2)).await;
    let b = Process::hosting(factory, 2, &factory.bind(), groups(2, 2)).await;
    a.add_peer(&b);
    let first = (GroupId(1), NodeId(1001), NodeId(2001));
    let second = (GroupId(2), NodeId(1002), NodeId(2002));
    for (group, from, to) in [first, second] {
        a.reaches_in(group, from, &b, to).await;
    }
    b.host.state().hello.groups.retain(|hosted| hosted.group != second.0);
    b.clear_records();
    a.clear_records();
    for _ in 0..20 {
        let body = Body::HeartbeatResponse { round: next_round(), promise: 0 };
        a.transport.send(frame(second.0, second.1, second.2, body));
        a.reaches_in(first.0, first.1, &b, first.2).await;
    }
    assert!(b.rounds_in(second.0, second.1).is_empty(), "a frame for a closed group reached the host");
    let lost = a.host.state().lost.contains(&(first.0, first.2));
    assert!(!lost, "another group lost its connection when a group was closed");
    b.host.state().hello.groups.push(hosting(second.0, second.2));
    a.reaches_in(second.0, second.1, &b, second.2).await;
    Verdict::Passed
}

pub(super) async fn an_absent_group_does_not_affect_others(factory: &dyn Factory) -> Verdict {
    let absent = GroupId(5);
    let a = Process::hosting(factory, 1, &factory.bind(), vec![hosting(GROUP, NodeId(1)), hosting(absent, NodeId(1))])
        .await;
    let b = Process::start(factory, 2).await;
    a.add_peer(&b);
    let id = b.node;
    let incarnation = hosting(absent, b.node).incarnation;
    a.transport.set_peer(crate::Peer { group: absent, id, incarnation, addresses: vec![b.address.clone()] });
    a.reaches(&b).await;
    eventually("the absent group is reported", || {
        let body = Body::HeartbeatResponse { round: next_round(), promise: 0 };
        a.transport.send(frame(absent, a.node, b.node, body));
        a.host.state().lost.contains(&(absent, b.node))
    })
    .await;
    a.reaches(&b).await;
    assert!(b.rounds_in(absent, a.node).is_empty(), "a frame for an absent group reached the host");
    assert!(!a.has_lost(&b), "another group lost its connection because of an absent group");
    assert!(!a.transport.stats(absent, b.node).is_connected, "an absent group counts as connected");
    Verdict::Passed
}

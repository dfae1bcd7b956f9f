//! Timeouts and warnings of a bootstrap, subscribers, statistics, and waits for other nodes.

use std::{slice, sync::Arc, time::Duration};

use crate::{
    common::{Count, DEADLINE, DiskStore, cluster, cluster_with, options, start, stores, warnings::Warnings},
    join::{join, leader, leave, spawn_start, standby},
};
use coracle_core::{NodeId, Role};
use coracle_node::{
    AppliedError, BootstrapControl, BootstrapMode, Consistency, Detail, Group, JoinRole, LeaveOutError, NodeOptions,
    Observation, Observer, StartError, StartOptions, StopReason,
};
use coracle_storage::InMemory;
use coracle_transport::Address;
use coracle_transport_memory::MemoryNetwork;
use coracle_wait::until;
use tokio::time::timeout;

/// Starts a node with further options on the runtime of the test.
async fn start_with(
    network: &MemoryNetwork,
    store: &Arc<DiskStore>,
    options: NodeOptions,
    further: StartOptions,
) -> Result<Group, StartError> {
    let machine = Box::new(InMemory::new(Count::default()));
    let transport = Arc::new(network.transport());
    let starting = Group::start(options, further, store.clone(), transport, machine);
    timeout(DEADLINE, starting).await.expect("the start ends in time")
}

#[tokio::test(start_paused = true)]
async fn a_bootstrap_times_out_and_names_the_nodes_without_an_answer() {
    let elsewhere = || vec![Address::memory(8), Address::memory(9)];
    let cases = [
        (BootstrapMode::Peers(elsewhere()), &["/memory/8", "/memory/9"][..]),
        (BootstrapMode::Join(elsewhere()), &["/memory/8", "/memory/9"][..]),
        (BootstrapMode::Standby, &[][..]),
    ];
    for (founding, expected) in cases {
        let (network, store) = (MemoryNetwork::new(), stores(1).remove(0));
        let mut further = StartOptions::default();
        further.bootstrap_timeout = Some(Duration::from_millis(50));
        let mut observer = further.observers.observe(Detail::Changes, 9);
        let options = NodeOptions { founding, ..options(1, 1) };
        let error = start_with(&network, &store, options, further).await.unwrap_err();
        let text = error.to_string();
        let StartError::BootstrapTimeout { missing, .. } = error else { panic!("unexpected {text}") };
        assert_eq!(missing, expected);
        assert!(expected.iter().all(|address| text.contains(address)), "{text}");
        assert_eq!(observer.next().await, None, "the node has not started");
        // The store is free, and without a cluster.
        start(&network, &store, crate::common::options(1, 1)).await.unwrap().propose("x").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_continues_a_bootstrap_without_an_absent_node() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let controls = [BootstrapControl::default(), BootstrapControl::default()];
    let absent = Address::memory(3);
    assert_eq!(controls[0].leave_out(slice::from_ref(&absent)), Err(LeaveOutError::NotWaiting));
    let start = |node: usize| {
        let mut further = StartOptions::default();
        further.control = controls[node].clone();
        start_with(&network, &stores[node], options(node as u64 + 1, 3), further)
    };
    let command = async {
        for control in &controls {
            let is_missing = || control.missing().iter().any(|(address, _)| *address == absent.to_string());
            until("the node waits for the absent one", is_missing).await;
            control.leave_out(slice::from_ref(&absent)).unwrap();
        }
    };
    let (first, second, ()) = tokio::join!(start(0), start(1), command);
    let (first, second) = (first.unwrap(), second.unwrap());
    assert_eq!((first.status().members.len(), second.status().members.len()), (2, 2));
    assert!(controls[0].missing().is_empty());
}

#[tokio::test]
async fn a_waiting_bootstrap_warns_of_the_peer_without_an_answer() {
    let warnings = Warnings::default();
    let _subscribed = warnings.subscribe();
    let (network, store) = (MemoryNetwork::new(), stores(1).remove(0));
    let warned = until("there is a warning", || warnings.0.lock().unwrap().contains("/memory/2"));
    tokio::select! {
        started = start(&network, &store, options(1, 2)) => panic!("{started:?}"),
        () = warned => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_query_after_a_read_barrier_sees_all_acknowledged_commands() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(3)).await;
    for round in 0..30 {
        let reply = nodes[round % 3].propose("x").await.unwrap();
        let reader = &nodes[(round + 1) % 3];
        assert!(reader.read_barrier().await.unwrap() >= reply.index);
        assert_eq!(reader.query("", Consistency::Stale).await.unwrap().data, reply.data);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proposal_waits_until_the_chosen_member_has_applied_it() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let nodes = cluster(&network, &stores).await;
    for member in nodes.iter().cycle().take(9) {
        let reply = nodes[0].propose_applied_on(member.id(), "x", DEADLINE).await.unwrap();
        assert_eq!(member.query("", Consistency::Stale).await.unwrap().data, reply.data);
    }
    let leading = leader(&nodes).await;
    let followers: Vec<(u64, &Group)> = (1..).zip(&nodes).filter(|(_, node)| node.id() != leading.id()).collect();
    let [(at, cut_off), (_, other)] = followers[..] else { panic!("expected two followers") };
    network.isolate(at);
    let error = leading.propose_applied_on(cut_off.id(), "x", Duration::from_millis(50)).await.unwrap_err();
    let AppliedError::TimedOut { member, index, .. } = error else { panic!("unexpected {error}") };
    assert_eq!(member, cut_off.id());
    leading.wait_until_applied(other.id(), index, DEADLINE).await.expect("the command took effect");
    let unknown = leading.wait_until_applied(NodeId(1), index, Duration::from_millis(1)).await.unwrap_err();
    assert!(unknown.to_string().contains("not a member"), "{unknown}");
}

/// Observations in any order, since several threads publish them.
struct Seen {
    observer: Observer,
    seen: Vec<Observation>,
}

impl Seen {
    fn new(observer: Observer) -> Seen {
        Seen { observer, seen: Vec::new() }
    }

    /// Waits for an observation, unless it was seen already.
    async fn wait(&mut self, what: &str, is_it: impl Fn(&Observation) -> bool) {
        while !self.seen.iter().any(&is_it) {
            let next = timeout(DEADLINE, self.observer.next()).await;
            let next = next.unwrap_or_else(|_| panic!("deadline missed: no observation of {what}: {:?}", self.seen));
            self.seen.push(next.unwrap_or_else(|| panic!("the stream ended before {what}: {:?}", self.seen)));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_observer_receives_the_start_the_connections_and_the_end() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let further = StartOptions::default();
    let mut seen = Seen::new(further.observers.observe(Detail::Changes, 1000));
    let (first, second) = tokio::join!(
        start_with(&network, &stores[0], options(1, 2), further),
        start(&network, &stores[1], options(2, 2))
    );
    let (first, second) = (first.unwrap(), second.unwrap());
    let peer = second.id();
    seen.wait("the recovery", |it| matches!(it, Observation::Loaded { .. })).await;
    seen.wait("the start", |it| *it == Observation::Started).await;
    seen.wait("the peer", |it| *it == Observation::PeerConnecting { peer }).await;
    seen.wait("the connection", |it| *it == Observation::PeerConnected { peer }).await;
    seen.wait("the leader", |it| matches!(it, Observation::LeaderChanged { leader: Some(_), .. })).await;
    network.isolate(1);
    seen.wait("the loss", |it| *it == Observation::PeerDisconnected { peer }).await;
    seen.wait("the timeout", |it| matches!(it, Observation::HeartbeatTimeout { .. })).await;
    seen.wait("the candidate", |it| {
        matches!(it, Observation::RoleChanged { role: Role::PreCandidate | Role::Candidate, .. })
    })
    .await;
    network.heal();
    seen.wait("the next connection", |it| *it == Observation::PeerReconnected { peer }).await;
    assert_eq!(first.shutdown().await, StopReason::Shutdown);
    seen.wait("the end", |it| *it == Observation::Stopped(StopReason::Shutdown)).await;
    assert_eq!(seen.observer.next().await, None);
    assert_eq!(first.observe(Detail::Changes).next().await, None, "the node has stopped");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_observer_receives_members_snapshots_and_traffic() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    // The log is empty after a snapshot, so the next member needs that.
    let nodes = cluster_with(&network, &stores[..1], |options| options.replica.log_entries_kept = 0).await;
    let mut seen = Seen::new(nodes[0].observe(Detail::Traffic));
    let index = nodes[0].propose("x").await.unwrap().index;
    seen.wait("the command", |it| matches!(it, Observation::Applied { index: applied } if *applied >= index)).await;
    let index = nodes[0].snapshot().await.unwrap();
    seen.wait("the snapshot", |it| *it == Observation::SnapshotTaken { index }).await;
    let joining = spawn_start(&network, &stores[1], standby(2));
    let peer = join(&nodes, 2, JoinRole::Learner).await.unwrap();
    let second = joining.await.unwrap().unwrap();
    seen.wait("the new member", |it| matches!(it, Observation::MemberJoined(node) if node.id == peer)).await;
    seen.wait("the sent snapshot", |it| *it == Observation::SnapshotSent { peer }).await;
    let mut seen_by_second = Seen::new(second.observe(Detail::Traffic));
    nodes[0].propose("x").await.unwrap();
    let is_entries = |it: &Observation| match it {
        Observation::MessageSent(message) | Observation::MessageReceived(message) => {
            message.kind == "AppendEntries" && message.entries > 0
        }
        _ => false,
    };
    seen.wait("sent entries", is_entries).await;
    seen_by_second.wait("received entries", is_entries).await;
    leave(&nodes, peer).await;
    seen.wait("the former member", |it| matches!(it, Observation::MemberLeft(node) if node.id == peer)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_has_the_latency_of_responses_and_the_error_of_lost_messages() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let nodes = cluster(&network, &stores).await;
    let mut seen = Seen::new(leader(&nodes).await.observe(Detail::Traffic));
    for kind in ["HeartbeatResponse", "AppendEntriesResponse"] {
        nodes[0].propose("x").await.unwrap();
        seen.wait("a response with its latency", |it| {
            matches!(it, Observation::MessageReceived(message) if message.kind == kind && message.latency.is_some())
        })
        .await;
    }
    network.isolate(1);
    seen.wait("a lost message", |it| matches!(it, Observation::MessageSent(message) if message.error.is_some())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_reported_once_when_it_joins_and_once_when_it_leaves() {
    let (network, stores) = (MemoryNetwork::new(), stores(2));
    let nodes = cluster(&network, &stores[..1]).await;
    let mut seen = Seen::new(nodes[0].observe(Detail::Changes));
    let joining = spawn_start(&network, &stores[1], standby(2));
    let peer = join(&nodes, 2, JoinRole::Learner).await.unwrap();
    let _second = joining.await.unwrap().unwrap();
    leave(&nodes, peer).await;
    seen.wait("the former member", |it| matches!(it, Observation::MemberLeft(node) if node.id == peer)).await;
    nodes[0].shutdown().await;
    seen.wait("the end", |it| matches!(it, Observation::Stopped(_))).await;
    let joined = seen.seen.iter().filter(|it| matches!(it, Observation::MemberJoined(_))).count();
    let left = seen.seen.iter().filter(|it| matches!(it, Observation::MemberLeft(_))).count();
    assert_eq!((joined, left), (1, 1), "{:?}", seen.seen);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_has_the_progress_and_the_round_trip_time_of_its_peers() {
    let nodes = cluster(&MemoryNetwork::new(), &stores(3)).await;
    nodes[0].propose("x").await.unwrap();
    until("a leader has complete statistics", || {
        let leading = nodes.iter().find(|node| node.status().role == "leader");
        leading.is_some_and(|node| {
            let peers = node.peers();
            let is_complete = |peer: &coracle_node::PeerStatistics| {
                peer.connected_since.is_some()
                    && peer.messages_sent > 0
                    && peer.messages_received > 0
                    && peer.sent_by_type.get("AppendEntries").is_some_and(|count| *count > 0)
                    && peer.received_by_type.contains_key("HeartbeatResponse")
                    && peer.round_trip.is_some()
                    && peer.lag == Some(0)
                    && peer.match_index == Some(node.status().last_index)
            };
            peers.len() == 2 && peers.iter().all(is_complete)
        })
    })
    .await;
    until("a follower has no progress of its peers", || {
        let follower = nodes.iter().find(|node| node.status().role == "follower");
        follower.is_some_and(|node| node.peers().iter().all(|peer| peer.match_index.is_none() && peer.lag.is_none()))
    })
    .await;
}

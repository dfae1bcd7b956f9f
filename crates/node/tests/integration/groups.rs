//! Several groups in one process.

use std::{
    collections::BTreeSet,
    iter,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use crate::common::{Count, DEADLINE, DiskStore, Mode, stores, warnings::Warnings};
use coracle_core::{GroupId, Index};
use coracle_node::{
    BootstrapMode, Configuration, Consistency, Group, GroupOptions, Groups, ProcessOptions, StartError, StartOptions,
    StopReason,
};
use coracle_storage::{InMemory, Store};
use coracle_storage_memory::MemoryStore;
use coracle_transport::Address;
use coracle_transport_memory::MemoryNetwork;
use coracle_wait::until;
use tokio::task::JoinSet;

async fn open(network: &MemoryNetwork, store: &Arc<DiskStore>, at: u64) -> Groups {
    let options = ProcessOptions::new("test", vec![Address::memory(at)]);
    Groups::open(options, store.clone(), Arc::new(network.transport())).await.unwrap()
}

async fn open_all(network: &MemoryNetwork, stores: &[Arc<DiskStore>]) -> Vec<Groups> {
    let mut processes = Vec::new();
    for (store, at) in stores.iter().zip(1..) {
        processes.push(open(network, store, at).await);
    }
    processes
}

/// Returns the options of a group on `of` processes at `/memory/1` and so on.
fn options(group: u64, of: u64) -> GroupOptions {
    let mut options = GroupOptions::new(GroupId(group));
    options.founding = BootstrapMode::Peers((1..=of).map(Address::memory).collect());
    options.replica.raft.heartbeat_interval = Duration::from_millis(50);
    options.replica.raft.election_timeout_min = Duration::from_millis(300);
    options.replica.raft.election_timeout_max = Duration::from_millis(600);
    options.replica.raft.disk_write_max = DEADLINE;
    options
}

async fn start(groups: &Groups, options: GroupOptions) -> Result<Group, StartError> {
    let starting = groups.start(options, StartOptions::default(), Box::new(InMemory::new(Count::default())));
    tokio::time::timeout(DEADLINE, starting).await.expect("the start ends in time")
}

/// Starts groups on all processes at once. Returns the nodes of each group, in the order of the processes.
async fn start_all(processes: &[Groups], numbers: impl IntoIterator<Item = u64>) -> Vec<Vec<Group>> {
    let mut starting = JoinSet::new();
    for number in numbers {
        for (at, process) in processes.iter().cloned().enumerate() {
            let of = processes.len() as u64;
            starting.spawn(async move { (number, at, start(&process, options(number, of)).await.unwrap()) });
        }
    }
    let mut started = starting.join_all().await;
    started.sort_by_key(|(number, at, _)| (*number, *at));
    started.chunk_by(|a, b| a.0 == b.0).map(|nodes| nodes.iter().map(|(_, _, node)| node.clone()).collect()).collect()
}

/// Proposes a command until one is applied: there may be no leader yet, or a new one.
async fn propose(node: &Group) -> String {
    let deadline = tokio::time::Instant::now() + DEADLINE;
    loop {
        match node.propose("x").await {
            Ok(reply) => return String::from_utf8(reply.data.to_vec()).unwrap(),
            Err(error) => assert!(tokio::time::Instant::now() < deadline, "deadline missed: {error}"),
        }
    }
}

/// Waits for a leader, and lengthens the timeouts so that neither a busy machine nor a hung disk deposes it.
async fn keep_leader(nodes: &[Group]) {
    let usual = options(1, 1).replica.raft;
    let set = |min, max| nodes.iter().for_each(|node| node.set_timeouts(usual.heartbeat_interval, min..=max).unwrap());
    loop {
        propose(&nodes[0]).await;
        set(2 * DEADLINE, 3 * DEADLINE);
        let mut are_led = true;
        for node in nodes {
            are_led = are_led && node.query("", Consistency::Linearizable).await.is_ok();
        }
        if are_led {
            return;
        }
        set(usual.election_timeout_min, usual.election_timeout_max);
    }
}

async fn count(node: &Group) -> String {
    let reply = node.query("", Consistency::Linearizable).await.unwrap();
    String::from_utf8(reply.data.to_vec()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn c02_each_of_many_groups_bootstraps_its_own_cluster_and_elects_its_own_leader() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let processes = open_all(&network, &stores).await;
    let groups = start_all(&processes, 1..=20).await;
    for nodes in &groups {
        assert_eq!(propose(&nodes[0]).await, "1");
        assert!(nodes.iter().zip(&processes).all(|(node, process)| node.id() == process.id()));
        let clusters: BTreeSet<_> = nodes.iter().map(|node| node.status().cluster).collect();
        assert_eq!(clusters.len(), 1, "the nodes of a group agree on its cluster");
    }
    let clusters: BTreeSet<_> = groups.iter().map(|nodes| nodes[0].status().cluster.unwrap()).collect();
    assert_eq!(clusters.len(), 20, "each group has its own cluster");
    let identity = stores[0].identity().unwrap().unwrap();
    let stored: BTreeSet<_> = (1..=20).map(|group| identity.clusters[&GroupId(group)]).collect();
    assert_eq!(stored, clusters);
    let leaders: BTreeSet<_> = groups.iter().map(|nodes| nodes[0].status().leader).collect();
    assert!(leaders.len() > 1, "one process is the leader of all groups");
}

#[tokio::test(start_paused = true)]
async fn many_groups_that_wait_for_a_peer_share_a_few_warnings() {
    let warnings = Warnings::default();
    let _subscribed = warnings.subscribe();
    let options_of_process = ProcessOptions::new("test", vec![Address::memory(1)]);
    let (store, transport) = (Arc::new(MemoryStore::new()), Arc::new(MemoryNetwork::new().transport()));
    let process = Groups::open(options_of_process, store, transport).await.unwrap();
    let waiting = |(number, process): (u64, Groups)| async move { start(&process, options(number, 2)).await.is_ok() };
    let _waiting: JoinSet<bool> = (1..=200).zip(iter::repeat(process)).map(waiting).collect();
    tokio::time::sleep(Duration::from_secs(10)).await;
    let count = warnings.0.lock().unwrap().matches("waiting for all peers").count();
    assert!((1..=12).contains(&count), "{count} warnings");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_recovers_every_group() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let processes = open_all(&network, &stores).await;
    for (nodes, number) in start_all(&processes, 1..=5).await.iter().zip(1..) {
        for _ in 0..number {
            propose(&nodes[1]).await;
        }
    }
    for process in &processes {
        process.shutdown().await;
    }
    drop(processes);
    assert!(stores.iter().all(|store| Arc::strong_count(store) == 1), "the stores are released");
    let processes = open_all(&network, &stores).await;
    for (nodes, number) in start_all(&processes, 1..=5).await.iter().zip(1..) {
        assert_eq!(propose(&nodes[2]).await, (number + 1).to_string());
        assert_eq!(count(&nodes[0]).await, (number + 1).to_string());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_of_a_state_machine_stops_only_its_own_group() {
    let (network, stores) = (MemoryNetwork::new(), stores(1));
    let processes = open_all(&network, &stores).await;
    let groups = start_all(&processes, 1..=3).await;
    for nodes in &groups {
        propose(&nodes[0]).await;
    }
    let bad = &groups[1][0];
    bad.propose("panic").await.unwrap_err();
    assert_ne!(bad.stopped().await, StopReason::Shutdown);
    assert_eq!(propose(&groups[0][0]).await, "2");
    assert_eq!(propose(&groups[2][0]).await, "2");
    processes[0].shutdown().await;
    assert_eq!(groups[2][0].stopped().await, StopReason::Shutdown);
    assert_eq!(Arc::strong_count(&stores[0]), 1, "the store is released");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_can_restart_while_the_others_go_on() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let processes = open_all(&network, &stores).await;
    let mut groups = start_all(&processes, 1..=2).await;
    propose(&groups[0][0]).await;
    propose(&groups[1][0]).await;
    let before = processes[2].frames_misdirected();
    assert_eq!(groups[1][2].shutdown().await, StopReason::Shutdown);
    // The group's other two nodes go on, and the process counts their frames.
    assert_eq!(propose(&groups[1][0]).await, "2");
    until("a frame for the stopped group arrives", || processes[2].frames_misdirected() > before).await;
    assert_eq!(propose(&groups[0][2]).await, "2");
    groups[1][2] = start(&processes[2], options(2, 3)).await.unwrap();
    assert_eq!(propose(&groups[1][2]).await, "3");
    assert_eq!(count(&groups[1][2]).await, "3");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_can_start_after_others_over_the_same_connections() {
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let processes = open_all(&network, &stores).await;
    let first = start_all(&processes, [7]).await;
    propose(&first[0][0]).await;
    let second = start_all(&processes, [3]).await;
    assert_eq!(propose(&second[0][1]).await, "1");
    assert_eq!(propose(&first[0][1]).await, "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn group_numbers_must_be_unique_and_in_range() {
    let (network, stores) = (MemoryNetwork::new(), stores(1));
    let process = open(&network, &stores[0], 1).await;
    let _first = start(&process, options(1, 1)).await.unwrap();
    let refused = |error: StartError| match error {
        StartError::Configuration(what) => what,
        other => panic!("{other}"),
    };
    let taken = refused(start(&process, options(1, 1)).await.unwrap_err());
    assert_eq!(taken, Configuration::GroupTaken { group: GroupId(1) });
    let group = GroupId(1 << 63);
    let beyond = refused(start(&process, options(group.0, 1)).await.unwrap_err());
    assert_eq!(beyond, Configuration::GroupOutOfRange { group });
    process.shutdown().await;
    assert!(matches!(start(&process, options(2, 1)).await, Err(StartError::Closed)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_aborts_a_group_that_waits_for_its_peers() {
    let (network, stores) = (MemoryNetwork::new(), stores(1));
    let process = open(&network, &stores[0], 1).await;
    let starting = tokio::spawn({
        let process = process.clone();
        async move { start(&process, options(1, 3)).await }
    });
    until("the group is hosted", || process.groups() == [GroupId(1)]).await;
    process.shutdown().await;
    assert!(matches!(starting.await.unwrap(), Err(StartError::Closed)));
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_of_all_groups_during_a_write_are_combined() {
    const GROUPS: usize = 100;
    let (network, stores) = (MemoryNetwork::new(), stores(1));
    let processes = open_all(&network, &stores).await;
    let groups = start_all(&processes, 1..=GROUPS as u64).await;
    for nodes in &groups {
        // The leader answers once its first entry is durable: the start has no writes in progress any more.
        nodes[0].wait_for_leader(DEADLINE).await.expect("the node becomes the leader");
        count(&nodes[0]).await;
    }
    let disk = &stores[0].disk;
    until("the disk is idle", || disk.hanging.load(Ordering::SeqCst) == 0).await;
    disk.set(Mode::Hangs);
    let before = disk.writes.load(Ordering::SeqCst);
    disk.groups_written_max.store(0, Ordering::SeqCst);
    let propose = |node: &Group| {
        let node = node.clone();
        tokio::spawn(async move { node.propose("x").await })
    };
    let mut proposals = vec![propose(&groups[0][0])];
    until("the first group's write hangs", || disk.hanging.load(Ordering::SeqCst) == 1).await;
    let last: Vec<_> = groups[1..].iter().map(|nodes| nodes[0].status().last_index).collect();
    proposals.extend(groups[1..].iter().map(|nodes| propose(&nodes[0])));
    let has_grown = |(nodes, last): (&Vec<Group>, &Index)| nodes[0].status().last_index > *last;
    until("all commands are appended", || groups[1..].iter().zip(&last).all(has_grown)).await;
    disk.set(Mode::Works);
    for proposal in proposals {
        assert_eq!(proposal.await.unwrap().unwrap().data, "1");
    }
    let (writes, groups_max) = (disk.writes.load(Ordering::SeqCst), disk.groups_written_max.load(Ordering::SeqCst));
    assert_eq!((writes - before, groups_max), (2, GROUPS - 1), "one write for all waiting groups");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hundred_groups_on_three_processes_share_a_few_syncs() {
    const GROUPS: u64 = 100;
    let (network, stores) = (MemoryNetwork::new(), stores(3));
    let processes = open_all(&network, &stores).await;
    let groups = start_all(&processes, 1..=GROUPS).await;
    for nodes in &groups {
        keep_leader(nodes).await;
    }
    let are_equal = || {
        let index = |node: &Group| (node.status().last_index, node.status().durable_index);
        groups
            .iter()
            .all(|nodes| nodes.iter().all(|node| index(node) == index(&nodes[0]) && index(node).0 == index(node).1))
    };
    until("all logs are equal and durable", are_equal).await;
    let writes = || stores.iter().map(|store| store.disk.writes.load(Ordering::SeqCst)).collect::<Vec<_>>();
    let (before, last) = (writes(), groups.iter().map(|nodes| nodes[0].status().last_index).collect::<Vec<_>>());
    stores.iter().for_each(|store| store.disk.set(Mode::Hangs));
    let proposals: Vec<_> = groups
        .iter()
        .map(|nodes| {
            let node = nodes[0].clone();
            tokio::spawn(async move { node.propose("x").await })
        })
        .collect();
    let has_all = |(nodes, last): (&Vec<Group>, &Index)| nodes.iter().all(|node| node.status().last_index > *last);
    until("all nodes have appended the entries", || groups.iter().zip(&last).all(has_all)).await;
    stores.iter().for_each(|store| store.disk.set(Mode::Works));
    for proposal in proposals {
        proposal.await.unwrap().unwrap();
    }
    let writes: Vec<usize> = writes().iter().zip(&before).map(|(after, before)| after - before).collect();
    // One write hung, one followed with all that was waiting, and the responses may cause up to two more.
    assert!(writes.iter().all(|writes| *writes <= 4), "{writes:?} writes for one entry in each of {GROUPS} groups");
}

#[tokio::test(flavor = "multi_thread")]
async fn c18_a_failed_disk_stops_every_group_that_writes() {
    let (network, stores) = (MemoryNetwork::new(), stores(1));
    let processes = open_all(&network, &stores).await;
    let groups = start_all(&processes, 1..=3).await;
    for nodes in &groups {
        propose(&nodes[0]).await;
    }
    stores[0].disk.set(Mode::Fails);
    groups[0][0].propose("x").await.unwrap_err();
    assert!(matches!(groups[0][0].stopped().await, StopReason::Storage(_)));
    // The disk works again, but the process does not use a log after a failure.
    stores[0].disk.set(Mode::Works);
    groups[1][0].propose("x").await.unwrap_err();
    assert!(matches!(groups[1][0].stopped().await, StopReason::Storage(_)));
    processes[0].shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_with_unfinished_writes_cannot_restart_in_the_same_process() {
    let (network, stores) = (MemoryNetwork::new(), stores(1));
    let process = open(&network, &stores[0], 1).await;
    let node = start(&process, options(1, 1)).await.unwrap();
    propose(&node).await;
    stores[0].disk.set(Mode::Hangs);
    let proposal = tokio::spawn({
        let node = node.clone();
        async move { node.propose("x").await }
    });
    until("the write hangs", || stores[0].disk.hanging.load(Ordering::SeqCst) > 0).await;
    assert_eq!(node.shutdown().await, StopReason::Shutdown);
    proposal.await.unwrap().unwrap_err();
    let again = start(&process, options(1, 1)).await.unwrap_err();
    assert!(matches!(again, StartError::Configuration(Configuration::GroupLeftBehind { .. })), "{again}");
    stores[0].disk.set(Mode::Works);
    process.shutdown().await;
}

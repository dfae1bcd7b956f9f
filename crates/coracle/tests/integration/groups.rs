//! Several groups in each process, on sockets and disks.
#![cfg(all(feature = "memory", feature = "sled", feature = "tcp"))]

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::common::{DEADLINE, get, reserve};
use coracle::{BuildError, Groups, Node, level::Error, transport::Fault};
use coracle_transport_tcp::{TcpOptions, TcpTransport};
use coracle_wait::until;
use parking_lot::Mutex;
use tokio::{task::JoinSet, time::timeout};

/// Returns the address of process `at`: a Unix socket, which needs no free port. Windows has to use TCP.
fn address(dir: &Path, at: usize) -> String {
    if cfg!(windows) {
        static RESERVED: Mutex<BTreeMap<PathBuf, Vec<String>>> = Mutex::new(BTreeMap::new());
        return RESERVED.lock().entry(dir.to_owned()).or_insert_with(|| reserve(4))[at].clone();
    }
    let path = dir.join(format!("{at}.sock"));
    format!("/unix/{}", path.display().to_string().replace('/', "%2F"))
}

async fn open(dir: &Path, at: usize) -> Groups {
    let store = dir.join(format!("store-{at}"));
    let storage = format!("sled:{}", store.display());
    Groups::builder().address(address(dir, at)).storage(storage).open().await.unwrap()
}

async fn open_all(dir: &Path) -> Vec<Groups> {
    let mut processes = Vec::new();
    for at in 0..3 {
        processes.push(open(dir, at).await);
    }
    processes
}

/// Starts a group on all processes, and returns its nodes in the same order.
async fn start(dir: &Path, processes: &[Groups], number: u64) -> Vec<Node> {
    let mut starting = JoinSet::new();
    for (at, process) in processes.iter().enumerate() {
        let group = process.group(number).peers((0..3).map(|at| address(dir, at)));
        starting.spawn(async move { (at, group.start().await.unwrap()) });
    }
    let mut nodes = timeout(DEADLINE, starting.join_all()).await.expect("the group starts in time");
    nodes.sort_by_key(|(at, _)| *at);
    nodes.into_iter().map(|(_, node)| node).collect()
}

/// Repeats a write until it succeeds: there may be no leader for a moment.
async fn put(node: &Node, key: &str, value: &str) {
    let db = node.db();
    let put = async {
        while let Err(error) = db.put(key, value).await {
            assert!(matches!(error, Error::Unavailable(_) | Error::NotLeader { .. } | Error::Unknown(_)), "{error}");
        }
    };
    timeout(DEADLINE, put).await.expect("the write succeeds in time");
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_keep_separate_data_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let processes = open_all(dir.path()).await;
    for number in 1..=4 {
        let nodes = start(dir.path(), &processes, number).await;
        put(&nodes[0], "group", &number.to_string()).await;
        if number == 2 {
            put(&nodes[1], "only", "in the second").await;
        }
        for node in &nodes {
            assert_eq!(get(&node.db(), "group").await, Some(number.to_string()));
        }
    }
    for process in &processes {
        process.shutdown().await;
    }
    drop(processes);
    let processes = open_all(dir.path()).await;
    let mut groups = Vec::new();
    for number in (1..=4).rev() {
        groups.push((number, start(dir.path(), &processes, number).await));
    }
    for (number, nodes) in &groups {
        put(&nodes[2], "again", "yes").await;
        let only = (*number == 2).then(|| "in the second".to_owned());
        assert_eq!(
            (get(&nodes[0].db(), "group").await, get(&nodes[1].db(), "only").await),
            (Some(number.to_string()), only)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_shutdown_of_a_group_does_not_close_the_connections_of_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let mut processes = open_all(dir.path()).await;
    let transport = Arc::new(TcpTransport::new(TcpOptions::default()));
    let faults = transport.faults();
    let third = Groups::builder().address(address(dir.path(), 3)).storage("memory:").transport(transport);
    processes[2] = third.open().await.unwrap();
    let peers: Vec<String> = processes.iter().map(|process| process.addresses()[0].to_string()).collect();
    let mut groups = Vec::new();
    for number in 1..=2 {
        let start = |process: &Groups| process.group(number).peers(&peers).start();
        let (first, second, third) =
            tokio::try_join!(start(&processes[0]), start(&processes[1]), start(&processes[2])).unwrap();
        put(&first, "group", &number.to_string()).await;
        groups.push([first, second, third]);
    }
    let received = |from: usize| {
        let id = processes[from].id();
        groups[0][2].status().members.iter().find(|member| member.id == id).map_or(0, |member| member.frames_received)
    };
    let before = (received(0), received(1));
    groups[1][2].shutdown().await;
    put(&groups[1][0], "group", "goes on").await;
    put(&groups[0][0], "group", "goes on").await;
    assert_eq!(get(&groups[0][2].db(), "group").await.as_deref(), Some("goes on"));
    until("the process receives frames for the first group", || received(0) + received(1) > before.0 + before.1).await;
    let closing = [Fault::Sender, Fault::Impossible, Fault::Malformed, Fault::RefusedThere];
    assert!(closing.iter().all(|fault| faults.of(*fault) == 0), "no connection was closed for a fault");
    let again = processes[2].group(2).peers(&peers).start().await.unwrap();
    assert_eq!(get(&again.db(), "group").await.as_deref(), Some("goes on"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_can_join_one_of_several_groups() {
    let dir = tempfile::tempdir().unwrap();
    let processes = open_all(dir.path()).await;
    let mut groups = Vec::new();
    for number in 1..=2 {
        let nodes = start(dir.path(), &processes, number).await;
        put(&nodes[0], "group", &number.to_string()).await;
        groups.push(nodes);
    }
    let fourth = open(dir.path(), 3).await;
    let joining = fourth.group(2).join([address(dir.path(), 0)]).start();
    let joined = timeout(DEADLINE, joining).await.expect("the process joins in time").unwrap();
    assert_eq!(get(&joined.db(), "group").await.as_deref(), Some("2"));
    put(&joined, "from", "the fourth").await;
    assert_eq!(get(&groups[1][0].db(), "from").await.as_deref(), Some("the fourth"));
    until("the process is a member", || groups[1][0].status().members.len() == 4).await;
    assert_eq!(groups[0][0].status().members.len(), 3, "the other group is unchanged");
    assert_eq!(get(&groups[0][0].db(), "from").await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_names_a_peer_in_an_unreachable_network() {
    let process = Groups::builder().address("/memory/9301").storage("memory:").open().await.unwrap();
    let error = process.group(1).peers(["/ip4/127.0.0.1/tcp/1"]).start().await.unwrap_err();
    assert!(matches!(error, BuildError::OutOfReach { .. }), "{error}");
    process.shutdown().await;
    assert!(process.group(1).start().await.unwrap_err().to_string().contains("shut down"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_start_of_a_group_leaves_its_data_alone() {
    let process = Groups::builder().address("/memory/9302").storage("memory:").open().await.unwrap();
    let group = process.group(1).start().await.unwrap();
    put(&group, "k", "v").await;
    let error = process.group(1).start().await.unwrap_err();
    assert!(matches!(error, BuildError::Start(_)), "{error}");
    assert_eq!(get(&group.db(), "k").await.as_deref(), Some("v"));
}

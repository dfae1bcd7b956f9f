//! Nodes reject peers, cluster names, engines and directories that do not match, and report the reason.

use std::{fs, time::Duration};

use coracle::{
    StorageUrl,
    core::NodeId,
    level::{
        machine::wire::{Op, Txn},
        store::{IdempotencyKey, KvExt},
    },
    open_store,
    storage::Identity,
};
use coracle_tests::{cli::coracle, cluster::Cluster, files::wait_until_unlocked, node::Node, ports};
use futures_util::future::try_join_all;

#[test]
fn changed_peers_of_a_bootstrapped_node_are_ignored_with_a_warning() {
    let mut cluster = Cluster::start(&[]);
    cluster.cli(&["put", "key", "value"]).expect(0);
    let other = format!("/ip4/127.0.0.1/tcp/{}", ports::free());
    let node = &mut cluster.nodes[2];
    node.kill();
    node.wait();
    assert!(!node.log().contains("differs"), "{}", node.log_tail());
    node.peers[0] = other;
    node.start();
    node.expect_ready();
    node.wait_for_log("the peer list differs from the one the cluster was bootstrapped with");
    cluster.leader();
    let members = cluster.status(2)["members"].clone();
    assert_eq!(members.as_array().map(Vec::len), Some(3), "{members}");
    assert_eq!(cluster.cli_at(2, &["get", "key"]).expect(0).stdout, "value");
}

#[test]
fn c01_wiped_node_is_rejected_and_the_others_continue() {
    let mut cluster = Cluster::start(&[]);
    cluster.cli(&["put", "before", "1"]).expect(0);
    let id = cluster.status(1)["id"].as_str().unwrap().to_owned();
    cluster.nodes[1].kill();
    cluster.nodes[1].wait();
    cluster.wipe(1);
    let output = coracle(cluster.nodes[1].arguments()).expect(77);
    output.stderr_has(&["error:", "the data directory is new", &format!("coracle leave {id}")]);
    cluster.leader_among(&[0, 2]);
    cluster.cli(&["put", "after", "2"]).expect(0);
    assert_eq!(cluster.cli(&["scan", "--keys"]).expect(0).stdout, "after\nbefore\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c22_clients_stay_with_their_cluster_when_one_of_its_nodes_bootstraps_another() {
    let mut cluster = Cluster::start(&[]);
    let client = cluster.client(Duration::from_secs(30));
    // A session's ID is a log index. In the other cluster, a time entry may take any one of them.
    let sessions = try_join_all((0..16).map(|_| client.open_session())).await.unwrap();
    let put = |key: &'static str, session, sequence| {
        let ops = vec![Op::Put { key: key.into(), value: "1".into() }];
        (Txn { ops }, Some(IdempotencyKey { session, sequence, floor: 0 }))
    };
    for &session in &sessions {
        let (txn, once) = put("before", session, 1);
        client.commit(txn, once).await.unwrap();
    }
    // The current leader is restarted on an empty directory and without peers, so that it bootstraps another cluster.
    let separate = cluster.leader();
    cluster.nodes[separate].kill();
    cluster.nodes[separate].wait();
    cluster.wipe(separate);
    cluster.nodes[separate].peers.clear();
    // At its former peer address, it would withdraw.
    cluster.nodes[separate].peer_port = coracle_tests::ports::free();
    cluster.nodes[separate].start();
    cluster.nodes[separate].expect_ready();
    // In the other cluster, the client's session ID belongs to another client, which has written just as much.
    let other_client = cluster.client_at(separate);
    let session = loop {
        let opened = other_client.open_session().await.unwrap();
        assert!(sessions.iter().any(|session| opened <= *session), "no session ID is in both clusters");
        if sessions.contains(&opened) {
            break opened;
        }
    };
    let (txn, once) = put("separate", session, 2);
    other_client.commit(txn, once).await.unwrap();
    let (txn, once) = put("after", session, 2);
    client.commit(txn, once).await.unwrap();
    // A new client finds the original cluster too, even if the separate node is its first endpoint.
    let others = cluster.others(separate);
    cluster.leader_among(&others);
    let mut endpoints = vec![cluster.nodes[separate].endpoint()];
    endpoints.extend(others.iter().map(|&node| cluster.nodes[node].endpoint()));
    coracle(["put", "later", "1", "--endpoints", &endpoints.join(",")]).expect(0);
    assert_eq!(cluster.cli_at(others[0], &["scan", "--keys"]).expect(0).stdout, "after\nbefore\nlater\n");
    assert_eq!(cluster.cli_at(separate, &["scan", "--keys"]).expect(0).stdout, "separate\n");
}

#[test]
fn directory_of_another_cluster_name_is_rejected() {
    let mut cluster = Cluster::with_nodes(1, &[]);
    cluster.nodes[0].kill();
    cluster.nodes[0].wait();
    cluster.nodes[0].cluster = Some("other".to_owned());
    coracle(cluster.nodes[0].arguments()).expect(78).stderr_has(&["belongs to \"coracle\"", "\"other\""]);
}

#[test]
fn peer_of_another_cluster_name_is_rejected_without_effect() {
    let cluster = Cluster::start(&[]);
    let leader = cluster.leader();
    let term = cluster.status(leader)["term"].clone();
    let mut stranger = Node::new("stranger", cluster.folder());
    stranger.cluster = Some("other".to_owned());
    stranger.peers = vec![stranger.address(), cluster.nodes[0].address()];
    coracle(stranger.arguments()).expect(78).stderr_has(&[
        &cluster.nodes[0].address(),
        "belongs to \"coracle\"",
        "this node to \"other\"",
    ]);
    assert_eq!(cluster.status(leader)["term"], term);
}

#[test]
fn new_node_with_peers_of_an_existing_cluster_is_rejected() {
    let cluster = Cluster::start(&[]);
    let mut newcomer = Node::new("newcomer", cluster.folder());
    newcomer.peers = vec![newcomer.address(), cluster.nodes[0].address()];
    coracle(newcomer.arguments()).expect(77).stderr_has(&[
        "bootstrapped without this node",
        "--join",
        "another --storage",
    ]);
}

#[test]
fn locked_directory_is_rejected_and_its_owner_continues() {
    let cluster = Cluster::with_nodes(1, &[]);
    let mut second = Node::new("second", cluster.folder());
    second.data.clone_from(&cluster.nodes[0].data);
    let path = second.data.display().to_string();
    coracle(second.arguments()).expect(78).stderr_has(&[&path, "in use by process", "--storage"]);
    cluster.cli(&["put", "key", "value"]).expect(0);
}

/// Changes a field in the identity of a stopped node, and checks that the node does not start and reports `parts`.
#[track_caller]
fn check_changed_identity(field: &str, value: &str, parts: &[&str]) {
    let mut cluster = Cluster::with_nodes(1, &[]);
    cluster.nodes[0].signal("TERM");
    assert!(cluster.nodes[0].wait().success());
    let path = cluster.nodes[0].data.join("identity");
    let text = fs::read_to_string(&path).unwrap();
    let (lines, _) = text.split_once("checksum = ").unwrap();
    let start = format!("{field} = ");
    let change = |line: &str| if line.starts_with(&start) { format!("{start}{value}\n") } else { format!("{line}\n") };
    let lines: String = lines.lines().map(change).collect();
    let checksum = crc32fast::hash(lines.as_bytes());
    fs::write(&path, format!("{lines}checksum = {checksum:08x}\n")).unwrap();
    coracle(cluster.nodes[0].arguments()).expect(78).stderr_has(parts);
}

#[test]
fn directory_of_another_engine_is_rejected() {
    check_changed_identity("engine", "other", &["created by other", "file"]);
}

#[test]
fn log_of_another_cluster_is_rejected() {
    check_changed_identity("cluster", "0000000000000007", &["cluster ID mismatch", "its log has"]);
}

#[test]
fn directory_of_another_node_is_rejected() {
    let mut cluster = Cluster::with_nodes(1, &[]);
    cluster.nodes[0].signal("TERM");
    assert!(cluster.nodes[0].wait().success());
    let store = open_store(&StorageUrl::of_directory(&cluster.nodes[0].data).unwrap()).unwrap();
    let identity = store.identity().unwrap().unwrap();
    // The membership in the log does not include the node in the identity.
    store.set_identity(&Identity { node: NodeId(7), clusters: Default::default(), ..identity }).unwrap();
    drop(store);
    wait_until_unlocked(&cluster.nodes[0].data);
    coracle(cluster.nodes[0].arguments()).expect(78).stderr_has(&["is not in the log's initial membership", "7"]);
}

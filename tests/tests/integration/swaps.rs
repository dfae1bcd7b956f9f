//! Changes of the transport or the storage, and lost disks, with restarts alone.

use coracle_tests::{
    certs, cli::coracle, cluster::Cluster, load::Load, node::Node, ports, scope::quick_or_full, wait::eventually,
};
use serde_json::Value;

fn stop(node: &mut Node) {
    node.signal("TERM");
    assert!(node.wait().success(), "{}", node.log_tail());
}

fn start(node: &mut Node) {
    node.start();
    node.expect_ready();
}

fn wait_for_configured_addresses(cluster: &Cluster) {
    let mut expected: Vec<String> =
        cluster.nodes.iter().map(|node| Value::from([node.address()]).to_string()).collect();
    expected.sort();
    eventually("each member has only its configured address", || {
        let listed = cluster.cli(&["members", "--json"]).expect(0).json();
        let members = listed["members"].as_array().unwrap();
        let mut found: Vec<String> = members.iter().map(|member| member["addresses"].to_string()).collect();
        found.sort();
        if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c01_two_rolling_restarts_turn_on_tls_or_change_the_transport() {
    let mut cluster = Cluster::start(&[]);
    let certificates = cluster.folder().join("certs");
    certs::create(&certificates, &["127.0.0.1"]);
    cluster.nodes.iter_mut().for_each(|node| certs::set_certificate(node, &certificates, "127.0.0.1"));
    let load = Load::start(cluster.level(), "count");
    let suffixes = quick_or_full(&["/tls"][..], &["/tls", "/tls/http"]);
    for suffix in suffixes {
        let new_ports = [(); 3].map(|()| ports::free());
        for (node, port) in cluster.nodes.iter_mut().zip(new_ports) {
            stop(node);
            node.peers.clear();
            node.extra.push(format!("/ip4/127.0.0.1/tcp/{port}{suffix}"));
            start(node);
            load.wait_for_progress();
        }
        for (node, port) in cluster.nodes.iter_mut().zip(new_ports) {
            stop(node);
            node.extra.pop();
            node.peer_port = port;
            node.set_address_suffix(suffix);
            start(node);
            load.wait_for_progress();
        }
        wait_for_configured_addresses(&cluster);
    }
    load.stop().await;
}

async fn wipe_each_node(suffix: &'static str) {
    let mut cluster = Cluster::configured(3, &["--replace-wiped"], |nodes| {
        nodes.iter_mut().for_each(|node| node.set_address_suffix(suffix));
        let peers: Vec<String> = nodes.iter().map(Node::address).collect();
        nodes.iter_mut().for_each(|node| node.peers.clone_from(&peers));
    });
    let load = Load::start(cluster.level(), "count");
    for at in 0..quick_or_full(1, 3) {
        load.wait_for_progress();
        let former = cluster.id(at);
        cluster.nodes[at].kill();
        cluster.nodes[at].wait();
        cluster.wipe(at);
        start(&mut cluster.nodes[at]);
        let members = cluster.members();
        assert!(members.values().eq(["voter"; 3]) && !members.contains_key(&former), "{members:?}");
    }
    load.wait_for_progress();
    let count = load.stop().await;
    assert_eq!(cluster.cli(&["get", "count"]).expect(0).stdout.trim(), count.to_string());
    assert!(cluster.nodes.iter().any(|node| node.log().contains("replacing a member that has lost its data")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c01_each_node_is_wiped_in_turn_under_load_over_tcp() {
    wipe_each_node("").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c01_each_node_is_wiped_in_turn_under_load_over_grpc() {
    wipe_each_node("/http").await;
}

#[test]
fn c02_two_wiped_nodes_form_no_cluster_and_their_advice_recovers_the_data() {
    let mut cluster = Cluster::start(&["--replace-wiped"]);
    cluster.cli(&["put", "boat", "coracle"]).expect(0);
    cluster.cli_at(2, &["get", "boat"]).expect(0);
    for at in [0, 1] {
        cluster.nodes[at].kill();
        cluster.nodes[at].wait();
        cluster.wipe(at);
    }
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    cluster.nodes[..2].iter().for_each(|node| node.wait_for_log("coracle recover"));
    for node in &mut cluster.nodes {
        assert_eq!(node.log_since_start().contains("ready node="), node.name == "n3");
        node.kill();
        node.wait();
    }
    coracle(["recover", cluster.nodes[2].data.to_str().unwrap(), "--yes"]).expect(0);
    start(&mut cluster.nodes[2]);
    let survivor = cluster.addresses(&[2]);
    for at in [0, 1] {
        cluster.nodes[at].peers.clear();
        cluster.nodes[at].extra.extend(["--join".to_owned(), survivor.clone()]);
        start(&mut cluster.nodes[at]);
    }
    cluster.wait_for_voters(&[0, 1, 2]);
    assert_eq!(cluster.cli_at(0, &["get", "boat"]).expect(0).stdout.trim(), "coracle");
}

#[test]
fn one_or_two_nodes_change_their_storage_by_adding_a_member_first() {
    for count in [1, 2] {
        let mut cluster = Cluster::configured(count, &[], |nodes| nodes.iter_mut().for_each(Node::store_in_sled));
        cluster.cli(&["put", "boat", "coracle"]).expect(0);
        for old in 0..count {
            let new = cluster.add(&["--join", &cluster.addresses(&[old])]);
            start(&mut cluster.nodes[new]);
            cluster.wait_for_voters(&(old..=new).collect::<Vec<_>>());
            cluster.cli(&["leave", &cluster.id(old)]).expect(0);
            cluster.nodes[old].kill();
            cluster.cli_at(new, &["incr", "swaps"]).expect(0);
        }
        cluster.nodes[count].wait_for_log(" storage=file ");
        assert_eq!(cluster.cli(&["get", "boat"]).expect(0).stdout.trim(), "coracle");
    }
}

#[test]
fn one_or_two_nodes_change_their_storage_by_backup_and_restore() {
    for count in [1, 2] {
        let mut cluster = Cluster::configured(count, &[], |nodes| nodes.iter_mut().for_each(Node::store_in_sled));
        cluster.cli(&["put", "boat", "coracle"]).expect(0);
        let backup = cluster.folder().join("backup").display().to_string();
        cluster.cli(&["backup", &backup]).expect(0);
        cluster.kill_all();
        let first = cluster.addresses(&[0]);
        for (at, node) in cluster.nodes.iter_mut().enumerate() {
            node.store_in_files(node.data.with_extension("new"), "");
            node.peers.clear();
            match at {
                0 => drop(coracle(["restore", &backup, "--storage", node.storage.as_ref().unwrap()]).expect(0)),
                _ => node.extra = vec!["--join".to_owned(), first.clone()],
            }
            start(node);
        }
        cluster.wait_for_voters(&(0..count).collect::<Vec<_>>());
        cluster.nodes[count - 1].wait_for_log(" storage=file ");
        assert_eq!(cluster.cli_at(count - 1, &["get", "boat"]).expect(0).stdout.trim(), "coracle");
    }
}

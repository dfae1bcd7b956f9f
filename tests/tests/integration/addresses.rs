//! Nodes return with their data at other addresses, or a part of them does not come at all.

use std::{fs, process::Command};

use coracle_tests::{
    cli::coracle,
    cluster::Cluster,
    files::copy_folder,
    node::Node,
    ports,
    scope::skip,
    wait::{eventually, wait_until},
};

use crate::clock::create_script;

/// Stops nodes, and starts them with other ports. Their `--peers` have the new addresses.
fn move_nodes(cluster: &mut Cluster, moved: &[usize]) {
    for &node in moved {
        cluster.nodes[node].kill();
        cluster.nodes[node].wait();
        cluster.nodes[node].peer_port = ports::free();
        cluster.nodes[node].api_port = ports::free();
    }
    let peers: Vec<String> = cluster.nodes.iter().map(Node::address).collect();
    for &node in moved {
        cluster.nodes[node].peers.clone_from(&peers);
        cluster.nodes[node].start();
    }
    moved.iter().for_each(|&node| cluster.nodes[node].expect_ready());
}

/// Waits until the membership has the current addresses of all nodes, for peers and for clients.
#[track_caller]
fn wait_for_recorded_addresses(cluster: &Cluster) {
    let mut expected: Vec<(String, String)> =
        cluster.nodes.iter().map(|node| (node.address(), node.endpoint())).collect();
    expected.sort();
    eventually("the membership has the addresses of all nodes", || {
        let output = cluster.cli(&["members", "--json"]);
        if output.code != Some(0) {
            return Err(format!("{output:?}"));
        }
        let members = output.json()["members"].as_array().cloned().unwrap_or_default();
        let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
        let mut found: Vec<(String, String)> =
            members.iter().map(|member| (text(&member["addresses"][0]), text(&member["client_address"]))).collect();
        found.sort();
        if found == expected { Ok(()) } else { Err(format!("{found:?}, expected {expected:?}")) }
    });
}

#[test]
fn member_that_returns_at_another_address_needs_no_operator() {
    let mut cluster = Cluster::start(&[]);
    cluster.cli(&["put", "before", "1"]).expect(0);
    let leader = cluster.leader();
    let others = cluster.others(leader);
    move_nodes(&mut cluster, &others[..1]);
    wait_for_recorded_addresses(&cluster);
    // From here on, the moved node is necessary for each write.
    cluster.nodes[others[1]].kill();
    cluster.nodes[others[1]].wait();
    cluster.leader_among(&[leader, others[0]]);
    cluster.cli(&["put", "after", "2"]).expect(0);
    assert_eq!(cluster.cli_at(others[0], &["scan", "--keys"]).expect(0).stdout, "after\nbefore\n");
}

#[test]
fn majority_that_returns_at_other_addresses_finds_the_rest() {
    let mut cluster = Cluster::start(&[]);
    cluster.cli(&["put", "before", "1"]).expect(0);
    let leader = cluster.leader();
    let moved = [leader, cluster.others(leader)[0]];
    move_nodes(&mut cluster, &moved);
    cluster.leader();
    wait_for_recorded_addresses(&cluster);
    assert_eq!(cluster.cli(&["get", "before"]).expect(0).stdout, "1");
}

#[test]
fn all_nodes_find_each_other_at_other_addresses_by_their_peers() {
    let mut cluster = Cluster::start(&[]);
    cluster.cli(&["put", "before", "1"]).expect(0);
    move_nodes(&mut cluster, &[0, 1, 2]);
    cluster.leader();
    wait_for_recorded_addresses(&cluster);
    cluster.cli(&["put", "after", "2"]).expect(0);
    // The recorded addresses are enough for later starts.
    cluster.kill_all();
    cluster.nodes.iter_mut().for_each(|node| node.peers.clear());
    cluster.restart_all();
    cluster.leader();
    assert_eq!(cluster.cli(&["scan", "--keys"]).expect(0).stdout, "after\nbefore\n");
}

#[test]
fn c01_copy_of_a_members_directory_does_not_start_and_both_processes_report_it() {
    let mut cluster = Cluster::start(&[]);
    let mut copy = Node::new("copy", cluster.folder());
    cluster.nodes[1].kill();
    cluster.nodes[1].wait();
    copy_folder(&cluster.nodes[1].data, &copy.data);
    cluster.nodes[1].start();
    cluster.nodes[1].expect_ready();
    cluster.leader();
    let members = cluster.members();
    copy.extra = vec!["--join".to_owned(), cluster.addresses(&[0, 1, 2])];
    coracle(copy.arguments()).expect(77).stderr_has(&[
        &cluster.nodes[1].address(),
        "is a copy of this node's",
        "empty directory",
    ]);
    cluster.nodes[1].wait_for_log("rejected a second process with this node's identity");
    assert_eq!(cluster.members(), members);
    cluster.cli(&["put", "key", "value"]).expect(0);
}

#[test]
fn c02_operator_bootstraps_a_cluster_without_an_absent_node() {
    let folder = tempfile::tempdir().unwrap();
    let mut nodes = ["n1", "n2", "n3"].map(|name| Node::new(name, folder.path()));
    let peers: Vec<String> = nodes.iter().map(Node::address).collect();
    nodes.iter_mut().for_each(|node| node.peers.clone_from(&peers));
    nodes[..2].iter_mut().for_each(Node::start);
    let endpoints = format!("{},{}", nodes[0].endpoint(), nodes[1].endpoint());
    let bootstrap = |without: &[&str]| coracle(["--endpoints", &endpoints, "bootstrap"].iter().chain(without));
    let missing = format!("is waiting for {}", peers[2]);
    eventually("both nodes name the missing one", || {
        let output = bootstrap(&[]);
        if output.stdout.matches(&missing).count() == 2 { Ok(()) } else { Err(format!("{output:?}")) }
    });
    bootstrap(&["--without", "/memory/9"]).expect(1).stderr_has(&["no node is waiting for"]);
    bootstrap(&["--without", &peers[2], "--timeout", "60s"]).expect(0);
    nodes[..2].iter_mut().for_each(Node::expect_ready);
    coracle(["--endpoints", &endpoints, "put", "key", "value"]).expect(0);
    bootstrap(&[]).expect(77).stderr_has(&["already belongs to a cluster"]);
    coracle(nodes[2].arguments()).expect(77).stderr_has(&["bootstrapped without this node", "--join"]);
}

/// Returns a command line that runs a program with its own network and these files in `/etc`, so that it asks no name
/// server.
fn command_with_names(hosts: &str, switch: &str) -> Result<String, String> {
    let mounts = format!("mount --bind {hosts} /etc/hosts && mount --bind {switch} /etc/nsswitch.conf");
    let command =
        format!("unshare --map-root-user --mount --net sh -c '{mounts} && ip link set lo up && exec \"$0\" \"$@\"'");
    match Command::new("sh").args(["-c", &format!("{command} true")]).output() {
        Ok(output) if output.status.success() => Ok(command),
        Ok(output) => Err(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

#[test]
fn node_waits_until_its_own_name_resolves_and_is_reachable_with_debians_address() {
    let folder = tempfile::tempdir().unwrap();
    let [hosts, switch] = ["hosts", "nsswitch.conf"].map(|name| folder.path().join(name));
    fs::write(&hosts, "127.0.0.1 localhost\n").unwrap();
    fs::write(&switch, "hosts: files\n").unwrap();
    let command = match command_with_names(&hosts.display().to_string(), &switch.display().to_string()) {
        Ok(command) => command,
        Err(missing) => return skip("namespaces", &missing),
    };
    let mut node = Node::new("n1", folder.path());
    // At its name, an empty node would wait for `coracle bootstrap --alone`.
    node.start();
    node.expect_ready();
    node.kill();
    node.wait();
    node.set_host("own-name.test");
    // The address is not that of a loopback interface, as far as the node can tell.
    node.extra = vec!["--insecure".to_owned(), "--allow-weaker-durability".to_owned()];
    let script = node.data.with_extension("sh");
    create_script(&script, &command);
    node.program = Some(script);
    node.start();
    node.wait_for_log("waiting for this node's host name to resolve");
    // The file is changed in place, because the process has mounted it.
    fs::write(&hosts, "127.0.0.1 localhost\n127.0.1.1 own-name.test\n").unwrap();
    node.expect_ready();
    let listener = format!(" 00000000:{:04X} ", node.peer_port);
    wait_until("the node listens at all IPv4 addresses", || {
        fs::read_to_string(format!("/proc/{}/net/tcp", node.pid())).unwrap().contains(&listener)
    });
}

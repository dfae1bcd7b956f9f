//! Nodes with different transports form a cluster only if each of them has an address for both.

use coracle_tests::{cluster::Cluster, node::Node, ports};

/// Returns a second address for a node, for the other transport.
fn other_address(ending: &str) -> String {
    format!("/ip4/127.0.0.1/tcp/{}{ending}", ports::free())
}

#[test]
fn nodes_with_both_transports_form_a_cluster() {
    // The list of peers has one address of each node, for either transport.
    let cluster = Cluster::configured(3, &[], |nodes| {
        nodes[1].set_address_suffix("/http");
        let peers: Vec<String> = nodes.iter().map(Node::address).collect();
        for (node, ending) in nodes.iter_mut().zip(["/http", "", "/http"]) {
            node.peers.clone_from(&peers);
            node.extra.push(other_address(ending));
        }
    });
    cluster.leader();
    cluster.cli(&["put", "boat", "coracle"]).expect(0);
    for node in 0..3 {
        assert_eq!(cluster.cli_at(node, &["get", "boat"]).expect(0).stdout.trim(), "coracle");
    }
}

#[test]
fn node_without_a_common_transport_does_not_start() {
    let folder = tempfile::tempdir().unwrap();
    let mut nodes: Vec<Node> = ["tcp", "grpc", "both"].map(|name| Node::new(name, folder.path())).into();
    nodes[1].set_address_suffix("/http");
    nodes[2].extra.push(other_address("/http"));
    let peers: Vec<String> = nodes.iter().map(Node::address).collect();
    for (at, other) in [(0, 1), (1, 0)] {
        nodes[at].peers.clone_from(&peers);
        nodes[at].start();
        assert_eq!(nodes[at].wait().code(), Some(78), "{}", nodes[at].log_tail());
        let text = format!("cannot reach {} from {}", nodes[other].address(), nodes[at].address());
        nodes[at].wait_for_log(&text);
    }
    nodes[2].peers = peers;
    nodes[2].start();
    nodes[2].wait_for_log("waiting for all peers to respond");
}

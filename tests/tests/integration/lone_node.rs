//! A server without peers at a non-loopback address.

use std::fs;

use coracle_tests::{cli::coracle, node::Node, wait::wait_until};

#[test]
fn c02_empty_node_at_a_network_address_waits_for_an_operator() {
    for lists_itself in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let mut node = Node::new("n", folder.path());
        // The address is only advertised, and the node has no peer to contact.
        node.set_host("192.0.2.1");
        node.extra = ["--insecure", "--bind", &format!("127.0.0.1:{}", node.peer_port)].map(str::to_owned).into();
        node.peers.extend(lists_itself.then(|| node.address()));
        let endpoint = node.endpoint();
        let cli = |words: &[&str]| coracle(words.iter().chain(&["--endpoints", &endpoint]));
        node.start();
        cli(&["bootstrap", "--alone", "--timeout", "60s"]).expect(0);
        cli(&["put", "key", "value"]).expect(0);
        cli(&["bootstrap", "--alone"]).expect(77).stderr_has(&["already belongs to a cluster"]);
        node.kill();
        node.wait();
        node.start();
        node.expect_ready();
        assert_eq!(cli(&["get", "key"]).expect(0).stdout, "value");
        node.kill();
        node.wait();

        fs::rename(&node.data, folder.path().join("not-mounted")).unwrap();
        node.start();
        wait_until("clients learn what the node is waiting for", || {
            let read = cli(&["get", "key", "--timeout", "1s"]);
            assert_eq!(read.code, Some(69), "{read:?}");
            read.stderr.contains("coracle bootstrap --alone")
        });
        node.wait_for_log("has no data and no peers");
        cli(&["put", "key", "other", "--timeout", "1s"]).expect(69);
    }
}

#[test]
fn c02_node_with_peers_cannot_be_bootstrapped_alone() {
    let folder = tempfile::tempdir().unwrap();
    let mut node = Node::new("n", folder.path());
    node.peers = vec![Node::new("absent", folder.path()).address()];
    node.start();
    wait_until("the request is refused", || {
        let refused = coracle(["bootstrap", "--alone", "--timeout", "1s", "--endpoints", &node.endpoint()]);
        assert_ne!(refused.code, Some(0), "{refused:?}");
        refused.code == Some(77) && refused.stderr.contains("it has peers or data")
    });
}

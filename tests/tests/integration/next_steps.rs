//! An error that ends a node names the commands for the next step. These tests run them as printed.

use std::{env, fs, net::TcpListener};

use coracle_tests::{
    cli::{coracle, printed_commands, shell},
    cluster::Cluster,
    node::Node,
    wait::eventually,
};

/// Runs the commands that a failed node has printed. The last one starts the node again.
#[track_caller]
pub(crate) fn follow(node: &mut Node, message: &str, endpoints: &str) {
    let commands = printed_commands(message);
    assert!(commands.last().is_some_and(|last| last.starts_with("coracle serve ")), "{message}");
    for command in commands {
        if command.starts_with("coracle serve ") {
            node.start_as_typed(command, &env::temp_dir());
            node.expect_ready();
        } else {
            shell(command, &env::temp_dir(), &[("CORACLE_ENDPOINTS", endpoints)], "").expect(0);
        }
    }
}

#[track_caller]
fn stop(node: &mut Node) {
    node.signal("TERM");
    assert!(node.wait().success(), "{}", node.log_tail());
}

#[test]
fn rejected_node_joins_the_cluster_with_the_printed_commands() {
    let mut cluster = Cluster::start(&[]);
    let endpoints = cluster.endpoints();
    let mut newcomer = Node::new("newcomer", cluster.folder());
    newcomer.peers = vec![newcomer.address(), cluster.nodes[0].address()];
    let message = coracle(newcomer.arguments()).expect(77).stderr;
    follow(&mut newcomer, &message, &endpoints);

    // This node has lost its directory, so that its old ID has to leave first.
    let old = cluster.id(1);
    cluster.nodes[1].kill();
    cluster.nodes[1].wait();
    cluster.wipe(1);
    let message = coracle(cluster.nodes[1].arguments()).expect(77).stderr;
    follow(&mut cluster.nodes[1], &message, &endpoints);
    eventually("both nodes are voters", || {
        let members = cluster.members();
        let is_complete = members.len() == 4 && members.values().all(|role| role == "voter");
        if is_complete && !members.contains_key(&old) { Ok(()) } else { Err(format!("{members:?}")) }
    });
}

#[test]
fn node_with_wrong_options_starts_with_the_printed_command() {
    let mut cluster = Cluster::with_nodes(1, &[]);
    let endpoints = cluster.endpoints();
    cluster.cli(&["put", "key", "value"]).expect(0);
    let node = &mut cluster.nodes[0];
    stop(node);
    let storage = format!("sled:{}", node.data.display());
    let changes: [fn(&mut Node, &str); 2] =
        [|node, _| node.cluster = Some("other".to_owned()), |node, storage| node.storage = Some(storage.to_owned())];
    for change in changes {
        change(node, &storage);
        let message = coracle(node.arguments()).expect(78).stderr;
        follow(node, &message, &endpoints);
        stop(node);
        (node.cluster, node.storage) = (None, None);
    }
    node.start();
    node.expect_ready();
    assert_eq!(cluster.cli(&["get", "key"]).expect(0).stdout, "value");
}

#[test]
fn node_with_wrong_timeouts_or_a_taken_port_starts_with_the_printed_command() {
    let folder = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let in_use = listener.local_addr().unwrap().to_string();
    let mut node = Node::new("n", folder.path());
    let storage = format!("file:{}", node.data.display());
    let (address, api) = (node.address(), node.endpoint());
    let serve = ["serve", &address, "--storage", &storage, "--api"];
    for (options, code) in [(&[&api[..], "--heartbeat", "400ms"][..], 78), (&[&in_use[..]], 74)] {
        let message = coracle(serve.iter().chain(options)).expect(code).stderr;
        follow(&mut node, &message, &api);
        stop(&mut node);
    }
}

#[test]
fn locked_directory_is_free_after_the_printed_command() {
    let mut cluster = Cluster::with_nodes(1, &[]);
    let mut second = Node::new("second", cluster.folder());
    second.data.clone_from(&cluster.nodes[0].data);
    for args in [second.arguments(), vec!["doctor".to_owned(), second.data.display().to_string()]] {
        let message = coracle(args).expect(78).stderr;
        let commands = printed_commands(&message);
        assert_eq!(commands, [format!("kill {}", cluster.nodes[0].pid())], "{message}");
        shell(commands[0], &env::temp_dir(), &[], "").expect(0);
        assert!(cluster.nodes[0].wait().success());
        cluster.nodes[0].start();
        cluster.nodes[0].expect_ready();
    }
}

#[test]
fn doctor_shows_the_next_step_for_damaged_and_missing_data() {
    let mut cluster = Cluster::with_nodes(1, &[]);
    cluster.cli(&["put", "key", "value"]).expect(0);
    let node = &mut cluster.nodes[0];
    stop(node);
    let data = node.data.display().to_string();
    let report = coracle(["doctor", &data, "--json"]).expect(0).json();
    assert_eq!(
        (&report["data"]["keys"], report["problems"].as_array().map(Vec::len)),
        (&1.into(), Some(0)),
        "{report}"
    );
    let text = coracle(["doctor", &data]).expect(0).stdout;
    assert!(text.contains("1 key,") && text.ends_with("no problems found\n"), "{text}");

    let state = node.data.join("state.redb");
    let mut bytes = fs::read(&state).unwrap();
    bytes.iter_mut().take(8192).for_each(|byte| *byte = !*byte);
    fs::write(&state, bytes).unwrap();
    let text = coracle(["doctor", &data]).expect(65).stdout;
    assert!(text.contains("1 key,") && text.contains("will rebuild this data"), "{text}");
    let backup = cluster.folder().join("backup").display().to_string();
    let written = coracle(["backup", &backup, "--from", &data]).expect(0).stdout;
    assert!(written.contains("1 key,"), "{written}");

    let missing = cluster.folder().join("missing").display().to_string();
    let message = coracle(["doctor", &missing]).expect(78).stderr;
    assert!(message.contains("no node data found"), "{message}");
    let mut other = Node::new("other", cluster.folder());
    let start = format!("{} --api {}", printed_commands(&message)[0], other.endpoint());
    other.start_as_typed(&start.replace("/tcp/9490", &format!("/tcp/{}", other.peer_port)), &env::temp_dir());
    other.expect_ready();
    stop(&mut other);
    assert!(fs::exists(&missing).unwrap());
}

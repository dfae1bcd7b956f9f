//! Commands for scripts: changes of the cluster through a single node, and data sets that are larger than memory should
//! be.

use std::{
    fs,
    io::Write,
    path::Path,
    process::{Command, Stdio},
};

use coracle_tests::{binary::binary, cluster::Cluster, ports, proxy::Proxy, wait::wait_until};
use serde_json::json;

#[test]
fn members_join_and_leave_through_a_follower_if_the_leader_is_out_of_reach() {
    let mut cluster = Cluster::configured(3, &[], |nodes| {
        for node in nodes {
            // No process listens at the advertised address, as behind a port mapping.
            node.extra = vec!["--advertise-api".to_owned(), format!("127.0.0.1:{}", ports::free())];
        }
    });
    let leader = cluster.leader();
    let follower = cluster.others(leader)[0];
    let leader_id = cluster.id(leader);
    let new = cluster.add(&["--standby"]);
    cluster.nodes[new].start();
    let joined = cluster.cli_at(follower, &["join", &cluster.nodes[new].address()]).expect(0);
    cluster.nodes[new].expect_ready();
    let id = cluster.id(new);
    assert_eq!(joined.stdout, format!("node {id} is a voter\n"));
    let members = cluster.cli_at(follower, &["members", "--json"]).expect(0).json();
    assert_eq!((&members["answered_by"], &members["leader"]), (&json!(leader_id), &json!(leader_id)));
    assert_eq!(cluster.cli_at(follower, &["leave", &id, "--json"]).expect(0).json(), json!({ "id": id }));
    cluster.cli_at(follower, &["leave", &id]).expect(1).stderr_has(&["coracle members"]);
    let transferred = cluster.cli_at(follower, &["transfer", &cluster.id(follower)]).expect(0);
    assert_eq!(transferred.stdout, format!("node {} is the leader\n", cluster.id(follower)));
}

/// Returns the lines of `coracle scan --json` for keys with this beginning.
fn lines(beginning: &str, count: usize, value: &str) -> String {
    (0..count).map(|n| format!("{{\"key\":\"{beginning}{n:04}\",\"value\":\"{value}{n}\"}}\n")).collect()
}

#[test]
fn interrupted_dump_and_load_continue_with_the_same_data() {
    let cluster = Cluster::with_nodes(1, &[]);
    wait_until("the cluster has the format for pinned revisions", || cluster.cli(&["count"]).code == Some(0));
    let path = |name: &str| cluster.folder().join(name).display().to_string();
    let (input, dump, state) = (path("input.ndjson"), path("dump.csv"), path("state"));

    // The load reads more than its first write needs, and then waits for the rest.
    let records = lines("early", 1000, &"x".repeat(1100)) + &lines("late", 500, "");
    fs::write(&input, &records).unwrap();
    let command = |endpoint: &str, args: &[&str]| {
        let mut command = Command::new(binary());
        command.args(["--endpoints", endpoint]).args(args).stdin(Stdio::piped()).stdout(Stdio::null());
        command.spawn().unwrap()
    };
    let mut load = command(&cluster.endpoints(), &["load", "--resume", &state]);
    load.stdin.as_mut().unwrap().write_all(records.as_bytes()).unwrap();
    wait_until("the first write is recorded", || Path::new(&state).exists());
    load.kill().unwrap();
    load.wait().unwrap();
    cluster.cli(&["del", "early0000"]).expect(0);
    assert_eq!(cluster.cli(&["load", &input, "--resume", &state]).expect(0).stdout, "1500 keys stored\n");
    assert!(!Path::new(&state).exists());
    cluster.cli(&["get", "early0000"]).expect(1);
    cluster.cli(&["load", &input]).expect(0);

    // The dump has written its first part when it asks for the times to live of the second one.
    let proxy = Proxy::to(cluster.nodes[0].api_port).unwrap();
    proxy.hold_requests("late");
    let mut first = command(&proxy.endpoint(), &["dump", &dump, "--resume", &state]);
    wait_until("the proxy holds back the request", || proxy.has_held());
    first.kill().unwrap();
    first.wait().unwrap();
    assert!(!Path::new(&dump).exists(), "an incomplete file has another name");
    cluster.cli(&["put", "late9999", "written after the revision of the dump"]).expect(0);
    cluster
        .cli(&["dump", &dump, "--resume", &state, "--prefix", "late"])
        .expect(2)
        .stderr_has(&["a different format or range"]);
    let summary = cluster.cli(&["dump", &dump, "--resume", &state, "--json"]).expect(0).json();
    assert_eq!(summary["keys"], 1500, "{summary}");
    assert_eq!(cluster.cli(&["clear", "--all"]).expect(0).stdout, "1501\n");
    assert_eq!(cluster.cli(&["load", &dump, "--json"]).expect(0).json()["stored"], 1500);
    assert!(cluster.cli(&["scan", "--json"]).expect(0).stdout == records, "the dump has other data");
}

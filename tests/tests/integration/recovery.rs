//! Interrupted commands that create clusters, and directories of other clusters.

use std::{
    fs,
    io::Write,
    path::Path,
    process::{Command, Stdio},
};

use coracle_tests::{
    binary::binary,
    cli::{coracle, printed_commands, shell},
    cluster::Cluster,
    node::Node,
    redis::Redis,
    scope::{has_redis, require},
    tools,
    wait::{eventually, wait_until},
};

use crate::next_steps;

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// Runs `coracle recover` with faults in the calls that rename the node's directory. The last fault kills it.
#[track_caller]
fn kill_recovery(cluster: &Cluster, node: usize, faults: &[&str]) {
    let data = text(&cluster.nodes[node].data);
    let mut strace = tools::command("strace").unwrap();
    // Of the two paths of `rename`, strace compares only the first.
    let new = format!("{data}.new");
    strace.args(["-f", "-o", "/dev/null", "-e", "trace=/^rename", "-P", &data, "-P", &new]);
    for fault in faults {
        strace.args(["-e", &format!("inject={fault}")]);
    }
    strace.arg(binary()).args(["recover", &data, "--yes", "--endpoints", &cluster.endpoints()]);
    let output = strace.stdin(Stdio::null()).output().unwrap();
    assert_eq!(output.status.code(), None, "{output:?}");
}

#[test]
fn interrupted_recovery_does_not_start_as_an_empty_cluster() {
    require!(tools::has_strace());
    let mut cluster = Cluster::with_nodes(2, &[]);
    cluster.cli(&["put", "key", "value"]).expect(0);
    wait_until("the node has the write", || cluster.cli_at(0, &["get", "--stale", "key"]).stdout == "value");
    cluster.kill_all();
    let (data, folder) = (cluster.nodes[0].data.clone(), cluster.folder().to_owned());

    kill_recovery(&cluster, 0, &["/^rename:signal=KILL:when=1"]);
    assert!(data.join("identity").exists(), "the node has lost its data");
    let recover = ["recover", &text(&data), "--yes", "--endpoints", &cluster.endpoints()];
    let remains = coracle(recover).expect(78).stderr;
    shell(printed_commands(&remains)[0], &folder, &[], "").expect(0);

    // Some file systems cannot exchange two directories.
    kill_recovery(&cluster, 0, &["renameat2:error=EINVAL", "/^rename(at)?$:signal=KILL:when=2"]);
    assert!(!data.exists());
    let message = coracle(cluster.nodes[0].arguments()).expect(78).stderr;
    let completed = shell(printed_commands(&message)[0], &folder, &[], "").expect(0);
    assert!(completed.stdout.contains("1 key,"), "{completed:?}");
    cluster.nodes[0].start();
    cluster.nodes[0].expect_ready();
    assert_eq!(cluster.cli_at(0, &["get", "key"]).expect(0).stdout, "value");
    let log = cluster.nodes[0].log_since_start();
    assert!(!log.contains("clients cannot discover it"), "{log}");
}

/// Returns a cluster with one key, and its backup in the file `backup` of the cluster's folder.
fn cluster_with_backup() -> Cluster {
    let cluster = Cluster::with_nodes(1, &[]);
    cluster.cli(&["put", "key", "value"]).expect(0);
    cluster.cli(&["backup", &text(&cluster.folder().join("backup"))]).expect(0);
    cluster
}

/// Kills `coracle restore` while it waits for the last byte of the backup.
fn kill_restore(cluster: &Cluster, storage: &str, has_begun: impl Fn() -> bool) {
    let backup = fs::read(cluster.folder().join("backup")).unwrap();
    let mut restore =
        Command::new(binary()).args(["restore", "-", "--storage", storage]).stdin(Stdio::piped()).spawn().unwrap();
    restore.stdin.as_mut().unwrap().write_all(&backup[..backup.len() - 1]).unwrap();
    wait_until("the command writes a snapshot", has_begun);
    restore.kill().unwrap();
    restore.wait().unwrap();
}

/// Restores the whole backup, and checks that the node has its key.
#[track_caller]
fn expect_restored(cluster: &Cluster, storage: &str, node: &mut Node) {
    coracle(["restore", &text(&cluster.folder().join("backup")), "--storage", storage]).expect(0);
    node.start();
    node.expect_ready();
    assert_eq!(coracle(["get", "key", "--endpoints", &node.endpoint()]).expect(0).stdout, "value");
}

#[test]
fn interrupted_restore_does_not_start_as_an_empty_cluster() {
    let cluster = cluster_with_backup();
    for (name, exists) in [("new", false), ("existing", true)] {
        let mut node = Node::new(name, cluster.folder());
        if exists {
            fs::create_dir(&node.data).unwrap();
        }
        let storage = format!("file:{}", text(&node.data));
        kill_restore(&cluster, &storage, || {
            let mut places = [node.data.clone(), node.data.with_extension("part")].into_iter();
            places.any(|place| place.join("snapshots/1/0000000000000000.new").exists())
        });
        coracle(node.arguments()).expect(78).stderr_has(&["`coracle restore` was interrupted"]);
        expect_restored(&cluster, &storage, &mut node);
    }
}

#[test]
fn interrupted_restore_into_redis_does_not_start_as_an_empty_cluster() {
    require!(has_redis());
    let (cluster, redis) = (cluster_with_backup(), Redis::start());
    let (mut node, storage) = (Node::new("restored", cluster.folder()), redis.url("restored"));
    node.storage = Some(storage.clone());
    kill_restore(&cluster, &storage, || redis.command(&["KEYS", "*snapshots:1"]).unwrap().starts_with("*1"));
    // A refused start must not remove the traces of the restore.
    for _ in 0..2 {
        coracle(node.arguments()).expect(78).stderr_has(&["Run `coracle restore` again"]);
    }
    expect_restored(&cluster, &storage, &mut node);
}

#[test]
fn recovery_uses_the_credentials_of_an_admin() {
    let mut cluster = Cluster::start(&[]);
    let token = eventually("the first user is added", || {
        let added = cluster.cli(&["user", "add", "ada", "--role", "admin"]);
        if added.code == Some(0) { Ok(added.stdout) } else { Err(format!("{added:?}")) }
    });
    let folder = cluster.folder().to_owned();
    fs::write(folder.join("ada.token"), token).unwrap();
    // A follower may apply the entry after the response, and cannot catch up once the others are lost.
    wait_until("the surviving node has the user", || cluster.cli_at(2, &["get", "--stale", "key"]).code == Some(77));
    for lost in [0, 1] {
        cluster.nodes[lost].kill();
        cluster.nodes[lost].wait();
    }
    let (endpoints, recover) = (cluster.endpoints(), format!("coracle recover {}", text(&cluster.nodes[0].data)));
    let run = |command: &str, variables: &[(&str, &str)]| {
        shell(command, &folder, &[&[("CORACLE_ENDPOINTS", &endpoints[..])], variables].concat(), "yes\n")
    };
    run(&recover, &[]).expect(77).stderr_has(&["no credentials"]);
    run(&recover, &[("CORACLE_CREDENTIALS", "ada.token")]).expect(77).stderr_has(&["2 of 3 voters are left"]);

    cluster.nodes[2].kill();
    cluster.nodes[2].wait();
    // A pipe has the credentials only once.
    let from_pipe = format!("mkfifo pipe; cat ada.token > pipe & {recover} --credentials pipe");
    run(&from_pipe, &[]).expect(0);
}

#[test]
fn users_are_recovered_only_in_the_cluster_of_the_directory() {
    let [cluster, other] = [(); 2].map(|()| Cluster::with_nodes(1, &[]));
    let directory = text(&cluster.nodes[0].data);
    let recovered = other.cli(&["user", "recover", "ada", "--dir", &directory]);
    recovered.expect(77).stderr_has(&["belong to different clusters"]);
    assert!(other.cli(&["user", "list"]).expect(0).stdout.contains("no users: authentication is disabled"));
}

#[test]
fn node_with_the_data_of_another_cluster_does_not_join() {
    let mut cluster = Cluster::with_nodes(1, &[]);
    let mut node = Node::new("other", cluster.folder());
    node.start();
    node.expect_ready();
    node.kill();
    node.wait();
    node.extra.extend(["--join".to_owned(), cluster.nodes[0].address()]);
    let message = coracle(node.arguments()).expect(78).stderr;
    assert!(message.contains("already belongs to cluster"), "{message}");
    next_steps::follow(&mut node, &message, &cluster.endpoints());
    cluster.nodes.push(node);
    cluster.wait_for_voters(&[0, 1]);
}

#[test]
fn restored_node_refuses_the_peers_of_another_cluster() {
    let (cluster, folder) = (cluster_with_backup(), tempfile::tempdir().unwrap());
    let mut node = Node::new("restored", folder.path());
    let storage = format!("file:{}", text(&node.data));
    coracle(["restore", &text(&cluster.folder().join("backup")), "--storage", &storage]).expect(0);
    node.extra.extend(["--join".to_owned(), cluster.nodes[0].address()]);
    coracle(node.arguments()).expect(78).stderr_has(&["restore once, then join"]);

    node.extra.clear();
    node.start();
    node.expect_ready();
    assert_eq!(coracle(["get", "key", "--endpoints", &node.endpoint()]).expect(0).stdout, "value");
}

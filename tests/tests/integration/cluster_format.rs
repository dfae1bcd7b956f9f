//! Versions that do not support a cluster's format reject its directories. Before the switch to the format, they work
//! together with newer versions (C26).
//!
//! Tests of the released binary need `CORACLE_BIN_0_1_0`, the path of version 0.1.0. Without it they print that they
//! are skipped, and check only known bytes.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use coracle::{MemoryNetwork, Node};
use coracle_core::FORMAT_MAX;
use coracle_tests::{cli::coracle, cluster::Cluster, ports, wait::eventually};

/// Returns the path of version 0.1.0, if there is one.
pub(crate) fn released() -> Option<PathBuf> {
    binary_in("CORACLE_BIN_0_1_0")
}

/// Returns the path of version 0.1.1, which uses cluster format 3, if there is one.
pub(crate) fn previous() -> Option<PathBuf> {
    // The variable used to be named after the commit.
    env::var_os("CORACLE_BIN_62E287FD").map(PathBuf::from).or_else(|| binary_in("CORACLE_BIN_0_1_1"))
}

fn binary_in(variable: &str) -> Option<PathBuf> {
    let path = env::var_os(variable).map(PathBuf::from);
    if path.is_none() {
        eprintln!("skipped: {variable} is not set; `cargo xtask released` builds the binary");
    }
    path
}

/// Creates the directory of a single node whose cluster has the first format that this version does not support.
async fn create_switched(data: &Path) {
    let node = Node::builder()
        .address("/memory/1")
        .network(&MemoryNetwork::new())
        .storage(format!("file:{}", data.display()))
        .options(|options| options.replica.format_max = FORMAT_MAX + 1);
    let node = node.build().await.unwrap();
    node.db().put("key", "value").await.unwrap();
    let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
    while node.format() <= FORMAT_MAX {
        assert!(tokio::time::Instant::now() < deadline, "deadline missed: the cluster did not switch in time");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    node.shutdown().await;
}

fn arguments(data: &Path) -> [String; 6] {
    let address = format!("/ip4/127.0.0.1/tcp/{}", ports::free());
    let api = format!("127.0.0.1:{}", ports::free());
    ["serve".into(), address, "--api".into(), api, "--storage".into(), format!("file:{}", data.display())]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_versions_without_the_format_reject_a_switched_directory() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    create_switched(&data).await;
    let next = FORMAT_MAX + 1;
    let (found, supported) = (format!("unsupported cluster format {next}"), format!("supports up to {FORMAT_MAX}"));
    coracle(arguments(&data)).expect(78).stderr_has(&[&found, &supported, "newer version"]);

    // Version 0.1.0 accepts an identity with this title, and then rejects the directory because of its engine.
    let identity = fs::read_to_string(data.join("identity")).unwrap();
    let engine = format!("file-2 with cluster format {next}");
    assert!(identity.starts_with(&format!("coracle identity 1\nengine = {engine}\n")), "{identity}");
    let Some(released) = released() else { return };
    let output = Command::new(released).args(arguments(&data)).stdin(Stdio::null()).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(78), "{stderr}");
    assert!(stderr.contains(&format!("was made by {engine}, not by file")), "{stderr}");
    assert_eq!(fs::read_to_string(data.join("identity")).unwrap(), identity, "the directory is unchanged");
}

/// A node of the released version takes part in the bootstrap of a cluster with newer nodes, is upgraded, and is
/// downgraded again.
#[test]
fn c26_released_version_works_in_a_cluster_before_the_switch() {
    let Some(released) = released() else { return };
    let mut cluster = Cluster::configured(3, &[], |nodes| {
        // The released version can only read the directory again if the newer one keeps the state in memory.
        let data = nodes[0].data.clone();
        nodes[0].store_in_files(data, "?state=memory");
        nodes[0].program = Some(released.clone());
    });
    cluster.cli(&["put", "before", "1"]).expect(0);
    for program in [None, Some(released)] {
        cluster.nodes[0].signal("TERM");
        assert!(cluster.nodes[0].wait().success());
        cluster.nodes[0].program = program;
        cluster.nodes[0].start();
        cluster.nodes[0].expect_ready();
    }
    // Without node 2, a majority needs the node of the released version.
    cluster.nodes[2].kill();
    cluster.nodes[2].wait();
    eventually("a majority with both versions accepts writes", || {
        let output = cluster.cli(&["put", "after", "2"]);
        if output.code == Some(0) { Ok(()) } else { Err(output.stderr) }
    });
    assert_eq!(cluster.cli(&["scan", "--keys"]).expect(0).stdout, "after\nbefore\n");
}

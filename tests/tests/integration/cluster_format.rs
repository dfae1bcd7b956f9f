//! Versions that do not support a cluster's format reject its directories. Before the switch to the format, they work
//! together with newer versions (C26).

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};

use coracle::{MemoryNetwork, Node, Recovery, StorageUrl, StoreOptions};
use coracle_core::FORMAT_MAX;
use coracle_tests::{
    cli::coracle,
    cluster::Cluster,
    files::wait_until_unlocked,
    ports,
    release::{Release, V0_1_0, V0_1_4},
    wait::eventually,
};

/// Creates the directory of a single node whose cluster has the first format that this version does not support.
async fn create_switched(data: &Path) {
    create_with_format(data, FORMAT_MAX + 1).await;
}

async fn create_with_format(data: &Path, format: u32) {
    let node = Node::builder().address("/memory/1").network(&MemoryNetwork::new()).hold_format(format);
    let node = node.storage(format!("file:{}", data.display())).build().await.unwrap();
    node.db().put("key", "value").await.unwrap();
    node.shutdown().await;
    let store = coracle::open_store(&StorageUrl::of_directory(data).unwrap()).unwrap();
    let mut identity = store.identity().unwrap().unwrap();
    identity.raise_format(format);
    store.set_identity(&identity).unwrap();
    drop(store);
    wait_until_unlocked(data);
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
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_directory_of_an_earlier_draft_is_refused_and_left_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    create_with_format(&data, 20).await;
    let identity = fs::read_to_string(data.join("identity")).unwrap();
    let reason = ["unsupported cluster format 20", "the build that wrote it"];
    coracle(arguments(&data)).expect(78).stderr_has(&reason);

    let url = StorageUrl::of_directory(&data).unwrap();
    let recovered = Recovery::open(&url, &StoreOptions::default()).and_then(|mut recovery| recovery.recover(1));
    let stopped = coracle::StoppedNode::open(&url, &StoreOptions::default());
    for error in [recovered.unwrap_err(), stopped.map(drop).unwrap_err()] {
        assert!(reason.iter().all(|part| error.to_string().contains(part)), "{error}");
    }
    assert_eq!(fs::read_to_string(data.join("identity")).unwrap(), identity);
}

/// Checks that a release rejects a directory with a later format for this reason.
async fn rejects_switched_directory(release: Release, reason: &str) {
    let Some(released) = release.binary() else { return };
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    create_switched(&data).await;
    let identity = fs::read_to_string(data.join("identity")).unwrap();
    let output = Command::new(released).args(arguments(&data)).stdin(Stdio::null()).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(78), "{stderr}");
    assert!(stderr.contains(reason), "{stderr}");
    assert_eq!(fs::read_to_string(data.join("identity")).unwrap(), identity, "the directory is unchanged");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_version_0_1_0_rejects_a_switched_directory() {
    rejects_switched_directory(
        V0_1_0,
        &format!("was made by file-2 with cluster format {}, not by file", FORMAT_MAX + 1),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_version_0_1_4_rejects_a_switched_directory() {
    rejects_switched_directory(V0_1_4, "this version supports up to 19").await;
}

#[test]
fn c26_version_0_1_4_names_the_format_of_a_finalized_node() {
    let Some(released) = V0_1_4.binary() else { return };
    let mut cluster = Cluster::with_nodes(1, &[]);
    cluster.cli(&["put", "key", "1", "--ttl", "1h"]).expect(0);
    let node = &mut cluster.nodes[0];
    node.signal("TERM");
    node.wait();
    let output = Command::new(released).args(node.arguments()).stdin(Stdio::null()).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("supports up to 19") && !stderr.contains("damaged"), "{stderr}");
}

/// A node of the released version takes part in the bootstrap of a cluster with newer nodes, is upgraded, and is
/// downgraded again.
#[test]
fn c26_version_0_1_4_works_in_a_cluster_with_newer_nodes() {
    let Some(released) = V0_1_4.binary() else { return };
    let mut cluster = Cluster::configured(3, &[], |nodes| {
        // The second such node keeps the cluster from switching its format.
        nodes[..2].iter_mut().for_each(|node| node.program = Some(released.clone()));
    });
    cluster.cli(&["put", "before", "1"]).expect(0);
    for program in [None, Some(released)] {
        cluster.nodes[0].signal("TERM");
        assert!(cluster.nodes[0].wait().success());
        cluster.nodes[0].program = program;
        cluster.nodes[0].start();
        cluster.nodes[0].expect_ready();
    }
    // Without node 1, a majority needs both versions.
    cluster.nodes[1].kill();
    cluster.nodes[1].wait();
    eventually("a majority with both versions accepts writes", || {
        let output = cluster.cli(&["put", "after", "2"]);
        if output.code == Some(0) { Ok(()) } else { Err(output.stderr) }
    });
    assert_eq!(cluster.cli(&["scan", "--keys"]).expect(0).stdout, "after\nbefore\n");
}

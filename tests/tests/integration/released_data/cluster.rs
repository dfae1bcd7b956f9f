//! The directories of a three-node cluster of version 0.1.4 or later, and the encrypted archive that it wrote.
//!
//! The nodes have different stores. The last one was killed halfway, and the others after the last write.

use std::{fs, path::Path, process::Command};

use coracle_tests::{
    cli::coracle,
    cluster::Cluster,
    files::copy_folder,
    node::Node,
    release::{Release, V0_1_4, V0_2_0},
    scope::{require, runs_long_tests},
    state::{self, State},
    wait::eventually,
};
use serde_json::Value;

use super::{PATIENT, pack_on_request, run, text, unpack};
use crate::rolling_upgrade::wait_for_latest_format;

/// Number of keys in each half.
const KEYS: usize = 150;

fn options(folder: &Path) -> Vec<String> {
    let (archive, key) = (text(&folder.join("archive")), text(&folder.join("key")));
    ["--archive", &archive, "--archive-key", &key, "--log-entries-max", "100"].map(str::to_owned).into()
}

fn configure(nodes: &mut [Node], folder: &Path) {
    let data = nodes[2].data.clone();
    nodes[1].store_in_sled();
    nodes[2].store_in_files(data, "?state=memory");
    nodes.iter_mut().for_each(|node| node.extra = options(folder));
}

/// Returns the state with the first `count` keys.
fn keys(count: usize) -> State {
    (0..count).map(|number| (format!("key-{number:03}").into(), format!("value-{number}").into())).collect()
}

/// Writes the first `count` keys, or those that are missing. Returns the archive's end once that includes them.
async fn fill(cluster: &Cluster, folder: &Path, count: usize) -> Value {
    let db = cluster.level();
    let mut revision = 0;
    for (key, value) in keys(count) {
        if db.get(&key).await.unwrap().is_none() {
            revision = db.put(key, value).await.unwrap().0;
        }
    }
    eventually("the archive has the last key", || {
        let (archive, key) = (text(&folder.join("archive")), text(&folder.join("key")));
        let listed = coracle(["archive", "list", &archive, "--archive-key", &key, "--json"]);
        let end = (listed.code == Some(0)).then(|| listed.json()["timelines"][0]["ranges"][0]["to"].clone());
        end.filter(|end| end["index"].as_u64() >= Some(revision) && end["time"].is_string())
            .ok_or(format!("{listed:?}"))
    })
}

async fn write(folder: &Path, binary: &Path) {
    fs::create_dir(folder.join("archive")).unwrap();
    run(Command::new(binary).args(["archive", "keygen"]).arg(folder.join("key")));
    let mut cluster = Cluster::configured(3, &[], |nodes| {
        configure(nodes, folder);
        nodes.iter_mut().for_each(|node| node.program = Some(binary.to_owned()));
    });
    let halfway = fill(&cluster, folder, KEYS).await;
    fs::write(folder.join("halfway"), halfway.to_string()).unwrap();
    fs::write(folder.join("members"), serde_json::to_string(&cluster.members()).unwrap()).unwrap();
    cluster.nodes[2].kill();
    fill(&cluster, folder, 2 * KEYS).await;
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    for node in &mut cluster.nodes {
        node.wait();
        copy_folder(&node.data, &folder.join(&node.name));
    }
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

/// Restores the archive as a new cluster, which must have the first `count` keys.
async fn check_restore(folder: &Path, until: &str, count: usize) {
    let (archive, key) = (text(&folder.join("archive")), text(&folder.join("key")));
    let restored = Cluster::configured(1, &[], |nodes| {
        let storage = format!("file:{}", text(&nodes[0].data));
        coracle(["restore", &archive, "--archive-key", &key, "--until", until, "--storage", &storage]).expect(0);
        nodes[0].peers.clear();
    });
    state::wait_for_node(&restored.client_at(0), &keys(count)).await;
}

async fn check_archive(folder: &Path) {
    let (archive, key) = (text(&folder.join("archive")), text(&folder.join("key")));
    coracle(["archive", "verify", &archive, "--archive-key", &key]).expect(0);
    let halfway = read_json(&folder.join("halfway"));
    check_restore(folder, halfway["time"].as_str().unwrap(), KEYS).await;
    check_restore(folder, &halfway["index"].to_string(), KEYS).await;
    check_restore(folder, "latest", 2 * KEYS).await;
}

/// Starts the nodes at new addresses. The last one has to catch up, and the leader has to continue the archive.
async fn check_cluster(release: Release, folder: &Path) {
    let cluster = Cluster::configured(3, &[], |nodes| {
        nodes.iter().for_each(|node| copy_folder(&folder.join(&node.name), &node.data));
        configure(nodes, folder);
    });
    wait_for_latest_format(&cluster);
    for node in 0..3 {
        state::wait_for_node(&cluster.client_at(node), &keys(2 * KEYS)).await;
    }
    assert_eq!(serde_json::to_value(cluster.members()).unwrap(), read_json(&folder.join("members")));
    eventually("the replicas agree", || {
        let output = cluster.cli(&["verify", PATIENT]);
        if output.code == Some(0) { Ok(()) } else { Err(format!("{output:?}")) }
    });
    // A replica that differs is rebuilt, and then agrees.
    cluster.nodes.iter().for_each(|node| assert!(!node.log().contains("diverged"), "{}", node.log_tail()));
    if release.format >= V0_2_0.format {
        // The cluster remembers the folder in which the archive was written.
        cluster.cli(&["archive", "enable", PATIENT]).expect(0);
    }
    fill(&cluster, folder, 2 * KEYS + 1).await;
    drop(cluster);
    check_restore(folder, "latest", 2 * KEYS + 1).await;
}

async fn check_fresh_cluster(release: Release) {
    require!(runs_long_tests());
    let Some(binary) = release.binary() else { return };
    let folder = tempfile::tempdir().unwrap();
    write(folder.path(), &binary).await;
    pack_on_request(release, "cluster", folder.path());
    check_archive(folder.path()).await;
    check_cluster(release, folder.path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_cluster_of_0_1_4_opens_whole_and_continues_its_archive() {
    check_cluster(V0_1_4, unpack(V0_1_4, "cluster").path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_c40_archive_of_0_1_4_restores_to_a_time_a_revision_and_its_end() {
    check_archive(unpack(V0_1_4, "cluster").path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fresh_cluster_of_0_1_4_opens_whole() {
    check_fresh_cluster(V0_1_4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_cluster_of_0_2_0_opens_whole_and_continues_its_archive() {
    check_cluster(V0_2_0, unpack(V0_2_0, "cluster").path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c26_c40_archive_of_0_2_0_restores_to_a_time_a_revision_and_its_end() {
    check_archive(unpack(V0_2_0, "cluster").path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fresh_cluster_of_0_2_0_opens_whole() {
    check_fresh_cluster(V0_2_0).await;
}

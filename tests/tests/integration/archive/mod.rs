//! Continuous backup with the binary.

mod adapters;
mod s3;

use std::{fs, path::Path};

use coracle_tests::{
    cli::{CommandOutput, coracle},
    cluster::Cluster,
    wait::{eventually, wait_until},
};

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// Runs a command that writes, and returns a revision that includes it.
fn write(cluster: &Cluster, args: &[&str]) -> u64 {
    cluster.cli(&[args, &["--timeout", "60s"]].concat()).expect(0);
    cluster.statuses().iter().filter_map(|status| status["commit"].as_u64()).max().unwrap()
}

/// Waits until the archive can restore `revision`, and returns the time that it lists for its end.
fn wait_for_archive(archive: &str, revision: u64) -> String {
    wait_for_listing(|| coracle(["archive", "list", archive, "--json"]), revision)
}

fn wait_for_listing(list: impl Fn() -> CommandOutput, revision: u64) -> String {
    eventually("the archive has the write", || {
        let listed = list();
        let end = (listed.code == Some(0)).then(|| listed.json()["timelines"][0]["ranges"][0]["to"].clone());
        let end = end.filter(|end| end["index"].as_u64() >= Some(revision));
        end.and_then(|end| Some(end["time"].as_str()?.to_owned())).ok_or(format!("{listed:?}"))
    })
}

#[test]
fn c40_archive_survives_a_leader_kill_and_undoes_a_clear() {
    let folder = tempfile::tempdir().unwrap();
    let directory = folder.path().join("archive");
    let archive = text(&directory);
    let mut cluster = Cluster::start(&["--archive", &archive, "--archive-plaintext"]);
    let revision = write(&cluster, &["put", "orders/1", "paddle"]);
    wait_until("status names the missing directory", || cluster.cli(&["status"]).stdout.contains(&archive));
    fs::create_dir(&directory).unwrap();
    wait_for_archive(&archive, revision);

    write(&cluster, &["put", "orders/2", "oar"]);
    let leader = cluster.leader();
    cluster.nodes[leader].kill();
    let before = wait_for_archive(&archive, write(&cluster, &["put", "other", "1"]));
    wait_for_archive(&archive, write(&cluster, &["clear", "--all"]));
    write(&cluster, &["put", "orders/2", "sail"]);
    let only = ["restore", &archive, "--until", &before, "--only", "orders/", "--timeout", "60s", "--json"];
    let replay = cluster.cli(&only).expect(0).json()["archive"].clone();
    assert!(replay["target"] == before && replay["reached"]["time"] == before, "{replay}");
    assert!(replay["reached"]["index"].as_u64() < replay["end"]["index"].as_u64(), "{replay}");
    assert_eq!(cluster.cli(&["scan"]).expect(0).stdout, "orders/1\tpaddle\norders/2\tsail\n");
    drop(cluster);

    assert!(coracle(["archive", "verify", &archive]).expect(0).stdout.contains("intact, and replayed"));
    let elsewhere = format!("file:{}", text(&folder.path().join("data")));
    coracle(["restore", &archive, "--storage", &elsewhere]).expect(2).stderr_has(&["--until"]);
    let too_late = ["restore", &archive, "--storage", &elsewhere, "--until", "2999-01-01T00:00:00Z"];
    coracle(too_late).expect(1).stderr_has(&["covers"]);
    let restored = Cluster::configured(1, &[], |nodes| {
        let storage = format!("file:{}", text(&nodes[0].data));
        coracle(["restore", &archive, "--until", &before, "--storage", &storage]).expect(0);
        nodes[0].peers.clear();
    });
    assert_eq!(restored.cli(&["scan"]).expect(0).stdout, "orders/1\tpaddle\norders/2\toar\nother\t1\n");
}

#[test]
fn shared_folder_restores_the_running_clusters_keys_and_verifies_each_timeline() {
    let folder = tempfile::tempdir().unwrap();
    let archive = text(folder.path());
    let list = || coracle(["archive", "list", &archive, "--json"]);
    let [own, other] = ["own", "other"].map(|value| {
        let cluster = Cluster::configured(1, &["--archive", &archive, "--archive-plaintext"], |_| {});
        let revision = write(&cluster, &["put", "key", value]);
        let id = cluster.status(0)["cluster"].as_str().unwrap().to_owned();
        let timeline = eventually("the archive has the write", || {
            let listed = list();
            let timelines = (listed.code == Some(0)).then(|| listed.json()["timelines"].as_array().unwrap().clone());
            let mut timelines = timelines.into_iter().flatten().filter(|it| it["cluster"] == id);
            timelines.find(|it| it["ranges"][0]["to"]["index"].as_u64() >= Some(revision)).ok_or(format!("{listed:?}"))
        });
        (cluster, id, timeline["id"].as_str().unwrap().to_owned())
    });
    let (cluster, _, timeline) = own;
    let only = ["restore", &archive, "--until", "latest", "--only", "key", "--prefix", "old/", "--timeout", "60s"];
    cluster.cli(&only).expect(0).stderr_has(&[&timeline, "target:  the latest state"]);
    assert_eq!(cluster.cli(&["get", "old/key"]).expect(0).stdout.trim(), "own");

    let (stopped, id, broken) = other;
    drop((cluster, stopped));
    for run in fs::read_dir(folder.path().join(id).join("1").join(&broken)).unwrap() {
        let files = fs::read_dir(run.unwrap().path()).unwrap().map(|file| file.unwrap().path());
        files.filter(|file| text(file).ends_with(".base")).for_each(|file| fs::remove_file(file).unwrap());
    }
    coracle(["archive", "verify", &archive]).expect(65).stderr_has(&[&broken, "--timeline"]);
    coracle(["archive", "verify", &archive, "--timeline", &timeline]).expect(0);
}

//! Continuous backup with the binary.

mod adapters;
mod s3;

use std::{fs, path::Path, process::Command};

use coracle_tests::{
    cli::{CommandOutput, coracle},
    cluster::Cluster,
    release::V0_1_4,
    wait::{eventually, wait_until},
};

use crate::{
    format_hold::{hold, remove_hold},
    released_data::run,
    rolling_upgrade::restart_with,
};

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// Runs a command that writes, and returns a revision that includes it.
fn write(cluster: &Cluster, args: &[&str]) -> u64 {
    cluster.cli(&[args, &["--timeout", "60s"]].concat()).expect(0);
    cluster.cli(&["del", "absent", "--timeout", "60s", "--json"]).expect(0).json()["revision"].as_u64().unwrap()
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
    let entries = fs::read_dir(folder.path().join(id).join("1").join(&broken)).unwrap();
    for run in entries.map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()) {
        let files = fs::read_dir(run).unwrap().map(|file| file.unwrap().path());
        files.filter(|file| text(file).ends_with(".base")).for_each(|file| fs::remove_file(file).unwrap());
    }
    coracle(["archive", "verify", &archive]).expect(65).stderr_has(&[&broken, "--timeline"]);
    coracle(["archive", "verify", &archive, "--timeline", &timeline]).expect(0);
}

#[test]
fn commands_turn_the_archive_off_and_on_and_delete_a_timeline() {
    let folder = tempfile::tempdir().unwrap();
    let archive = text(folder.path());
    let mut cluster = Cluster::configured(1, &["--archive", &archive, "--archive-plaintext"], |_| {});
    wait_for_archive(&archive, write(&cluster, &["put", "key", "first"]));
    for (command, is_off) in [("disable", true), ("enable", false)] {
        cluster.cli(&["archive", command, "--timeout", "60s"]).expect(0);
        wait_until("status follows", || cluster.cli(&["status"]).stdout.contains("turned off") == is_off);
    }
    let revision = write(&cluster, &["put", "key", "last"]);
    wait_for_archive(&archive, revision);
    cluster.kill_all();

    let id = coracle(["archive", "list", &archive, "--json"]).expect(0).json()["timelines"][0]["id"].clone();
    let delete = ["archive", "delete", &archive, "--timeline", id.as_str().unwrap(), "--force"];
    coracle(&delete[..5]).expect(2).stderr_has(&["last five minutes", "--force"]);
    coracle(delete).expect(0);
    coracle(["archive", "list", &archive]).expect(1).stderr_has(&["no data"]);
}

#[test]
fn c26_c40_version_0_1_4_reads_and_continues_the_archive_of_a_held_format() {
    let Some(old) = V0_1_4.binary() else { return };
    let folder = tempfile::tempdir().unwrap();
    let archive = text(folder.path());
    let options = ["--archive", &archive, "--archive-plaintext"];
    let mut cluster = Cluster::configured(1, &options, |nodes| hold(&mut nodes[0], V0_1_4));
    wait_for_archive(&archive, write(&cluster, &["put", "key", "first"]));
    let time = wait_for_archive(&archive, write(&cluster, &["put", "key", "held"]));
    restart_with(&mut cluster, 0, Some(&old));
    wait_for_archive(&archive, write(&cluster, &["put", "key", "rolled back"]));
    run(Command::new(&old).args(["archive", "verify", &archive]));
    let restore = ["restore", &archive, "--until", &time, "--prefix", "old/", "--timeout", "60s", "--endpoints"];
    run(Command::new(&old).args(restore).arg(cluster.endpoints()));
    assert_eq!(cluster.cli(&["get", "old/key"]).expect(0).stdout.trim(), "held");

    remove_hold(&mut cluster, 0);
    wait_for_archive(&archive, write(&cluster, &["put", "key", "upgraded"]));
    let listed = coracle(["archive", "list", &archive, "--json"]).expect(0).json();
    assert!(listed["timelines"][1].is_null() && listed["timelines"][0]["ranges"][1].is_null(), "{listed}");
}

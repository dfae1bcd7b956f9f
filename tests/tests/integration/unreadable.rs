//! Sectors that the device cannot read (EIO) under a node with `file:` storage. btrfs returns this error for flipped
//! bits.

use coracle_tests::{cluster::Cluster, node::NotReady, scope::skip, small_disk::SmallDisk, wait::eventually_correct};

/// Starts three nodes, the first one on btrfs. Returns `None` if this machine does not support that.
fn on_btrfs(extra: &[&str]) -> Option<(SmallDisk, Cluster)> {
    let disk = match SmallDisk::btrfs() {
        Ok(disk) => disk,
        Err(missing) => {
            skip("loop-mounts", &missing);
            return None;
        }
    };
    let cluster = Cluster::configured(3, extra, |nodes| {
        nodes[0].store_in_files(disk.folder().join("data"), "?state=memory");
    });
    Some((disk, cluster))
}

fn put(cluster: &Cluster, key: &str, value: &str) {
    cluster.cli(&["put", key, value]).expect(0);
}

/// Waits until the first node has a value.
fn wait_for_value(cluster: &Cluster, key: &str, value: &str) {
    eventually_correct("the node has the value", || {
        let found = cluster.cli_at(0, &["get", "--stale", key]);
        if found.stdout == value { Ok(()) } else { Err(format!("{:?}: {} bytes", found.code, found.stdout.len())) }
    });
}

/// Shuts the first node down, flips a bit of the text on its device, and starts it again.
fn damage(cluster: &mut Cluster, disk: &mut SmallDisk, text: &str) {
    cluster.nodes[0].signal("TERM");
    assert!(cluster.nodes[0].wait().success());
    disk.damage(text);
    cluster.nodes[0].start();
}

#[test]
fn p07_unreadable_entry_is_repaired_from_the_peers() {
    let Some((mut disk, mut cluster)) = on_btrfs(&[]) else { return };
    let value = "<large>".repeat(10_000);
    put(&cluster, "large", &value);
    wait_for_value(&cluster, "large", &value);
    damage(&mut cluster, &mut disk, "<large>");
    cluster.nodes[0].expect_ready();
    cluster.nodes[0].wait_for_log("part of the log is unreadable");
    wait_for_value(&cluster, "large", &value);
    put(&cluster, "later", "value");
    wait_for_value(&cluster, "later", "value");
}

#[test]
fn p07_unreadable_block_that_may_contain_the_vote_stops_the_node() {
    let Some((mut disk, mut cluster)) = on_btrfs(&[]) else { return };
    for number in 0..30 {
        put(&cluster, &format!("key-{number}"), "<small>");
    }
    wait_for_value(&cluster, "key-29", "<small>");
    damage(&mut cluster, &mut disk, "<small>");
    let Err(NotReady::Exited(status)) = cluster.nodes[0].wait_until_ready() else { panic!("the node has started") };
    let log = cluster.nodes[0].log_since_start();
    assert_eq!(status.code(), Some(65), "{log}");
    for part in [".segment", "may have lost its vote", "coracle leave", "join"] {
        assert!(log.contains(part), "{part}: {log}");
    }
}

#[test]
fn p07_unreadable_snapshot_is_repaired_like_a_damaged_one() {
    let compacting = ["--log-entries-max", "15", "--log-entries-kept", "5"];
    let Some((mut disk, mut cluster)) = on_btrfs(&compacting) else { return };
    let value = "<large>".repeat(10_000);
    put(&cluster, "large", &value);
    for number in 0..20 {
        put(&cluster, &format!("key-{number}"), "small");
    }
    wait_for_value(&cluster, "key-19", "small");
    let id = cluster.id(0);
    cluster.cli(&["snapshot", &id]).expect(0);
    // The text is in the snapshot, and may still be in an entry of the log. Both are damaged.
    damage(&mut cluster, &mut disk, "<large>");
    cluster.nodes[0].expect_ready();
    cluster.nodes[0].wait_for_log("cannot be read");
    wait_for_value(&cluster, "large", &value);
}

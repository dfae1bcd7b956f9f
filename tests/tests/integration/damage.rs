//! A store that cannot be read ends the node with an error that names the store and the next steps. It never becomes an
//! empty log with the old ID.

use std::{fs, path::Path};

use coracle_tests::{cli::coracle, cluster::Cluster, files, node::Node, wait::eventually_correct};

type Damage = fn(&Path);

/// Kinds of damage to the database of sled.
const KINDS: [(&str, Damage); 4] = [
    ("random bytes in the middle", |folder| overwrite_quarter(folder, 2)),
    ("random bytes at the beginning", |folder| overwrite_quarter(folder, 0)),
    ("random bytes at the beginning, and no marks", |folder| {
        overwrite_quarter(folder, 0);
        fs::remove_file(folder.join("marks")).unwrap();
    }),
    ("no database", |folder| fs::remove_file(folder.join("db")).unwrap()),
];

/// Overwrites one quarter of the used part of the database, counted from 0.
fn overwrite_quarter(folder: &Path, quarter: usize) {
    let path = folder.join("db");
    let mut bytes = fs::read(&path).unwrap();
    let used = files::used_len(&bytes);
    for (at, byte) in bytes[quarter * used / 4..(quarter + 1) * used / 4].iter_mut().enumerate() {
        *byte = (at * 31 + 7) as u8;
    }
    fs::write(path, bytes).unwrap();
}

#[test]
fn c01_unreadable_database_stops_the_node_with_steps_to_replace_it() {
    let mut cluster = Cluster::configured(3, &[], |nodes| nodes.iter_mut().for_each(Node::store_in_sled));
    for index in 0..20 {
        cluster.cli(&["put", &format!("key-{index}"), "boat"]).expect(0);
    }
    let damaged = cluster.others(cluster.leader())[0];
    let old = cluster.id(damaged);
    cluster.nodes[damaged].signal("TERM");
    assert!(cluster.nodes[damaged].wait().success());
    let data = cluster.nodes[damaged].data.clone();
    let intact = cluster.folder().join("intact");
    fs::rename(&data, &intact).unwrap();
    for (kind, damage) in KINDS {
        files::copy_folder(&intact, &data);
        damage(&data);
        // The second attempt shows that the first one has not changed the store.
        for _ in 0..2 {
            let output = coracle(cluster.nodes[damaged].arguments());
            assert_eq!(output.code, Some(65), "{kind}: {output:#?}");
            output.stderr_has(&[&data.display().to_string(), "coracle leave", "--join", "Do not delete"]);
        }
        fs::remove_dir_all(&data).unwrap();
    }
    // The node is replaced as the message describes.
    cluster.cli(&["leave", &old]).expect(0);
    let others = cluster.others(damaged);
    let addresses = cluster.addresses(&others);
    let node = &mut cluster.nodes[damaged];
    node.peers.clear();
    node.extra.extend(["--join".to_owned(), addresses]);
    node.start();
    node.expect_ready();
    assert_ne!(cluster.id(damaged), old);
    cluster.wait_for_voters(&[0, 1, 2]);
    eventually_correct("the new node has the earlier writes", || {
        let found = cluster.cli_at(damaged, &["get", "--stale", "key-19"]);
        if found.stdout == "boat" { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

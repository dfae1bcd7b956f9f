//! Compatibility with directories of the first release.
#![cfg(all(feature = "file", feature = "memory"))]

use std::{fs, path::Path};

use coracle::{Node, StoppedNode, StorageUrl, StoreOptions, core::FORMAT_MAX, restore};

use crate::common::unpack;

/// Starts a node on a directory, checks all its data, writes once, and shuts the node down.
async fn check(address: &str, url: &str, earlier_starts: i64) {
    let node = Node::builder().address(address).storage(url).build().await.unwrap();
    let db = node.db();
    for number in (1..=120).filter(|number| *number != 7) {
        let value = db.get(format!("key-{number:03}")).await.unwrap();
        assert_eq!(value.as_deref(), Some(format!("value-{number}").as_bytes()), "{url}");
    }
    assert_eq!(db.get("key-007").await.unwrap(), None);
    assert_eq!(db.get("large").await.unwrap().map(|value| value.len()), Some(30_000));
    assert_eq!(db.get("binary").await.unwrap().as_deref(), Some(&[0xff, 0, 1][..]));
    assert_eq!(db.increment("visits", 1).await.unwrap(), 4 + earlier_starts);
    node.shutdown().await;
}

fn first_line_of_engine(data: &Path) -> String {
    let identity = fs::read_to_string(data.join("identity")).unwrap();
    identity.lines().find(|line| line.starts_with("engine")).unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn directories_of_the_first_release_open_repeatedly() {
    for (number, (name, scheme, query)) in [
        ("file", "file", ""),
        ("file-killed", "file", ""),
        ("file-memory", "file", "?state=memory"),
        ("sled", "sled", ""),
    ]
    .into_iter()
    .enumerate()
    {
        let (_folder, data) = unpack(name);
        let url = format!("{scheme}:{}{query}", data.display());
        for start in 0..2 {
            check(&format!("/memory/{}", 7100 + number), &url, start).await;
        }
        let is_converted = scheme == "file" && query.is_empty();
        assert!(!is_converted || !data.join("state").exists(), "the old data is deleted");
        let engine = if is_converted { "file-2" } else { scheme };
        // Older versions refuse the directory.
        assert_eq!(first_line_of_engine(&data), format!("engine = {engine} with cluster format {FORMAT_MAX}"));
    }
}

/// A backup before an upgrade must not prevent the way back.
#[tokio::test(flavor = "multi_thread")]
async fn stopped_nodes_of_the_first_release_are_backups_and_keep_their_version() {
    for (number, (name, scheme)) in
        [("file", "file"), ("file-killed", "file"), ("file-memory", "file"), ("sled", "sled")].into_iter().enumerate()
    {
        let (folder, data) = unpack(name);
        let identity = fs::read_to_string(data.join("identity")).unwrap();
        let options = StoreOptions::default();
        let url: StorageUrl = format!("{scheme}:{}", data.display()).parse().unwrap();
        let restored = format!("file:{}", folder.path().join("restored").display());
        let mut stopped = StoppedNode::open(&url, &options).unwrap();
        let mut backup = stopped.backup().unwrap();
        let cluster = restore(&restored.parse().unwrap(), &options, "coracle", &mut backup).unwrap();
        assert!(cluster.backup.keys >= 120, "{name}: {cluster:?}");
        drop((backup, stopped));
        assert_eq!(fs::read_to_string(data.join("identity")).unwrap(), identity);
        assert_eq!(data.join("state").exists(), scheme == "file" && name != "file-memory");
        check(&format!("/memory/{}", 7130 + number), &restored, 0).await;
    }
}

/// Copies a folder recursively.
fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// A crash before the switch to the new format leaves a part of the copy. A crash after it leaves the old data, or a
/// part of them.
#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_migration_is_completed_at_the_next_start() {
    let (_folder, before) = unpack("file");
    fs::write(before.join("state.redb"), vec![7; 100_000]).unwrap();
    fs::write(before.join("state.redb.new"), "half").unwrap();
    let old = before.with_file_name("old");
    copy(&before.join("state"), &old);
    let url = format!("file:{}", before.display());
    check("/memory/7110", &url, 0).await;
    copy(&old, &before.join("state"));
    fs::write(before.join("state/migrated"), "").unwrap();
    check("/memory/7110", &url, 1).await;
    assert!(!before.join("state").exists());
    copy(&old, &before.join("state.migrated"));
    fs::remove_file(before.join("state.migrated/db")).unwrap();
    check("/memory/7110", &url, 2).await;
    assert!(!before.join("state.migrated").exists());
    // Someone has restored this.
    copy(&old, &before.join("state"));
    check("/memory/7110", &url, 3).await;
    assert!(before.join("state/db").exists());
}

/// A backup may lack a file, or a link may lead to a disk that is not mounted.
#[tokio::test(flavor = "multi_thread")]
async fn data_of_the_old_format_is_not_replaced_while_it_cannot_be_read() {
    let (_folder, data) = unpack("file");
    let (url, state, away) = (format!("file:{}", data.display()), data.join("state"), data.with_file_name("away"));
    let refused = async |name: &str| {
        let error = Node::builder().address("/memory/7122").storage(&*url).build().await.unwrap_err().to_string();
        assert!(error.contains(name), "{error}");
    };
    fs::rename(state.join("db"), &away).unwrap();
    refused(&format!("state{}db", std::path::MAIN_SEPARATOR)).await;
    fs::rename(&away, state.join("db")).unwrap();
    #[cfg(unix)]
    {
        fs::rename(&state, &away).unwrap();
        std::os::unix::fs::symlink("not-mounted", &state).unwrap();
        refused("state").await;
        fs::remove_file(&state).unwrap();
        fs::rename(&away, &state).unwrap();
    }
    check("/memory/7122", &url, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_folder_of_another_program_is_not_changed() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir(folder.path().join("state")).unwrap();
    fs::write(folder.path().join("state/notes"), "mine").unwrap();
    for _ in 0..2 {
        let storage = format!("file:{}", folder.path().display());
        let node = Node::builder().address("/memory/7120").storage(storage).build().await.unwrap();
        node.db().put("a", "1").await.unwrap();
        node.shutdown().await;
    }
    assert_eq!(fs::read_to_string(folder.path().join("state/notes")).unwrap(), "mine");
}

/// Damaged data of the old format does not affect the log, from which a node can rebuild its state if the log is
/// complete.
#[tokio::test(flavor = "multi_thread")]
async fn damaged_data_of_the_old_format_is_set_aside() {
    let (_folder, data) = unpack("file-killed");
    fs::write(data.join("state/conf"), "no configuration").unwrap();
    let node = Node::builder().address("/memory/7121").storage(format!("file:{}", data.display())).build().await;
    // This log was compacted, so a single node cannot rebuild its state.
    assert!(node.unwrap_err().to_string().contains("the log is compacted up to"));
    assert!(data.join("state.aside/db").exists());
}

//! Opens directories that a node of this process uses, or has just closed.

use std::{
    path::{Path, PathBuf},
    process,
};

use coracle::{Builder, Node};
use coracle_tests::{
    cli::coracle,
    node,
    scope::{is_linux, require},
};

fn urls(folder: &Path) -> [String; 3] {
    let path = |name: &str| folder.join(name).display().to_string();
    [format!("file:{}", path("a")), format!("file:{}?state=memory", path("b")), format!("sled:{}", path("c"))]
}

fn builder(url: &str) -> Builder {
    Node::builder().address("/ip4/127.0.0.1/tcp/0").storage(url)
}

#[tokio::test]
async fn store_opens_after_its_node_was_dropped() {
    let folder = tempfile::tempdir().unwrap();
    for url in urls(folder.path()) {
        for round in 0..5 {
            let node = builder(&url).build().await.unwrap_or_else(|error| panic!("{url}, round {round}: {error}"));
            assert_eq!(node.db().increment("rounds", 1).await.unwrap(), round + 1, "{url}");
            drop(node);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_in_use_names_the_process_that_uses_it() {
    let folder = tempfile::tempdir().unwrap();
    // Each check takes 5 s, because this process could be about to close the directory.
    let checks = urls(folder.path()).map(|url| tokio::spawn(check_directory_in_use(url, folder.path().to_owned())));
    for check in checks {
        check.await.unwrap();
    }
}

async fn check_directory_in_use(url: String, folder: PathBuf) {
    let pid = process::id();
    let running = builder(&url).build().await.unwrap();
    let error = builder(&url).build().await.unwrap_err().to_string();
    assert!(error.ends_with(&format!("is in use by this process (pid {pid})")), "{error}");
    let mut other = node::Node::new("other", &folder);
    other.storage = Some(url);
    let output = tokio::task::spawn_blocking(move || coracle(other.arguments())).await.unwrap();
    output.expect(78).stderr_has(&[&format!("is in use by process {pid}, integration"), "--storage"]);
    running.shutdown().await;
}

/// Files in memory do not survive a power loss, even if they are synced.
#[tokio::test]
async fn directory_in_memory_does_not_claim_to_survive_a_power_loss() {
    require!(is_linux("the test uses /dev/shm"));
    let folder = tempfile::tempdir_in("/dev/shm").unwrap();
    for url in urls(folder.path()) {
        let node = builder(&url).build().await.unwrap();
        assert_eq!(node.status().durability.to_string(), "process-crash", "{url}");
        node.shutdown().await;
    }
}

//! Embedded nodes on a file system that does not outlast a reboot.
#![cfg(all(target_os = "linux", feature = "file-redb", feature = "tcp"))]

use coracle::{BuildError, Groups, Node, StoreOptions, open_store};

/// An address that is reserved for documentation. Nothing listens on it.
const NETWORK: &str = "/ip4/192.0.2.1/tcp/9490";

fn is_refused<T>(result: Result<T, BuildError>) -> bool {
    matches!(result, Err(BuildError::EphemeralStorage { file_system: "tmpfs", .. }))
}

#[tokio::test]
async fn tmpfs_needs_consent_only_with_a_network_address() {
    let folder = tempfile::tempdir_in("/dev/shm").unwrap();
    let url = |name: &str| format!("file:{}", folder.path().join(name).display());
    let node =
        |address: &str, name: &str| Node::builder().insecure_plaintext_peers(true).address(address).storage(url(name));
    assert!(is_refused(node(NETWORK, "a").prepare().await));
    assert!(is_refused(node("/memory/1", "a").address(NETWORK).prepare().await));
    assert!(is_refused(
        Groups::builder().insecure_plaintext_peers(true).address(NETWORK).storage(url("a")).open().await
    ));
    assert!(!folder.path().join("a").exists());
    let store = open_store(&url("b").parse().unwrap()).unwrap();
    assert!(is_refused(Node::builder().insecure_plaintext_peers(true).address(NETWORK).store(store).prepare().await));

    let allowed = StoreOptions::default().allow_weaker_durability(true);
    drop(node(NETWORK, "c").store_options(allowed).prepare().await.unwrap());
    drop(node("/ip4/127.0.0.1/tcp/0", "d").prepare().await.unwrap());
    drop(Node::builder().insecure_plaintext_peers(true).address(NETWORK).storage("memory:").prepare().await.unwrap());
}

#[tokio::test]
async fn log_that_is_linked_to_tmpfs_is_refused() {
    let memory = tempfile::tempdir_in("/dev/shm").unwrap();
    let folder = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(memory.path(), folder.path().join("log")).unwrap();
    let refused = Node::builder()
        .insecure_plaintext_peers(true)
        .address(NETWORK)
        .storage(format!("file:{}", folder.path().display()))
        .prepare()
        .await;
    // The temporary directory may itself be on an overlay.
    assert!(matches!(refused, Err(BuildError::EphemeralStorage { .. })), "{refused:?}");
}

//! File storage in a build without sled: `--no-default-features --features file-redb,memory`.
#![cfg(all(feature = "file-redb", not(feature = "sled")))]

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use coracle::{BuildError, Node, RecoveryError, StoppedNode, StorageUrl, StoreOptions};

use crate::common::unpack;

/// Returns the contents of every file below `path`.
fn contents(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    if path.is_file() {
        return [(path.to_owned(), fs::read(path).unwrap())].into();
    }
    fs::read_dir(path).unwrap().flat_map(|entry| contents(&entry.unwrap().path())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn file_storage_survives_a_restart_without_sled() {
    let folder = tempfile::tempdir().unwrap();
    let url = StorageUrl::of_directory(folder.path()).unwrap();
    for starts in 1..=2 {
        let node = Node::builder().address("/memory/7190").storage_url(url.clone()).build().await.unwrap();
        assert_eq!(node.db().increment("starts", 1).await.unwrap(), starts);
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sled_data_is_rejected_and_left_untouched_without_sled() {
    for name in ["file", "file-killed", "sled"] {
        let (_folder, data) = unpack(name);
        let (before, url) = (contents(&data), StorageUrl::of_directory(&data).unwrap());
        let error = Node::builder().address("/memory/7191").storage_url(url.clone()).build().await.unwrap_err();
        assert!(matches!(error, BuildError::NotCompiled { feature: "sled", .. }), "{name}: {error}");
        let error = StoppedNode::open(&url, &StoreOptions::default()).map(drop).unwrap_err();
        assert!(matches!(error, RecoveryError::Store(BuildError::NotCompiled { feature: "sled", .. })), "{error}");
        assert!(contents(&data) == before, "{name} was modified");
    }
}

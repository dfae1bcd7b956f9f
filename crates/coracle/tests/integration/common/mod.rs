//! Helpers for the integration tests.
#![allow(dead_code, reason = "each test uses some of the helpers")]

use std::{net::TcpListener, time::Duration};

use coracle::{BuildError, Builder, Node, level::Level};
use coracle_wait::until;
use tokio::task::JoinSet;

/// Longer than any test needs on a busy machine.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// Starts all nodes at the same time, as a bootstrap needs it. If one does not start, the others are aborted.
pub(crate) async fn try_build_all(builders: Vec<Builder>) -> Result<Vec<Node>, BuildError> {
    let mut building = JoinSet::new();
    for (at, builder) in builders.into_iter().enumerate() {
        building.spawn(async move { (at, builder.build().await) });
    }
    let mut nodes = Vec::new();
    while let Some(built) = tokio::time::timeout(DEADLINE, building.join_next()).await.expect("the nodes start in time")
    {
        let (at, node) = built.unwrap();
        nodes.push((at, node?));
    }
    nodes.sort_by_key(|(at, _)| *at);
    Ok(nodes.into_iter().map(|(_, node)| node).collect())
}

/// Starts all nodes at the same time, and panics if one fails.
pub(crate) async fn build_all(builders: Vec<Builder>) -> Vec<Node> {
    try_build_all(builders).await.expect("the nodes start")
}

/// Waits for a leader, and returns its position.
pub(crate) async fn leader(nodes: &[Node]) -> usize {
    let mut at = None;
    until("there is a leader", || {
        at = nodes.iter().position(|node| node.is_running() && node.status().role == "leader");
        at.is_some()
    })
    .await;
    at.unwrap()
}

/// Returns the value as text.
pub(crate) async fn get(db: &Level, key: &str) -> Option<String> {
    let value = db.get(key).await.expect("the read succeeds");
    value.map(|value| String::from_utf8(value.to_vec()).unwrap())
}

/// Returns loopback addresses with ports that were free a moment ago: the nodes need each other's addresses before they
/// listen.
pub(crate) fn reserve(count: usize) -> Vec<String> {
    let listeners: Vec<_> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let ports = listeners.iter().map(|listener| listener.local_addr().unwrap().port());
    ports.map(|port| format!("/ip4/127.0.0.1/tcp/{port}")).collect()
}

/// Unpacks a directory of the first release: `file`, `file-killed` (by SIGKILL), `file-memory` (with `state=memory`) or
/// `sled`.
#[cfg(feature = "file-redb")]
pub(crate) fn unpack(name: &str) -> (tempfile::TempDir, std::path::PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let archive =
        std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(format!("{name}.tar.gz"));
    let status =
        std::process::Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(folder.path()).status().unwrap();
    assert!(status.success(), "tar: {status}");
    let data = folder.path().join("data");
    (folder, data)
}

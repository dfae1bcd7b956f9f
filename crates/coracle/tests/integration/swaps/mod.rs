//! Changes to a running cluster's members and adapters.

mod leave;
#[cfg(all(feature = "conformance", feature = "file-redb", feature = "tcp"))]
mod own_adapters;
mod replace;
#[cfg(feature = "tcp")]
mod transports;

use std::time::Duration;

use coracle::{Builder, MemoryNetwork, Node};
use tokio::time::{Instant, sleep};

use crate::common::build_all;

const THREE: [&str; 3] = ["/memory/1", "/memory/2", "/memory/3"];
const MINUTE: Duration = Duration::from_secs(60);

/// Returns a node with empty storage.
fn empty_node(network: &MemoryNetwork, at: usize) -> Builder {
    Node::builder().address(THREE[at]).network(network).storage("memory:")
}

async fn bootstrap(count: usize, builder: impl Fn(usize) -> Builder) -> Vec<Node> {
    let nodes = build_all((0..count).map(|at| builder(at).peers(&THREE[..count])).collect()).await;
    nodes[0].db().put("boat", "coracle").await.unwrap();
    nodes
}

/// Returns the roles and addresses in a node's membership.
fn members(node: &Node) -> Vec<String> {
    let members = node.status().members;
    let mut members: Vec<_> = members.iter().map(|it| format!("{} {}", it.role, it.addresses.join(" "))).collect();
    members.sort();
    members
}

/// Waits on tokio's clock, which may be paused.
async fn wait_for_members(node: &Node, expected: &[impl AsRef<str>]) {
    let deadline = Instant::now() + MINUTE;
    while !members(node).iter().eq(expected.iter().map(AsRef::as_ref)) {
        assert!(Instant::now() < deadline, "deadline missed: the members are {:?}", members(node));
        sleep(Duration::from_millis(20)).await;
    }
}

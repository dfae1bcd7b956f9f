//! Checks an application's own store or transport: first with its conformance suite, then in a real cluster.

use std::{array, fmt::Display, time::Duration};

use coracle_level::store::KvExt;
use coracle_storage::{
    Durability,
    conformance::{self as storage_suite, Subject},
};
use coracle_transport::{
    Address,
    conformance::{self as transport_suite, Factory, Report},
};
use coracle_transport_memory::MemoryNetwork;
use tokio::time::timeout;

use crate::{Builder, Node, level::ReadAt};

const TIMEOUT: Duration = Duration::from_secs(120);
const NODES: usize = 3;
/// Enough values to fill several snapshot chunks.
const KEYS: usize = 48;
const VALUE_BYTES: usize = 64 << 10;

/// Checks that nodes work on a store. Requires the `conformance` feature.
///
/// This runs the [conformance suite](coracle_storage::conformance), including the largest rows, and then three nodes.
/// They write, compact their logs, catch up from a snapshot and, unless the store is volatile, restart. Each call to
/// `factory` must return a new, empty store.
///
/// Returns the names of the optional [`Subject`] hooks that are not implemented. It blocks, so call it from a plain
/// `#[test]`.
///
/// # Panics
/// Panics with the broken rule or the failed step.
pub fn check_store<S: Subject>(factory: impl Fn() -> S) -> Vec<&'static str> {
    let missing_hooks = storage_suite::all(&factory);
    storage_suite::largest_rows(&factory);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    expect("start a runtime", runtime).block_on(async {
        let network = MemoryNetwork::new();
        let builder =
            |address: &Address, subject: &S| Node::builder().address(address).network(&network).store(subject.store());
        let subjects: Vec<S> = (0..NODES).map(|_| factory()).collect();
        let is_volatile = subjects[0].store().durability() == Durability::Volatile;
        let nodes =
            grow_cluster(array::from_fn(|index| builder(&Address::memory(index as u64 + 1), &subjects[index]))).await;
        let addresses = shut_down(nodes).await;
        if is_volatile {
            return;
        }
        let subjects: Vec<S> = subjects.into_iter().map(Subject::reopen).collect();
        let mut nodes = Vec::new();
        for (address, subject) in addresses.iter().zip(&subjects) {
            nodes.push(step("restart a node", builder(address, subject).build()).await);
        }
        check_data(&nodes).await;
        shut_down(nodes).await;
    });
    missing_hooks
}

/// Checks that nodes work on a transport. Requires the `conformance` feature.
///
/// This runs the [conformance suite](coracle_transport::conformance), and then three nodes that join each other,
/// transfer a snapshot and change their leader.
///
/// # Panics
/// Panics with the broken rule or the failed step.
pub async fn check_transport(factory: impl Factory + Clone + 'static) -> Report {
    let report = transport_suite::transport(factory.clone()).await;
    let builder = |_| Node::builder().address(factory.bind()).transport(factory.transport()).storage("memory:");
    check_cluster(array::from_fn(builder)).await;
    report
}

/// Checks that three empty nodes can join each other, transfer a snapshot and change their leader. Requires the
/// `conformance` feature.
///
/// This is all that a `StreamTransport` needs, because it speaks the built-in protocol. Give each builder its address,
/// transport and storage, but no peers.
///
/// # Panics
/// Panics with the failed step, after at most two minutes. Install a `tracing` subscriber to see why peers cannot
/// connect.
pub async fn check_cluster(builders: [Builder; 3]) {
    shut_down(grow_cluster(builders).await).await;
}

/// Starts one node and fills it, so that the others have to catch up from a snapshot.
async fn grow_cluster([first, others @ ..]: [Builder; NODES]) -> Vec<Node> {
    let first = step("start a node", first.build()).await;
    for key in 0..KEYS {
        step("write a key", first.db().put(key.to_string(), value(key))).await;
    }
    step("take a snapshot", first.group().snapshot_for_new_members()).await;
    let mut nodes = vec![first.clone()];
    for builder in others {
        let node = step("join a node", builder.join(first.addresses()).build()).await;
        step("catch up from a snapshot", node.wait_until_voter(node.id(), TIMEOUT)).await;
        nodes.push(node);
    }
    step("transfer leadership", first.transfer(None)).await;
    check_data(&nodes).await;
    nodes
}

fn value(key: usize) -> Vec<u8> {
    vec![key as u8; VALUE_BYTES]
}

/// Writes through each node, and reads each node's own copy.
async fn check_data(nodes: &[Node]) {
    for node in nodes {
        step("write through each node", node.db().increment("writes", 1)).await;
        let keys = (0..KEYS).map(|key| key.to_string().into()).collect();
        let found = step("read the data", node.kv().get_many(ReadAt::Linearizable, keys)).await.value;
        let is_intact = |key: &usize| found[*key].as_ref().is_some_and(|found| found.value == value(*key));
        if let Some(key) = (0..KEYS).find(|key| !is_intact(key)) {
            panic!("the cluster check failed: key \"{key}\" is missing or changed on node {}", node.id());
        }
    }
}

/// Shuts the nodes down, and returns their addresses.
async fn shut_down(nodes: Vec<Node>) -> Vec<Address> {
    let mut addresses = Vec::new();
    for node in nodes {
        if node.status().stopped.is_some() {
            panic!("the cluster check failed: a node has stopped: {}", node.stopped().await);
        }
        node.shutdown().await;
        addresses.push(node.addresses()[0].clone());
    }
    addresses
}

async fn step<T>(what: &str, work: impl Future<Output = Result<T, impl Display>>) -> T {
    match timeout(TIMEOUT, work).await {
        Ok(result) => expect(what, result),
        Err(_) => panic!("deadline missed: the cluster check could not {what} within {TIMEOUT:?}"),
    }
}

fn expect<T>(what: &str, result: Result<T, impl Display>) -> T {
    result.unwrap_or_else(|error| panic!("the cluster check could not {what}: {error}"))
}

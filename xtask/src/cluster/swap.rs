//! Changes the transport and the storage of one node after the other, while words are counted.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;

use super::{
    demo::{Demo, Line},
    node::{Node, StartError},
    peer_transport::{PeerTransport, Transport},
    redis::Servers,
    restart::run_command,
    scenario::Scenario,
    state::endpoints,
    storage::Storage,
    view::View,
};

/// A successor waits for 30 maximum election timeouts, so these are short.
pub(super) const ARGUMENTS: [&str; 5] =
    ["--replace-wiped", "--heartbeat", "50ms", "--election-timeout", "200ms..400ms"];
pub(super) const FIRST_STORAGE: Storage = Storage::Directory { engine: "sled", place: None };

/// Runs four rolling restarts, and fails if a word count is wrong or a member's record is outdated afterwards.
pub(super) fn run(
    scenario: &Scenario<'_>,
    tcp: &PeerTransport,
    servers: &Servers,
    nodes: &mut [Node],
    view: &View,
) -> Result<()> {
    let endpoints = endpoints(nodes);
    let is_swapped = AtomicBool::new(false);
    let (swapped, counted) = thread::scope(|scope| {
        let counting = scope.spawn(|| count_until(scenario, &endpoints, &is_swapped));
        let swapped = change_transport(tcp, nodes, view).and_then(|()| change_storage(scenario, servers, nodes, view));
        is_swapped.store(true, Ordering::Relaxed);
        (swapped, counting.join())
    });
    swapped?;
    let (runs, words) = counted.map_err(|_| anyhow!("the word count panicked"))??;
    check_members(scenario, nodes)?;
    view.print(&format!("\nall counts are correct: {words} words in {runs} runs"));
    Ok(())
}

fn change_transport(tcp: &PeerTransport, nodes: &mut [Node], view: &View) -> Result<()> {
    let grpc = tcp.with(Transport::Grpc);
    for node in nodes.iter_mut() {
        node.second_address = Some(node.ports.second_address(&grpc));
        restart(node, "listens on TCP and gRPC", view)?;
    }
    let peers: Vec<String> = nodes.iter().filter_map(|node| node.second_address.clone()).collect();
    for node in nodes {
        node.address = node.second_address.take().context("the node has no gRPC address")?;
        node.bootstrap = ["--peers", &peers.join(",")].into_iter().chain(ARGUMENTS).map(str::to_owned).collect();
        restart(node, "listens only on gRPC", view)?;
    }
    Ok(())
}

fn change_storage(scenario: &Scenario<'_>, servers: &Servers, nodes: &mut [Node], view: &View) -> Result<()> {
    let files = Storage::Directory { engine: "file", place: None };
    for (storage, name) in [(Storage::Redis, "Redis"), (files, "files")] {
        for node in nodes.iter_mut() {
            node.storage = storage.node_url(node.number, &scenario.folder.join("files"), servers);
            restart(node, &format!("has replaced itself, and keeps its data in {name}"), view)?;
        }
    }
    Ok(())
}

fn restart(node: &mut Node, outcome: &str, view: &View) -> Result<()> {
    node.stop();
    node.start()?;
    node.wait_until_ready().map_err(|(StartError::PortTaken(error) | StartError::Other(error))| error)?;
    view.print(&format!("node {} {outcome}", node.number));
    Ok(())
}

/// Counts the words again and again. Returns the number of runs and of words.
fn count_until(scenario: &Scenario<'_>, endpoints: &str, is_over: &AtomicBool) -> Result<(u64, u64)> {
    let mut runs = 0;
    let mut words = 0;
    while !is_over.load(Ordering::Relaxed) {
        let log = scenario.folder.join("demo.log");
        let mut demo = Demo::start(scenario.binary, endpoints, scenario.texts, scenario.clients, log)?;
        let outcome = loop {
            if let Line::Outcome(outcome) = demo.next()? {
                break outcome;
            }
        };
        let wrong = &outcome.differences;
        ensure!(outcome.equal, "{} words have the wrong count, such as {:?}", wrong.len(), wrong.first());
        runs += 1;
        words += outcome.words;
    }
    Ok((runs, words))
}

/// Checks that the members are exactly the running nodes, as voters with only their gRPC addresses.
fn check_members(scenario: &Scenario<'_>, nodes: &[Node]) -> Result<()> {
    let output = run_command(scenario.binary, &endpoints(nodes), &["members", "--json"])?;
    let listed: Value = serde_json::from_str(&output).context("`coracle members --json` did not print JSON")?;
    let members = listed["members"].as_array().map(Vec::as_slice).unwrap_or_default();
    let is_listed = |node: &Node| {
        members.iter().any(|it| it["role"] == "voter" && it["addresses"] == Value::from([node.address.as_str()]))
    };
    ensure!(members.len() == nodes.len() && nodes.iter().all(is_listed), "unexpected members: {output}");
    Ok(())
}

//! `coracle bootstrap`: shows which nodes a new cluster is waiting for, continues without absent nodes, or
//! creates a single-node cluster.

use std::time::Duration;

use clap::Args;
use coracle::{
    client::{Client, NodeView, pb},
    transport::Address,
};
use serde_json::{Value as Json, json};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
    out, parse,
};

const BOOTSTRAP_HELP: &str = "\
A new cluster forms only after every node in --peers has responded. Without options, this command lists the missing nodes.
With --without, the remaining nodes bootstrap without the given ones. List the client addresses of all remaining nodes in --endpoints.
An empty node that has a non-loopback address and no peers waits for --alone, because it may only have started without its volume.

Warning: a missing node may already hold the cluster's data. If another node has lost its copy, nothing would detect that, and a second cluster would start without the data.
Use --without only for nodes that never belonged to the cluster, or if you accept that loss. If you can, start the missing node instead.
You can add a skipped node later with `coracle join`.
With `coracle serve --discover --bootstrap-expect N`, another node must take the skipped node's place.

Examples:
  coracle bootstrap
  coracle bootstrap --alone
  coracle bootstrap --without /ip4/10.0.0.3/tcp/9490 --endpoints 10.0.0.1:9590,10.0.0.2:9590";

#[derive(Debug, Args)]
#[command(after_help = BOOTSTRAP_HELP)]
pub(crate) struct BootstrapArgs {
    /// Bootstrap without these nodes, given by their addresses in --peers
    #[arg(long, value_name = "ADDRESS,…", value_delimiter = ',', value_parser = parse::address)]
    pub(crate) without: Vec<Address>,
    /// Create a single-node cluster on an empty node that has no peers
    #[arg(long, conflicts_with = "without")]
    pub(crate) alone: bool,
}

/// Status polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Explanation for an operator who sees missing nodes.
const RISK: &str = "\
The cluster will bootstrap as soon as these nodes respond. Start them, or fix their addresses.
To skip a node that is gone for good, run `coracle bootstrap --without ADDRESS`.
This is safe only if the nodes never formed a cluster: if one has lost its data and the skipped node still has it, a second cluster starts without that data.";

/// A node that waits for others.
struct Waiting {
    endpoint: String,
    missing: Vec<pb::MissingNode>,
}

pub(crate) async fn bootstrap(cluster: &ClusterArgs, args: BootstrapArgs) -> Outcome {
    let client = connect::client(cluster)?;
    if args.alone {
        return bootstrap_alone(cluster, &client).await;
    }
    let mut waiting = find_waiting(&client).await?;
    waiting.retain(|node| !node.missing.is_empty());
    if waiting.is_empty() {
        let endpoints = cluster.endpoints.join(", ");
        return Err(Failure::new(Code::NotFound, format!("no node at {endpoints} is waiting for its --peers"))
            .hint("Check the nodes with `coracle status`, and their client addresses in --endpoints. A node without peers needs `coracle bootstrap --alone`."));
    }
    if args.without.is_empty() {
        return out::result(cluster, as_json(&waiting), format_args!("{}\n{RISK}", describe(&waiting)));
    }
    let absent: Vec<String> = args.without.iter().map(Address::to_string).collect();
    for (node, address) in calls(&waiting, &absent)? {
        client.leave_out(node, address).await?;
    }
    let result = json!({ "without": absent });
    let absent = absent.join(", ");
    match timeout(cluster.timeout(), wait_for_cluster(&client, &waiting)).await {
        Ok(()) => out::result(cluster, result, format_args!("bootstrapped the cluster without {absent}")),
        Err(_) => Err(Failure::new(Code::Unavailable, format!("the nodes are no longer waiting for {absent}, but have not formed a cluster yet"))
            .hint("--endpoints must list the client addresses of all remaining nodes. Run `coracle bootstrap` to see what they are still waiting for.")),
    }
}

/// Tells the one waiting node to bootstrap. Retries until the timeout, so that the command can follow the node's start.
async fn bootstrap_alone(cluster: &ClusterArgs, client: &Client) -> Outcome {
    let started = Instant::now();
    let waiting = loop {
        let waiting = find_waiting(client).await?;
        let failure = match &waiting[..] {
            [] => {
                Failure::new(Code::Unavailable, format!("no empty node responds at {}", cluster.endpoints.join(", ")))
                    .hint("Check the node with `coracle status`, and its client address in --endpoints.")
            }
            [node] => match client.bootstrap_alone(&node.endpoint).await {
                Ok(()) => break waiting,
                Err(error) => error.into(),
            },
            _ => {
                return Err(Failure::new(
                    Code::Refused,
                    "several nodes are waiting, and each would get its own cluster",
                )
                .hint("Pass only one in --endpoints, and start the others with --join."));
            }
        };
        if started.elapsed() >= cluster.timeout() {
            return Err(failure);
        }
        sleep(POLL_INTERVAL).await;
    };
    match timeout(cluster.timeout(), wait_for_cluster(client, &waiting)).await {
        Ok(()) => out::result(cluster, json!({ "alone": true }), format_args!("bootstrapped a single-node cluster")),
        Err(_) => Err(Failure::new(Code::Unavailable, "the node has accepted the request, but has no cluster yet")
            .hint("Check its log, and `coracle status`.")),
    }
}

/// Returns the nodes that have no cluster yet. Fails if a node already belongs to a cluster, because bootstrapping
/// would create a second cluster.
async fn find_waiting(client: &Client) -> Outcome<Vec<Waiting>> {
    let mut waiting = Vec::new();
    for NodeView { endpoint, is_waiting, status } in client.statuses().await {
        if status.is_ok() {
            return Err(Failure::new(Code::Refused, format!("the node at {endpoint} already belongs to a cluster"))
                .hint(
                    "The nodes that bootstrapped with it become members once they reach it. Start any others, also after a restore, with empty storage and --join.",
                ));
        }
        if is_waiting {
            let missing = client.missing_nodes(&endpoint).await?;
            waiting.push(Waiting { endpoint, missing });
        }
    }
    Ok(waiting)
}

/// Returns a line for each missing node.
fn describe(waiting: &[Waiting]) -> String {
    let lines = waiting.iter().flat_map(|node| {
        node.missing
            .iter()
            .map(|missing| format!("{} is waiting for {}: {}", node.endpoint, missing.address, missing.reason))
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Returns an object for each waiting node, listing its missing peers.
fn as_json(waiting: &[Waiting]) -> Json {
    let missing = |missing: &pb::MissingNode| json!({ "address": missing.address, "reason": missing.reason });
    let node = |node: &Waiting| json!({ "endpoint": node.endpoint, "missing": node.missing.iter().map(missing).collect::<Vec<_>>() });
    waiting.iter().map(node).collect()
}

/// Returns the endpoints to call, each with an absent node's address. Fails if no node is waiting for one of those
/// addresses.
fn calls<'a>(waiting: &'a [Waiting], absent: &'a [String]) -> Outcome<Vec<(&'a str, &'a str)>> {
    let mut calls = Vec::new();
    for address in absent {
        let before = calls.len();
        let waits = |node: &&Waiting| node.missing.iter().any(|missing| missing.address == *address);
        calls.extend(waiting.iter().filter(waits).map(|node| (node.endpoint.as_str(), address.as_str())));
        if calls.len() == before {
            return Err(Failure::new(Code::NotFound, format!("no node is waiting for {address}"))
                .hint("Run `coracle bootstrap` to list the missing nodes and their addresses."));
        }
    }
    Ok(calls)
}

/// Waits until all the nodes belong to a cluster.
async fn wait_for_cluster(client: &Client, waiting: &[Waiting]) {
    loop {
        let next = Instant::now() + POLL_INTERVAL;
        let views = client.statuses().await;
        let is_member = |node: &Waiting| views.iter().any(|view| view.endpoint == node.endpoint && view.status.is_ok());
        if waiting.iter().all(is_member) {
            return;
        }
        sleep_until(next).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(endpoint: &str, missing: &[&str]) -> Waiting {
        let missing = missing
            .iter()
            .map(|address| pb::MissingNode { address: (*address).to_owned(), reason: "connection refused".to_owned() });
        Waiting { endpoint: endpoint.to_owned(), missing: missing.collect() }
    }

    #[test]
    fn each_node_that_waits_for_an_absent_one_gets_a_call() {
        let waiting = [waiting("a:1", &["/memory/3"]), waiting("b:1", &["/memory/4", "/memory/3"])];
        let absent = ["/memory/3".to_owned(), "/memory/4".to_owned()];
        let expected = [("a:1", "/memory/3"), ("b:1", "/memory/3"), ("b:1", "/memory/4")];
        assert_eq!(calls(&waiting, &absent).unwrap(), expected);
        let failure = calls(&waiting, &["/memory/5".to_owned()]).unwrap_err();
        assert!(failure.code == Code::NotFound && failure.to_string().contains("/memory/5"), "{failure}");
    }

    #[test]
    fn missing_nodes_are_listed_with_the_reason() {
        let text = describe(&[waiting("a:1", &["/memory/3", "/memory/4"])]);
        assert!(
            text.starts_with("a:1 is waiting for /memory/3: connection refused\na:1 is waiting for /memory/4"),
            "{text}"
        );
    }
}

//! Membership commands: `coracle bootstrap`, `members`, `join`, `leave`, `transfer`, `weaken`, `snapshot` and
//! `log-level`.

mod aborted;
mod bootstrap;
mod ids;
mod join;
mod leave;
mod list;

use std::time::Duration;

use clap::Args;
use coracle::client::ClusterError;
use serde_json::json;

pub(crate) use self::{
    bootstrap::{BootstrapArgs, bootstrap},
    join::{JoinArgs, join},
    leave::{LeaveArgs, leave},
    list::members,
};
use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
    node_state::id,
    out, parse,
};

const TRANSFER_HELP: &str = "\
Examples:
  coracle transfer            Transfer to the most up-to-date voter
  coracle transfer 7f3a       Transfer to a specific member";

#[derive(Debug, Args)]
#[command(after_help = TRANSFER_HELP)]
pub(crate) struct TransferArgs {
    /// The new leader's name, ID or unique ID prefix. Default: the most up-to-date voter
    #[arg(value_name = "ID", value_parser = parse::member)]
    pub(crate) id: Option<String>,
}

/// `coracle transfer`: transfers leadership.
pub(crate) async fn transfer(cluster: &ClusterArgs, args: TransferArgs) -> Outcome {
    let client = connect::client(cluster)?;
    let to = match &args.id {
        Some(member) => Some(ids::find(&client, member).await?),
        None => None,
    };
    let leader = client.transfer(to).await?;
    out::result(cluster, json!({ "leader": id(leader) }), format_args!("node {} is the leader", id(leader)))
}

const WEAKEN_HELP: &str = "\
Use this before taking a machine down for maintenance. A leader transfers leadership, and a follower lets others campaign first. The node still votes.

Examples:
  coracle weaken 7f3a --for 5m
  coracle weaken 7f3a --for 0s      Cancel";

#[derive(Debug, Args)]
#[command(after_help = WEAKEN_HELP)]
pub(crate) struct WeakenArgs {
    /// Member name, ID or unique ID prefix
    #[arg(value_name = "ID", value_parser = parse::member)]
    pub(crate) id: String,
    /// How long the node should avoid leadership; 0s cancels
    #[arg(long = "for", value_name = "DURATION", value_parser = parse::duration_or_zero)]
    pub(crate) duration: Duration,
}

/// `coracle weaken`: makes a node avoid leadership for a while.
pub(crate) async fn weaken(cluster: &ClusterArgs, args: WeakenArgs) -> Outcome {
    let client = connect::client(cluster)?;
    let node = ids::find(&client, &args.id).await?;
    client.weaken(node, args.duration).await?;
    let text = if args.duration.is_zero() {
        format!("node {} no longer avoids leadership", id(node))
    } else {
        format!("node {} will avoid leadership for {:?}", id(node), args.duration)
    };
    out::result(cluster, json!({ "id": id(node), "duration_ms": args.duration.as_millis() }), text)
}

const SNAPSHOT_HELP: &str = "\
The node compacts its log up to the point where its state is durable, keeping the number of entries set by `coracle serve --log-entries-kept`.

Examples:
  coracle snapshot            Snapshot the leader
  coracle snapshot 7f3a       Snapshot a specific member";

#[derive(Debug, Args)]
#[command(after_help = SNAPSHOT_HELP)]
pub(crate) struct SnapshotArgs {
    /// Member name, ID or unique ID prefix. Default: the leader
    #[arg(value_name = "ID", value_parser = snapshot_member)]
    pub(crate) id: Option<String>,
}

/// Rejects etcdctl's subcommands, so that the usage error can name their equivalents.
fn snapshot_member(text: &str) -> Result<String, String> {
    match text {
        "save" | "status" | "restore" => Err("reserved word; use the member's ID".to_owned()),
        _ => parse::member(text),
    }
}

/// `coracle snapshot`: makes a node take a snapshot and compact its log.
pub(crate) async fn snapshot(cluster: &ClusterArgs, args: SnapshotArgs) -> Outcome {
    let client = connect::client(cluster)?;
    let node = match &args.id {
        Some(member) => Some(ids::find(&client, member).await?),
        None => None,
    };
    let index = client.take_snapshot(node).await?;
    let text = format!("snapshot taken at index {index}");
    out::result(cluster, json!({ "index": index }), text)
}

const LOG_LEVEL_HELP: &str = "\
The change lasts until the node restarts. To make it permanent, use `coracle serve --log-level`.

Examples:
  coracle log-level debug
  coracle log-level info,coracle_node=trace --endpoints 10.0.0.1:9590";

#[derive(Debug, Args)]
#[command(after_help = LOG_LEVEL_HELP)]
pub(crate) struct LogLevelArgs {
    /// Log level (error, warn, info, debug or trace), or per-target levels
    #[arg(value_name = "FILTER")]
    pub(crate) filter: String,
}

/// `coracle log-level`: changes the log level of all nodes that respond.
pub(crate) async fn log_level(cluster: &ClusterArgs, args: LogLevelArgs) -> Outcome {
    let client = connect::client(cluster)?;
    let mut changed = Vec::new();
    for endpoint in &cluster.endpoints {
        match client.set_log_level(endpoint, &args.filter).await {
            Ok(()) => changed.push(&endpoint[..]),
            Err(error @ ClusterError::Refused(_)) => return Err(error.into()),
            Err(error) => out::message(format_args!("{endpoint}: {error}")),
        }
    }
    if changed.is_empty() {
        return Err(Failure::new(Code::Unavailable, "could not change the log level on any node"));
    }
    let text = format!("{}: log level set to {}", changed.join(", "), args.filter);
    out::result(cluster, json!({ "changed": changed, "level": args.filter }), text)
}

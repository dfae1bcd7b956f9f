//! Disk space commands: `coracle quota` and `coracle defrag`.

use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, Subcommand};
use coracle::client::{Client, pb};
use serde_json::json;
use tokio::time::timeout;

use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
    node_state::id,
    out, parse,
};

const QUOTA_HELP: &str = "\
The data size is the total length of all keys and values. Writes that would take it over the quota fail; reads, deletes and expiry keep working.

Examples:
  coracle quota               Show the data size and the quota
  coracle quota set 8GiB
  coracle quota remove";

#[derive(Debug, Args)]
#[command(after_help = QUOTA_HELP)]
pub(crate) struct QuotaArgs {
    #[command(subcommand)]
    action: Option<Quota>,
}

#[derive(Debug, Subcommand)]
enum Quota {
    /// Show the data size and the quota (default)
    Show,
    /// Set the quota
    Set {
        /// Maximum data size, such as 500MiB or 8GB
        #[arg(value_name = "SIZE", value_parser = parse_quota)]
        bytes: u64,
    },
    /// Remove the quota
    Remove,
}

/// Parses a quota. Elsewhere 0 often means unlimited, but here it would block all new data.
fn parse_quota(text: &str) -> Result<u64, String> {
    match parse::size(text)? {
        0 => Err("the quota must be more than 0 bytes; use `coracle quota remove` to remove it".to_owned()),
        u64::MAX => Err("the quota must be less than 16EiB".to_owned()),
        bytes => Ok(bytes),
    }
}

/// `coracle quota`: changes the quota if asked to, and shows it with the data size.
pub(crate) async fn quota(cluster: &ClusterArgs, args: QuotaArgs) -> Outcome {
    let client = connect::client(cluster)?;
    match args.action {
        None | Some(Quota::Show) => {}
        Some(Quota::Set { bytes }) => client.set_quota(Some(bytes)).await?,
        Some(Quota::Remove) => client.set_quota(None).await?,
    }
    let data = client.data_size().await?;
    let json = json!({ "data_bytes": data.bytes, "data_counting": data.is_counting, "quota_bytes": data.quota_bytes });
    out::result(cluster, json, describe(&data))
}

/// Returns a line with the data size and the quota.
pub(super) fn describe(data: &pb::DataUsage) -> String {
    let counting = if data.is_counting { " so far (still counting older data)" } else { "" };
    let quota = match data.quota_bytes {
        None => "no quota".to_owned(),
        Some(quota) if data.bytes < quota => format!("quota {}", ByteSize(quota)),
        Some(quota) => format!("quota {} reached: writes that add data are refused", ByteSize(quota)),
    };
    format!("Data size: {}{counting}, {quota}", ByteSize(data.bytes))
}

const DEFRAG_HELP: &str = "\
Nodes eventually reclaim the space of deleted data on their own. This command does it now: each node compacts its log and shrinks its data file while it keeps serving.
The command waits as long as each node needs, unless --timeout is set.

Examples:
  coracle defrag              Defragment the nodes in --endpoints
  coracle defrag --all        Defragment every member";

#[derive(Debug, Args)]
#[command(after_help = DEFRAG_HELP)]
pub(crate) struct DefragArgs {
    /// Defragment every member, not just the nodes in --endpoints
    #[arg(long)]
    all: bool,
}

/// `coracle defrag`: defragments one node at a time. A failure does not skip the remaining nodes.
pub(crate) async fn defrag(cluster: &ClusterArgs, args: DefragArgs) -> Outcome {
    let client = connect::client(cluster)?;
    let endpoints = match args.all {
        true => client.members().await?.members.into_iter().map(|member| member.client_address).collect(),
        false => cluster.endpoints.clone(),
    };
    let mut nodes = Vec::new();
    let mut failures = Vec::new();
    for endpoint in &endpoints {
        let line = match defragment(cluster, &client, endpoint).await {
            Ok(pb::DefragmentResponse { node_id, before_bytes: before, after_bytes: after }) => {
                nodes.push(
                    json!({ "endpoint": endpoint, "id": id(node_id), "before_bytes": before, "after_bytes": after }),
                );
                format!("{} before, {} after", ByteSize(before), ByteSize(after))
            }
            Err(failure) => {
                nodes.push(json!({ "endpoint": endpoint, "error": failure.message }));
                let line = failure.message.clone();
                failures.push(failure);
                line
            }
        };
        if !cluster.json {
            out::line(format_args!("{endpoint}: {line}"))?;
        }
    }
    if cluster.json {
        out::result(cluster, nodes.into(), "")?;
    }
    let Some(first) = failures.first() else { return Ok(()) };
    let failed = failures.len();
    let all = endpoints.len();
    Err(Failure::new(first.code, format!("defragmentation failed on {failed} of {all} nodes: {}", first.message)))
}

async fn defragment(cluster: &ClusterArgs, client: &Client, endpoint: &str) -> Outcome<pb::DefragmentResponse> {
    match timeout(cluster.timeout_or(Duration::MAX), client.defragment(endpoint)).await {
        Ok(result) => Ok(result?),
        Err(_) => Err(Failure::new(Code::Unavailable, "timed out; the node continues in the background")),
    }
}

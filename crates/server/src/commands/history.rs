//! `coracle history`: shows and manages the MVCC history.

use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args, Subcommand};
use coracle::level::{
    Error, Revision,
    history::{HistoryCommand, HistoryStatus, Retention},
};
use serde_json::json;

use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
    out, parse,
};

const HELP: &str = "\
With history, reads work at any recent revision, and watches resume across restarts. Old revisions are compacted automatically.

Examples:
  coracle history                          Show the oldest and the latest revision
  coracle history enable --max-age 24h
  coracle get greeting --revision 42
  coracle history compact 42";

#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(crate) struct HistoryArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the history's extent and retention (default)
    Show,
    /// Start keeping history, or change its retention
    Enable {
        /// Compact revisions that are older than this. Default: the current limit, at first 1h
        #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
        max_age: Option<Duration>,
        /// Compact the oldest revisions when the history is larger than this. Default: the current limit, at first 1GiB
        #[arg(long, value_name = "SIZE", value_parser = parse::size_in(1 << 20..=u64::MAX))]
        max_size: Option<u64>,
    },
    /// Stop keeping history, and delete it. A node with --etcd enables it again
    Disable,
    /// Discard the revisions before REVISION
    Compact {
        /// The oldest revision to keep
        revision: u64,
    },
}

pub(crate) async fn run(cluster: &ClusterArgs, args: HistoryArgs) -> Outcome {
    let status = connect::with_level(cluster, async |level| {
        let command = match args.action {
            None | Some(Action::Show) => return level.history().await.map(Ok),
            Some(Action::Enable { max_age, max_size }) => {
                let Retention { age, bytes } = level.history().await?.map(|it| it.retention).unwrap_or_default();
                HistoryCommand::Enable(Retention { age: max_age.unwrap_or(age), bytes: max_size.unwrap_or(bytes) })
            }
            Some(Action::Disable) => HistoryCommand::Disable,
            Some(Action::Compact { revision }) => HistoryCommand::Compact(Revision(revision)),
        };
        match level.change_history(command).await {
            Err(Error::Compacted { .. }) => level.history().await.map(Ok),
            Err(Error::SnapshotGone(revision)) => Ok(Err(revision)),
            status => status.map(Ok),
        }
    });
    let status = status.await?.map_err(|revision| {
        Failure::new(Code::Usage, format!("revision {revision} is after the last change"))
            .hint("`coracle history` shows the latest revision.")
    })?;
    let Some(HistoryStatus { oldest, latest, bytes, retention }) = status else {
        return out::result(cluster, json!({ "enabled": false }), "History is disabled");
    };
    let json = json!({
        "enabled": true,
        "oldest_revision": oldest.0,
        "latest_revision": latest.0,
        "bytes": bytes,
        "max_age_ms": u64::try_from(retention.age.as_millis()).unwrap_or(u64::MAX),
        "max_bytes": retention.bytes,
    });
    let size = ByteSize(bytes);
    let max_age = humantime::format_duration(retention.age);
    let max_size = ByteSize(retention.bytes);
    out::result(
        cluster,
        json,
        format!("Revisions {oldest} to {latest}, about {size}; kept for {max_age} or up to {max_size}"),
    )
}

//! `coracle health`: tells a script whether the cluster has a quorum, and the given nodes can serve reads.

use std::time::{Duration, Instant};

use coracle::{
    client::{Client, ClusterError},
    level::{Error, ReadAt, store::Kv},
};
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::timeout;

use super::status;
use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
    out,
};

pub(crate) async fn run(cluster: &ClusterArgs) -> Outcome {
    let client = connect::client(cluster)?;
    let started = Instant::now();
    // This linearizable read needs no role.
    match client.data_size().await {
        Ok(_) => {}
        Err(ClusterError::Call(Error::Unsupported(_))) => {
            _ = client.contains_many(ReadAt::Linearizable, Vec::new()).await?
        }
        Err(error) => return Err(error.into()),
    }
    let millis = started.elapsed().as_millis();
    let remaining = cluster.timeout().saturating_sub(started.elapsed());
    let problems = join_all(cluster.endpoints.iter().map(|endpoint| read_problem(&client, endpoint, remaining)));
    let (views, problems) = tokio::join!(timeout(remaining, client.statuses()), problems);
    if let Some(clusters) = status::different_clusters(&views.unwrap_or_default()) {
        return Err(Failure::new(Code::Unavailable, clusters));
    }
    let problems: Vec<String> = problems.into_iter().flatten().collect();
    if !problems.is_empty() {
        let failure = Failure::new(Code::Unavailable, format!("a quorum responded, but {}", problems.join("; ")));
        return Err(failure.hint("`coracle status` shows the state of each node."));
    }
    out::result(
        cluster,
        json!({ "healthy": true, "took_ms": millis }),
        format_args!("healthy: a quorum responded in {millis} ms"),
    )
}

/// Returns the reason why a member that is up fails a linearizable read. Clients avoid a node that is down.
async fn read_problem(client: &Client, endpoint: &str, wait_max: Duration) -> Option<String> {
    let started = Instant::now();
    timeout(wait_max, client.space_usage(endpoint)).await.ok()?.ok()?;
    let reads = async {
        // The first attempt may have coincided with an election.
        client.check_reads(endpoint).await.err()?;
        client.check_reads(endpoint).await.err().map(|error| error.to_string())
    };
    let reads = timeout(wait_max.saturating_sub(started.elapsed()), reads).await;
    let error = reads.unwrap_or_else(|_| Some("no response within --timeout".to_owned()))?;
    Some(format!("{endpoint} cannot serve reads: {error}"))
}

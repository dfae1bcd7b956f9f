//! `coracle health`: tells a script whether the cluster can commit, and the given nodes can serve reads.

use std::{
    pin::pin,
    time::{Duration, Instant},
};

use coracle::{
    ProblemKind,
    client::{
        Client, ClusterError, NodeView,
        pb::{Problem, Role},
    },
    level::{Error, ReadAt, store::KvExt},
};
use futures_util::future::{Either, join_all, select, select_ok};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::{
    problems::{self, Report},
    scope::warn_of_other_groups,
    status,
};
use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
    node_state::{problem_json, problems_of_older_node},
    out,
};

/// The problems with which a leader completes no write.
const LEADER_OUTAGES: [ProblemKind; 5] = [
    ProblemKind::DiskFull,
    ProblemKind::StorageStalled,
    ProblemKind::CommitStalled,
    ProblemKind::ApplyStalled,
    ProblemKind::PeersMissing,
];

pub(crate) async fn run(cluster: &ClusterArgs) -> Outcome {
    let client = connect::client(cluster)?;
    let started = Instant::now();
    wait_for_quorum(&client, cluster.timeout()).await?;
    let millis = started.elapsed().as_millis();
    let remaining = cluster.timeout().saturating_sub(started.elapsed());
    let reads = join_all(cluster.endpoints.iter().map(|endpoint| read_problem(&client, endpoint, remaining)));
    let scope = timeout(remaining, warn_of_other_groups(&client));
    let ((views, reports), failed_reads, _) = tokio::join!(diagnose_all(&client, remaining), reads, scope);
    if let Some(clusters) = status::different_clusters(&views) {
        return Err(Failure::new(Code::Unavailable, clusters));
    }
    let found = problems::distinct(&reports);
    let outage = found.iter().find(|(endpoint, problem)| is_outage(&views, endpoint, problem));
    let outage = outage.map(|(endpoint, problem)| format!("on {endpoint}, {}", problem.cause));
    let silence = reports.is_empty().then(|| "no node reported its problems within --timeout".to_owned());
    let failures: Vec<String> = failed_reads.into_iter().flatten().chain(outage).chain(silence).collect();
    if !failures.is_empty() {
        let failure = Failure::new(Code::Unavailable, format!("a quorum responded, but {}", failures.join("; ")));
        return Err(explain(failure.hint("`coracle status` shows the state of each node."), &reports));
    }
    print_healthy(cluster, millis, &reports)
}

/// Tries a linearizable read. If that takes long, asks the nodes for the reason while there is still time.
async fn wait_for_quorum(client: &Client, wait_max: Duration) -> Outcome {
    let read = async {
        // This read needs no role.
        match client.data_size().await {
            Ok(_) => Ok(()),
            Err(ClusterError::Call(Error::Unsupported(_))) => {
                // A typed state machine has no data size, and may have no keys either.
                let endpoints = client.endpoints();
                let reads = endpoints.iter().map(|endpoint| Box::pin(client.check_reads(endpoint)));
                if !endpoints.is_empty() && select_ok(reads).await.is_ok() {
                    return Ok(());
                }
                client.contains_many(ReadAt::Linearizable, Vec::new()).await.map(drop).map_err(Failure::from)
            }
            Err(error) => Err(error.into()),
        }
    };
    let diagnoses = async {
        sleep(wait_max / 2).await;
        diagnose_all(client, wait_max / 4).await
    };
    match select(pin!(read), pin!(diagnoses)).await {
        Either::Left((outcome, _)) => outcome,
        Either::Right(((_, reports), read)) => read.await.map_err(|failure| explain(failure, &reports)),
    }
}

fn explain(failure: Failure, reports: &[Report]) -> Failure {
    lines(reports).iter().fold(failure, |failure, line| failure.note(line))
}

/// Returns a line for the remaining redundancy, and one for each problem.
fn lines(reports: &[Report]) -> Vec<String> {
    let found = problems::distinct(reports).into_iter().map(|(endpoint, problem)| problems::line(endpoint, problem));
    problems::least_redundant(reports).map(problems::redundancy).into_iter().chain(found).collect()
}

fn print_healthy(cluster: &ClusterArgs, millis: u128, reports: &[Report]) -> Outcome {
    let as_json = |(endpoint, problem): (&str, &Problem)| {
        let mut problem = problem_json(problem);
        problem["endpoint"] = json!(endpoint);
        problem
    };
    let json = json!({
        "healthy": true,
        "took_ms": millis,
        "failures_tolerated": problems::least_redundant(reports).map(|counts| counts.failures_tolerated),
        "problems": Vec::from_iter(problems::distinct(reports).into_iter().map(as_json)),
    });
    let verdict = format!("healthy: a quorum responded in {millis} ms");
    out::result(cluster, json, [vec![verdict], lines(reports)].concat().join("\n"))
}

/// Returns the statuses and the diagnoses that arrive in time.
async fn diagnose_all(client: &Client, wait_max: Duration) -> (Vec<NodeView>, Vec<Report>) {
    let endpoints = client.endpoints();
    let answers = join_all(endpoints.iter().map(|endpoint| timeout(wait_max, diagnose(client, endpoint)))).await;
    let (views, reports): (Vec<_>, Vec<_>) = answers.into_iter().filter_map(|answer| answer.ok()?).unzip();
    (views, reports.into_iter().flatten().collect())
}

/// Returns a node's status if it responds, and its problems if it reports them.
async fn diagnose(client: &Client, endpoint: &str) -> Option<(NodeView, Option<Report>)> {
    let (status, problems) = tokio::join!(client.status(endpoint), client.problems(endpoint));
    let status = status.ok()?;
    let list = match problems {
        Err(Error::Unavailable(_)) => None,
        Err(_) => Some(problems_of_older_node(&status, &Default::default(), &Default::default())),
        Ok(problems) => Some(problems),
    };
    let report = list.map(|list| Report { endpoint: endpoint.to_owned(), node: status.node_id, list });
    Some((NodeView { endpoint: endpoint.to_owned(), is_waiting: false, status: Ok(status) }, report))
}

/// Returns whether a problem keeps the whole cluster from accepting writes.
fn is_outage(views: &[NodeView], endpoint: &str, problem: &Problem) -> bool {
    let statuses = views.iter().filter_map(|view| Some((view, view.status.as_ref().ok()?)));
    let leader = statuses.filter(|(_, status)| status.role() == Role::Leader).max_by_key(|(_, status)| status.term);
    let is = |kind: &ProblemKind| problem.kind == kind.as_str();
    match leader {
        Some((view, _)) => view.endpoint == endpoint && LEADER_OUTAGES.iter().any(is),
        // This client may be unable to reach the leader.
        None => is(&ProblemKind::CommitStalled),
    }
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

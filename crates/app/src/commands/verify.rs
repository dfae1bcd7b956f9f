//! `coracle verify`: compares the state of all replicas.

use clap::Args;
use coracle::{
    client::{Client, NodeView, pb},
    level::machine::Verdict,
};
use futures_util::future::join_all;
use serde_json::{Value as Json, json};

use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
    node_state::id,
    out, text,
};

/// Options for comparing the replicas.
#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// Rebuild a replica that disagrees with the majority, even in the cluster's first comparison or after failed
    /// rebuilds
    #[arg(long)]
    trust_majority: bool,
}

/// The next step after each verdict with an alarm.
const NEXT_STEPS: [(Verdict, &str); 6] = [
    (
        Verdict::Rebuilding,
        "The marked replica is setting its data aside and rebuilding from the others. Run `coracle verify` again once it has caught up.",
    ),
    (
        Verdict::Deferred,
        "Replicas are rebuilt one at a time, leader first. If the replica that is next in line is lost, remove it with `coracle leave`.",
    ),
    (
        Verdict::Unconfirmed,
        "Nothing was changed, because the damage may have spread to the majority before the first comparison. Inspect each node's data with `coracle scan --consistency stale`. If the majority is right, run `coracle verify --trust-majority`; otherwise remove the bad nodes with `coracle leave` and add empty ones.",
    ),
    (
        Verdict::RebuildFailed,
        "Rebuilding did not help. Check that machine's memory and disk, then replace the node or retry with `coracle verify --trust-majority`.",
    ),
    (
        Verdict::NoMajority,
        "Nothing was changed, because no majority of the voters agrees on a hash. Start any missing nodes and retry. Otherwise, inspect each node's data with `coracle scan --consistency stale`, remove the bad nodes with `coracle leave` and add empty ones.",
    ),
    (
        Verdict::Diverged,
        "Any replica that the majority contradicts is now suspended. The application's state machine is probably not deterministic, or the nodes run different releases with the same VERSION. Fix that, decide which nodes are right, remove the others with `coracle leave` and add empty ones.",
    ),
];

/// Compares the replicas. If they agree, `check_data` examines their contents, and may add to the JSON output.
pub async fn run(
    cluster: &ClusterArgs,
    args: VerifyArgs,
    check_data: impl AsyncFnOnce(&mut Json) -> Outcome,
) -> Outcome {
    let client = connect::client(cluster)?;
    let comparison = client.verify(args.trust_majority).await?;
    super::scope::warn_of_other_groups(&client).await;
    let mut json = as_json(&comparison);
    let alarm = alarm(&comparison);
    if !cluster.json {
        out::line(table(&comparison))?;
    }
    // A diverged replica's rows prove nothing, and a repair from them would spread its damage.
    let checked = if alarm.is_none() { check_data(&mut json).await } else { Ok(()) };
    if cluster.json {
        out::line(json)?;
    }
    checked?;
    if let Some(alarm) = alarm {
        let step = NEXT_STEPS.iter().find(|(verdict, _)| verdict.name() == comparison.verdict);
        let unchecked =
            "The alarm clears once these nodes agree with a majority in a comparison, or have been removed.";
        return Err(Failure::new(Code::Damaged, alarm).hint(step.map_or(unchecked, |(_, step)| step)));
    }
    if comparison.verdict == Verdict::Agreed.name() {
        return Ok(());
    }
    if comparison.verdict == Verdict::Inconclusive.name() {
        return Err(inconclusive(&comparison));
    }
    Err(Failure::new(Code::Unavailable, "not all replicas could be compared").hint(
        "Run `coracle status` to see which nodes are down or behind. All replicas must also use the same hash version.",
    ))
}

fn inconclusive(comparison: &pb::Comparison) -> Failure {
    let what = match &comparison.reordered_fields[..] {
        [] => "the bytes of a custom or external snapshot, or the order of a sequence".to_owned(),
        fields => format!("the order of {}", fields.join(", ")),
    };
    Failure::new(Code::Unavailable, format!("cannot tell whether the replicas agree: they differ in {what}")).hint(
        "That is harmless for a HashSet, a BinaryHeap or a database file, but in a list it means that the replicas have diverged. For a definite verdict, use ordered types such as BTreeSet, and write equal states as equal snapshots.",
    )
}

/// Returns whether two hashes differ only in their low half, which covers order and snapshot bytes.
fn differs_in_order(comparison: &pb::Comparison) -> bool {
    let deciding = |replica: &pb::ComparedReplica| (replica.hash_version, replica.hash.get(..16).map(str::to_owned));
    let replicas = &comparison.replicas;
    replicas.iter().any(|one| replicas.iter().any(|other| one.hash != other.hash && deciding(one) == deciding(other)))
}

/// Adds each node's latest replica comparison to the JSON output of `coracle status`, and any alarm to its text.
pub(super) async fn add_to_status(
    client: &Client,
    views: &[NodeView],
    mut nodes: Json,
    text: String,
) -> (Json, String) {
    let requests = views.iter().map(|view| async move {
        view.status.as_ref().ok()?;
        client.last_comparison(&view.endpoint).await.ok()?
    });
    let comparisons = join_all(requests).await;
    for (at, comparison) in comparisons.iter().enumerate().filter(|(at, _)| views[*at].status.is_ok()) {
        nodes[at]["comparison"] = comparison.as_ref().map_or(Json::Null, as_json);
    }
    match comparisons.iter().flatten().max_by_key(|comparison| comparison.revision).and_then(alarm) {
        Some(alarm) => (nodes, format!("{text}\nAlarm: {alarm}. Run `coracle verify` for next steps.")),
        None => (nodes, text),
    }
}

/// Describes the alarm, if there is one.
fn alarm(comparison: &pb::Comparison) -> Option<String> {
    let nodes: Vec<String> = comparison.suspects.iter().copied().map(id).collect();
    let pb::Comparison { revision, verdict, .. } = comparison;
    (!nodes.is_empty())
        .then(|| format!("replicas have diverged: {} (revision {revision}: {verdict})", nodes.join(", ")))
}

fn as_json(comparison: &pb::Comparison) -> Json {
    let replica = |replica: &pb::ComparedReplica| {
        let has_hash = !replica.hash.is_empty();
        json!({
            "id": id(replica.node_id),
            "voter": replica.is_voter,
            "hash": has_hash.then_some(&replica.hash),
            "hash_version": has_hash.then_some(replica.hash_version),
            "result": replica.standing,
        })
    };
    let mut json = json!({
        "revision": comparison.revision,
        "verdict": comparison.verdict,
        "replicas": comparison.replicas.iter().map(replica).collect::<Vec<_>>(),
        "diverged": comparison.suspects.iter().copied().map(id).collect::<Vec<_>>(),
    });
    if differs_in_order(comparison) {
        json["differs_in_order"] = true.into();
        json["reordered_fields"] = comparison.reordered_fields.clone().into();
    }
    json
}

fn table(comparison: &pb::Comparison) -> String {
    let mut rows = vec![["ID", "ROLE", "HASH", "RESULT"].map(str::to_owned)];
    rows.extend(comparison.replicas.iter().map(|replica| {
        let role = if replica.is_voter { "voter" } else { "learner" };
        let hash =
            if replica.hash.is_empty() { "-".to_owned() } else { format!("{}:{}", replica.hash_version, replica.hash) };
        [id(replica.node_id), role.to_owned(), hash, replica.standing.clone()]
    }));
    format!("{}\nRevision {}: {}", text::columns(&rows), comparison.revision, comparison.verdict)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inconclusive_verdict_fails_and_names_its_fields() {
        let replica = |low: u64| pb::ComparedReplica { hash: format!("{:016x}{low:016x}", 7), ..Default::default() };
        let comparison = pb::Comparison {
            replicas: vec![replica(1), replica(2)],
            reordered_fields: vec!["state.queue".to_owned()],
            ..Default::default()
        };
        assert_eq!(as_json(&comparison)["reordered_fields"], json!(["state.queue"]));
        let failure = inconclusive(&comparison);
        assert!(failure.code as u8 == 69 && format!("{failure:?}").contains("the order of state.queue"), "{failure:?}");
    }
}

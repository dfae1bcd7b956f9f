//! `coracle verify`: after comparing the replicas, checks and repairs Redis collections.

use clap::Args;
use coracle::level::{Error, Level};
use coracle_app::internal::verify::{self, VerifyArgs};
use coracle_redis::check::{self, Name, Problem, Repair};
use serde_json::{Value as Json, json};

use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
    out,
    text::{self, count},
};

const REPAIR: &str = "Take a backup, then run `coracle verify --repair`. It rebuilds heads and indexes and deletes no element, but cannot bring back lost writes.";
const UNREPAIRED: &str = "If clients keep modifying a collection, pause them and retry. One that cannot be repaired must be deleted or restored from a backup.";

#[derive(Debug, Args)]
pub(crate) struct VerifyKeysArgs {
    #[command(flatten)]
    replicas: VerifyArgs,
    /// Rebuild the head and index of each damaged Redis collection from its rows, without deleting any element
    #[arg(long)]
    repair: bool,
    /// Skip the Redis collections, whose check reads every key and value
    #[arg(long, conflicts_with = "repair")]
    replicas_only: bool,
}

pub(crate) async fn run(cluster: &ClusterArgs, args: VerifyKeysArgs) -> Outcome {
    verify::run(cluster, args.replicas, async |json| {
        if args.replicas_only {
            return Ok(());
        }
        connect::with_level(cluster, async |level| check_collections(cluster, level, args.repair, json).await).await
    })
    .await
}

/// Checks the collections, and repairs them on request. Prints each result at once, or adds it to `json`.
async fn check_collections(cluster: &ClusterArgs, level: &Level, repairs: bool, json: &mut Json) -> Outcome {
    let print = |text: String| if cluster.json { Ok(()) } else { out::line(text) };
    let report = match check::check(level).await {
        // A typed state machine has no keys.
        Err(Error::Unsupported(_)) if matches!(level.get("any").await, Err(Error::Unsupported(_))) => return Ok(()),
        report => report?,
    };
    let skipped: Vec<Json> = report.skipped.iter().map(name_json).collect();
    json["collections"] =
        json!({ "revision": report.revision.0, "total": report.collections, "damaged": [], "skipped": skipped });
    for name in &report.skipped {
        out::message(format_args!("warning: {} is too large to check", describe(name)));
    }
    if report.collections > 0 {
        let checked = report.collections - report.skipped.len() as u64;
        print(format!("Redis collections: {checked} checked, {} damaged", report.damaged.len()))?;
    }
    let mut unrepaired = 0;
    for (name, problems) in report.damaged {
        let mut repair = Repair::default();
        repair.remaining = problems;
        if repairs {
            repair = check::repair(level, &name).await?;
        }
        unrepaired += u64::from(!repair.remaining.is_empty());
        print(lines(&name, &repair, repairs))?;
        if let Some(damaged) = json["collections"]["damaged"].as_array_mut() {
            damaged.push(damage_json(&name, &repair));
        }
    }
    verdict(unrepaired, report.skipped.len() as u64, repairs)
}

/// Succeeds only if every collection is known to be intact.
fn verdict(unrepaired: u64, skipped: u64, repairs: bool) -> Outcome {
    if unrepaired == 0 && skipped == 0 {
        return Ok(());
    }
    if unrepaired == 0 {
        let skipped = count(skipped, "Redis collection", "Redis collections");
        return Err(Failure::new(Code::Unavailable, format!("{skipped} could not be checked"))
            .hint("The others are intact. Pass --replicas-only to compare only the replicas."));
    }
    let text = format!("{} damaged", count(unrepaired, "Redis collection is", "Redis collections are"));
    Err(Failure::new(Code::Damaged, text).hint(if repairs { UNREPAIRED } else { REPAIR }))
}

fn describe(name: &Name) -> String {
    let database = if name.database == 0 { String::new() } else { format!(" in database {}", name.database) };
    format!("{} \"{}\"{database}", name.type_name, text::line(&name.key))
}

fn lines(name: &Name, repair: &Repair, is_attempted: bool) -> String {
    let rows = count(repair.changed_rows, "row", "rows");
    let state = match (&repair.repaired[..], &repair.remaining[..]) {
        _ if !is_attempted => "damaged".to_owned(),
        ([], []) if repair.changed_rows == 0 => "no longer damaged".to_owned(),
        (_, []) => format!("repaired, by changing its key and {rows}"),
        _ if repair.changed_rows > 0 => format!("partly repaired, by changing its key and {rows}"),
        _ => "not repaired".to_owned(),
    };
    let line = |problem: &Problem, label: &str| match &problem.remedy {
        Some(remedy) => format!("\n  {} ({label}: {remedy})", problem.found),
        None => format!("\n  {} (cannot be repaired)", problem.found),
    };
    let repaired = repair.repaired.iter().map(|problem| line(problem, "done"));
    let problems: String = repaired.chain(repair.remaining.iter().map(|problem| line(problem, "to do"))).collect();
    format!("{}: {state}{problems}", describe(name))
}

fn name_json(name: &Name) -> Json {
    json!({ "database": name.database, "key": text::json(&name.key), "type": name.type_name })
}

fn damage_json(name: &Name, repair: &Repair) -> Json {
    let list = |problems: &[Problem]| -> Json {
        problems.iter().map(|problem| json!({ "problem": problem.found, "remedy": problem.remedy })).collect()
    };
    let mut json = name_json(name);
    (json["repaired"], json["remaining"]) = (list(&repair.repaired), list(&repair.remaining));
    json["changed_rows"] = repair.changed_rows.into();
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_collection_exits_with_69_unless_another_is_damaged() {
        let exit = |unrepaired, skipped| verdict(unrepaired, skipped, false).map_err(|failure| failure.code as u8);
        assert_eq!([exit(0, 0), exit(0, 1), exit(1, 0), exit(1, 1)], [Ok(()), Err(69), Err(65), Err(65)]);
    }
}

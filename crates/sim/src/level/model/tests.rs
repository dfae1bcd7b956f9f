use std::{cell::RefCell, collections::BTreeSet, sync::Arc};

use coracle_level::procedure::ELEMENTS;
use coracle_test_scope::{require, runs_long_tests};

use super::*;
use crate::{FaultMix, LevelWorkload, Options, run_with};

/// Returns the name of an enum's variant.
fn variant(value: &dyn fmt::Debug) -> String {
    format!("{value:?}").split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default().to_owned()
}

#[test]
fn clients_cause_every_kind_of_result_and_change() {
    require!(runs_long_tests());
    let options = Options { faults: FaultMix::Swarm, duration: Duration::from_secs(20), ..Options::default() };
    let mut found = BTreeSet::new();
    for seed in 0..30 {
        let audit = RefCell::default();
        run_with(seed, &options, &|rng| {
            let workload = LevelWorkload::new(rng, &options);
            audit.replace(Some(workload.audit.clone()));
            Box::new(workload)
        })
        .unwrap_or_else(|failure| panic!("{failure}"));
        let audit: Option<Arc<_>> = audit.into_inner();
        let audit = audit.expect("a workload");
        let model = &audit.lock().model;
        for reply in model.log.iter().filter_map(|entry| entry.reply.as_ref()) {
            match &reply.expected {
                Expected::Update(Ok(WriteResponse::Transaction(outcome))) => {
                    found.insert(format!("held {}", outcome.held));
                    found.extend(outcome.results.iter().map(|result| variant(result)));
                }
                Expected::Update(Ok(updated)) => drop(found.insert(variant(updated))),
                Expected::Update(Err(error)) => drop(found.insert(variant(error))),
                Expected::Command(_) | Expected::Comparison => {}
            }
        }
        let mut elements = model.keys.iter().filter(|(key, _)| key.starts_with(ELEMENTS));
        if elements.any(|(_, versions)| versions.iter().any(|(_, stored)| stored.is_none())) {
            found.insert("collected".to_owned());
        }
        found.extend(model.changes.values().flatten().map(|change| variant(change)));
    }
    for kind in [
        "held true",
        "held false",
        "Done",
        "Value",
        "Removed",
        "Integer",
        "Granted",
        "KeptAlive",
        "Revoked",
        "Pinned",
        "Unpinned",
        "Completed",
        "Conflict",
        "Signaled",
        "collected",
        "LeaseExpired",
        "NotAnInteger",
        "SnapshotGone",
        "Put",
        "Deleted",
        "Expired",
    ] {
        assert!(found.contains(kind), "{kind} is missing in {found:?}");
    }
}

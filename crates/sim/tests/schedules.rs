//! Recorded schedules still show their bugs: each fails with its bug, and passes without it.
//!
//! A schedule for a fixed bug of the product has `bug = none`, and must not fail. The core's bugs are injected only
//! with the `bugs` feature.

use std::{fs, path::PathBuf};

use coracle_sim::{Bug, Plan};
use coracle_test_scope::{require, runs_long_tests};

/// Number of seeds with which a schedule may show its bug. A change to the product changes the delays and other random
/// details.
const ATTEMPTS: u64 = 16;

fn recorded() -> Vec<(String, String)> {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("schedules");
    let entries = fs::read_dir(folder).expect("a folder of schedules");
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    files.sort();
    let name = |path: &PathBuf| path.file_stem().expect("a name").to_string_lossy().into_owned();
    files.iter().map(|path| (name(path), fs::read_to_string(path).expect("a text"))).collect()
}

/// Parses the schedule with another value for the setting `name`.
fn with(text: &str, name: &str, value: &str) -> Plan {
    let begins = format!("{name} = ");
    let line = |line: &str| if line.starts_with(&begins) { format!("{begins}{value}\n") } else { format!("{line}\n") };
    let changed: String = text.lines().map(line).collect();
    changed.parse().expect("a schedule")
}

fn value<'a>(text: &'a str, name: &str) -> &'a str {
    let begins = format!("{name} = ");
    text.lines().find_map(|line| line.strip_prefix(&begins)).expect("the line")
}

#[test]
fn recorded_schedules_fail_with_their_bug_and_pass_without_it() {
    require!(runs_long_tests());
    let recorded = recorded();
    assert!(recorded.len() >= 10, "{} schedules", recorded.len());
    for (name, text) in recorded {
        if let Err(failure) = with(&text, "bug", "none").run() {
            panic!("{name} fails without its bug: {failure}");
        }
        let bug = value(&text, "bug");
        let is_compiled_out = !cfg!(feature = "bugs") && Bug::all().all(|known| known.name != bug);
        if bug == "none" || is_compiled_out {
            continue;
        }
        let seed: u64 = value(&text, "seed").parse().unwrap();
        let mut seeds = (0..ATTEMPTS).map(|attempt| seed + 1000 * attempt);
        // The last comment of the file names the violated invariant.
        let shows = |invariant: &str| text.lines().any(|line| line.starts_with(&format!("#   {invariant}")));
        let fails = |seed: u64| with(&text, "seed", &seed.to_string()).run().err();
        let is_shown =
            seeds.any(|seed| fails(seed).is_some_and(|failure| shows(&failure.violation.invariant.to_string())));
        assert!(is_shown, "{name} does not show its bug any more: record it again (docs/internals/testing.md)");
    }
}

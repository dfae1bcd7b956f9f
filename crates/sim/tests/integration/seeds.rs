//! A few seeds for each build, with and without deliberate bugs.

use std::time::Duration;

use coracle_sim::{Bug, FaultMix, Invariant, Nodes, Options, Plan, Report, run_seed};
use coracle_test_scope::{is_full_run, quick_or_full, require, runs_long_tests};

/// Seeds for each setting in a quick run. They check the invariants, but are too few to reach every milestone.
const QUICK_SEEDS: u64 = 2;

fn options(nodes: Nodes) -> Options {
    Options { nodes, faults: FaultMix::Swarm, duration: Duration::from_secs(20), ..Options::default() }
}

#[test]
fn forty_seeds_hold_every_invariant() {
    require!(runs_long_tests());
    let mut sum = Report::default();
    for seed in 0..40 {
        match run_seed(seed, &options(Nodes::Mixed)) {
            Ok(report) => sum.add(&report),
            Err(failure) => panic!("{failure}"),
        }
    }
    let happened =
        [sum.snapshots_installed, sum.truncations, sum.leader_changes, sum.left_open, sum.answered_from_session];
    assert!(happened.iter().all(|count| *count > 0), "{sum}");
    for fault in ["crash", "power-cut", "partition", "stall", "clock-rate", "clock-step", "disk-error", "disk-full"] {
        assert!(sum.faults.of(fault) > 0, "{fault}: {sum}");
    }
    assert!(sum.milestones.of("all replicas agreed in a comparison") > 0, "{sum}");
    assert!(sum.acknowledged > 1000 && sum.answered > 500, "{sum}");
}

/// Runs seeds with a setting that no seed draws. All must pass, and one must reach the milestone.
fn check_setting(setting: &str, milestone: &str) {
    let mut sum = Report::default();
    let factor = std::env::var("CORACLE_TEST_FACTOR").map_or(1, |factor| factor.parse().unwrap());
    for seed in 0..quick_or_full(QUICK_SEEDS, 200) * factor {
        // A rare milestone may need more seeds.
        if seed >= 20 * factor && sum.milestones.of(milestone) > 0 {
            break;
        }
        let nodes = if seed < 20 { Nodes::Exactly(3) } else { Nodes::Mixed };
        let drawn = Plan::draw(seed, &options(nodes)).to_string();
        let changed = drawn.replace(&format!("{setting} = false"), &format!("{setting} = true"));
        assert_ne!(changed, drawn);
        match changed.parse::<Plan>().unwrap().run() {
            Ok(report) => sum.add(&report),
            Err(failure) => panic!("{failure}"),
        }
    }
    assert!(!is_full_run() || sum.milestones.of(milestone) > 0, "{sum}");
}

#[test]
fn c16_members_that_move_hold_every_invariant() {
    check_setting("shape.has_moves", "a member has moved");
}

#[test]
fn c08_states_from_other_places_hold_every_invariant() {
    check_setting("shape.has_refreshes", "an externally loaded state was confirmed");
}

#[test]
fn delayed_commands_hold_every_invariant() {
    check_setting("shape.has_delays", "commands waited for a write");
}

#[test]
fn c31_states_that_are_damaged_at_run_time_hold_every_invariant() {
    check_setting("shape.has_damage", "a damaged state was rebuilt");
}

/// A run only ends once the diverged replica has converged, unless its data has spread or the verdict needs an
/// operator.
#[test]
fn c29_periodic_comparison_finds_and_repairs_a_diverged_replica() {
    require!(runs_long_tests());
    let mut sum = Report::default();
    let factor = std::env::var("CORACLE_TEST_FACTOR").map_or(1, |factor| factor.parse().unwrap());
    for seed in 0..20 * factor {
        let drawn = Plan::draw(seed, &options(Nodes::Exactly(if seed % 4 == 0 { 5 } else { 3 })));
        let plan = format!("{drawn}shape.has_comparisons = true\nshape.has_divergence = true\n");
        sum.add(&plan.parse::<Plan>().unwrap().run().unwrap_or_else(|failure| panic!("{failure}")));
    }
    for milestone in ["a comparison has found a diverged replica", "a diverged replica has converged again"] {
        assert!(sum.milestones.of(milestone) > 0, "{milestone}: {sum}");
    }
}

/// Runs seeds with a setting that not every seed draws. All must pass, and together they must reach the milestones.
fn check_feature(setting: &str, seeds: u64, milestones: &[&str]) {
    let mut sum = Report::default();
    for seed in 0..quick_or_full(QUICK_SEEDS, seeds) {
        let plan = format!("{}{setting} = true\n", Plan::draw(seed, &options(Nodes::Mixed)));
        sum.add(&plan.parse::<Plan>().unwrap().run().unwrap_or_else(|failure| panic!("{failure}")));
    }
    for milestone in milestones {
        assert!(!is_full_run() || sum.milestones.of(milestone) > 0, "{milestone}: {sum}");
    }
}

#[test]
fn c17_hibernating_groups_wake_for_requests_and_replace_dead_leaders() {
    let milestones = [
        "a request woke a replica",
        "a hibernating leader was killed and replaced",
        "a leader hibernated while a member lagged",
    ];
    check_feature("shape.has_hibernation", 30, &milestones);
}

#[test]
fn c33_edits_match_the_model_on_every_replica() {
    check_feature("shape.has_edits", 12, &["a value was edited", "an edit did not fit its value"]);
}

#[test]
fn c15_preferred_leaders_take_over_and_stay() {
    check_feature("shape.has_priorities", 20, &["a leader handed over to a higher priority"]);
}

#[test]
fn c32_delayed_messages_of_deleted_replicas_hold_every_invariant() {
    let milestones = [
        "a vote or vote request arrived after its replica was deleted",
        "an acknowledgement arrived after its replica was deleted",
    ];
    check_feature("shape.has_rejoins", 40, &milestones);
}

/// Seeds that have found a bug. They stop reproducing it when a random number is drawn differently.
#[test]
fn seeds_that_have_failed_before_hold_every_invariant() {
    require!(runs_long_tests());
    for seed in [36, 5004, 5046, 5255, 5550, 6249, 201_885] {
        let later =
            ["comparisons", "hibernation", "priorities", "rejoins"].map(|it| format!("shape.has_{it} = false\n"));
        let plan = format!("{}{}", Plan::draw(seed, &Options::default()), later.concat());
        if let Err(failure) = plan.parse::<Plan>().unwrap().run() {
            panic!("{failure}");
        }
    }
}

#[test]
fn same_seed_gives_the_same_run() {
    for seed in 1..=quick_or_full(1, 3) {
        let options = options(Nodes::Exactly(3));
        let (first, second) = (run_seed(seed, &options).unwrap(), run_seed(seed, &options).unwrap());
        assert_eq!(first, second);
        assert_ne!(first.hash, run_seed(seed + 100, &options).unwrap().hash);
    }
}

#[test]
fn group_of_one_node_acknowledges_commands() {
    let report = run_seed(7, &options(Nodes::Exactly(1))).unwrap();
    assert!(report.acknowledged > 0, "{report}");
}

/// Returns the invariant that the bug violates within the given number of seeds.
fn caught(bug: Bug, seeds: u64) -> Invariant {
    caught_with(bug, seeds, &options(Nodes::Mixed))
}

fn caught_with(bug: Bug, seeds: u64, options: &Options) -> Invariant {
    let options = Options { bug: Some(bug), ..options.clone() };
    let failure = (0..seeds).find_map(|seed| run_seed(seed, &options).err());
    let failure = failure.unwrap_or_else(|| panic!("{bug} is not found within {seeds} seeds"));
    assert!(!failure.lines.is_empty() && failure.lines.len() <= 60);
    assert!(failure.command.contains(&format!("--seed {}", failure.seed)), "{}", failure.command);
    assert!(failure.command.contains(&format!("--bug {bug}")), "{}", failure.command);
    assert_eq!(failure.command.contains("--history-only"), options.history_only, "{}", failure.command);
    failure.violation.invariant
}

#[test]
fn acknowledgement_before_the_write_is_durable_is_found() {
    assert_eq!(caught(Bug::AcknowledgeBeforeDurable, 10), Invariant::AckDurability);
}

#[test]
fn c26_log_with_a_later_format_than_its_disk_is_found() {
    require!(runs_long_tests());
    assert_eq!(caught(Bug::FormatNotRaised, 30), Invariant::StateMachineSafety);
}

#[test]
fn c26_snapshot_with_a_later_format_than_its_disk_is_found() {
    require!(runs_long_tests());
    assert_eq!(caught(Bug::SnapshotFormatNotRaised, 300), Invariant::StateMachineSafety);
}

#[test]
fn c26_groups_upgrade_their_format_while_faults_happen() {
    require!(runs_long_tests());
    let reports =
        (0..20).map(|seed| run_seed(seed, &options(Nodes::Mixed)).unwrap_or_else(|failure| panic!("{failure}")));
    let switched = reports.map(|report| report.milestones.of("the group switched its cluster format")).sum::<u64>();
    assert!(switched > 0, "no seed has upgraded its group");
}

#[test]
fn commands_applied_twice_are_found() {
    require!(runs_long_tests());
    assert_eq!(caught(Bug::SkipSessionCheck, 30), Invariant::ExactlyOnce);
}

#[test]
fn forgotten_vote_is_found() {
    assert_eq!(caught(Bug::ForgetVote, 30), Invariant::ElectionSafety);
}

#[test]
fn lost_log_entries_are_found() {
    require!(runs_long_tests());
    caught(Bug::TruncateLog, 30);
}

#[test]
fn stale_reads_are_found() {
    assert_eq!(caught(Bug::StaleRead, 30), Invariant::ReadFreshness);
}

#[test]
fn stale_reads_are_found_by_the_history_alone() {
    require!(runs_long_tests());
    let options = Options { history_only: true, ..options(Nodes::Mixed) };
    assert_eq!(caught_with(Bug::StaleRead, 30, &options), Invariant::Linearizability);
}

#[test]
fn commands_applied_twice_are_found_by_the_history_alone() {
    require!(runs_long_tests());
    let options = Options { history_only: true, ..options(Nodes::Mixed) };
    assert_eq!(caught_with(Bug::SkipSessionCheck, 60, &options), Invariant::Linearizability);
}

#[test]
fn state_that_differs_from_the_others_is_found() {
    require!(runs_long_tests());
    caught(Bug::SkipEntry, 30);
}

#[test]
fn bugs_of_conditions_expiry_pins_and_watches_are_found() {
    require!(runs_long_tests());
    for bug in [Bug::ConditionCheckedEarly, Bug::WatchLosesChanges] {
        assert_eq!(caught(bug, 100), Invariant::Model, "{bug}");
    }
    // The states of two replicas may differ before a key expires too early, or before a lost pin is read.
    for (bug, seeds) in [(Bug::ExpiryByOwnClock, 30), (Bug::PinsNotInSnapshot, 100)] {
        let found = caught(bug, seeds);
        assert!(matches!(found, Invariant::Model | Invariant::StateMachineSafety), "{bug}: {found:?}");
    }
}

#[test]
fn bugs_of_compaction_counts_and_progress_are_found() {
    require!(runs_long_tests());
    for bug in [Bug::CountIgnoresRevision, Bug::ProgressOvertakesChanges] {
        assert_eq!(caught(bug, 30), Invariant::Model, "{bug}");
    }
    // Replicas delete compacted rows at their own pace, so their states may differ before a read misses a change.
    let found = caught(Bug::CompactionGoesTooFar, 30);
    assert!(matches!(found, Invariant::Model | Invariant::StateMachineSafety), "{found:?}");
}

#[test]
fn canary_fails() {
    assert_eq!(caught(Bug::Canary, 30), Invariant::Canary);
}

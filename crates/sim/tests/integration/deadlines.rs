//! Leases in a group that is mostly idle, so that the log has little of the time that has passed (C27).

use std::time::Duration;

use coracle_core::Rng;
use coracle_level::{
    machine::{LevelMachine, LevelOptions, wire::encode_update},
    store::WriteRequest,
};
use coracle_sim::{Bug, Failure, Invariant, Options, Report, SimpleWorkload, run_with};
use coracle_test_scope::{require, runs_long_tests};

fn run(seed: u64, bug: Option<Bug>) -> Result<Report, Box<Failure>> {
    let grant = |rng: &mut Rng| {
        let ttl = rng.duration(Duration::from_secs(1), Duration::from_secs(100));
        encode_update(&WriteRequest::Grant(ttl), None)
    };
    let open = |kv| LevelMachine::open(kv, LevelOptions::default());
    let workload = || SimpleWorkload::try_new(open).commands(grant).pause(Duration::from_secs(10));
    run_with(seed, &Options { bug, ..Options::default() }, &|_| Box::new(workload()))
}

#[test]
fn c27_deadlines_of_an_idle_group_are_neither_early_nor_late() {
    require!(runs_long_tests());
    let reports = (0..60).map(|seed| run(seed, None).unwrap_or_else(|failure| panic!("{failure}")));
    let inherited = |report: Report| report.milestones.of("a new leader inherited time that was not in the log");
    assert!(reports.map(inherited).sum::<u64>() > 10);
}

#[test]
fn c27_late_and_early_deadlines_are_found() {
    for (bug, what) in
        [(Bug::ClockReadingsLost, "deadlines are late"), (Bug::ClockReadingsAhead, "deadlines are early")]
    {
        let failure = (0..30).find_map(|seed| run(seed, Some(bug)).err()).expect("a seed that shows the bug");
        assert_eq!(failure.violation.invariant, Invariant::LogTime, "{failure}");
        assert!(failure.violation.what.starts_with(what), "{failure}");
    }
}

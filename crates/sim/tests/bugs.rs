//! Deliberate bugs in the core are found. These tests cover bugs that need few seeds, and `cargo xtask sim --bugs`
//! covers all.

use bytes::Bytes;
use coracle_sim::{Bug, Failure, FaultMix, Invariant, Options, SimpleWorkload, run_seed, run_with};
use coracle_storage::{InMemory, Machine};

/// Returns the first failure with the named bug that violates `invariant`, or any failure. Panics if there is none
/// within `seeds`.
fn caught(name: &str, seeds: u64, invariant: Option<Invariant>) -> Box<Failure> {
    let Some(known) = Bug::all().find(|known| known.name == name) else { panic!("there is no bug {name}") };
    let options = Options { bug: Some(known.bug), nodes: known.nodes, faults: FaultMix::Swarm, ..Options::default() };
    let mut failures = (1..=seeds).filter_map(|seed| run_seed(seed, &options).err());
    let failure = failures.find(|failure| invariant.is_none_or(|expected| failure.violation.invariant == expected));
    failure.unwrap_or_else(|| panic!("{name} does not break {invariant:?} within {seeds} seeds"))
}

#[test]
fn core_bugs_violate_the_expected_invariant() {
    for (name, invariant) in [
        ("vote-not-persisted", Invariant::AckDurability),
        ("term-not-persisted", Invariant::AckDurability),
        ("campaign-before-durable", Invariant::AckDurability),
        ("vote-for-older-log", Invariant::LeaderCompleteness),
        ("pre-vote-raises-term", Invariant::PreVote),
        ("quorum-too-small", Invariant::PreVote),
        ("old-term-committed", Invariant::CommitOnQuorum),
        ("count-unwritten", Invariant::CommitOnQuorum),
        ("acknowledge-unwritten", Invariant::AckDurability),
        ("old-ticket-acknowledges", Invariant::AckDurability),
        ("read-without-round", Invariant::ReadFreshness),
        ("read-before-own-commit", Invariant::ReadFreshness),
        ("apply-before-durable", Invariant::Ordering),
        ("snapshot-without-membership", Invariant::Liveness),
        ("lead-without-election", Invariant::ElectionSafety),
        ("late-read-answer-ignored", Invariant::Efficiency),
        ("resend-on-timeout", Invariant::Efficiency),
        ("forwarded-twice", Invariant::Linearizability),
        ("sleep-with-deadline", Invariant::LogTime),
        ("transfer-to-equal-priority", Invariant::Liveness),
    ] {
        let failure = caught(name, 100, Some(invariant));
        assert!(failure.command.ends_with(&format!("--bug {name}")), "{}", failure.command);
    }
}

#[test]
fn core_bugs_that_trip_its_own_assertions_are_found() {
    for name in ["truncate-on-append", "heartbeat-commit-unchecked"] {
        caught(name, 20, None);
    }
}

#[test]
fn c17_follower_that_sleeps_under_a_dead_leader_is_found() {
    let failure = caught("sleep-under-dead-leader", 100, Some(Invariant::Liveness));
    assert!(failure.violation.what.contains("under a leader that has been dead"), "{failure}");
}

#[test]
fn c32_delayed_vote_and_delayed_acknowledgement_are_found() {
    let vote = caught("rejoin-forgets-vote", 100, Some(Invariant::ElectionSafety));
    assert!(vote.violation.what.contains("its deleted replica voted"), "{vote}");
    let acknowledgement = caught("rejoin-in-old-term", 100, Some(Invariant::NoPanic));
    assert!(acknowledgement.violation.what.contains("lost acknowledged entries"), "{acknowledgement}");
}

/// State machine without a state.
struct Echo;

impl Machine for Echo {
    fn apply(&mut self, command: &[u8]) -> Bytes {
        Bytes::copy_from_slice(command)
    }

    fn query(&self, _: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn save(&self) -> Bytes {
        Bytes::new()
    }

    fn load(&mut self, _: &[u8]) -> Result<(), String> {
        Ok(())
    }
}

#[test]
fn c27_new_leader_that_begins_at_its_own_clock_is_found() {
    let run = |seed, bug| {
        let options = Options { bug, faults: FaultMix::Swarm, ..Options::default() };
        run_with(seed, &options, &|_| Box::new(SimpleWorkload::new(|_| InMemory::new(Echo)).clients(3))).err()
    };
    let bug = "time-of-own-clock".parse().ok();
    let found = (1..=20).filter_map(|seed| run(seed, bug).map(|failure| (seed, failure))).next();
    let (seed, failure) = found.expect("a leader with an earlier clock");
    assert_eq!(failure.violation.invariant, Invariant::LogTime, "{failure}");
    assert!(run(seed, None).is_none(), "seed {seed} fails without the bug");
}

#[test]
fn at_least_thirty_bugs_are_known() {
    assert!(Bug::all().count() >= 30);
}

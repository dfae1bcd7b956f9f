//! A rolling upgrade to a release that adds a field to a command, and forgets to raise the command's version (C20).
//!
//! The simulator compares all states except those of suspended replicas. An old replica must therefore be suspended at
//! the first unknown field, and reach the same state as the others once it is upgraded.

use std::{cell::RefCell, rc::Rc, sync::Arc, time::Duration};

use coracle_core::{Index, Rng};
use coracle_sim::{
    Failure, FaultMix, Invariant, Nodes, Options, run_with,
    typed::{Completed, TypedWorkload},
};
use coracle_test_scope::{require, runs_long_tests};
use coracle_typed::{
    ApplyContext, Typed, TypedMachine,
    internal::{Encoding, Link},
};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct OldSale {
    price: u64,
}

#[derive(Serialize, Deserialize)]
struct OldTill(u64);

impl TypedMachine for OldTill {
    type Command = OldSale;
    type Reply = ();
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, sale: OldSale, _: &mut ApplyContext) {
        self.0 += sale.price;
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

#[derive(Serialize, Deserialize)]
struct Sale {
    price: u64,
    tip: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct Till(u64);

impl TypedMachine for Till {
    type Command = Sale;
    type Reply = ();
    type Query = ();
    type Answer = u64;
    const VERSION: u32 = 2;

    fn apply(&mut self, sale: Sale, _: &mut ApplyContext) {
        self.0 += sale.price + sale.tip.unwrap_or(0);
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    fn command_version(_: &Sale) -> u32 {
        1
    }
}

/// The links of all state machines that a run has opened.
#[derive(Clone, Default)]
struct Links(Rc<RefCell<Vec<Arc<Link>>>>);

impl Links {
    fn recording<M: TypedMachine>(self, open: impl Fn() -> Typed<M>) -> impl Fn() -> Typed<M> {
        move || {
            let mut machine = open();
            self.0.borrow_mut().push(Link::of(&mut machine).unwrap());
            machine
        }
    }

    /// Returns a command. As on a real node, the new release's commands follow its committed announcement.
    fn sale(&self, rng: &mut Rng) -> Sale {
        let is_announced = self.0.borrow().iter().any(|link| {
            link.encoding() == Encoding::Lossless && link.status().borrow().versions.members.values().any(|it| *it > 1)
        });
        Sale { price: rng.below(100), tip: (is_announced && rng.chance(0.5)).then(|| rng.below(10)) }
    }
}

fn total_includes_every_tip(history: &[Completed<Till>]) -> Result<(), String> {
    let amount = |done: &Completed<Till>| match done {
        Completed::Command(sale, ()) => sale.price + sale.tip.unwrap_or(0),
        _ => 0,
    };
    let expected: u64 = history.iter().map(amount).sum();
    match history.last() {
        Some(Completed::Query((), total)) if *total != expected => Err(format!("{total}, expected {expected}")),
        _ => Ok(()),
    }
}

/// Runs upgrades from a release that accepts lost fields up to an index. Returns how many runs suspended a replica.
fn upgrade(accepted: Index, allows_suspension: bool) -> Result<usize, Box<Failure>> {
    let options = Options {
        nodes: Nodes::Exactly(3),
        faults: FaultMix::Crashes,
        duration: Duration::from_secs(30),
        ..Options::default()
    };
    let mut suspended = 0;
    for seed in 1..=20 {
        let links = Links::default();
        let report = run_with(seed, &options, &|_| {
            // A failed seed runs twice.
            links.0.borrow_mut().clear();
            let old = links.clone().recording(move || Typed::new(OldTill(0)).accept_undecodable_up_to(accepted));
            let new = links.clone().recording(|| Typed::new(Till(0)));
            let links = links.clone();
            let workload = TypedWorkload::<Till>::new(new, move |rng| links.sale(rng));
            let workload = if allows_suspension { workload.allowing_suspension() } else { workload };
            Box::new(workload.upgrading_from(old).queries(|_| ()).check(total_includes_every_tip))
        })?;
        suspended += usize::from(report.milestones.of("a suspended replica refused work") > 0);
    }
    Ok(suspended)
}

#[test]
fn c20_replica_that_would_ignore_an_added_field_is_suspended_until_its_upgrade() {
    require!(runs_long_tests());
    let suspended = upgrade(Index::ZERO, true).unwrap_or_else(|failure| panic!("{failure}"));
    assert!(suspended >= 3, "only {suspended} runs have suspended a replica");
}

#[test]
fn c20_simulator_reports_an_unexpected_suspension() {
    let failure = upgrade(Index::ZERO, false).unwrap_err();
    assert!(failure.violation.what.contains("would lose the field \"tip\""), "{failure}");
}

#[test]
fn c20_simulator_finds_a_replica_that_drops_an_added_field() {
    let failure = upgrade(Index::MAX, true).unwrap_err();
    assert_eq!(failure.violation.invariant, Invariant::StateMachineSafety, "{failure}");
}

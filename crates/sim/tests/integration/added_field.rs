//! A rolling upgrade to a release that adds a field to a command, and forgets to raise the command's version (C20).
//!
//! The simulator compares all states except those of replicas that hold their log. An old replica must therefore hold
//! it from the first ignored field on, and reach the same state as the others once it is upgraded.

use std::{cell::RefCell, rc::Rc, sync::Arc, time::Duration};

use coracle_core::{Index, Rng};
use coracle_sim::{
    Failure, FaultMix, Invariant, Nodes, Options, Plan, run_with,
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
    type Answer = Option<u64>;

    fn apply(&mut self, sale: OldSale, _: &mut ApplyContext) {
        self.0 += sale.price;
    }

    /// Withholds the total, which may lack tips.
    fn query(&self, (): ()) -> Option<u64> {
        None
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
    type Answer = Option<u64>;
    const VERSION: u32 = 2;

    fn apply(&mut self, sale: Sale, _: &mut ApplyContext) {
        self.0 += sale.price + sale.tip.unwrap_or(0);
    }

    fn query(&self, (): ()) -> Option<u64> {
        Some(self.0)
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
            let machine = open();
            self.0.borrow_mut().push(Link::of(&machine).unwrap());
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

    fn held(&self) -> usize {
        self.0.borrow().iter().filter(|link| link.status().borrow().held.is_some()).count()
    }
}

fn total_includes_every_tip(history: &[Completed<Till>]) -> Result<(), String> {
    let amount = |done: &Completed<Till>| match done {
        Completed::Command(sale, ()) => sale.price + sale.tip.unwrap_or(0),
        _ => 0,
    };
    let expected: u64 = history.iter().map(amount).sum();
    match history.last() {
        Some(Completed::Query((), Some(total))) if *total != expected => Err(format!("{total}, expected {expected}")),
        _ => Ok(()),
    }
}

/// Runs upgrades from a release that accepts lost fields up to an index. Returns how many replicas held their log.
fn upgrade(accepted: Index) -> Result<usize, Box<Failure>> {
    // The rule lapses if the upgraded members are removed, so the membership stays the same.
    let options = Options {
        nodes: Nodes::Exactly(3),
        faults: FaultMix::Crashes,
        duration: Duration::from_secs(30),
        ..Options::default()
    };
    // A replica comparison would rightly raise the alarm.
    let compares = |seed| Plan::draw(seed, &options).to_string().contains("shape.has_comparisons = true");
    let mut held = 0;
    for seed in (1..).filter(|seed| !compares(*seed)).take(20) {
        let links = Links::default();
        run_with(seed, &options, &|_| {
            // A failed seed runs twice.
            links.0.borrow_mut().clear();
            let old = links.clone().recording(move || Typed::new(OldTill(0)).accept_undecodable_up_to(accepted));
            let new = links.clone().recording(|| Typed::new(Till(0)));
            let links = links.clone();
            let workload = TypedWorkload::<Till>::new(new, move |rng| links.sale(rng));
            Box::new(workload.upgrading_from(old).queries(|_| ()).check(total_includes_every_tip))
        })?;
        held += links.held();
    }
    Ok(held)
}

#[test]
fn c20_replica_that_ignores_an_added_field_recovers_it_after_its_upgrade() {
    require!(runs_long_tests());
    let held = upgrade(Index::ZERO).unwrap_or_else(|failure| panic!("{failure}"));
    assert!(held >= 5, "only {held} replicas have held their log");
}

#[test]
fn c20_simulator_finds_a_replica_that_drops_an_added_field() {
    let failure = upgrade(Index::MAX).unwrap_err();
    assert_eq!(failure.violation.invariant, Invariant::StateMachineSafety, "{failure}");
}

//! Tests a typed state machine under partitions, crashes and every other simulated fault.

use coracle_sim::{
    FaultMix, Options, run_with,
    typed::{Completed, TypedWorkload},
};
use coracle_typed::{ApplyContext, Typed, TypedMachine};

#[derive(Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Counter(u64);

impl TypedMachine for Counter {
    type Command = u64;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, amount: u64, _: &mut ApplyContext) -> u64 {
        self.0 += amount;
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }
}

/// Checks that the final count is the sum of all commands, however often they were retried.
pub(crate) fn each_is_counted_once(history: &[Completed<Counter>]) -> Result<(), String> {
    let sum: u64 = history.iter().map(|done| if let Completed::Command(amount, _) = done { *amount } else { 0 }).sum();
    match history.last() {
        Some(Completed::Query((), count)) if *count != sum => Err(format!("counted {count}, expected {sum}")),
        _ => Ok(()),
    }
}

/// Runs ten seeds. A failure prints the last events and the command to reproduce it.
pub(crate) fn main() {
    let options =
        Options { faults: FaultMix::Swarm, duration: std::time::Duration::from_secs(30), ..Options::default() };
    let workload = || {
        let counter = TypedWorkload::new(|| Typed::new(Counter::default()), |rng| rng.below(100));
        counter.queries(|_| ()).check(each_is_counted_once)
    };
    for seed in 1..=10 {
        if let Err(failure) = run_with(seed, &options, &|_| Box::new(workload())) {
            panic!("{failure}");
        }
    }
}

//! Functions that run one seed or one plan.

use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use coracle_core::{Rng, Time};

use crate::{
    Failure, Invariant, LevelWorkload, Options, Plan, Report, Violation, Workload, trace::Trace, world::World,
};

/// Mixed into the seed of the workload, so that it does not draw the same numbers as the rest of the run.
const WORKLOAD: u64 = 0x776f_726b_6c6f_6164;

/// Runs one seed with the key-value workload.
///
/// # Errors
/// Returns the violation that a checker found, with the events before it.
pub fn run_seed(seed: u64, options: &Options) -> Result<Report, Box<Failure>> {
    Plan::draw(seed, options).run()
}

/// Runs one seed with your own workload, which `make` creates from the given random number generator.
///
/// # Errors
/// Returns the violation that a checker found, with the events before it.
pub fn run_with(
    seed: u64,
    options: &Options,
    make: &dyn Fn(&mut Rng) -> Box<dyn Workload>,
) -> Result<Report, Box<Failure>> {
    run_plan(&Plan::draw(seed, options), make)
}

/// Runs one seed with the key-value workload, passing one line per event to `listener`.
///
/// # Errors
/// Returns the violation that a checker found.
pub fn replay(seed: u64, options: &Options, listener: Box<dyn FnMut(&str) + Send>) -> Result<Report, Box<Failure>> {
    Plan::draw(seed, options).replay(listener)
}

impl Plan {
    /// Runs the plan with the key-value workload.
    ///
    /// # Errors
    /// Returns the violation that a checker found, with the events before it.
    pub fn run(&self) -> Result<Report, Box<Failure>> {
        run_plan(self, &level(self))
    }

    /// Runs the plan with the key-value workload, passing one line per event to `listener`.
    ///
    /// # Errors
    /// Returns the violation that a checker found.
    pub fn replay(&self, listener: Box<dyn FnMut(&str) + Send>) -> Result<Report, Box<Failure>> {
        let trace = Trace::on(Some(listener));
        attempt_level(self, trace.clone())
            .map_err(|(violation, at)| Box::new(failure(self, Some((violation.clone(), at)), violation, &trace)))
    }
}

fn run_plan(plan: &Plan, make: &dyn Fn(&mut Rng) -> Box<dyn Workload>) -> Result<Report, Box<Failure>> {
    let violation = match attempt(plan, make, Trace::default()) {
        Ok(report) => return Ok(report),
        Err((violation, _)) => violation,
    };
    // Lines cost more time than the run itself, so they are made only after a failure, by a second run.
    let trace = Trace::on(None);
    let again = attempt(plan, make, trace.clone());
    Err(Box::new(failure(plan, again.err(), violation, &trace)))
}

fn level(plan: &Plan) -> impl Fn(&mut Rng) -> Box<dyn Workload> {
    // The model does not know the formats that refuse edits.
    let has_edits = plan.shape.has_edits && !plan.shape.is_upgraded;
    move |rng| Box::new(LevelWorkload::new(rng, &plan.options).with_edits(has_edits))
}

/// Runs a plan once, with clients of the level state machine.
pub(crate) fn attempt_level(plan: &Plan, trace: Trace) -> Result<Report, (Violation, Time)> {
    attempt(plan, &level(plan), trace)
}

/// Returns the number of clients in a plan.
pub(crate) fn clients(plan: &Plan) -> usize {
    level(plan)(&mut Rng::new(plan.seed ^ WORKLOAD)).clients()
}

fn attempt(
    plan: &Plan,
    make: &dyn Fn(&mut Rng) -> Box<dyn Workload>,
    trace: Trace,
) -> Result<Report, (Violation, Time)> {
    let run = || {
        let workload = make(&mut Rng::new(plan.seed ^ WORKLOAD));
        World::new(plan, workload, trace.clone()).run(plan)
    };
    // After a panic only the trace is used, which is complete after each line.
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let what = format!("panic: {}", message(&*panic));
        Err((Violation::new(Invariant::NoPanic, what), trace.last().1))
    })
}

fn failure(plan: &Plan, again: Option<(Violation, Time)>, first: Violation, trace: &Trace) -> Failure {
    let (lines, last) = trace.last();
    let (violation, at) = match again {
        Some((violation, at)) if violation == first => (violation, at),
        Some((other, at)) => (not_deterministic(&first, &format!("fails differently: {other}")), at),
        None => (not_deterministic(&first, "does not fail"), last),
    };
    let virtual_time = Duration::from_nanos(at.0);
    let command = Failure::command(plan.seed, &plan.options);
    Failure { seed: plan.seed, violation, virtual_time, lines, command }
}

fn not_deterministic(first: &Violation, second: &str) -> Violation {
    Violation::new(Invariant::Determinism, format!("a second run of this seed {second}; the first run: {first}"))
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}

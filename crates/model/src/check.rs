//! Check of a whole scope.

use std::{
    collections::BTreeMap,
    fmt,
    thread::available_parallelism,
    time::{Duration, Instant},
};

use stateright::{Checker, Expectation, HasDiscoveries, Model, Path};

use crate::{Settings, actions::Action, world::World};

/// Maximum interval between progress reports.
const PROGRESS_INTERVAL_MAX: Duration = Duration::from_millis(200);

/// Resource limits for a check.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Number of threads.
    pub threads: usize,
    /// Maximum duration.
    pub time: Duration,
    /// Maximum number of steps. Each path to a state counts.
    pub steps: Option<usize>,
}

impl Default for Limits {
    /// Uses all processors, for up to a day.
    fn default() -> Limits {
        let threads = available_parallelism().map_or(1, usize::from);
        Limits { threads, time: Duration::from_secs(24 * 60 * 60), steps: None }
    }
}

/// Result of a check.
#[derive(Clone, Debug)]
pub struct Report {
    /// Name of the scope.
    pub scope: &'static str,
    /// Number of distinct states.
    pub states: usize,
    /// Number of steps that led to them.
    pub steps: usize,
    /// Length of the longest path, in states.
    pub depth: usize,
    /// Duration of the check.
    pub time: Duration,
    /// The coverage that the check reached.
    pub extent: Extent,
    /// Invariants, and whether each of them holds.
    pub invariants: BTreeMap<&'static str, bool>,
    /// Goals, and whether each of them was reached.
    pub goals: BTreeMap<&'static str, bool>,
    /// The steps leading to the first violation, one per line.
    pub counterexample: Vec<String>,
}

/// The coverage that a check reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// The whole scope.
    Whole,
    /// All paths up to the scope's maximum depth, except for some states that were first reached by a longer path,
    /// since threads do not wait for each other.
    Depth,
    /// Only part of the scope, because a time or step limit was hit or a violation was found.
    Part,
}

impl Report {
    /// Returns whether all invariants hold and all goals were reached.
    pub fn is_good(&self) -> bool {
        self.is_sound() && self.goals.values().all(|is_reached| *is_reached)
    }

    /// Returns whether all invariants hold.
    pub fn is_sound(&self) -> bool {
        self.invariants.values().all(|holds| *holds)
    }

    /// Returns the names of violated invariants and unreached goals.
    pub fn failures(&self) -> impl Iterator<Item = &'static str> {
        self.invariants.iter().chain(&self.goals).filter(|(_, is_good)| !**is_good).map(|(name, _)| *name)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let extent = match self.extent {
            Extent::Whole => "whole",
            Extent::Depth => "depth",
            Extent::Part => "part",
        };
        let count = |all: &BTreeMap<_, bool>| format!("{}/{}", all.values().filter(|it| **it).count(), all.len());
        write!(
            f,
            "{:<12} {:>10} {:>11} {:>6} {:>6} {:>7.1} s {:>6} {:>6}",
            self.scope,
            self.states,
            self.steps,
            self.depth,
            extent,
            self.time.as_secs_f64(),
            count(&self.invariants),
            count(&self.goals),
        )
    }
}

/// Column headings for a [`Report`].
pub const HEAD: &str = "scope            states       steps  depth extent      time  holds   goals";

/// Explores all states in a scope, within the limits. Periodically calls `progress` with the number of states so far.
pub fn check(settings: Settings, limits: &Limits, mut progress: impl FnMut(usize)) -> Report {
    let started = Instant::now();
    let scope = settings.scope.clone();
    let mut builder = settings
        .clone()
        .checker()
        .threads(limits.threads)
        .finish_when(HasDiscoveries::AnyFailures)
        .timeout(limits.time);
    if let Some(depth) = scope.depth_max {
        builder = builder.target_max_depth(depth);
    }
    if let Some(steps) = limits.steps {
        builder = builder.target_state_count(steps);
    }
    let mut checker = builder.spawn_bfs();
    let handles = checker.handles();
    // The first intervals are short, so that a small scope does not wait for a report.
    let mut interval = Duration::from_millis(1);
    while !handles.iter().all(std::thread::JoinHandle::is_finished) {
        std::thread::sleep(interval.min(limits.time / 20));
        progress(checker.unique_state_count());
        interval = (interval * 2).min(PROGRESS_INTERVAL_MAX);
    }
    let is_panicked = handles.into_iter().any(|handle| handle.join().is_err());
    let discoveries = checker.discoveries();
    let mut report = Report {
        scope: scope.name,
        states: checker.unique_state_count(),
        steps: checker.state_count(),
        depth: checker.max_depth(),
        time: started.elapsed(),
        extent: Extent::Part,
        invariants: BTreeMap::new(),
        goals: BTreeMap::new(),
        counterexample: Vec::new(),
    };
    for property in settings.properties() {
        let found = discoveries.get(property.name);
        if property.expectation == Expectation::Always {
            report.invariants.insert(property.name, found.is_none());
            if let Some(path) = found
                && report.counterexample.is_empty()
            {
                report.counterexample = describe(&settings, path.clone());
            }
        } else {
            report.goals.insert(property.name, found.is_some());
        }
    }
    report.invariants.insert("the model itself does not panic", !is_panicked);
    let is_limited = limits.steps.is_some_and(|steps| report.steps >= steps) || report.time >= limits.time;
    if !is_limited && report.is_sound() {
        let is_deep = scope.depth_max.is_some_and(|depth| report.depth >= depth);
        report.extent = if is_deep { Extent::Depth } else { Extent::Whole };
    }
    report
}

fn describe(settings: &Settings, path: Path<World, Action>) -> Vec<String> {
    let mut lines = Vec::new();
    let mut fault = None;
    for (world, action) in path.into_vec() {
        lines.extend(action.map(|action| settings.describe(&world, action)));
        fault = world.ghost.fault;
    }
    lines.extend(fault.map(|fault| format!("result: {fault:?}")));
    lines
}

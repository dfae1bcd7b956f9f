//! Runs many seeds, and reports what they have reached and found.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    num::NonZero,
    process::ExitCode,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use clap::Parser;
use coracle_storage::internal::simulator::Probe;
use parking_lot::Mutex;

use crate::{
    bugs,
    child::{self, Run, Seed},
    options::Options,
    os, probes,
    workloads::history,
};

const SEEDS: u64 = 100;
const SEEDS_FOR_BUGS: u64 = 2000;
const TRACES: &str = "target/sim";

/// The results of several seeds.
#[derive(Default)]
struct Tally {
    seeds: u64,
    counts: BTreeMap<String, u64>,
    /// The passed seeds that have reached each probe.
    reached: BTreeMap<String, BTreeSet<Seed>>,
    /// The reason for each failed seed.
    failures: BTreeMap<Seed, String>,
}

impl Tally {
    fn add(&mut self, seed: Seed, run: Run) -> Result<()> {
        self.seeds += 1;
        for (name, count) in run.counts()? {
            *self.counts.entry(name).or_default() += count;
        }
        if let Some(failure) = run.failure {
            self.failures.insert(seed, failure);
            return Ok(());
        }
        for probe in run.probes() {
            self.reached.entry(probe).or_default().insert(seed);
        }
        Ok(())
    }

    fn seeds_at(&self, probe: Probe) -> impl Iterator<Item = Seed> {
        self.reached.get(probes::name(probe)).into_iter().flatten().copied()
    }

    fn unreached(&self) -> Vec<&'static str> {
        reachable().filter(|probe| self.seeds_at(*probe).next().is_none()).map(probes::name).collect()
    }
}

fn reachable() -> impl Iterator<Item = Probe> {
    probes::all().filter(|probe| !matches!(probe, Probe::Bug(_)))
}

pub(crate) fn main() -> Result<ExitCode> {
    if let Some(result) = child::main() {
        return result;
    }
    let options = Options::parse();
    if let Err(error) = os::disable_address_randomization() {
        eprintln!("warning: cannot disable address randomization, so a seed may not replay exactly: {error}");
    }
    if let Some(number) = options.seed {
        let Run { trace, failure } = options.seed(number).run(options.bug, 0)?;
        print!("{trace}");
        return failure.map_or(Ok(ExitCode::SUCCESS), |failure| bail!("seed {number} failed: {failure}"));
    }
    let has_passed = if options.bugs {
        find_bugs(&options)?
    } else {
        let tally = run_seeds(&options)?;
        report(&options, &tally)? && (!options.rechecks || switch_off_rechecks(&options, &tally)?)
    };
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs `work` on each item, with the number of the job that has taken it.
fn in_parallel<T>(
    options: &Options,
    items: impl Iterator<Item = T> + Send,
    work: impl Fn(T, usize) -> Result<()> + Sync,
) -> Result<()> {
    let jobs = options.jobs.or(thread::available_parallelism().ok()).map_or(1, NonZero::get);
    let items = Mutex::new(items.fuse());
    let run_job = &|job| std::iter::from_fn(|| items.lock().next()).try_for_each(|item| work(item, job));
    thread::scope(|scope| {
        let jobs: Vec<_> = (0..jobs).map(|job| scope.spawn(move || run_job(job))).collect();
        jobs.into_iter().try_for_each(|job| job.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

fn trace_path(options: &Options, seed: Seed) -> String {
    let bug = options.bug.map(|bug| format!("-{}", probes::name(bug).replace("::", "-")));
    format!("{TRACES}/server-{}-{}{}.trace", seed.profile, seed.number, bug.unwrap_or_default())
}

fn run_seeds(options: &Options) -> Result<Tally> {
    let seeds_max = options.seeds.unwrap_or(if options.minutes.is_some() { u64::MAX } else { SEEDS });
    let end = options.minutes.map(|minutes| Instant::now() + Duration::from_secs(minutes.saturating_mul(60)));
    let tally = Mutex::new(Tally::default());
    let goes_on = |started: u64| {
        let tally = tally.lock();
        let is_planned = started < seeds_max && end.is_none_or(|end| Instant::now() < end);
        let seeks_probes =
            options.reach_probes_within.is_some_and(|max| started < max) && !tally.unreached().is_empty();
        (is_planned || seeks_probes) && (options.keep_going || tally.failures.is_empty())
    };
    let seeds = (0..).zip(options.wanted_seeds()).take_while(|(started, _)| goes_on(*started));
    in_parallel(options, seeds, |(_, seed), job| {
        let run = seed.run(options.bug, job)?;
        if run.failure.is_some() {
            fs::create_dir_all(TRACES).and_then(|()| fs::write(trace_path(options, seed), &run.trace))?;
        }
        tally.lock().add(seed, run)
    })?;
    Ok(tally.into_inner())
}

fn report(options: &Options, tally: &Tally) -> Result<bool> {
    let Tally { seeds, counts, failures, .. } = tally;
    ensure!(*seeds > 0, "no seed has run; `ballast` needs --profile tiny-disks, and `space` needs full-disks");
    counts.iter().for_each(|(name, count)| println!("{count:>10}  {name}"));
    println!("     seeds  probe");
    for probe in reachable() {
        println!("{:>10}  {} ({})", tally.seeds_at(probe).count(), probes::name(probe), probes::kind(probe));
    }
    let cpu_time = os::children_cpu_time();
    let per_minute = |count: u64| count as f64 * 60.0 / cpu_time.as_secs_f64();
    let requests = counts.get("requests").copied().unwrap_or(0);
    println!(
        "{seeds} seeds, {} failed, in {cpu_time:.0?} of CPU time: {:.1} seeds and {:.0} requests per CPU minute",
        failures.len(),
        per_minute(*seeds),
        per_minute(requests),
    );
    let program = env::current_exe()?;
    let bug = options.bug.map(|bug| format!(" --bug {}", probes::name(bug))).unwrap_or_default();
    for (seed, failure) in failures {
        println!("seed {} failed: {failure}", seed.number);
        println!("  trace:  {}", trace_path(options, *seed));
        println!("  replay: {} {}{bug}", program.display(), arguments(*seed));
    }
    if let Err(error) = history::check_verdicts(counts) {
        println!("{error}");
        return Ok(false);
    }
    if let Some(recheck @ Probe::Recheck(_)) = options.bug
        && failures.is_empty()
        && tally.seeds_at(recheck).next().is_none()
    {
        println!("no seed has reached {}, so switching it off has changed nothing", probes::name(recheck));
    }
    let unreached = tally.unreached();
    if options.reach_probes_within.is_some() && failures.is_empty() && !unreached.is_empty() {
        println!("no seed has reached these probes: {}", unreached.join(", "));
        return Ok(false);
    }
    Ok(failures.is_empty())
}

/// Returns the options that replay a seed.
fn arguments(seed: Seed) -> String {
    format!("--profile {} --seed {}", seed.profile, seed.number)
}

/// Prints the first of `seeds` that fails with a bug or without a recheck, and returns it.
fn first_failure(bug: Probe, seeds: impl Iterator<Item = Seed>, job: usize) -> Result<Option<Seed>> {
    let mut attempts = 0;
    for seed in seeds {
        attempts += 1;
        if let Some(failure) = seed.run(Some(bug), job)?.failure {
            println!("{}: {}, attempt {attempts}: {failure:.160}", probes::name(bug), arguments(seed));
            return Ok(Some(seed));
        }
    }
    match attempts {
        0 => println!(
            "{}: NOT FOUND, because no seed reaches it or has what it needs; try more --seeds",
            probes::name(bug)
        ),
        _ => println!("{}: NOT FOUND by the {attempts} seeds that may show it; try more --seeds", probes::name(bug)),
    }
    Ok(None)
}

fn find_bugs(options: &Options) -> Result<bool> {
    let is_chosen = |probe: &Probe| options.bug.map_or(bugs::is_deliberate(*probe), |chosen| chosen == *probe);
    let checked = Mutex::new(BTreeSet::new());
    let are_all_found = AtomicBool::new(true);
    in_parallel(options, probes::all().filter(is_chosen), |bug, job| {
        let Some(seed) = first_failure(bug, candidates(options, bug).into_iter(), job)? else {
            are_all_found.store(false, Ordering::Relaxed);
            return Ok(());
        };
        let is_new = checked.lock().insert(seed);
        if is_new && let Some(failure) = seed.run(None, job)?.failure {
            bail!("seed {} also fails without {}: {failure}", seed.number, probes::name(bug));
        }
        Ok(())
    })?;
    Ok(are_all_found.into_inner())
}

/// Returns the seeds that may show a bug, beginning with the quickest.
fn candidates(options: &Options, bug: Probe) -> Vec<Seed> {
    let profile = bugs::needed_profile(bug).unwrap_or(options.profile);
    let numbers = (options.from..=u64::MAX).take(options.seeds.unwrap_or(SEEDS_FOR_BUGS) as usize);
    let seeds = numbers.map(|number| Seed { number, profile });
    let mut seeds: Vec<_> = seeds.filter(|seed| bugs::may_show(&seed.shape(), bug)).collect();
    seeds.sort_by_cached_key(|seed| {
        let shape = seed.shape();
        shape.workloads.len() * usize::from(shape.nodes)
    });
    seeds
}

/// Returns whether the seeds that have just passed notice the absence of each recheck.
fn switch_off_rechecks(options: &Options, tally: &Tally) -> Result<bool> {
    let are_all_found = AtomicBool::new(true);
    let rechecks = probes::all().filter(|probe| matches!(probe, Probe::Recheck(_)));
    in_parallel(options, rechecks, |recheck, job| {
        let is_found = first_failure(recheck, tally.seeds_at(recheck), job)?.is_some();
        are_all_found.fetch_and(is_found, Ordering::Relaxed);
        Ok(())
    })?;
    Ok(are_all_found.into_inner())
}

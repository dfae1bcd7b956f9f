//! The command line. Each seed runs in a child process, so that it starts from the same state and leaves nothing
//! behind.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs, iter,
    num::NonZero,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use clap::{Parser, ValueEnum};
use coracle::storage::simulation::Bug;
use fastrand::Rng;
use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::{
    os, run,
    shape::{Profile, Shape},
    trace::{COUNT, VIOLATION},
    workloads::Name,
};

/// Holds a child's settings. They have a fixed width, because their size would otherwise shift every address.
const CHILD: &str = "CORACLE_SIMULATED_SEED";
/// CPU time after which a seed counts as stuck in a loop.
const CPU_SECONDS_MAX: u64 = 600;
/// Real time after which a seed counts as stuck in a call that is not simulated. At a low priority, it may wait long
/// for a core.
const SECONDS_MAX: u32 = 3000;
const SEEDS: u64 = 100;
const SEEDS_FOR_BUGS: u64 = 2000;
/// Number of consecutive skipped seeds after which no more are expected.
const SKIPS_MAX: usize = 10_000;
const TRACES: &str = "target/sim";

/// Simulate complete servers and their clients in virtual time with random faults, and check every response
#[derive(Parser)]
#[command(name = "cargo xtask sim --server")]
struct Options {
    /// Number of seeds to run [default: 100, 2000 with --bugs, no limit with --minutes]
    #[arg(long)]
    seeds: Option<u64>,
    /// Start no more seeds after this many minutes
    #[arg(long)]
    minutes: Option<u64>,
    /// First seed
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Run only this seed and print its trace
    #[arg(long, conflicts_with_all = ["seeds", "minutes", "from", "bugs"])]
    seed: Option<u64>,
    /// Conditions to add to the usual faults
    #[arg(long, value_enum, default_value_t)]
    profile: Profile,
    /// Skip the seeds that do not run this workload
    #[arg(long, value_enum, conflicts_with_all = ["seed", "bugs"])]
    workload: Option<Name>,
    /// Skip the seeds that run only the same workloads as earlier ones
    #[arg(long, conflicts_with_all = ["seed", "bugs", "workload"])]
    each_workload: bool,
    /// Number of seeds to run in parallel [default: one per core]
    #[arg(long)]
    jobs: Option<NonZero<usize>>,
    /// Continue after a failed seed
    #[arg(long)]
    keep_going: bool,
    /// Inject a bug that the checkers must find
    #[arg(long, value_parser = parse_bug)]
    bug: Option<Bug>,
    /// Check that each injectable bug, or only --bug, fails a seed that passes without it
    #[arg(long, conflicts_with_all = ["keep_going", "minutes"])]
    bugs: bool,
}

impl Options {
    fn shape(&self, seed: u64) -> Shape {
        Shape::new(&mut Rng::with_seed(seed), self.profile)
    }

    fn trace_path(&self, seed: u64) -> String {
        format!("{TRACES}/server-{seed}{}.trace", self.bug.map(|bug| format!("-{bug:?}")).unwrap_or_default())
    }

    fn wanted_seeds(&self) -> impl Iterator<Item = u64> {
        let (mut seeds, mut covered) = (self.from..=u64::MAX, BTreeSet::new());
        iter::from_fn(move || {
            seeds.by_ref().take(SKIPS_MAX).find(|seed| {
                let (workloads, before) = (self.shape(*seed).workloads, covered.len());
                covered.extend(workloads.iter().copied());
                self.workload.is_none_or(|name| workloads.contains(&name))
                    && (!self.each_workload || covered.len() > before)
            })
        })
    }
}

fn parse_bug(name: &str) -> Result<Bug, String> {
    let unknown = || format!("expected one of {}", Bug::ALL.map(|bug| format!("{bug:?}")).join(", "));
    Bug::ALL.into_iter().find(|bug| format!("{bug:?}") == name).ok_or_else(unknown)
}

/// The results of several seeds.
#[derive(Default)]
struct Tally {
    seeds: u64,
    counts: BTreeMap<String, u64>,
    /// The reason for each failed seed.
    failures: BTreeMap<u64, String>,
}

pub(crate) fn main() -> Result<ExitCode> {
    if let Ok(settings) = env::var(CHILD) {
        return child(&settings).context("invalid settings for a seed")?;
    }
    let options = Options::parse();
    if let Err(error) = os::disable_address_randomization() {
        eprintln!("warning: cannot disable address randomization, so a seed may not replay exactly: {error}");
    }
    if let Some(seed) = options.seed {
        let (trace, failure) = run_seed(options.profile, options.bug, seed, 0)?;
        print!("{trace}");
        return failure.map_or(Ok(ExitCode::SUCCESS), |failure| bail!("seed {seed} failed: {failure}"));
    }
    let has_passed = if options.bugs { find_bugs(&options)? } else { report(&options)? };
    Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn child(settings: &str) -> Option<Result<ExitCode>> {
    let mut fields = settings.splitn(5, ' ');
    let mut number = || fields.next()?.parse::<u64>().ok();
    let (seed, profile, bug, job) = (number()?, number()? as usize, number()? as usize, number()? as usize);
    let (profile, folder) = (*Profile::value_variants().get(profile)?, PathBuf::from(fields.next()?));
    os::pin_to_core(job);
    // Killed nodes never close their files.
    let files = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: files, maximum: files }).ok()?;
    setrlimit(Resource::Cpu, Rlimit { current: Some(CPU_SECONDS_MAX), ..getrlimit(Resource::Cpu) }).ok()?;
    os::set_alarm(SECONDS_MAX);
    Some(run::run(seed, profile, Bug::ALL.get(bug).copied(), folder))
}

/// Returns a seed's trace, and the reason if it has failed.
fn run_seed(profile: Profile, bug: Option<Bug>, seed: u64, job: usize) -> Result<(String, Option<String>)> {
    let has_room = coracle::storage::files::disk_space(Path::new("/dev/shm")).is_ok_and(|it| it.free_bytes > 2 << 30);
    let parent = if has_room { "/dev/shm".into() } else { env::temp_dir() };
    let folder = tempfile::Builder::new().prefix("coracle-sim-").tempdir_in(parent)?;
    let bug = Bug::ALL.iter().position(|it| Some(*it) == bug).unwrap_or(Bug::ALL.len());
    // Jobs are pinned to cores by their number, and separate runs should not all choose the first one.
    let job = job + std::process::id() as usize;
    let settings = format!("{seed:020} {} {bug:03} {job:010} {}", profile as u8, folder.path().display());
    let mut command = Command::new("/proc/self/exe");
    command.env_clear().env(CHILD, settings).env("MALLOC_ARENA_MAX", "1").stdin(Stdio::null());
    let output = command.envs(env::var_os("LLVM_PROFILE_FILE").map(|file| ("LLVM_PROFILE_FILE", file))).output()?;
    let trace = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let trace = trace.replace(&*folder.path().to_string_lossy(), "");
    let violation = trace.lines().find_map(|line| line.split_once(VIOLATION)).map(|(_, what)| what.to_owned());
    let failure = (!output.status.success()).then(|| violation.unwrap_or_else(|| output.status.to_string()));
    Ok((trace, failure))
}

/// Runs `work` once for each job, with the job's number.
fn in_parallel(options: &Options, work: impl Fn(usize) -> Result<()> + Sync) -> Result<()> {
    let jobs = options.jobs.or(thread::available_parallelism().ok()).map_or(1, NonZero::get);
    let work = &work;
    thread::scope(|scope| {
        let jobs: Vec<_> = (0..jobs).map(|job| scope.spawn(move || work(job))).collect();
        jobs.into_iter().try_for_each(|job| job.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

fn run_seeds(options: &Options) -> Result<Tally> {
    let seeds = options.seeds.unwrap_or(if options.minutes.is_some() { u64::MAX } else { SEEDS });
    let end = options.minutes.map(|minutes| Instant::now() + Duration::from_secs(minutes.saturating_mul(60)));
    let (seeds, tally) = (Mutex::new(options.wanted_seeds().take(seeds as usize)), Mutex::new(Tally::default()));
    let work = |job: usize| -> Result<()> {
        while end.is_none_or(|end| Instant::now() < end) && (options.keep_going || tally.lock().failures.is_empty()) {
            let Some(seed) = seeds.lock().next() else { break };
            let (trace, failure) = run_seed(options.profile, options.bug, seed, job)?;
            let mut tally = tally.lock();
            tally.seeds += 1;
            for (count, name) in trace.lines().filter_map(|line| line.strip_prefix(COUNT)?.split_once(' ')) {
                *tally.counts.entry(name.to_owned()).or_default() += count.parse::<u64>()?;
            }
            if let Some(failure) = failure {
                fs::create_dir_all(TRACES).and_then(|()| fs::write(options.trace_path(seed), trace))?;
                tally.failures.insert(seed, failure);
            }
        }
        Ok(())
    };
    in_parallel(options, work)?;
    Ok(tally.into_inner())
}

fn report(options: &Options) -> Result<bool> {
    let began = Instant::now();
    let Tally { seeds, counts, failures } = run_seeds(options)?;
    ensure!(seeds > 0, "no seed matches these options; some workloads need another --profile");
    counts.iter().for_each(|(name, count)| println!("{count:>10}  {name}"));
    let count = |name: &str| counts.get(name).copied().unwrap_or(0);
    let per_minute = |count: u64| (count as f64 * 60.0 / began.elapsed().as_secs_f64()).round();
    let (rate, requests) = (per_minute(seeds), per_minute(count("requests")));
    println!("{seeds} seeds, {} failed: {rate} seeds and {requests} requests per minute", failures.len());
    let (program, profile) = (env::current_exe()?, options.profile.to_possible_value().context("unnamed profile")?);
    let bug = options.bug.map(|bug| format!(" --bug {bug:?}")).unwrap_or_default();
    for (seed, failure) in &failures {
        println!("seed {seed} failed: {failure}");
        println!("  trace:  {}", options.trace_path(*seed));
        println!("  replay: {} --profile {} --seed {seed}{bug}", program.display(), profile.get_name());
    }

    Ok(failures.is_empty())
}

fn find_bugs(options: &Options) -> Result<bool> {
    let bugs = Mutex::new(Bug::ALL.into_iter().filter(|bug| options.bug.is_none_or(|chosen| chosen == *bug)));
    let (passed, are_all_found) = (Mutex::new(BTreeSet::new()), AtomicBool::new(true));
    let next = || bugs.lock().next();
    in_parallel(options, |job| {
        while let Some(bug) = next() {
            let profile = Profile::needed_by(bug).unwrap_or(options.profile);
            let Some((seed, failure)) = find_bug(options, profile, bug, job)? else {
                println!("{bug:?}: NOT FOUND by any seed that may show it; try more --seeds");
                are_all_found.store(false, Ordering::Relaxed);
                continue;
            };
            let is_new = passed.lock().insert((profile as u8, seed));
            if is_new && let (_, Some(failure)) = run_seed(profile, None, seed, job)? {
                bail!("seed {seed} also fails without {bug:?}: {failure}");
            }
            println!("{bug:?}: seed {seed}, {failure:.160}");
        }
        Ok(())
    })?;
    Ok(are_all_found.into_inner())
}

/// Returns a seed that fails with a bug, and the reason. The quickest seeds are tried first.
fn find_bug(options: &Options, profile: Profile, bug: Bug, job: usize) -> Result<Option<(u64, String)>> {
    let seeds = (options.from..=u64::MAX).take(options.seeds.unwrap_or(SEEDS_FOR_BUGS) as usize);
    let shapes = seeds.map(|seed| (seed, Shape::new(&mut Rng::with_seed(seed), profile)));
    let mut candidates: Vec<_> = shapes.filter(|(_, shape)| shape.may_show(bug)).collect();
    candidates.sort_by_key(|(_, shape)| shape.workloads.len() * usize::from(shape.nodes));
    for (tried, (seed, _)) in (1..).zip(candidates) {
        if let (_, Some(failure)) = run_seed(profile, Some(bug), seed, job)? {
            return Ok(Some((seed, format!("attempt {tried}: {failure}"))));
        }
    }
    Ok(None)
}

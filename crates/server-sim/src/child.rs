//! Runs a seed in a child process, so that it starts from the same state and leaves nothing behind.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};

use anyhow::{Context, Result};
use clap::ValueEnum;
use coracle_storage::{files::disk_space, internal::simulator::Probe};
use fastrand::Rng;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::{
    os,
    probes::{self, REACHED},
    run,
    shape::{Profile, Shape},
    trace::{COUNT, VIOLATION},
};

/// Holds a child's settings. They have a fixed width, because their size would otherwise shift every address.
const SETTINGS: &str = "CORACLE_SIMULATED_SEED";
/// CPU time after which a seed counts as stuck in a loop.
const CPU_SECONDS_MAX: u64 = 600;
/// Real time after which a seed counts as stuck in a call that is not simulated. At a low priority, it may wait long
/// for a core.
const SECONDS_MAX: u32 = 3000;

/// A seed and its profile, which together determine a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Seed {
    pub(crate) number: u64,
    pub(crate) profile: Profile,
}

/// The result of one seed.
pub(crate) struct Run {
    pub(crate) trace: String,
    /// The reason why the seed has failed.
    pub(crate) failure: Option<String>,
}

impl Run {
    pub(crate) fn counts(&self) -> Result<BTreeMap<String, u64>> {
        let counts = self.trace.lines().filter_map(|line| line.strip_prefix(COUNT)?.split_once(' '));
        counts.map(|(count, name)| Ok((name.to_owned(), count.parse()?))).collect()
    }

    /// Returns the names of the probes that the seed has reached.
    pub(crate) fn probes(&self) -> BTreeSet<String> {
        self.trace.lines().filter_map(|line| line.split_once(REACHED)).map(|(_, name)| name.to_owned()).collect()
    }
}

impl Seed {
    pub(crate) fn shape(self) -> Shape {
        Shape::new(&mut Rng::with_seed(self.number), self.profile)
    }

    /// Runs the seed on the core that belongs to `job`, with a deliberate bug or without a recheck.
    pub(crate) fn run(self, bug: Option<Probe>, job: usize) -> Result<Run> {
        let has_room = disk_space(Path::new("/dev/shm")).is_ok_and(|space| space.free_bytes > 2 << 30);
        let parent = if has_room { "/dev/shm".into() } else { env::temp_dir() };
        let folder = tempfile::Builder::new().prefix("coracle-sim-").tempdir_in(parent)?;
        let bug = probes::all().take_while(|probe| Some(*probe) != bug).count();
        // Separate runs should not all choose the first core.
        let core = job + std::process::id() as usize;
        let Seed { number, profile } = self;
        let settings = format!("{number:020} {} {bug:04} {core:010} {}", profile as u8, folder.path().display());
        let mut command = Command::new("/proc/self/exe");
        command.env_clear().env(SETTINGS, settings).env("MALLOC_ARENA_MAX", "1").stdin(Stdio::null());
        let output = command.envs(env::var_os("LLVM_PROFILE_FILE").map(|file| ("LLVM_PROFILE_FILE", file))).output()?;
        let trace = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let trace = trace.replace(&*folder.path().to_string_lossy(), "");
        let violation = trace.lines().find_map(|line| line.split_once(VIOLATION)).map(|(_, what)| what.to_owned());
        let failure = (!output.status.success()).then(|| violation.unwrap_or_else(|| output.status.to_string()));
        Ok(Run { trace, failure })
    }
}

/// Runs the seed if this process is a child.
pub(crate) fn main() -> Option<Result<ExitCode>> {
    let settings = env::var(SETTINGS).ok()?;
    Some(simulate(&settings).context("invalid settings for a seed").flatten())
}

fn simulate(settings: &str) -> Option<Result<ExitCode>> {
    let mut fields = settings.splitn(5, ' ');
    let seed = fields.next()?.parse().ok()?;
    let mut number = || fields.next()?.parse::<usize>().ok();
    let profile = *Profile::value_variants().get(number()?)?;
    let bug = probes::all().nth(number()?);
    os::pin_to_core(number()?);
    let folder = PathBuf::from(fields.next()?);
    // Killed nodes never close their files.
    let files = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: files, maximum: files }).ok()?;
    setrlimit(Resource::Cpu, Rlimit { current: Some(CPU_SECONDS_MAX), ..getrlimit(Resource::Cpu) }).ok()?;
    os::set_alarm(SECONDS_MAX);
    Some(run::run(seed, profile, bug, folder))
}

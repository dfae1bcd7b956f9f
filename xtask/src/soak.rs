//! `cargo xtask soak`: runs the long checks for changes to the protocol or a store.

use std::{
    collections::BTreeSet,
    env::consts::EXE_SUFFIX,
    ffi::OsStr,
    fmt, mem,
    num::NonZero,
    path::PathBuf,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{Args, ValueEnum};
use coracle_test_scope::FULL_VARIABLE;

use crate::{
    alone, debian,
    emulate::{self, System},
    examples,
    platforms::Platform,
    process::{build_binary, builder, cargo, root, shown, stdout_of, step},
    redis,
    released::Release,
    sim,
    test::{self, Counts, Suite, failed, skips},
    tools,
};

/// Options of `cargo xtask soak`.
#[derive(Args)]
pub(crate) struct Options {
    /// Total duration of the timed stages in minutes, not counting builds
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(10..=10_080))]
    minutes: u64,
    /// Run only the stages in this comma-separated list [default: all]
    #[arg(long, value_name = "STAGES", value_delimiter = ',')]
    only: Vec<Stage>,
}

/// The stages, in the order in which they run. The timed ones come first, and share one clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Stage {
    /// Random kills, for a sixth of the time
    Kills,
    /// Leader handovers under Redis clients, at full scale
    Handovers,
    /// Other process faults, for a quarter of the time
    Faults,
    /// Randomized tests with extra rounds, for a tenth of the time
    Rounds,
    /// The model checker, for a tenth of the time
    Model,
    /// The server simulator, for a tenth of the time and until it has reached every probe
    ServerSim,
    /// The Raft simulator, for the remaining time, and for at least 5,000 seeds per hour of --minutes
    Sim,
    /// The core's deliberate bugs (not timed)
    CoreBugs,
    /// The server's deliberate bugs (not timed)
    ServerBugs,
    /// Each crate on its own (not timed)
    Alone,
    /// The workspace, checked for macOS (not timed)
    Macos,
    /// The library crates, checked for Windows (not timed)
    Windows,
    /// The workspace, checked for Linux on Arm (not timed)
    LinuxArm,
    /// The workspace, built with the oldest supported Rust version (not timed)
    MinimumRust,
    /// Library tests for Windows, under Wine (not timed)
    Wine,
    /// Library tests for Linux on Arm, under QEMU (not timed)
    Qemu,
    /// The API documentation (not timed)
    Docs,
    /// Every test, including the long ones (not timed)
    Tests,
    /// The last release's documented programs (not timed)
    Examples,
    /// Every test with a released binary (not timed)
    Upgrades,
    /// The greedy user at full scale (not timed)
    Greedy,
    /// Instructions and allocations per request, against the recorded counts (not timed)
    Counts,
}

impl fmt::Display for Stage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

const HAS_SERVER_SIMULATOR: bool = cfg!(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64"));
/// Tests whose clusters lose random nodes for a given time.
const KILLS: &str = "resilience";
/// Number of these tests.
const KILLED_CLUSTERS: u32 = 4;
/// Tests in which one user sends the most expensive requests.
const GREEDY: &str = "greedy";
/// Tests of Redis collections through leader changes.
const HANDOVERS: &str = "redis_handovers";
/// Other tests of real processes with faults at random moments. Each repetition has different faults.
const REPEATED_TESTS: [&str; 11] = [
    "crashes",
    "power_cut",
    "power_cut_load",
    "file_damage",
    "sync_faults",
    "full_disk",
    "interruption",
    "watch",
    "rolling_upgrade",
    "redis_histories",
    "redis_upgrade",
];
/// Part of the name of every test that uses a released binary.
const UPGRADE_TESTS: &str = "_0_1_";
/// Tests whose rounds `CORACLE_TEST_FACTOR` multiplies. With 31, those of storage-file try every case.
const ROUNDS: [Rounds; 7] = [
    Rounds {
        binary: ("storage-file coracle_storage_file", "coracle-storage-file --lib"),
        filter: "tests::",
        factor: 31,
    },
    Rounds {
        binary: ("storage-sled integration", "coracle-storage-sled --test integration"),
        filter: "damage::",
        factor: 25,
    },
    Rounds { binary: ("fuzz corpus", "coracle-fuzz --test corpus"), filter: "every_target", factor: 30 },
    Rounds { binary: ("model integration", "coracle-model --test integration"), filter: "canonical::", factor: 4 },
    Rounds { binary: PROCESSES, filter: "redis_queues::", factor: 50 },
    Rounds { binary: PROCESSES, filter: "redis_histories::", factor: 10 },
    Rounds { binary: ("redis integration", "coracle-redis --test integration"), filter: "differential::", factor: 30 },
];
/// Tests of real processes.
const PROCESSES: Binary = ("tests integration", "coracle-tests --test integration");
/// Minimum time for a scope of the model in seconds. In less time, a busy machine does not reach all goals of a scope.
const SCOPE_SECONDS_MIN: u64 = 40;
/// Number of seeds in the first call of the simulator, which also measures its speed.
const FIRST_SEEDS: u64 = 50;
/// Maximum number of seeds in a call, so that there is a sign of progress every minute.
const SEEDS_MAX: u64 = 200;
/// Minimum number of Raft simulator seeds per hour of `--minutes`, however slow the machine is. They almost certainly
/// find a bug that fails one seed in 700.
const SEEDS_PER_HOUR_MIN: u64 = 5000;
/// Number of server simulator seeds that must together reach every probe.
const PROBE_SEEDS_MAX: &str = "3000";

/// Name of a test binary in the list of suites, and the package and target with which cargo runs it.
type Binary = (&'static str, &'static str);

/// Tests with a number of rounds.
#[derive(Clone, Copy)]
struct Rounds {
    binary: Binary,
    /// Part of the tests' names.
    filter: &'static str,
    /// Factor for the usual number of rounds.
    factor: u64,
}

/// Programs, and the time that they share.
struct Soak {
    /// Start of the first stage, moved forward by the time that builds have taken since.
    start: Instant,
    whole: Duration,
    /// Folder of the programs.
    programs: PathBuf,
    /// The binary `coracle`.
    binary: PathBuf,
    /// Environment variables and paths of the released binaries, once a stage has needed them.
    released: Vec<(String, PathBuf)>,
    /// All test binaries.
    suites: Vec<Suite>,
    /// The tests that the current stage has skipped, with the reasons.
    skipped: BTreeSet<String>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    // The stages that need these programs fail later.
    for error in [tools::run(), redis::server().map(drop)].into_iter().filter_map(Result::err) {
        println!("== {error:#}");
    }
    println!("== building all programs");
    let built = test::build(test::FULL_PROFILE)?;
    let programs = built.binary.parent().context("the binary has no parent directory")?.to_owned();
    let mut soak = Soak {
        start: Instant::now(),
        whole: Duration::from_secs(60 * options.minutes),
        programs,
        binary: built.binary,
        released: Vec::new(),
        suites: built.suites,
        skipped: BTreeSet::new(),
    };
    run_stages(options, |stage| {
        let outcome = soak.run(stage);
        let skipped = String::from_iter(mem::take(&mut soak.skipped).iter().map(|skip| format!("\nSKIPPED  {skip}")));
        outcome.map(|passed| passed + &skipped).map_err(|error| anyhow!("{error:#}{skipped}"))
    })
}

/// Runs the selected stages and prints a summary. A failure does not stop the run, which is usually unattended.
fn run_stages(options: &Options, mut run: impl FnMut(Stage) -> Result<String>) -> Result<()> {
    let mut summary = Vec::new();
    let mut failures = Vec::new();
    let is_selected = |stage: &Stage| options.only.is_empty() || options.only.contains(stage);
    for stage in Stage::value_variants().iter().copied().filter(is_selected) {
        let start = Instant::now();
        let outcome = run(stage).unwrap_or_else(|error| {
            failures.push(stage.to_string());
            format!("FAILED: {error:#}")
        });
        let line = format!("{:5} s  {stage:12}  {outcome}", start.elapsed().as_secs());
        println!("== {line}");
        summary.push(line);
    }
    println!("\n{}", summary.join("\n"));
    let rerun = format!("cargo xtask soak --minutes {} --only {}", options.minutes, failures.join(","));
    ensure!(failures.is_empty(), "{} of {} stages failed; to rerun them: {rerun}", failures.len(), summary.len());
    Ok(())
}

impl Soak {
    /// Runs a stage, and describes what has passed.
    fn run(&mut self, stage: Stage) -> Result<String> {
        let passed = |()| "passed".to_owned();
        match stage {
            Stage::ServerSim | Stage::ServerBugs if !HAS_SERVER_SIMULATOR => {
                Ok("SKIPPED: needs 64-bit Linux with the GNU C library".to_owned())
            }
            Stage::Examples | Stage::Upgrades if !has_history() => Ok("SKIPPED: needs the full git history".to_owned()),
            Stage::Kills => self.kill_nodes(),
            Stage::Handovers => self.hand_over(),
            Stage::Faults => self.repeat_tests(),
            Stage::Rounds => self.multiply_rounds(),
            Stage::Model => self.check_model(),
            Stage::ServerSim => self.simulate_servers(),
            Stage::Sim => self.simulate(),
            Stage::CoreBugs => {
                // A separate build: all other tests run without the `bugs` feature, as the product does.
                let packages = ["test", test::FULL_PROFILE, "--package", "coracle-sim", "--package", alone::SHARED];
                let tests = ["--no-default-features", "--features", "bugs", "--test", "bugs", "--test", "schedules"];
                step("deliberate bugs in the core", cargo().args(packages).args(tests).env(FULL_VARIABLE, "1"))
                    .map(passed)
            }
            Stage::ServerBugs => {
                step("deliberate bugs in the server", cargo().args(sim::RUN_SERVER_SIMULATOR).arg("--bugs")).map(passed)
            }
            Stage::Alone => alone::run(&alone::Options::default()).map(passed),
            Stage::Macos => Platform::Macos.check().map(passed),
            Stage::Windows => Platform::Windows.check().map(passed),
            Stage::LinuxArm => Platform::LinuxArm.check().map(passed),
            Stage::MinimumRust => Platform::MinimumRust.check().map(passed),
            Stage::Wine => emulate::run(&emulate::Options::new(System::Windows, &self.binary)),
            Stage::Qemu => emulate::run(&emulate::Options::new(System::Arm, &self.binary)),
            Stage::Docs => {
                let arguments = ["doc", "--locked", "--quiet", "--workspace", "--no-deps"];
                step("documentation", cargo().args(arguments).env("RUSTDOCFLAGS", "-D warnings")).map(passed)
            }
            Stage::Tests => step("all tests", cargo().args(["xtask", "test", "--full"])).map(passed),
            Stage::Examples => examples::run(&examples::Options::default()).map(passed),
            Stage::Upgrades => self.upgrade(),
            Stage::Greedy => self.send_greedy_requests(),
            Stage::Counts if debian::installed("valgrind").is_none() => Ok("SKIPPED: needs valgrind".to_owned()),
            Stage::Counts => step("counts per request", cargo().args(["xtask", "bench", "counts"])).map(passed),
        }
    }

    fn announce(&self, step: &str) {
        println!("== after {} s: {step}", self.start.elapsed().as_secs());
    }

    /// Runs a build without taking its time from the timed stages.
    fn untimed<T>(&mut self, build: impl FnOnce() -> T) -> T {
        let begin = Instant::now();
        let built = build();
        self.start += begin.elapsed();
        built
    }

    fn build_releases(&mut self) -> Result<()> {
        if has_history() {
            let build = |release: &Release| Ok((release.variable(), release.binary()?));
            self.released = self.untimed(|| Release::value_variants().iter().map(build).collect::<Result<_>>())?;
        }
        Ok(())
    }

    /// Runs every test that uses a released binary once, however short the soak is.
    fn upgrade(&mut self) -> Result<String> {
        self.build_releases()?;
        let tests = self.run_tests(PROCESSES, UPGRADE_TESTS, &[("CORACLE_THRESHOLDS_FULL", 1)], &[])?;
        Ok(format!("{tests} tests with released binaries"))
    }

    /// Runs the greedy test at its full scale, on a release build: a debug build is too slow for such requests.
    fn send_greedy_requests(&mut self) -> Result<String> {
        let debug = mem::replace(&mut self.binary, build_binary("coracle-server", "coracle", "release")?);
        let result = self.run_tests(PROCESSES, &format!("{GREEDY}::greedy_user"), &[("CORACLE_GREEDY_FULL", 1)], &[]);
        self.binary = debug;
        result.map(|_| "every command and call from a greedy user, at the full scale".to_owned())
    }

    /// Kills random nodes of one cluster after the other. Other work on the machine would make their pauses longer.
    fn kill_nodes(&mut self) -> Result<String> {
        let seconds = (self.whole / 6 / KILLED_CLUSTERS).as_secs();
        let filter = format!("{KILLS}::");
        let numbers = [("CORACLE_RESILIENCE_SECONDS", seconds)];
        let tests = self.run_tests(PROCESSES, &filter, &numbers, &["--test-threads=1"])?;
        Ok(format!("{tests} clusters under random kills, for {seconds} s each"))
    }

    /// Runs the handover tests at their full scale, however short the soak is.
    fn hand_over(&mut self) -> Result<String> {
        let tests = self.run_tests(PROCESSES, &format!("{HANDOVERS}::"), &[("CORACLE_TEST_FACTOR", 5)], &[])?;
        Ok(format!("{tests} clusters with Redis clients through leader changes"))
    }

    /// Repeats the other tests of real processes until their time is over.
    fn repeat_tests(&mut self) -> Result<String> {
        self.build_releases()?;
        let end = self.start.elapsed() + self.whole / 4;
        let mut runs = 0;
        // A short call does not reach all groups, so each call begins with another one.
        for group in rotated(&REPEATED_TESTS).cycle() {
            if self.start.elapsed() >= end {
                break;
            }
            self.run_tests(PROCESSES, &format!("{group}::"), &[("CORACLE_WATCHED_WRITES", 100_000)], &[])?;
            runs += 1;
        }
        Ok(format!("{runs} test runs with other process faults"))
    }

    /// Runs tests with many times their usual rounds, until the time for them is over.
    fn multiply_rounds(&mut self) -> Result<String> {
        let end = self.start.elapsed() + self.whole / 10;
        let mut runs = 0;
        for Rounds { binary, filter, factor } in rotated(&ROUNDS) {
            if self.start.elapsed() >= end {
                break;
            }
            self.run_tests(binary, filter, &[("CORACLE_TEST_FACTOR", factor)], &[])?;
            runs += 1;
        }
        Ok(format!("{runs} of {} test groups with extra rounds", ROUNDS.len()))
    }

    /// Runs the tests of a binary whose names contain `filter`, with these numbers as environment variables, and
    /// returns the number of tests that passed.
    fn run_tests(
        &mut self,
        (name, package): Binary,
        filter: &str,
        numbers: &[(&str, u64)],
        arguments: &[&str],
    ) -> Result<u64> {
        let numbers = [&[("CORACLE_SEED", now().as_nanos() as u64)][..], numbers].concat();
        self.announce(&format!("{name}: {filter}"));
        let suite = self.suites.iter().find(|suite| suite.name == name);
        let mut command = suite.with_context(|| format!("test binary {name} was not built"))?.process(&[]);
        command.arg(filter).args(arguments).env("CORACLE_BIN", &self.binary);
        command.env(FULL_VARIABLE, "1");
        command.envs(self.released.iter().cloned());
        command.envs(numbers.iter().map(|(name, number)| (name, number.to_string())));
        let result = command.stdin(Stdio::null()).output().with_context(|| format!("could not run {name}"))?;
        let output = String::from_utf8_lossy(&[result.stdout, result.stderr].concat()).into_owned();
        if !result.status.success() {
            println!("{output}");
            let names = failed(&output);
            let selection = if names.is_empty() { filter.to_owned() } else { format!("--exact {}", names.join(" ")) };
            let assign =
                |(name, value): (&OsStr, Option<&OsStr>)| Some(format!("{}={} ", name.display(), value?.display()));
            let variables: String =
                command.get_envs().filter_map(assign).filter(|it| it.starts_with("CORACLE_")).collect();
            bail!(
                "a test failed; to reproduce: {variables}cargo test --profile dev --package {package} -- {selection}"
            );
        }
        let Counts { passed, .. } = Counts::read(&output);
        if passed == 0 {
            bail!("no tests in {name} match {filter}");
        }
        let skipped = skips(&output);
        if let Some(skip) =
            skipped.iter().find(|skip| ["ptrace", "redis", "strace"].contains(&skip.requirement.as_str()))
        {
            bail!("{skip}");
        }
        self.skipped.extend(skipped.iter().map(|skip| format!("{name}: {skip}")));
        Ok(passed.saturating_sub(skipped.len() as u64))
    }

    fn program(&self, name: &str) -> Command {
        let mut command = Command::new(self.programs.join(format!("{name}{EXE_SUFFIX}")));
        // The simulator writes to the folder `target`.
        command.current_dir(root());
        command
    }

    /// Checks one scope of the model after the other until their time is over.
    fn check_model(&self) -> Result<String> {
        let end = self.start.elapsed() + self.whole / 10;
        let list = stdout_of(self.program("coracle-model").arg("--list"))?;
        let scopes: Vec<&str> = list.lines().filter_map(|line| line.split_whitespace().next()).collect();
        let mut checked = Vec::new();
        for scope in rotated(&scopes) {
            let seconds = end.saturating_sub(self.start.elapsed()).as_secs();
            if seconds < SCOPE_SECONDS_MIN {
                break;
            }
            self.announce(&format!("model scope {scope}"));
            let arguments = ["--scope", scope, "--seconds", &seconds.to_string()];
            let (succeeded, output) = finish(self.program("coracle-model").args(arguments))?;
            if !succeeded {
                println!("{output}");
                bail!("the model checker found a violation; to reproduce: cargo xtask model {}", arguments.join(" "));
            }
            checked.push(scope);
        }
        Ok(format!("{} of {} model scopes: {}", checked.len(), scopes.len(), checked.join(", ")))
    }

    /// Runs the server simulator with new seeds in all profiles.
    fn simulate_servers(&mut self) -> Result<String> {
        let simulator = self.untimed(|| build_binary("coracle-server-sim", "coracle-server-sim", "server-sim"))?;
        let minutes = (self.whole / 10).as_secs() / 60;
        let arguments = ["--minutes", &minutes.to_string(), "--from", &(now().as_secs() * 1000).to_string()];
        let coverage = ["--all-profiles", "--reach-probes-within", PROBE_SEEDS_MAX];
        step("server simulator", builder(simulator).args(arguments).args(coverage))?;
        Ok(format!("at least {minutes} minutes of simulated servers, which reached every probe"))
    }

    /// Runs the simulator until the end, with seeds that no earlier call has used.
    fn simulate(&self) -> Result<String> {
        let jobs = thread::available_parallelism().map_or(2, NonZero::get).min(256).to_string();
        let first = now().as_secs() * 1000;
        let mut next = first;
        let mut seeds = FIRST_SEEDS;
        while seeds > 0 {
            self.announce(&format!("{seeds} simulated clusters from seed {next}"));
            let begin = Instant::now();
            let mut simulator = self.program("coracle-sim");
            simulator.args(["--seeds", &seeds.to_string(), "--from", &next.to_string(), "--jobs", &jobs]);
            let (succeeded, output) = finish(&mut simulator)?;
            if !succeeded {
                println!("{output}");
                bail!("a simulated cluster failed; use the \"replay\" commands above to reproduce it");
            }
            next += seeds;
            let left = self.whole.saturating_sub(self.start.elapsed()).as_secs_f64();
            let fitting = (left * seeds as f64 / begin.elapsed().as_secs_f64()) as u64;
            seeds = next_seeds(self.whole, next - first, fitting);
        }
        Ok(format!("{} simulated clusters", next - first))
    }
}

/// Returns the number of seeds for the Raft simulator's next call, if `fitting` more would use up the time.
fn next_seeds(whole: Duration, done: u64, fitting: u64) -> u64 {
    let required = SEEDS_PER_HOUR_MIN * whole.as_secs() / 3600;
    fitting.max(required.saturating_sub(done)).min(SEEDS_MAX)
}

fn has_history() -> bool {
    Release::value_variants().iter().all(|release| release.is_in_history())
}

/// Returns the time since 1970.
fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns all items, beginning with another one in each second.
fn rotated<T: Copy>(items: &[T]) -> impl Iterator<Item = T> + Clone {
    let (end, begin) = items.split_at(now().as_secs() as usize % items.len().max(1));
    begin.iter().chain(end).copied()
}

/// Runs a program to its end. Returns whether it succeeded, and its standard output.
fn finish(command: &mut Command) -> Result<(bool, String)> {
    // Programs show their progress on standard error if that is a terminal.
    let output = command.stdin(Stdio::null()).stderr(Stdio::inherit()).output();
    let output = output.with_context(|| format!("could not run `{}`", shown(command)))?;
    Ok((output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_group_of_tests_has_a_module() {
        for module in REPEATED_TESTS.into_iter().chain([KILLS, GREEDY, HANDOVERS]) {
            let file = root().join(format!("tests/tests/integration/{module}.rs"));
            assert!(file.is_file(), "{} is missing", file.display());
        }
    }

    /// Returns the stages that ran, and the error, if `failing` fail.
    fn attempt(only: &[Stage], failing: &[Stage]) -> (Vec<Stage>, Option<String>) {
        let mut ran = Vec::new();
        let result = run_stages(&Options { minutes: 10, only: only.to_vec() }, |stage| {
            ran.push(stage);
            ensure!(!failing.contains(&stage));
            Ok(String::new())
        });
        (ran, result.err().map(|error| error.to_string()))
    }

    #[test]
    fn failed_stage_fails_the_soak_without_hiding_later_stages() {
        let (ran, error) = attempt(&[], &[Stage::Kills, Stage::ServerSim]);
        assert_eq!(ran, Stage::value_variants());
        assert!(error.unwrap().ends_with("--minutes 10 --only kills,server-sim"));
    }

    #[test]
    fn selected_stages_run_in_their_usual_order() {
        assert_eq!(attempt(&[Stage::Sim, Stage::Model], &[Stage::Kills]), (vec![Stage::Model, Stage::Sim], None));
    }

    #[test]
    fn default_soak_runs_5000_seeds_even_without_time() {
        let hour = Duration::from_secs(3600);
        assert_eq!(next_seeds(hour, FIRST_SEEDS, 0), SEEDS_MAX);
        assert_eq!(next_seeds(hour, 4990, 0), 10);
        assert_eq!(next_seeds(hour, 5000, 0), 0);
        assert_eq!(next_seeds(hour, 5000, 70), 70);
    }

    #[test]
    fn rotation_keeps_all_items() {
        let mut items: Vec<&str> = rotated(&REPEATED_TESTS).collect();
        items.sort_unstable();
        let mut expected = REPEATED_TESTS;
        expected.sort_unstable();
        assert_eq!(items, expected);
        assert_eq!(rotated::<u8>(&[]).next(), None);
    }
}

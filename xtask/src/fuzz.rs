//! `cargo xtask fuzz`: runs fuzz targets, several at the same time.

use std::{
    fs,
    fs::File,
    io::{BufRead, BufReader, Write},
    num::NonZero,
    path::{Path, PathBuf},
    process::{self, Command, ExitCode, Stdio},
    thread,
};

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use parking_lot::Mutex;

use crate::{
    process::{builder, cargo, root, shown, stdout_of, step, tail},
    tools,
};

/// Maximum memory of a target, in MiB.
const MEMORY_MIB_MAX: u32 = 1536;
/// Number of lines that are shown from the output of a failed target.
const LINES_SHOWN: usize = 40;

/// Selects the targets and the duration.
#[derive(Args)]
pub(crate) struct Options {
    /// Targets to fuzz [default: all]
    targets: Vec<String>,
    /// Time per target, in seconds
    #[arg(long, default_value_t = 600)]
    seconds: u64,
    /// Number of targets to run in parallel [default: one per core]
    #[arg(long)]
    jobs: Option<NonZero<usize>>,
    /// Timeout per input, in seconds. Raise it on machines that suspend processes
    #[arg(long, default_value_t = 20)]
    input_seconds: u32,
    /// List the targets and exit
    #[arg(long)]
    list: bool,
}

/// Result of a target.
struct Outcome {
    target: String,
    executions: u64,
    inputs: u64,
    edges: u64,
    /// File with the target's output, if it failed.
    failed: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> Result<ExitCode> {
    let all = targets()?;
    if options.list {
        all.iter().for_each(|target| println!("{target}"));
        return Ok(ExitCode::SUCCESS);
    }
    if let Some(unknown) = options.targets.iter().find(|target| !all.contains(target)) {
        bail!("unknown target {unknown}; expected one of {}", all.join(", "));
    }
    let chosen = if options.targets.is_empty() { &all } else { &options.targets };
    let fuzz = tools::cargo_tool("cargo-fuzz")?;
    fs::create_dir_all(output_folder().join("logs")).context("could not create target/fuzz")?;
    fs::create_dir_all(scratch()).with_context(|| format!("could not create {}", scratch().display()))?;
    build(&fuzz)?;
    let jobs = options.jobs.or_else(|| thread::available_parallelism().ok()).map_or(1, NonZero::get);
    let outcomes = run_all(&fuzz, chosen, options, jobs)?;
    // The fuzzer ends processes without notice, so that stores leave files.
    fs::remove_dir_all(scratch()).with_context(|| format!("could not delete {}", scratch().display()))?;
    Ok(print_table(&outcomes))
}

/// Builds all targets before any of them runs.
fn build(fuzz: &Path) -> Result<()> {
    step("build the targets", builder(fuzz).args(["fuzz", "build", "--sanitizer", "none"]))
}

/// Runs the targets in order, up to `jobs` at the same time.
fn run_all(fuzz: &Path, targets: &[String], options: &Options, jobs: usize) -> Result<Vec<Outcome>> {
    let queue = Mutex::new(targets.iter().enumerate());
    let work = || -> Result<Vec<(usize, Outcome)>> {
        let mut outcomes = Vec::new();
        loop {
            // The queue is valid even after a panic of another thread.
            let next = queue.lock().next();
            let Some((number, target)) = next else { return Ok(outcomes) };
            println!("== {target} ({} of {}), {} s", number + 1, targets.len(), options.seconds);
            let outcome = run_one(fuzz, target, options)?;
            if let Some(log) = &outcome.failed {
                print_finding(target, log);
            }
            outcomes.push((number, outcome));
        }
    };
    let joined: Vec<Result<Vec<_>>> = thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs.min(targets.len())).map(|_| scope.spawn(work)).collect();
        let panicked = |_| Err(anyhow!("a fuzzer thread panicked"));
        workers.into_iter().map(|worker| worker.join().unwrap_or_else(panicked)).collect()
    });
    let mut outcomes: Vec<_> = joined.into_iter().collect::<Result<Vec<_>>>()?.into_iter().flatten().collect();
    outcomes.sort_by_key(|(number, _)| *number);
    Ok(outcomes.into_iter().map(|(_, outcome)| outcome).collect())
}

/// Returns the folder for the corpus and the logs.
fn output_folder() -> PathBuf {
    root().join("target/fuzz")
}

/// Returns the folder for files of the targets. It is in memory if possible, since stores are much slower on a disk.
fn scratch() -> PathBuf {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() { memory.join(format!("coracle-fuzz-{}", process::id())) } else { output_folder().join("tmp") }
}

fn seeds(target: &str) -> PathBuf {
    root().join("crates/fuzz/seeds").join(target)
}

fn targets() -> Result<Vec<String>> {
    let mut list = cargo();
    list.args(["run", "--quiet", "--package", "coracle-fuzz", "--", "list"]).stderr(Stdio::inherit());
    Ok(stdout_of(&mut list)?.lines().map(str::to_owned).collect())
}

fn command(fuzz: &Path, target: &str, options: &Options) -> Result<Command> {
    let corpus = output_folder().join("corpus").join(target);
    fs::create_dir_all(&corpus).with_context(|| format!("could not create {}", corpus.display()))?;
    let mut command = builder(fuzz);
    // Sanitizers need nightly Rust. They would find nothing, since there is no unsafe code.
    command.args(["fuzz", "run", "--sanitizer", "none", target]).arg(corpus).arg(seeds(target)).arg("--");
    command.args([
        format!("-max_total_time={}", options.seconds),
        format!("-timeout={}", options.input_seconds),
        format!("-rss_limit_mb={MEMORY_MIB_MAX}"),
        "-print_final_stats=1".to_owned(),
    ]);
    command.env("TMPDIR", scratch()).env("RUST_LOG", "off");
    Ok(command)
}

/// Runs a target. Its output goes to a file, and its progress to the terminal.
fn run_one(fuzz: &Path, target: &str, options: &Options) -> Result<Outcome> {
    let path = output_folder().join("logs").join(format!("{target}.txt"));
    let mut log = File::create(&path).with_context(|| format!("could not write {}", path.display()))?;
    let mut command = command(fuzz, target, options)?;
    let mut child = command
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("could not run `{}`", shown(&command)))?;
    let mut outcome = Outcome { target: target.to_owned(), executions: 0, inputs: 0, edges: 0, failed: None };
    for line in child.stderr.take().map(BufReader::new).into_iter().flat_map(|lines| lines.split(b'\n')) {
        let line = String::from_utf8_lossy(&line?).into_owned();
        writeln!(log, "{line}")?;
        if outcome.update(&line) {
            println!("   {target}: {line}");
        }
    }
    let status = child.wait()?;
    outcome.failed = (!status.success()).then_some(path);
    Ok(outcome)
}

impl Outcome {
    /// Reads a line of libFuzzer. Returns whether it is a progress report.
    fn update(&mut self, line: &str) -> bool {
        if let Some(count) = line.strip_prefix("stat::number_of_executed_units:") {
            self.executions = count.trim().parse().unwrap_or(self.executions);
            return false;
        }
        let Some(rest) = line.strip_prefix('#') else { return false };
        let mut words = rest.split_whitespace();
        let Some(executions) = words.next().and_then(|count| count.parse().ok()) else { return false };
        self.executions = self.executions.max(executions);
        let kind = words.next().unwrap_or_default();
        while let Some(word) = words.next() {
            match word {
                "cov:" => self.edges = number(words.next()).unwrap_or(self.edges),
                "corp:" => self.inputs = number(words.next()).unwrap_or(self.inputs),
                _ => {}
            }
        }
        matches!(kind, "INITED" | "pulse" | "DONE")
    }
}

/// Parses a number. For `43/2107b`, this is the part before the slash.
fn number(word: Option<&str>) -> Option<u64> {
    word?.split('/').next()?.parse().ok()
}

fn print_finding(target: &str, log: &Path) {
    let text = tail(log, LINES_SHOWN);
    println!("FAILED: {target}:\n{text}");
    println!("full output: {}", log.display());
    let artifact = text.lines().find_map(|line| line.split_once("Test unit written to ").map(|(_, file)| file));
    if let Some(file) = artifact {
        println!("to reproduce: cargo run -p coracle-fuzz -- {target} {file}");
        println!("after the fix, add the file to crates/fuzz/seeds/{target}");
    }
}

fn print_table(outcomes: &[Outcome]) -> ExitCode {
    println!("{:20} {:>12} {:>8} {:>8}  result", "target", "executions", "inputs", "edges");
    for Outcome { target, executions, inputs, edges, failed } in outcomes {
        let result = if failed.is_some() { "FAILED" } else { "ok" };
        println!("{target:20} {executions:>12} {inputs:>8} {edges:>8}  {result}");
    }
    if outcomes.iter().any(|outcome| outcome.failed.is_some()) { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzzer_output_is_parsed() {
        let mut outcome = Outcome { target: "t".to_owned(), executions: 0, inputs: 0, edges: 0, failed: None };
        assert!(outcome.update("#8192\tpulse  cov: 301 ft: 517 corp: 43/2107b lim: 80 exec/s: 4096 rss: 44Mb"));
        assert_eq!((outcome.executions, outcome.edges, outcome.inputs), (8192, 301, 43));
        assert!(!outcome.update("#8200\tNEW    cov: 302 ft: 518 corp: 44/2107b lim: 80 exec/s: 4096 rss: 44Mb"));
        assert!(!outcome.update("# a line of a report"));
        assert!(!outcome.update("stat::number_of_executed_units: 9000"));
        assert_eq!((outcome.executions, outcome.edges, outcome.inputs), (9000, 302, 44));
    }
}

//! `coracle-model`: exhaustively model-checks Coracle's Raft implementation.
#![allow(clippy::print_stdout, reason = "a command line tool answers on standard output")]

use std::{
    io::{IsTerminal, Write, stderr},
    process::ExitCode,
    time::Duration,
};

use clap::{Parser, ValueEnum};
use coracle_model::{Bug, HEAD, Limits, Report, Scope, Settings, check};

/// Default time limit for each scope.
const TIME_LIMIT_DEFAULT: Duration = Duration::from_secs(600);

/// Model-check Raft in small scopes, exploring every ordering of messages, timers, writes and crashes
#[derive(Parser)]
#[command(name = "cargo xtask model", bin_name = "cargo xtask model")]
struct Cli {
    /// Check only this scope (can be repeated)
    #[arg(long, value_name = "NAME", value_parser = names())]
    scope: Vec<String>,
    /// Timeout per scope in seconds [default: 600, or one day with --steps]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..))]
    seconds: Option<u64>,
    /// Step limit per scope, raised for scopes whose goals need more steps
    #[arg(long, value_name = "COUNT")]
    steps: Option<usize>,
    /// Maximum path length in states, overriding each scope's own limit
    #[arg(long, value_name = "COUNT")]
    depth: Option<usize>,
    /// Check paths of any length
    #[arg(long, conflicts_with = "depth")]
    deep: bool,
    /// Number of threads [default: all CPUs, or 1 with --steps]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    threads: Option<u16>,
    /// Inject a driver bug that the checker must find
    #[arg(long)]
    bug: Option<BugName>,
    /// Fail if fewer distinct states than this are explored in total
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    states_min: usize,
    /// List the scopes without checking them
    #[arg(long)]
    list: bool,
}

impl Cli {
    fn limits(&self, scope: &Scope) -> Limits {
        let defaults = Limits::default();
        // With a limit on steps, the result must not depend on the speed or the load of the machine. With several
        // threads, scheduling would decide which states are explored before the limit.
        let (threads, time) =
            if self.steps.is_some() { (1, defaults.time) } else { (defaults.threads, TIME_LIMIT_DEFAULT) };
        Limits {
            threads: self.threads.map_or(threads, usize::from),
            time: self.seconds.map_or(time, Duration::from_secs),
            steps: self.steps.map(|steps| steps.max(scope.steps_min)),
        }
    }
}

#[derive(Clone, Copy, ValueEnum)]
enum BugName {
    /// A node forgets its vote when it crashes
    ForgetVote,
    /// A disk reports a write as durable as soon as it starts
    LyingDisk,
}

fn names() -> Vec<&'static str> {
    Scope::all().iter().map(|scope| scope.name).collect()
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    if cli.list {
        for scope in Scope::all() {
            println!("{:<12} {}", scope.name, scope.about);
        }
        return ExitCode::SUCCESS;
    }
    println!("{HEAD}");
    let chosen = |scope: &Scope| cli.scope.is_empty() || cli.scope.iter().any(|name| name == scope.name);
    let reports: Vec<Report> = Scope::all().into_iter().filter(chosen).map(|scope| run(&cli, scope)).collect();
    let states: usize = reports.iter().map(|report| report.states).sum();
    let seconds: f64 = reports.iter().map(|report| report.time.as_secs_f64()).sum();
    println!("{states} distinct states in {seconds:.1} s");
    verdict(&cli, &reports, states)
}

fn run(cli: &Cli, mut scope: Scope) -> Report {
    let limits = cli.limits(&scope);
    scope.depth_max = if cli.deep { None } else { cli.depth.or(scope.depth_max) };
    let name = scope.name;
    let bug = cli.bug.map(|bug| match bug {
        BugName::ForgetVote => Bug::ForgetVote,
        BugName::LyingDisk => Bug::LyingDisk,
    });
    let is_terminal = stderr().is_terminal();
    let progress = |states| {
        if is_terminal {
            eprint!("\r{name}: {states} states");
            // Progress output may fail.
            let _ = stderr().flush();
        }
    };
    let report = check(Settings { bug, ..scope.into() }, &limits, progress);
    if is_terminal {
        eprint!("\r{:60}\r", "");
    }
    println!("{report}");
    if report.time >= limits.time {
        println!("  this scope hit the {} s timeout", limits.time.as_secs());
    }
    for failure in report.failures() {
        println!("  FAILED: {failure}");
    }
    for (number, line) in report.counterexample.iter().enumerate() {
        println!("  {:>3}. {line}", number + 1);
    }
    report
}

/// Returns success if all invariants hold and all goals are reached, or, with a deliberate bug, if a scope finds it.
fn verdict(cli: &Cli, reports: &[Report], states: usize) -> ExitCode {
    let is_good = match cli.bug {
        Some(_) => reports.iter().any(|report| !report.is_sound()),
        None => reports.iter().all(Report::is_good) && states >= cli.states_min,
    };
    match (is_good, cli.bug.is_some()) {
        (true, true) => println!("the bug was found"),
        (true, false) => println!("all invariants hold"),
        (false, true) => println!("FAILED: the bug was not found"),
        (false, false) => println!("FAILED: a check failed, or fewer than {} states were explored", cli.states_min),
    }
    if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn limit_on_steps_defaults_to_one_thread() {
        let threads = |line: &str| Cli::parse_from(line.split(' ')).limits(&Scope::elections()).threads;
        assert_eq!(threads("model"), Limits::default().threads);
        assert_eq!(threads("model --steps 1000"), 1);
        assert_eq!(threads("model --steps 1000 --threads 3"), 3);
    }

    #[test]
    fn limit_on_steps_replaces_the_default_time_limit() {
        let time = |line: &str| Cli::parse_from(line.split(' ')).limits(&Scope::elections()).time;
        assert_eq!(time("model"), TIME_LIMIT_DEFAULT);
        assert_eq!(time("model --steps 1000"), Limits::default().time);
        assert_eq!(time("model --steps 1000 --seconds 5"), Duration::from_secs(5));
    }
}

//! `cargo xtask test`: builds all tests at once, and runs several test binaries at the same time.

mod deadline;
mod output;
mod programs;
mod progress;
mod runner;
mod skips;
mod suite;

use std::{ffi::OsString, num::NonZero};

use anyhow::{Context, Result};
use clap::Args;
use coracle_test_scope::FULL_VARIABLE;

pub(crate) use self::{
    output::{Counts, failed},
    skips::skips,
    suite::{FULL_PROFILE, QUICK_PROFILE, Suite, build},
};
use crate::process::{cargo, step};

/// Selects the tests.
#[derive(Args)]
pub(crate) struct Options {
    /// Also run the long repetitions, and download the programs that tests compare with
    #[arg(long)]
    full: bool,
    /// Build the tests without running them
    #[arg(long)]
    no_run: bool,
    /// Number of test binaries to run in parallel
    #[arg(long, value_name = "N", default_value = "3")]
    jobs: NonZero<usize>,
    /// Fail if a test is skipped, unless what it needs is in this comma-separated list [default: allow all skips]
    #[arg(
        long,
        value_name = "REQUIREMENTS",
        value_delimiter = ',',
        allow_hyphen_values = true,
        conflicts_with = "args"
    )]
    allow_skips: Option<Vec<String>>,
    /// Run only `cargo test --workspace` with these arguments
    #[arg(last = true)]
    args: Vec<OsString>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    println!("== building all tests");
    let profile = if options.full { FULL_PROFILE } else { QUICK_PROFILE };
    let built = build(profile)?;
    if options.no_run {
        return Ok(());
    }
    let programs = if options.full { programs::download() } else { programs::installed() };
    let mut variables = vec![("CORACLE_BIN", built.binary.into_os_string())];
    variables.extend(programs.into_iter().map(|(name, path)| (name, path.into())));
    variables.extend(options.full.then(|| (FULL_VARIABLE, "1".into())));
    for (name, value) in &variables {
        println!("== {name}={}", value.display());
    }
    if !options.args.is_empty() {
        let mut command = cargo();
        command.args(["test", profile, "--workspace", "--no-fail-fast"]).args(&options.args).envs(variables);
        return step("selected tests", &mut command);
    }
    let mut suites = built.suites;
    suites.push(Suite::command("doctests", &["test", profile, "--workspace", "--doc"]));
    runner::run_all(suites, &variables, options.jobs.get(), options.allow_skips.as_deref()).context("tests failed")
}

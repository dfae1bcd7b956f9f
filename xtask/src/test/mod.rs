//! `cargo xtask test`: builds all tests at once, and runs several test binaries at the same time.

mod deadline;
mod output;
mod runner;
mod skips;
mod suite;

use std::{ffi::OsString, num::NonZero};

use anyhow::{Context, Result};
use clap::Args;

pub(crate) use self::{
    output::{Counts, failed},
    skips::skips,
    suite::{Suite, build},
};
use crate::{
    process::{cargo, step},
    redis, tools,
};

/// Selects the tests.
#[derive(Args)]
pub(crate) struct Options {
    /// Build the tests without running them
    #[arg(long)]
    no_run: bool,
    /// Number of test binaries to run in parallel
    #[arg(long, value_name = "N", default_value = "3")]
    jobs: NonZero<usize>,
    /// Fail if a test is skipped, unless what it needs is in this comma-separated list [default: allow all skips]
    #[arg(long, value_name = "REQUIREMENTS", value_delimiter = ',', conflicts_with = "args")]
    allow_skips: Option<Vec<String>>,
    /// Run only `cargo test --workspace` with these arguments
    #[arg(last = true)]
    args: Vec<OsString>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    if cfg!(target_os = "linux")
        && let Err(error) = tools::run()
    {
        // The tests that need these programs fail with the same reason.
        println!("== {error:#}");
    }
    println!("== building all tests");
    let built = build()?;
    if options.no_run {
        return Ok(());
    }
    let server = redis::server()?;
    println!("== CORACLE_BIN={}\n== {}={}", built.binary.display(), redis::SERVER_VARIABLE, server.display());
    let etcd = crate::bench::etcd().inspect_err(|error| println!("== {error:#}"));
    let mut variables = vec![("CORACLE_BIN", built.binary), (redis::SERVER_VARIABLE, server)];
    variables.extend(etcd.map(|etcd| ("CORACLE_TEST_ETCD", etcd)));
    if !options.args.is_empty() {
        let mut command = cargo();
        command.args(["test", "--workspace", "--no-fail-fast"]).args(&options.args).envs(variables);
        return step("selected tests", &mut command);
    }
    let mut suites = built.suites;
    suites.push(Suite::command("doctests", &["test", "--workspace", "--doc"]));
    runner::run_all(suites, &variables, options.jobs.get(), options.allow_skips.as_deref()).context("tests failed")
}

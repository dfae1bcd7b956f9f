//! `cargo xtask emulate`: runs library tests for another system, and opens their data directories on this one.

mod selection;
mod system;

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::Value;

pub(crate) use self::system::System;
use crate::{
    process::{build_binary, messages_of, metadata_of, remove_dir, root, stdout_of, tail},
    test::{Counts, skips},
};

/// Options of `cargo xtask emulate`.
#[derive(Args)]
pub(crate) struct Options {
    /// System to emulate
    system: System,
    /// Run the tests of every library crate, which takes much longer
    #[arg(long)]
    all: bool,
    /// The `coracle` binary that opens the data directories [default: build it]
    #[arg(long, value_name = "FILE", env = "CORACLE_BIN")]
    binary: Option<PathBuf>,
}

impl Options {
    pub(crate) fn new(system: System, binary: &Path) -> Options {
        Options { system, all: false, binary: Some(binary.to_owned()) }
    }

    /// Returns the test name filters for a package in cargo's metadata, or `None` if it is not tested.
    fn filters(&self, package: &Value) -> Option<&'static [&'static str]> {
        if self.all && package["publish"].is_null() && package["name"] != "coracle-server" {
            return Some(&[]);
        }
        selection::default(self.system).iter().find(|(name, _)| package["name"] == *name).map(|(_, filters)| *filters)
    }
}

/// A test binary.
struct Suite {
    name: String,
    command: Command,
}

/// Runs the tests, and returns a summary.
pub(crate) fn run(options: &Options) -> Result<String> {
    let system = options.system;
    system.prepare()?;
    let suites = build(options)?;
    let output = system.folder().join("output");
    remove_dir(&output)?;
    fs::create_dir(&output)?;
    for (reason, filters) in selection::excluded(system) {
        println!("== not run, because {reason}: {}", filters.join(" "));
    }
    let mut passed = 0;
    let mut failures = Vec::new();
    for mut suite in suites {
        suite.command.env("CORACLE_TEST_OUTPUT", system.path(&output));
        match suite.run(&output) {
            Ok(count) => passed += count,
            Err(error) => {
                println!("{error:#}");
                failures.push(suite.name);
            }
        }
    }
    ensure!(failures.is_empty(), "tests failed in {}; the logs are in {}", failures.join(", "), output.display());
    let binary = options.binary.clone().map_or_else(|| build_binary("coracle-server", "coracle", "dev"), Ok)?;
    ["file", "sled"].iter().try_for_each(|engine| open_natively(&binary, &output.join(engine)))?;
    Ok(format!("{passed} tests passed, and their file and sled directories open on this machine"))
}

fn build(options: &Options) -> Result<Vec<Suite>> {
    let metadata = metadata_of(&root())?;
    let packages = metadata["packages"].as_array().context("`cargo metadata` lists no packages")?;
    let selected = packages.iter().filter(|package| options.filters(package).is_some());
    let arguments = selected.filter_map(|package| Some(format!("--package={}", package["name"].as_str()?)));
    let messages = messages_of(options.system.build_tests()?.args(arguments))?;
    let suite = |message: &Value| {
        let package = packages.iter().find(|package| package["id"] == message["package_id"])?;
        let mut command = options.system.command(Path::new(message["executable"].as_str()?));
        command.current_dir(Path::new(package["manifest_path"].as_str()?).parent()?).args(options.filters(package)?);
        let excluded = selection::excluded(options.system).into_iter().flat_map(|(_, filters)| filters);
        command.args(excluded.flat_map(|filter| ["--skip", filter]));
        Some(Suite { name: format!("{} {}", package["name"].as_str()?, message["target"]["name"].as_str()?), command })
    };
    let mut suites: Vec<_> =
        messages.iter().filter(|message| message["profile"]["test"] == true).filter_map(suite).collect();
    suites.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(suites)
}

impl Suite {
    /// Returns the number of tests that passed without skipping.
    fn run(&mut self, logs: &Path) -> Result<u64> {
        let start = Instant::now();
        // Wine's background processes would keep a pipe open.
        let path = logs.join(format!("{}.log", self.name.replace(' ', ".")));
        let log = File::options().create(true).append(true).open(&path)?;
        let status = self.command.stdout(log.try_clone()?).stderr(log).status()?;
        let output = String::from_utf8_lossy(&fs::read(&path)?).into_owned();
        let has_passed = status.success() && output.contains("test result: ok");
        ensure!(has_passed, "{} failed with {status}:\n{}", self.name, tail(&path, 60));
        let skipped = skips(&output);
        let passed = Counts::read(&output).passed.saturating_sub(skipped.len() as u64);
        println!("{:5} s  {}: {passed} passed", start.elapsed().as_secs(), self.name);
        skipped.iter().for_each(|skip| println!("SKIPPED  {skip}"));
        Ok(passed)
    }
}

/// Checks that a directory from the `portable` test is intact, and yields the same backup as on the emulated system.
fn open_natively(binary: &Path, directory: &Path) -> Result<()> {
    print!("== {}\n{}", directory.display(), stdout_of(Command::new(binary).arg("doctor").arg(directory))?);
    let emulated = directory.with_extension("backup");
    let native = directory.with_extension("native.backup");
    stdout_of(Command::new(binary).args(["backup", "--from"]).arg(directory).arg(&native))?;
    ensure!(fs::read(&native)? == fs::read(&emulated)?, "{} differs from {}", native.display(), emulated.display());
    Ok(())
}

//! `cargo xtask tidy`: the style that no compiler checks.

mod coverage;
mod cycles;
mod examples;
mod files;
mod footprint;
mod hidden;
mod layers;
pub(crate) mod links;
mod migrating;
mod packages;

use std::{fs, process::Command};

use anyhow::{Context, Result, bail};
use clap::Args;

use crate::process::{root, stdout_of};

/// The results of all checks.
#[derive(Default)]
pub(crate) struct Findings {
    faults: Vec<String>,
}

/// Options of `cargo xtask tidy`.
#[derive(Args)]
pub(crate) struct Options {
    /// Update the examples in the README files and guides
    #[arg(long)]
    write: bool,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let mut findings = Findings::default();
    files::check(&mut findings)?;
    hidden::check(&mut findings)?;
    layers::check(&mut findings)?;
    footprint::check(&mut findings)?;
    packages::check(&mut findings)?;
    coverage::check(&mut findings)?;
    cycles::check(&mut findings)?;
    migrating::check(&mut findings)?;
    links::check(&mut findings)?;
    examples::check(&mut findings, options.write)?;
    if !findings.faults.is_empty() {
        bail!("tidy found {} problems:\n{}", findings.faults.len(), findings.faults.join("\n"));
    }
    println!("tidy: no problems");
    Ok(())
}

/// Reads a text file, given its path relative to the workspace root.
fn read(name: &str) -> Result<String> {
    fs::read_to_string(root().join(name)).with_context(|| format!("cannot read {name}"))
}

/// Returns the paths of all tracked files that match one of the patterns, without those that are deleted and not
/// committed yet.
pub(crate) fn tracked(patterns: &[&str]) -> Result<Vec<String>> {
    let listed = stdout_of(Command::new("git").current_dir(root()).args(["ls-files", "-z", "--"]).args(patterns))?;
    let names = listed.split('\0').filter(|name| root().join(name).is_file());
    Ok(names.map(str::to_owned).collect())
}

//! `cargo xtask released`: builds the binary of a released commit, for tests of clusters with several versions.

use std::{env::consts::EXE_SUFFIX, fs, path::PathBuf};

use anyhow::{Context, Result};
use clap::ValueEnum;

use crate::process::{builder, cargo, executable_of, root, step};

/// Released commit.
#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Release {
    /// Version 0.1.0, with cluster format 1
    #[value(name = "6fff390")]
    First,
    /// The last commit with cluster format 3
    #[value(name = "62e287fd")]
    Format3,
}

impl Release {
    pub(crate) fn commit(self) -> &'static str {
        match self {
            Release::First => "6fff390",
            Release::Format3 => "62e287fd",
        }
    }

    /// Returns the environment variable in which tests expect the binary's path.
    pub(crate) fn variable(self) -> &'static str {
        match self {
            Release::First => "CORACLE_BIN_0_1_0",
            Release::Format3 => "CORACLE_BIN_62E287FD",
        }
    }
}

pub(crate) fn run(release: Release) -> Result<()> {
    println!("{}", build(release)?.display());
    Ok(())
}

/// Returns the path of the binary. The first call builds it, which needs the history of the repository.
pub(crate) fn build(release: Release) -> Result<PathBuf> {
    let commit = release.commit();
    let folder = root().join("target/released").join(commit);
    let binary = folder.join(format!("coracle{EXE_SUFFIX}"));
    if binary.is_file() {
        return Ok(binary);
    }
    let source = folder.join("source");
    fs::create_dir_all(&source)?;
    let archive = folder.join("source.tar");
    let mut git = builder("git");
    step(&format!("reading the source of {commit}"), git.args(["archive", "--output"]).arg(&archive).arg(commit))?;
    step("unpacking it", builder("tar").arg("-xf").arg(&archive).arg("-C").arg(&source))?;
    println!("== building it");
    let mut build = cargo();
    build.args(["build", "--locked", "--package", "coracle-server", "--bin", "coracle", "--target-dir"]);
    build.arg(folder.join("build")).current_dir(&source);
    let built = executable_of(&mut build, "coracle")?;
    fs::copy(&built, &binary).with_context(|| format!("could not copy {}", built.display()))?;
    // Only the binary is needed from now on.
    for unneeded in [&source, &folder.join("build")] {
        fs::remove_dir_all(unneeded)?;
    }
    fs::remove_file(archive)?;
    Ok(binary)
}

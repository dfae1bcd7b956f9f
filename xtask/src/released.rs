//! Released versions, and `cargo xtask released`, which builds their binaries for mixed-version tests.

use std::{
    env::consts::EXE_SUFFIX,
    fmt, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use clap::ValueEnum;

use crate::process::{builder, cargo, executable_of, remove_dir, root, stdout_of};

/// A released version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Release {
    #[value(name = "0.1.0", alias = "6fff390")]
    V0_1_0,
    #[value(name = "0.1.1", alias = "62e287fd")]
    V0_1_1,
    #[value(name = "0.1.2", alias = "41b66b7d")]
    V0_1_2,
    #[value(name = "0.1.3", alias = "99356d0d")]
    V0_1_3,
    #[value(name = "0.1.4", alias = "6b2b1771")]
    V0_1_4,
}

impl fmt::Display for Release {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Release::V0_1_0 => "0.1.0",
            Release::V0_1_1 => "0.1.1",
            Release::V0_1_2 => "0.1.2",
            Release::V0_1_3 => "0.1.3",
            Release::V0_1_4 => "0.1.4",
        })
    }
}

impl Release {
    fn commit(self) -> &'static str {
        match self {
            Release::V0_1_0 => "6fff390",
            Release::V0_1_1 => "62e287fd",
            Release::V0_1_2 => "41b66b7d",
            Release::V0_1_3 => "99356d0d",
            Release::V0_1_4 => "6b2b1771",
        }
    }

    /// Returns the environment variable that gives tests the path of this version's binary.
    pub(crate) fn variable(self) -> String {
        format!("CORACLE_BIN_{}", self.to_string().replace('.', "_"))
    }

    /// Returns the directory that caches this version's build products.
    fn folder(self) -> PathBuf {
        root().join("target/released").join(self.to_string())
    }

    /// Returns whether the clone contains this version. A shallow clone may not.
    pub(crate) fn is_in_history(self) -> bool {
        stdout_of(builder("git").args(["cat-file", "-e", self.commit()])).is_ok()
    }

    /// Runs `work` on a temporary copy of this version's source tree.
    pub(crate) fn with_source<T>(self, work: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
        let source = self.folder().join("source");
        remove_dir(&source)?;
        fs::create_dir_all(&source)?;
        let archive = source.join("source.tar");
        stdout_of(builder("git").args(["archive", "--output"]).arg(&archive).arg(self.commit()))
            .with_context(|| format!("cannot read version {self}; in a shallow clone, run `git fetch --unshallow`"))?;
        // `-m` gives the files new timestamps. Otherwise cargo could reuse the build of another version.
        stdout_of(builder("tar").arg("-xmf").arg(&archive).arg("-C").arg(&source))?;
        let result = work(&source)?;
        remove_dir(&source)?;
        Ok(result)
    }

    /// Returns the programs that mixed-version tests run.
    fn programs(self) -> &'static [&'static str] {
        if self == Release::V0_1_4 { &["coracle", "orders"] } else { &["coracle"] }
    }

    /// Returns the path of this version's binary, building it on first use. Its other programs lie beside it.
    pub(crate) fn binary(self) -> Result<PathBuf> {
        let path = |program: &str| self.folder().join(format!("{program}{EXE_SUFFIX}"));
        if !self.programs().iter().all(|program| path(program).is_file()) {
            eprintln!("== building coracle {self}");
            self.with_source(|source| {
                let mut build = build_command(source);
                build.args(self.programs().iter().flat_map(|program| ["--bin", program]));
                self.programs().iter().try_for_each(|program| {
                    let built = executable_of(&mut build, program)?;
                    fs::rename(&built, path(program)).with_context(|| format!("could not move {}", built.display()))
                })
            })?;
        }
        Ok(path("coracle"))
    }
}

/// Returns a command that builds programs in `source`. All releases share their intermediate files.
fn build_command(source: &Path) -> Command {
    let mut build = cargo();
    build.current_dir(source).args(["build", "--locked", "--workspace"]);
    build.env("CARGO_BUILD_BUILD_DIR", root().join("target/released/build"));
    build.arg("--target-dir").arg(source.join("target"));
    build.args(["--config=profile.dev.debug=false", "--config=profile.dev.incremental=false"]);
    // A release cannot follow the lints of later compilers, and the simulator's optimizations are not worth their time.
    build.env_remove("RUSTC_WRAPPER").env("CARGO_ENCODED_RUSTFLAGS", "--cap-lints=allow");
    for package in ["core", "replica"] {
        build.arg(format!("--config=profile.dev.package.coracle-{package}.opt-level=0"));
    }
    build
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_is_selected_by_version_or_commit() {
        for &release in Release::value_variants() {
            for name in [&release.to_string(), release.commit()] {
                assert_eq!(Release::from_str(name, false), Ok(release));
            }
        }
        assert_eq!(Release::V0_1_1.variable(), "CORACLE_BIN_0_1_1");
    }
}

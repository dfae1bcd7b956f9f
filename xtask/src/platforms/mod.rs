//! `cargo xtask check-platforms`: compiles for other systems, and with the oldest supported Rust version.

mod target;
mod toolchain;

use anyhow::Result;
use clap::{Args, ValueEnum};
use serde_json::Value;

pub(crate) use self::{target::Target, toolchain::Toolchain};
use crate::process::{metadata_of, root, step};

/// Options of `cargo xtask check-platforms`.
#[derive(Args)]
pub(crate) struct Options {
    /// Platforms to check [default: all]
    platforms: Vec<Platform>,
    /// Check only the `coracle` crate with its default features, for macOS and Windows
    #[arg(long, conflicts_with = "platforms")]
    quick: bool,
}

/// A supported build environment.
#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Platform {
    /// Check the workspace and its tests for macOS on Apple silicon
    Macos,
    /// Check the library crates, the tutorial and their tests for Windows
    Windows,
    /// Check the workspace and its tests for Linux on 64-bit Arm
    LinuxArm,
    /// Build the workspace with the oldest supported Rust version
    MinimumRust,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    if options.quick {
        // The default features need no C compiler.
        let targets = [Target::MACOS, Target::WINDOWS];
        let mut command = Toolchain::for_targets(&targets)?.cargo("check", &targets);
        return step("coracle for macOS and Windows", command.args(["--keep-going", "--package", "coracle"]));
    }
    let platforms = if options.platforms.is_empty() { Platform::value_variants() } else { &options.platforms };
    platforms.iter().try_for_each(|platform| platform.check())
}

impl Platform {
    /// Compiles everything that the platform supports, and fails on warnings.
    pub(crate) fn check(self) -> Result<()> {
        let workspace = ["--workspace".to_owned()];
        match self {
            Self::Macos => check(Target::MACOS, &workspace),
            Self::Windows => check(Target::WINDOWS, &windows_packages(&metadata_of(&root())?)),
            Self::LinuxArm => check(Target::LINUX_ARM, &workspace),
            Self::MinimumRust => {
                let mut command = Toolchain::minimum()?.cargo("build", &[]);
                // The `demo` profile is the quickest to build.
                command.args(["--keep-going", "--workspace", "--profile", "demo"]);
                step(&format!("Rust {}", toolchain::RUST_MIN), &mut command)
            }
        }
    }
}

fn check(target: Target, packages: &[String]) -> Result<()> {
    let mut command = Toolchain::for_targets(&[target])?.cargo("check", &[target]);
    if target.triple != toolchain::host()? {
        target.set_c_compiler(&mut command)?;
    }
    step(target.triple, command.args(["--keep-going", "--all-targets"]).args(packages))
}

/// Returns the cargo arguments that select the published crates, the tutorial and xtask.
///
/// The server and xtask must compile in order to point to WSL.
fn windows_packages(metadata: &Value) -> Vec<String> {
    let packages = metadata["packages"].as_array().into_iter().flatten();
    let published = packages.filter(|package| package["publish"].is_null());
    let names = published.filter_map(|package| package["name"].as_str());
    names.chain(["coracle-tutorial", "xtask"]).map(|name| format!("--package={name}")).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn windows_check_covers_published_libraries_and_the_tutorial() {
        let metadata = json!({ "packages": [
            { "name": "coracle-core", "publish": null },
            { "name": "coracle-tests", "publish": [] },
        ] });
        assert_eq!(
            windows_packages(&metadata),
            ["--package=coracle-core", "--package=coracle-tutorial", "--package=xtask"]
        );
    }
}

//! Finds or installs a Rust toolchain for other targets.

use std::{env, path::PathBuf, process::Command};

use anyhow::{Context, Result};

use super::Target;
use crate::{
    conda,
    process::{builder, root, stdout_of},
};

/// Oldest supported Rust version. Downloads use it too, so that one toolchain serves all checks.
pub(super) const RUST_MIN: &str = env!("CARGO_PKG_RUST_VERSION");

/// An installation of rustc and cargo.
pub(crate) struct Toolchain {
    sysroot: PathBuf,
}

impl Toolchain {
    /// Returns the user's toolchain if it has all `targets`, and otherwise one from conda-forge.
    pub(crate) fn for_targets(targets: &[Target]) -> Result<Self> {
        let own = Self::of(&mut rustc())?;
        if targets.iter().all(|target| own.has_std(*target)) {
            return Ok(own);
        }
        Self::download(targets).with_context(|| {
            let triples: Vec<&str> = targets.iter().map(|target| target.triple).collect();
            format!("a Rust target is missing (`rustup target add {}`), and the download failed", triples.join(" "))
        })
    }

    /// Returns the oldest supported Rust version: the user's, or one from rustup or conda-forge.
    pub(super) fn minimum() -> Result<Self> {
        if stdout_of(rustc().arg("--version"))?.starts_with(&format!("rustc {RUST_MIN}.")) {
            return Self::of(&mut rustc());
        }
        let own = Self::of(builder("rustup").env("RUSTUP_AUTO_INSTALL", "0").args(["run", RUST_MIN, "rustc"]));
        own.or_else(|_| Self::download(&[])).with_context(|| {
            format!("Rust {RUST_MIN} is missing (`rustup toolchain install {RUST_MIN}`), and the download failed")
        })
    }

    /// Returns `cargo SUBCOMMAND` for `targets`, or for this machine if there are none.
    ///
    /// Warnings are errors, and the output goes to `target/platforms`.
    pub(crate) fn cargo(&self, subcommand: &str, targets: &[Target]) -> Command {
        let mut command = builder(self.sysroot.join("bin/cargo"));
        command.args([subcommand, "--locked"]).args(targets.iter().flat_map(|target| ["--target", target.triple]));
        if !targets.iter().all(|target| self.has_std(*target)) {
            command.arg("-Zbuild-std").env("RUSTC_BOOTSTRAP", "1");
        }
        command.env("RUSTC", self.sysroot.join("bin/rustc")).env("RUSTDOC", self.sysroot.join("bin/rustdoc"));
        // A wrapper such as clippy-driver belongs to the user's toolchain. Empty values also override cargo's config.
        command.env("RUSTC_WRAPPER", "").env("RUSTC_WORKSPACE_WRAPPER", "");
        command.env("CARGO_ENCODED_RUSTFLAGS", "-Dwarnings");
        command.env("CARGO_TARGET_DIR", root().join("target/platforms"));
        command.env("CARGO_INCREMENTAL", "0").env("CARGO_PROFILE_DEV_DEBUG", "0");
        command
    }

    fn of(rustc: &mut Command) -> Result<Self> {
        Ok(Self { sysroot: stdout_of(rustc.args(["--print", "sysroot"]))?.trim().into() })
    }

    fn download(targets: &[Target]) -> Result<Self> {
        let mut packages = vec!["rust".to_owned(), format!("rust-std-{}", host()?)];
        packages.extend(targets.iter().map(|target| match *target {
            // conda-forge has no standard library for this target, so cargo builds it.
            Target::WINDOWS_GNU => "rust-src".to_owned(),
            _ => format!("rust-std-{}", target.triple),
        }));
        // The dependencies would add a second C toolchain.
        Ok(Self { sysroot: conda::provide(&packages, RUST_MIN, &["--no-deps"])? })
    }

    fn has_std(&self, target: Target) -> bool {
        self.sysroot.join("lib/rustlib").join(target.triple).join("lib").is_dir()
    }
}

/// Returns this machine's target triple.
pub(super) fn host() -> Result<String> {
    Ok(stdout_of(rustc().args(["--print", "host-tuple"]))?.trim().to_owned())
}

fn rustc() -> Command {
    builder(env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()))
}

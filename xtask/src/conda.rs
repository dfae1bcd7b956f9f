//! Installs toolchains and servers from conda-forge into the user's cache, where all checkouts share them.

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};

use crate::{
    debian::installed,
    process::{builder, stdout_of},
};

/// Environment variable that overrides the folder for toolchains.
const FOLDER_VARIABLE: &str = "CORACLE_TOOLCHAINS";

/// Installs `packages` at `version` unless they are already there, and returns the environment's folder.
///
/// The first package names the environment. `options` are passed to micromamba.
pub(crate) fn provide(packages: &[String], version: &str, options: &[&str]) -> Result<PathBuf> {
    let folder = folder()?;
    fs::create_dir_all(&folder).with_context(|| format!("could not create {}", folder.display()))?;
    let lock = File::create(folder.join("lock")).with_context(|| format!("could not write to {}", folder.display()))?;
    lock.lock()?;
    let prefix = folder.join(format!("{}-{version}", packages[0]));
    let missing = missing(&prefix, packages, version);
    if !missing.is_empty() {
        let mut command = builder(installed("micromamba").context("micromamba is not installed")?);
        println!("== installing {} from conda-forge into {}", missing.join(", "), prefix.display());
        command.arg(if prefix.join("conda-meta").is_dir() { "install" } else { "create" });
        command.args(["--quiet", "--yes", "--override-channels", "--channel", "conda-forge", "--prefix"]);
        stdout_of(command.arg(&prefix).args(options).args(missing))?;
    }
    Ok(prefix)
}

fn folder() -> Result<PathBuf> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let cache = variable("XDG_CACHE_HOME").or_else(|| Some(env::home_dir()?.join(".cache")));
    let folder = variable(FOLDER_VARIABLE).or_else(|| Some(cache?.join("coracle/toolchains")));
    Ok(std::path::absolute(folder.with_context(|| format!("no home directory; set {FOLDER_VARIABLE}"))?)?)
}

/// Returns `name=version` for each package that the environment has no record of.
fn missing(prefix: &Path, packages: &[String], version: &str) -> Vec<String> {
    let records = fs::read_dir(prefix.join("conda-meta")).into_iter().flatten().flatten();
    let records: Vec<String> = records.map(|record| record.file_name().to_string_lossy().into_owned()).collect();
    let is_missing = |name: &&String| !records.iter().any(|record| record.starts_with(&format!("{name}-{version}")));
    packages.iter().filter(is_missing).map(|name| format!("{name}={version}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_packages_are_installed() {
        let prefix = env::temp_dir().join(format!("coracle-conda-{}", std::process::id()));
        let packages = ["rust", "rust-src"].map(String::from);
        assert_eq!(missing(&prefix, &packages, "1.90"), ["rust=1.90", "rust-src=1.90"]);
        fs::create_dir_all(prefix.join("conda-meta")).unwrap();
        fs::write(prefix.join("conda-meta/rust-src-1.90.0-unix_0.json"), "").unwrap();
        assert_eq!(missing(&prefix, &packages, "1.90"), ["rust=1.90"]);
        fs::remove_dir_all(prefix).unwrap();
    }
}

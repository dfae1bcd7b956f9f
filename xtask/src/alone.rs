//! `cargo xtask check-alone`: compiles each published crate and each example crate by itself.
//!
//! A build of the whole workspace unifies the features of dependencies. It therefore hides when a crate needs a feature
//! that it does not enable.

use std::path::Path;

use anyhow::Result;
use clap::Args;
use serde_json::Value;

use crate::process::{cargo, metadata_of, root, step};

/// Package that selects features of other projects' crates, as a build of the whole workspace does.
pub(crate) const SHARED: &str = "coracle-dependencies";

/// Options of `cargo xtask check-alone`.
#[derive(Args, Default)]
pub(crate) struct Options {
    /// Build dependencies with only the features that each crate enables. Slow, but finds more missing features
    #[arg(long)]
    exact: bool,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let metadata = metadata_of(&root())?;
    for arguments in checks(&metadata) {
        let mut command = cargo();
        command.args(["check", "--locked", "--quiet"]).args(&arguments);
        if !options.exact {
            // Most crates of other projects then have the same features in all checks, so they are compiled only once.
            command.args(["--package", SHARED]);
        }
        step(&arguments.join(" "), &mut command)?;
    }
    Ok(())
}

/// Returns the arguments of `cargo check`: one for each published package or example, and one for each feature of the
/// integration crate.
fn checks(metadata: &Value) -> Vec<Vec<String>> {
    let mut checks = Vec::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let is_published = package["publish"].is_null();
        let manifest = Path::new(package["manifest_path"].as_str().unwrap_or_default());
        let is_example = manifest.starts_with(root().join("examples"));
        let Some(name) = package["name"].as_str().filter(|_| is_published || is_example) else { continue };
        let arguments = |rest: &[&str]| [&["--package", name], rest].concat().into_iter().map(str::to_owned).collect();
        checks.push(arguments(&[]));
        if name == "coracle" {
            let features = package["features"].as_object().into_iter().flat_map(|features| features.keys());
            for feature in features.filter(|feature| *feature != "default") {
                checks.push(arguments(&["--no-default-features", "--features", feature]));
            }
        }
    }
    checks
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn published_packages_examples_and_single_features_are_checked() {
        let metadata = json!({ "packages": [
            { "name": "xtask", "publish": [], "features": {} },
            { "name": "demo", "publish": [], "manifest_path": root().join("examples/demo/Cargo.toml") },
            { "name": "coracle-core", "publish": null, "features": { "default": [], "serde": [] } },
            { "name": "coracle", "publish": null, "features": { "default": ["tcp"], "tcp": [] } },
        ] });
        let checks: Vec<String> = checks(&metadata).iter().map(|arguments| arguments.join(" ")).collect();
        let one_feature = "--package coracle --no-default-features --features tcp";
        assert_eq!(checks, ["--package demo", "--package coracle-core", "--package coracle", one_feature]);
    }
}

//! `cargo xtask semver`: checks the public API against every release with cargo-semver-checks.
//!
//! Left to itself, the tool builds the dependencies separately for each crate and version. Instead, this module
//! generates rustdoc JSON once per source tree, and caches it for the releases.

mod merge;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    process::{builder, cargo, metadata_of, root, stdout_of, step},
    released::Release,
    tools,
};

/// Each version of the tool reads the rustdoc JSON of only a few Rust releases. This one needs Rust 1.93 or later.
const TOOL_VERSION: &str = "0.51.0";
/// Features that exist only for our own tests, and are not covered by the compatibility promise.
const INTERNAL_FEATURES: [&str; 2] = ["bugs", "fuzzing"];
/// The flags that cargo-semver-checks itself passes to rustdoc.
const RUSTDOC_FLAGS: &str =
    "-Z unstable-options --document-private-items --document-hidden-items --output-format=json --cap-lints=allow";
/// File that lists the libraries in a JSON directory. It is written last, so it marks the directory as complete.
const INDEX: &str = "libraries.json";

/// Released crates, each followed by the crates that its items have moved to.
const MOVED: [&[&str]; 5] = [
    &["coracle", "coracle-typed"],
    &["coracle-replica", "coracle-storage"],
    &["coracle-service", "coracle-service-base"],
    &["coracle-level", "coracle-kv", "coracle-tables"],
    &["coracle-client", "coracle-proto"],
];

/// Findings that break no program: the lint, and part of the reported item.
const ACCEPTED: [(&str, &str); 7] = [
    // The tool mixes up the methods of two impls. Both are unchanged.
    ("method_receiver_ref_became_mut", "::Typed::"),
    // The new parameter is the closure's return type, which is inferred.
    ("method_requires_different_generic_type_params", "coracle::testing::TestCluster::"),
    // Its methods take types that also have hidden paths. `tests/released` shows that it can still be implemented.
    ("trait_newly_sealed", "trait coracle_level::Kv "),
    // Version 0.1.1 inserted variants, so no order matches both releases. Only `Invariant` can be cast to a number.
    ("enum_no_repr_variant_discriminant_changed", "variant ConnectError::Unreachable 3 -> 4"),
    ("enum_no_repr_variant_discriminant_changed", "variant ConfigError::Recovered 3 -> 4"),
    ("enum_no_repr_variant_discriminant_changed", "variant Refusal::"),
    ("enum_no_repr_variant_discriminant_changed", "variant Invariant::"),
];

/// Options of `cargo xtask semver`.
#[derive(Args, Default)]
pub(crate) struct Options {
    /// Check only this crate; can be repeated [default: all published libraries]
    #[arg(long, short, value_name = "NAME")]
    package: Vec<String>,
}

/// A published library crate.
#[derive(Debug, PartialEq, Deserialize, Serialize)]
struct Library {
    /// Name of its rustdoc JSON file.
    file: String,
    features: BTreeSet<String>,
}

/// Libraries by package name.
type Libraries = BTreeMap<String, Library>;

pub(crate) fn run(options: &Options) -> Result<()> {
    let tool = tools::cargo_tool("cargo-semver-checks", Some(TOOL_VERSION))?;
    let folder = root().join("target/semver/current");
    let is_selected = |name: &String| options.package.is_empty() || options.package.contains(name);
    let mut current = libraries(&metadata_of(&root())?);
    if let Some(unknown) = options.package.iter().find(|name| !current.contains_key(*name)) {
        bail!("{unknown} is not a published library");
    }
    let moved: Vec<_> = MOVED.into_iter().filter(|crates| is_selected(&crates[0].to_owned())).collect();
    current.retain(|name, _| is_selected(name) || moved.iter().any(|crates| crates.contains(&name.as_str())));
    // The JSON format depends on the compiler.
    let rustc = stdout_of(builder("rustc").arg("--version"))?;
    let cache = format!("rustdoc-{}", rustc.split(' ').nth(1).unwrap_or_default());
    let mut baselines = Vec::new();
    for &release in Release::value_variants() {
        let baseline = release.folder().join(&cache);
        if !baseline.join(INDEX).is_file() {
            release.with_source(|source| {
                document(&format!("version {release}"), source, &libraries(&metadata_of(source)?), &baseline)
            })?;
        }
        baselines.push((release, baseline));
    }
    document("the working tree", &root(), &current, &folder)?;
    for crates in moved {
        let file = |name: &str| folder.join(&current[name].file);
        let parts = crates.iter().map(|name| Ok(serde_json::from_slice(&fs::read(file(name))?)?));
        fs::write(file(crates[0]), serde_json::to_vec(&merge::merge(parts.collect::<Result<_>>()?))?)?;
    }
    let mut broken = Vec::new();
    for (release, baseline) in baselines {
        let released: Libraries = serde_json::from_slice(&fs::read(baseline.join(INDEX))?)?;
        for (name, old) in released.iter().filter(|(name, _)| is_selected(name)) {
            println!("== {name}, against version {release}");
            let Some(new) = current.get(name) else {
                broken.push(format!("{name} {release}: the crate was removed"));
                continue;
            };
            // Rustdoc JSON does not list features, so the tool cannot check them.
            let removed = old.features.difference(&new.features);
            broken.extend(removed.map(|feature| format!("{name} {release}: feature `{feature}` was removed")));
            let mut check = builder(&tool);
            // Additions and deprecations are allowed, as in a minor release.
            check.args(["semver-checks", "--release-type", "minor"]);
            check.arg("--baseline-rustdoc").arg(baseline.join(&old.file));
            check.arg("--current-rustdoc").arg(folder.join(&new.file));
            let output = check.args(["--color", "never"]).output();
            let output = output.with_context(|| format!("could not run {}", tool.display()))?;
            let report = String::from_utf8_lossy(&output.stdout);
            let found = findings(&report);
            ensure!(output.status.success() || !found.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
            let new = found.into_iter().filter(|(lint, item)| !is_accepted(release, lint, item));
            broken.extend(new.map(|(lint, item)| format!("{name} {release}: {lint}: {item}")));
        }
    }
    ensure!(broken.is_empty(), "the API is incompatible with a release:\n{}", broken.join("\n"));
    println!("== the API is compatible with all releases");
    Ok(())
}

/// Returns each lint and item in a report from cargo-semver-checks.
fn findings(report: &str) -> Vec<(&str, &str)> {
    let sections = report.split("--- failure ").skip(1).filter_map(|section| {
        let lint = section.split_once(':')?.0;
        let items = section.split_once("Failed in:\n")?.1;
        Some(items.lines().take_while(|line| !line.is_empty()).map(move |item| (lint, item.trim())))
    });
    sections.flatten().collect()
}

fn is_accepted(release: Release, lint: &str, item: &str) -> bool {
    // Discriminants must still match the latest release.
    let is_exempt = !lint.contains("discriminant") || release == Release::V0_1_0;
    is_exempt && ACCEPTED.iter().any(|(name, part)| lint.ends_with(name) && item.contains(part))
}

/// Writes rustdoc JSON for libraries of the workspace at `source` to `output`.
fn document(name: &str, source: &Path, libraries: &Libraries, output: &Path) -> Result<()> {
    // Shared by all versions, so that their common dependencies are checked only once.
    let target = root().join("target/semver/build");
    let mut doc = cargo();
    doc.current_dir(source).args(["doc", "--quiet", "--locked", "--no-deps", "--lib", "--target-dir"]).arg(&target);
    for (package, library) in libraries {
        doc.args(["--package", package]);
        doc.args(library.features.iter().map(|feature| format!("--features={package}/{feature}")));
    }
    // JSON output is unstable.
    doc.env("RUSTC_BOOTSTRAP", "1").env("RUSTDOCFLAGS", RUSTDOC_FLAGS).env("RUSTFLAGS", "--cap-lints=allow");
    step(&format!("generating rustdoc JSON for {name}"), &mut doc)?;
    fs::create_dir_all(output)?;
    for Library { file, .. } in libraries.values() {
        // Moved rather than copied, so that cargo cannot mistake one version's output for another's.
        fs::rename(target.join("doc").join(file), output.join(file))
            .with_context(|| format!("could not move {file}"))?;
    }
    fs::write(output.join(INDEX), serde_json::to_vec(libraries)?)?;
    Ok(())
}

/// Returns the published libraries in the output of `cargo metadata`.
fn libraries(metadata: &Value) -> Libraries {
    let library = |package: &Value| {
        let target = package["targets"].as_array()?.iter().find(|target| target["kind"][0] == "lib")?;
        let features = package["features"].as_object()?.keys();
        let features = features.filter(|feature| !INTERNAL_FEATURES.contains(&feature.as_str())).cloned().collect();
        let file = format!("{}.json", target["name"].as_str()?);
        Some((package["name"].as_str()?.to_owned(), Library { file, features }))
    };
    let packages = metadata["packages"].as_array().into_iter().flatten();
    packages.filter(|package| package["publish"].is_null()).filter_map(library).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_listed_findings_are_accepted() {
        let report = "--- failure trait_newly_sealed: sealed ---\n\nFailed in:\n  trait coracle_level::Kv in a.rs\n  trait B in b.rs\n\n";
        let accepted = findings(report).into_iter().map(|(lint, item)| is_accepted(Release::V0_1_0, lint, item));
        assert_eq!(accepted.collect::<Vec<_>>(), [true, false]);
    }

    #[test]
    fn only_published_libraries_and_public_features_are_checked() {
        let package = |name: &str, publish: Value, kind: &str| {
            let targets = json!([{ "kind": [kind], "name": name.replace('-', "_") }]);
            json!({ "name": name, "publish": publish, "targets": targets, "features": { "tls": [], "bugs": [] } })
        };
        let packages = [
            package("a-lib", Value::Null, "lib"),
            package("a-bin", Value::Null, "bin"),
            package("b", json!([]), "lib"),
        ];
        let expected = Library { file: "a_lib.json".to_owned(), features: ["tls".to_owned()].into() };
        assert_eq!(libraries(&json!({ "packages": packages })), [("a-lib".to_owned(), expected)].into());
    }
}

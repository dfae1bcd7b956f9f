//! Checks the dependencies between crates against the table in docs/internals/architecture.md.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use anyhow::{Context, Result};
use serde_json::Value;

use super::Findings;
use crate::process::{metadata_of, root};

/// Names of the packages that each package may depend on.
type Rules = BTreeMap<String, Vec<String>>;

const TABLE: &str = "docs/internals/architecture.md";

/// Layers without I/O or threads: they must not depend on a runtime.
const PURE: &[&str] = &["coracle-core", "coracle-storage", "coracle-replica", "coracle-sim"];
const RUNTIMES: &[&str] = &["tokio", "async-trait", "tonic", "futures-util", "futures-executor", "async-std", "smol"];

pub(super) fn check(findings: &mut Findings) -> Result<()> {
    let text = fs::read_to_string(root().join(TABLE)).with_context(|| format!("cannot read {TABLE}"))?;
    let rules = read_rules(&text);
    let metadata = metadata_of(&root())?;
    let packages: Vec<&Value> = metadata["packages"].as_array().into_iter().flatten().collect();
    for package in &packages {
        findings.faults.extend(dependency_faults(package, &rules));
        findings.faults.extend(lint_fault(package)?);
    }
    let is_there = |name: &&String| packages.iter().any(|package| package["name"] == name.as_str());
    let missing = rules.keys().filter(|name| !is_there(name));
    findings.faults.extend(missing.map(|name| format!("{TABLE}: package {name} does not exist")));
    Ok(())
}

/// Reads the table of crates. Its columns are folder, package, contents and dependencies.
fn read_rules(text: &str) -> Rules {
    let mut rules = Rules::new();
    let mut all = Vec::new();
    for line in text.lines() {
        let cells: Vec<&str> = line.trim().trim_matches('|').split('|').map(str::trim).collect();
        let &[_, package, _, targets] = cells.as_slice() else { continue };
        let Some(name) = package.strip_prefix('`').and_then(|rest| rest.strip_suffix('`')) else { continue };
        let targets = match targets {
            "-" => Vec::new(),
            // "All" means all packages in the rows above.
            "all" | "all of the above" => all.clone(),
            names => names.split(',').map(|name| package_of(name.trim())).collect(),
        };
        rules.insert(name.to_owned(), targets);
        all.push(name.to_owned());
    }
    rules
}

/// Adds the prefix that the table leaves out.
fn package_of(name: &str) -> String {
    if name == "coracle" { name.to_owned() } else { format!("coracle-{name}") }
}

fn dependency_faults(package: &Value, rules: &Rules) -> Vec<String> {
    let name = package["name"].as_str().unwrap_or_default();
    if !rules.contains_key(name) {
        return vec![format!("{name} is not in the crate table in {TABLE}")];
    }
    let allowed = below(name, rules);
    let mut faults = Vec::new();
    for dependency in package["dependencies"].as_array().into_iter().flatten() {
        let target = dependency["name"].as_str().unwrap_or_default();
        if dependency["kind"] == "dev" {
            // Tests may wire up anything.
            continue;
        }
        if rules.contains_key(target) && !allowed.contains(target) {
            faults.push(format!("{name} depends on {target}: the crate table in {TABLE} does not allow it"));
        }
        if PURE.contains(&name) && RUNTIMES.contains(&target) {
            faults.push(format!("{name} depends on {target}: this layer has no I/O and no async"));
        }
    }
    faults
}

/// Returns the direct and indirect dependencies that a crate may have.
fn below<'a>(name: &str, rules: &'a Rules) -> BTreeSet<&'a str> {
    let targets = |name: &str| rules.get(name).into_iter().flatten().map(String::as_str);
    let mut found = BTreeSet::new();
    let mut open: Vec<&str> = targets(name).collect();
    while let Some(next) = open.pop() {
        if found.insert(next) {
            open.extend(targets(next));
        }
    }
    found
}

fn lint_fault(package: &Value) -> Result<Option<String>> {
    let path = package["manifest_path"].as_str().unwrap_or_default();
    let manifest = fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
    let lints = manifest.split("[lints]").nth(1).map(|rest| rest.trim_start().starts_with("workspace = true"));
    // One needs unsafe code and the other unused dependencies, and a crate cannot inherit only some lints.
    let has_own_lints = ["coracle-server-sim", "coracle-dependencies"].iter().any(|name| package["name"] == *name);
    let is_missing = lints != Some(true) && !has_own_lints;
    Ok(is_missing.then(|| format!("{path}: expected [lints] workspace = true")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn ours() -> Rules {
        read_rules(&fs::read_to_string(root().join(TABLE)).unwrap())
    }

    fn faults(name: &str, dependency: &str, kind: &Value) -> usize {
        dependency_faults(&json!({"name": name, "dependencies": [{"name": dependency, "kind": kind}]}), &ours()).len()
    }

    #[test]
    fn row_names_a_package_and_its_dependencies() {
        let text = "| Folder | Package | What | Rules |\n|---|---|---|---|\n| `a` | `coracle-a` | A | - |\n\
            | `b` | `coracle` | B, the second | a |\n| `c` | `coracle-c` | C | all of the above |\n| `d` | - | D | all |\n";
        let of = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let expected =
            [("coracle-a", of(&[])), ("coracle", of(&["coracle-a"])), ("coracle-c", of(&["coracle-a", "coracle"]))];
        assert_eq!(read_rules(text), expected.map(|(name, targets)| (name.to_owned(), targets)).into());
    }

    #[test]
    fn dependencies_point_down_only() {
        assert_eq!(faults("coracle-node", "coracle-core", &Value::Null), 0);
        assert_eq!(faults("coracle-core", "coracle-storage", &Value::Null), 1);
        assert_eq!(faults("coracle-level", "coracle-node", &Value::Null), 1);
        assert_eq!(faults("coracle-level", "coracle-node", &json!("dev")), 0);
        assert_eq!(faults("coracle", "coracle-server", &Value::Null), 1);
    }

    #[test]
    fn adapter_depends_on_no_other_adapter() {
        let ours = ours();
        let adapters: Vec<&String> =
            ours.keys().filter(|name| name.contains("-storage-") || name.contains("-transport-")).collect();
        assert!(adapters.len() >= 4, "{adapters:?}");
        for name in adapters {
            assert_eq!(faults(name, "coracle-node", &Value::Null), 1, "{name}");
            assert_eq!(faults(name, "coracle-storage-memory", &Value::Null), 1, "{name}");
        }
    }

    #[test]
    fn pure_layer_with_a_runtime_and_unlisted_package_are_reported() {
        assert_eq!(faults("coracle-replica", "tokio", &Value::Null), 1);
        assert_eq!(faults("coracle-node", "tokio", &Value::Null), 0);
        assert_eq!(faults("coracle-other", "tokio", &Value::Null), 1);
    }
}

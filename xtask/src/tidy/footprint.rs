//! Checks what applications have to compile, with `cargo tree`.

use std::collections::BTreeSet;

use anyhow::Result;

use super::Findings;
use crate::process::{cargo, stdout_of};

/// A package, its features, and the prefixes of the packages that it must not compile.
const RULES: [(&str, &str, &[&str]); 2] = [
    ("coracle-app", "tls", &["mlua", "coracle-redis", "coracle-etcd"]),
    ("coracle-client", "typed,tls", &["coracle-node", "coracle-replica", "coracle-storage-", "redb", "sled"]),
];

pub(super) fn check(findings: &mut Findings) -> Result<()> {
    for (package, features, excluded) in RULES {
        let options = ["tree", "--edges=normal,build", "--prefix=none", "--package", package, "--features", features];
        let tree = stdout_of(cargo().args(options))?;
        let fault = |name| format!("{package} compiles {name}; see `cargo tree --package {package} --invert {name}`");
        findings.faults.extend(found(&tree, excluded).into_iter().map(fault));
    }
    Ok(())
}

/// Returns the packages in a tree that start with one of the prefixes.
fn found<'a>(tree: &'a str, prefixes: &[&str]) -> BTreeSet<&'a str> {
    let names = tree.lines().filter_map(|line| line.split(' ').next());
    names.filter(|name| prefixes.iter().any(|prefix| name.starts_with(prefix))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excluded_package_is_reported_once() {
        let tree = "coracle-app v1\ncoracle-storage-redis v1\nmlua v1\nmlua v1 (*)\n";
        assert_eq!(Vec::from_iter(found(tree, &["mlua", "coracle-redis"])), ["mlua"]);
    }
}

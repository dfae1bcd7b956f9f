//! Checks that every promise, contract and hazard in the docs has a test named after it, such as `c12_…` for C12.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::{Findings, read, tracked};

/// The letter of each kind of code, and the Markdown that precedes a code where it is defined.
const DEFINITIONS: [(char, &str); 3] = [('P', "| "), ('C', "### "), ('H', "- **")];

/// Codes without a test of their own name, and how they are covered instead.
const EXCEPTIONS: [(&str, &str); 4] = [
    ("P4", "invariants I1 to I5, which the simulator and the model checker check in every state"),
    ("P8", "each limit has its own test, and `cargo xtask bench growth --only memory` measures a whole process"),
    ("P10", "`cargo xtask check-nostd` proves that the core has no clock"),
    ("H44", "the same scenario as H5"),
];

pub(super) fn check(findings: &mut Findings) -> Result<()> {
    let mut defined = BTreeSet::new();
    let mut tested = BTreeSet::new();
    for page in tracked(&["docs/*.md"])? {
        defined.extend(definitions(&read(&page)?));
    }
    for (letter, prefix) in DEFINITIONS {
        ensure!(defined.contains(&format!("{letter}1")), "no line in docs/ starts with \"{prefix}{letter}1\"");
    }
    for file in tracked(&["*.rs"])? {
        tested.extend(tests(&read(&file)?));
    }
    // Each scenario script runs as a test of the same name.
    let scripts = tracked(&["crates/core/tests/*.txt"])?;
    tested.extend(scripts.iter().filter_map(|path| path.rsplit('/').next()).flat_map(codes_of));
    findings.faults.extend(faults(&defined, &tested, &EXCEPTIONS));
    Ok(())
}

/// Returns the codes that a page defines.
fn definitions(page: &str) -> impl Iterator<Item = String> {
    page.lines().filter_map(|line| {
        DEFINITIONS.iter().find_map(|(letter, prefix)| {
            let rest = line.strip_prefix(prefix)?.strip_prefix(*letter)?;
            let number: u32 = rest.split([' ', '*']).next()?.parse().ok()?;
            Some(format!("{letter}{number}"))
        })
    })
}

/// Returns the codes that functions in Rust source are named after.
fn tests(source: &str) -> impl Iterator<Item = String> {
    let signatures = source.lines().map(|line| line.trim_start().trim_start_matches("async "));
    signatures.filter_map(|line| line.strip_prefix("fn ")).flat_map(codes_of)
}

/// Returns the codes at the start of a name: `C22` and `H7` for `c22_h07_…`.
fn codes_of(name: &str) -> impl Iterator<Item = String> {
    name.split('_').map_while(|word| {
        let (letter, _) = DEFINITIONS.iter().find(|(letter, _)| word.starts_with(letter.to_ascii_lowercase()))?;
        Some(format!("{letter}{}", word[1..].parse::<u32>().ok()?))
    })
}

fn faults(defined: &BTreeSet<String>, tested: &BTreeSet<String>, exceptions: &[(&str, &str)]) -> Vec<String> {
    let untested: Vec<&str> = defined.difference(tested).map(String::as_str).collect();
    let missing = untested.iter().filter(|code| exceptions.iter().all(|(excepted, _)| excepted != *code));
    let missing = missing.map(|code| {
        format!("{code} has no test; start a test's name with {}{:0>2}_", code[..1].to_lowercase(), &code[1..])
    });
    let obsolete = exceptions.iter().filter(|(code, _)| !untested.contains(code));
    missing.chain(obsolete.map(|(code, _)| format!("{}: remove the obsolete exception for {code}", file!()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_read_from_definitions_and_test_names() {
        let page = "| P1 | Text |\n| C1, C2 | crates |\n### C12 Reads\n### Cache\n- **H7** Text (H8)\n| Peers | 3 |\n";
        assert_eq!(definitions(page).collect::<Vec<_>>(), ["P1", "C12", "H7"]);
        let source = "fn h07_a() {}\n    async fn c12_h08_b() {}\nfn cache_c() {}\n// fn p01_d() {}\nfn p7_e() {}";
        assert_eq!(tests(source).collect::<Vec<_>>(), ["H7", "C12", "H8", "P7"]);
    }

    #[test]
    fn untested_codes_and_obsolete_exceptions_are_reported() {
        let set = |codes: &[&str]| codes.iter().map(|code| (*code).to_owned()).collect();
        let defined = set(&["C1", "H7", "P2"]);
        let tested = set(&["C1"]);
        assert_eq!(faults(&defined, &tested, &[("P2", "")]), ["H7 has no test; start a test's name with h07_"]);
        let found = faults(&defined, &tested, &[("P2", ""), ("H7", ""), ("C1", "")]);
        assert!(found.len() == 1 && found[0].ends_with("obsolete exception for C1"), "{found:?}");
    }
}

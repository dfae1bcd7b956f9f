//! Checks docs/internals/promises.md: each promise, contract and hazard has a row, and each test that the page names exists.

use std::{collections::BTreeSet, fs};

use anyhow::{Context, Result};

use super::{Findings, tracked};
use crate::process::root;

const PAGE: &str = "docs/internals/promises.md";
/// The letter of each kind of row, and the number of the last one.
const CODES: &[(char, usize)] = &[('P', 10), ('C', 31), ('H', 70)];
/// Begins the text of a row that has no test yet.
const NOT_BUILT: &str = "Not built";

pub(super) fn check(findings: &mut Findings) -> Result<()> {
    let text = fs::read_to_string(root().join(PAGE)).with_context(|| format!("cannot read {PAGE}"))?;
    let faults = faults(&text, CODES, &names()?);
    findings.faults.extend(faults.into_iter().map(|fault| format!("{PAGE}:{fault}")));
    Ok(())
}

/// Returns the paths of all tracked Rust files and scripts, their names without extension, and all functions in them.
fn names() -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for file in tracked(&["*.rs", "*.txt"])? {
        if file.ends_with(".rs") {
            let text = fs::read_to_string(root().join(&file)).with_context(|| format!("cannot read {file}"))?;
            names.extend(functions(&text));
        }
        let stem = file.rsplit('/').next().and_then(|name| name.split('.').next());
        names.extend(stem.map(str::to_owned));
        names.insert(file);
    }
    Ok(names)
}

/// Returns the names that follow `fn`.
fn functions(text: &str) -> impl Iterator<Item = String> {
    let words = text.split("fn ").skip(1);
    words.map(|rest| rest.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect())
}

/// Each fault begins with the number of its line, or with 1 if a row is missing.
fn faults(page: &str, codes: &[(char, usize)], names: &BTreeSet<String>) -> Vec<String> {
    let mut faults = Vec::new();
    let mut missing: BTreeSet<String> =
        codes.iter().flat_map(|(letter, last)| (1..=*last).map(move |number| format!("{letter}{number}"))).collect();
    for (number, line) in (1..).zip(page.lines()) {
        let Some((code, row)) = line.strip_prefix("| ").and_then(|line| line.split_once(" |")) else { continue };
        let quoted: Vec<&str> = row.split('`').skip(1).step_by(2).collect();
        let unknown = quoted.iter().filter(|name| !is_known(name, names));
        faults.extend(unknown.map(|name| format!("{number}: there is no test or file {name}")));
        if is_code(code, codes) {
            if !missing.remove(code) {
                faults.push(format!("{number}: {code} has no meaning, or another row"));
            }
            if quoted.is_empty() && !row.contains(NOT_BUILT) {
                faults.push(format!("{number}: {code} names no test: expected one, or \"{NOT_BUILT}\" and why"));
            }
        }
    }
    faults.extend(missing.into_iter().map(|code| format!("1: {code} has no row")));
    faults
}

/// Returns whether a first cell looks like the code of a row, such as `H17`.
fn is_code(cell: &str, codes: &[(char, usize)]) -> bool {
    let mut chars = cell.chars();
    let is_letter = chars.next().is_some_and(|first| codes.iter().any(|(letter, _)| *letter == first));
    is_letter && cell.len() > 1 && chars.all(|c| c.is_ascii_digit())
}

/// Accepts functions, files, checks such as `module::function`, all checks of a module (`module::*`), and commands, which have spaces.
fn is_known(name: &str, names: &BTreeSet<String>) -> bool {
    name.contains(' ') || names.contains(name) || name.split("::").all(|part| part == "*" || names.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(page: &str) -> Vec<String> {
        let names = functions("    fn h01_one() {}\nasync fn h02_two() {}").chain(["a/b.rs".into(), "b".into()]);
        faults(page, &[('H', 2)], &names.collect())
    }

    #[test]
    fn page_with_a_row_for_each_code_and_existing_tests_has_no_faults() {
        assert_eq!(found("| H1 | `h01_one` |\n| H2 | `h02_two`, `b::h01_one` |\n"), Vec::<String>::new());
        assert_eq!(found("| H1 | `a/b.rs`, `b::*` |\n| H2 | Not built: later |\n"), Vec::<String>::new());
        assert_eq!(found("| H1 | `cargo xtask x` |\n| H2 | `b` |\n| Hosts | `h01_one` |\n"), Vec::<String>::new());
    }

    #[test]
    fn missing_rows_and_unknown_tests_are_reported_with_their_lines() {
        let wrong = [
            ("| H1 | `h01_one` |\n", "1: H2 has no row"),
            ("| H1 | `h01_one` |\n| H2 | `h02_two` |\n| H2 | `h02_two` |\n", "3: H2 has no meaning, or another row"),
            ("| H1 | `h01_one` |\n| H2 | `h02_two` |\n| H3 | `h02_two` |\n", "3: H3 has no meaning, or another row"),
            ("| H1 | `h01_one` |\n| H2 | `h02_other` |\n", "2: there is no test or file h02_other"),
            (
                "| H1 | `h01_one` |\n| H2 | `b` |\n\n| A store | `c::h01_one` |\n",
                "4: there is no test or file c::h01_one",
            ),
            ("| H1 | `h01_one` |\n| H2 | the simulator |\n", "2: H2 names no test"),
        ];
        for (page, expected) in wrong {
            let faults = found(page);
            assert!(faults.len() == 1 && faults[0].starts_with(expected), "{faults:?}");
        }
    }
}

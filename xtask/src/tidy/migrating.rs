//! Checks docs/reference/nodejs.md: each of the older projects' features has a row, whose Coracle names a
//! compiled test uses.

use std::collections::BTreeSet;

use anyhow::Result;

use super::{Findings, read};

const PAGE: &str = "docs/reference/nodejs.md";
/// The features, with the same headings as the page.
const LIST: &str = "xtask/src/tidy/older_features.txt";
/// The test that uses the Coracle names.
const TEST: &str = "crates/server/tests/integration/nodejs_names.rs";

pub(super) fn check(findings: &mut Findings) -> Result<()> {
    let faults = faults(&read(PAGE)?, &read(LIST)?, &names_in_code(&read(TEST)?));
    findings.faults.extend(faults.into_iter().map(|fault| format!("{PAGE}:{fault}")));
    Ok(())
}

/// Returns the paths in `source`, such as `Node::id`, and also their single segments. Comments do not count.
fn names_in_code(source: &str) -> BTreeSet<String> {
    let paths = source.lines().filter_map(|line| line.split("//").next()).flat_map(paths);
    paths.flat_map(|path| path.split("::").chain([path])).map(str::to_owned).collect()
}

/// Returns the identifiers and paths in code, outside of string literals.
fn paths(code: &str) -> impl Iterator<Item = &str> {
    let parts = code.split('"').step_by(2).flat_map(|it| it.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c)));
    parts.map(|path| path.trim_matches(':')).filter(|path| !path.is_empty())
}

/// Returns the names that a cell uses, without the placeholders for arguments.
fn names(cell: &str) -> impl Iterator<Item = &str> {
    quoted(cell).flat_map(paths).filter(|name| !["n", "range"].contains(name))
}

/// Returns the names in backquotes.
fn quoted(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

/// Returns the other lines below a heading of the third level, with their numbers and the two headings above them.
fn below_headings(text: &str) -> impl Iterator<Item = (usize, [&str; 2], &str)> {
    let mut headings = [""; 2];
    (1..).zip(text.lines()).filter_map(move |(number, line)| {
        if let Some(project) = line.strip_prefix("## ") {
            headings = [project, ""];
        } else if let Some(kind) = line.strip_prefix("### ") {
            headings[1] = kind;
        } else if !headings[1].is_empty() && !line.is_empty() {
            return Some((number, headings, line));
        }
        None
    })
}

/// Each fault begins with the number of its line, or with 1 if a row is missing.
fn faults(page: &str, list: &str, known: &BTreeSet<String>) -> Vec<String> {
    let mut faults = Vec::new();
    let mut missing: BTreeSet<([&str; 2], &str)> =
        below_headings(list).map(|(_, headings, feature)| (headings, feature)).collect();
    for (number, headings, line) in below_headings(page) {
        let Some((features, row)) = line.strip_prefix("| ").and_then(|line| line.split_once(" | ")) else { continue };
        let (equivalent, difference) = row.split_once(" |").unwrap_or((row, ""));
        if quoted(features).next().is_none() {
            // The head of a table.
            continue;
        }
        for feature in quoted(features).filter(|feature| !missing.remove(&(headings, *feature))) {
            faults.push(format!("{number}: `{feature}` is a duplicate, or is not in {LIST}"));
        }
        let unknown = names(equivalent).filter(|name| !known.contains(*name));
        faults.extend(unknown.map(|name| format!("{number}: {name} is not used in {TEST}")));
        if quoted(equivalent).next().is_none() && !difference.contains(char::is_alphabetic) {
            faults.push(format!("{number}: expected the Coracle equivalent, or the reason there is none"));
        }
    }
    faults.extend(
        missing
            .into_iter()
            .map(|([project, kind], feature)| format!("1: `{feature}` has no row below \"{project}\", \"{kind}\"")),
    );
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = "A list.\n\n## raft\n### Options\npeers\ntwo words\n### Events\npeers\n";
    const PAGE: &str = "# Page\n| `other` |\n## raft\n### Options\n\n| Option | Coracle | Difference |\n|---|---|---|\n\
        | `peers`, `two words` | `Builder::peers` | |\n### Events\n| `peers` | – | Not `built` yet. |\n";

    fn found(page: &str) -> Vec<String> {
        let known = names_in_code("Builder::peers(Node::db) // Builder::db");
        faults(page, LIST, &known)
    }

    #[test]
    fn page_with_a_row_for_each_feature_has_no_faults() {
        assert_eq!(found(PAGE), Vec::<String>::new());
    }

    #[test]
    fn missing_features_and_unknown_names_are_reported_with_their_lines() {
        let wrong = [
            (", `two words`", "", "1: `two words` has no row below \"raft\", \"Options\""),
            ("| `peers` | –", "| Peers | –", "1: `peers` has no row below \"raft\", \"Events\""),
            ("`two words`", "`two words`, `peers`", "8: `peers` is a duplicate"),
            ("`two words`", "`two words`, `three`", "8: `three` is a duplicate, or is not in"),
            ("Builder::peers", "Builder::db", "8: Builder::db is not used in"),
            ("Not `built` yet.", "", "10: expected the Coracle equivalent, or the reason"),
        ];
        for (old, new, expected) in wrong {
            let faults = found(&PAGE.replace(old, new));
            assert!(faults.len() == 1 && faults[0].starts_with(expected), "{expected}: {faults:?}");
        }
    }
}

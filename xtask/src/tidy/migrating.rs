//! Checks docs/reference/nodejs.md: each of the older projects' features has a row, whose Coracle names exist.

use std::collections::BTreeSet;

use anyhow::Result;

use super::{Findings, read, tracked};

const PAGE: &str = "docs/reference/nodejs.md";
/// The features, with the same headings as the page.
const LIST: &str = "xtask/src/tidy/older_features.txt";

pub(super) fn check(findings: &mut Findings) -> Result<()> {
    let faults = faults(&read(PAGE)?, &read(LIST)?, &words_in_code()?);
    findings.faults.extend(faults.into_iter().map(|fault| format!("{PAGE}:{fault}")));
    Ok(())
}

/// Returns all words in the code of the crates. Tests do not count, since they also use the names of earlier releases.
fn words_in_code() -> Result<BTreeSet<String>> {
    let mut known = BTreeSet::new();
    for file in tracked(&["crates/*/src/*.rs"])? {
        known.extend(words(&read(&file)?).map(str::to_owned));
    }
    Ok(known)
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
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
        let (names, difference) = row.split_once(" |").unwrap_or((row, ""));
        if quoted(features).next().is_none() {
            // The head of a table.
            continue;
        }
        for feature in quoted(features).filter(|feature| !missing.remove(&(headings, *feature))) {
            faults.push(format!("{number}: `{feature}` is a duplicate, or is not in {LIST}"));
        }
        let unknown = quoted(names).flat_map(words).filter(|word| !known.contains(*word));
        faults.extend(unknown.map(|word| format!("{number}: {word} does not exist in any crate")));
        if quoted(names).next().is_none() && !difference.contains(char::is_alphabetic) {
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
        let known = BTreeSet::from(["Builder", "peers"].map(str::to_owned));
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
            ("Builder::peers", "Builder::friends", "8: friends does not exist in any crate"),
            ("Not `built` yet.", "", "10: expected the Coracle equivalent, or the reason"),
        ];
        for (old, new, expected) in wrong {
            let faults = found(&PAGE.replace(old, new));
            assert!(faults.len() == 1 && faults[0].starts_with(expected), "{expected}: {faults:?}");
        }
    }
}

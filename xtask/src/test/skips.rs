//! Finds the tests that did not run, although the test harness reports success.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// A test that was skipped, entirely or in part.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Skip {
    pub(crate) test: String,
    /// What the test needs, in one word.
    pub(crate) requirement: String,
    reason: String,
}

impl fmt::Display for Skip {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} needs {}: {}", self.test, self.requirement, self.reason)
    }
}

/// Returns the ignored tests in a test binary's output, and those that printed `skipped: TEST needs WORD: REASON`.
pub(crate) fn skips(output: &str) -> BTreeSet<Skip> {
    let parse = |line| {
        let (test, requirement, reason) = reported(line).or_else(|| ignored(line))?;
        Some(Skip { test: test.to_owned(), requirement: requirement.to_owned(), reason: reason.to_owned() })
    };
    output.lines().filter_map(parse).collect()
}

/// Returns one line for each requirement and reason.
pub(super) fn by_requirement<'a>(skips: impl Iterator<Item = &'a Skip>) -> Vec<String> {
    let mut groups = BTreeMap::<_, Vec<&Skip>>::new();
    for skip in skips {
        groups.entry((&skip.requirement, &skip.reason)).or_default().push(skip);
    }
    let lines = groups.into_iter().map(|((requirement, reason), skips)| match skips[..] {
        [skip] => skip.to_string(),
        _ => format!("{} tests need {requirement}: {reason}", skips.len()),
    });
    lines.collect()
}

fn reported(line: &str) -> Option<(&str, &str, &str)> {
    // With one output file, a report may follow the start of a test's result line.
    let (_, text) = line.split_once("skipped: ").filter(|(start, _)| start.is_empty() || start.starts_with("test "))?;
    let parts = text.split_once(" needs ").and_then(|(test, rest)| Some((test, rest.split_once(": ")?)));
    // A malformed line must not turn a skip into a pass.
    let (test, (requirement, reason)) = parts.unwrap_or(("a test", ("something", text)));
    Some((test, requirement, reason))
}

fn ignored(line: &str) -> Option<(&str, &str, &str)> {
    let (test, reason) = line.strip_prefix("test ")?.split_once(" ... ignored")?;
    Some((test, "--ignored", reason.strip_prefix(", ").unwrap_or("it is marked as ignored")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_with_the_same_reason_share_a_line() {
        let found =
            skips("skipped: a needs go: missing\nskipped: b needs mounts: denied\nskipped: c needs go: missing");
        assert_eq!(by_requirement(found.iter()), ["2 tests need go: missing", "b needs mounts: denied"]);
    }

    #[test]
    fn skip_inside_a_result_line_is_found() {
        let found = skips("test a ... skipped: a needs go: missing\nok\n");
        assert_eq!(by_requirement(found.iter()), ["a needs go: missing"]);
    }

    #[test]
    fn reported_malformed_and_ignored_skips_are_found_once() {
        let output = "test a::b ... ok\ntest c ... ignored, too slow\ntest skipped::d ... ok\n\
            skipped: a::b needs mounts: mount: denied\nskipped: a::b needs mounts: mount: denied\nskipped: no disk\n";
        let found: Vec<String> = skips(output).iter().map(Skip::to_string).collect();
        let expected =
            ["a test needs something: no disk", "a::b needs mounts: mount: denied", "c needs --ignored: too slow"];
        assert_eq!(found, expected);
    }
}

//! Checks the text of all tracked files.

use std::fs;

use anyhow::{Context, Result};

use super::{Findings, tracked};
use crate::process::root;

const COLUMNS_MAX: usize = 120;

/// Begins each generated file. Rules of style do not apply to those.
const GENERATED: &str = "// This file is @generated";

/// Text that Rust files must not contain, and the reason. Each is in two parts here, so that this file does not contain
/// it.
const FORBIDDEN_IN_RUST: &[(&str, &str)] = &[
    (concat!("to", "do!("), "finish it or remove it"),
    (concat!("unimple", "mented!("), "finish it or remove it"),
    (concat!("#[ig", "nore"), "an ignored test proves nothing"),
    (concat!("db", "g!("), "remove this debugging aid"),
];

/// Text that no tracked file may contain, and the reason.
const FORBIDDEN: &[(&str, &str)] = &[
    (concat!("FIX", "ME"), "fix it, or explain the limit in a comment"),
    (concat!("XX", "X:"), "fix it, or explain the limit in a comment"),
    (concat!("<<<", "<<<< "), "an unresolved merge conflict"),
    (concat!(">>>", ">>>> "), "an unresolved merge conflict"),
    (concat!("/ho", "me/"), "a machine-specific path"),
    (concat!("/Us", "ers/"), "a machine-specific path"),
    (concat!("/wo", "rk/"), "a machine-specific path"),
    (concat!("/tmp/", "bin"), "a machine-specific path"),
];

pub(super) fn check(findings: &mut Findings) -> Result<()> {
    for name in tracked(&[])? {
        let bytes = fs::read(root().join(&name)).with_context(|| format!("cannot read {name}"))?;
        // Test data may be binary.
        if let Ok(text) = String::from_utf8(bytes) {
            check_text(&name, &text, findings);
        }
    }
    Ok(())
}

fn check_text(name: &str, text: &str, findings: &mut Findings) {
    let is_rust = name.ends_with(".rs");
    let of_rust = FORBIDDEN_IN_RUST.iter().filter(|_| is_rust);
    for (what, why) in of_rust.chain(FORBIDDEN) {
        for (number, _) in text.lines().enumerate().filter(|(_, line)| line.contains(what)) {
            findings.faults.push(format!("{name}:{}: \"{what}\": {why}", number + 1));
        }
    }
    if !is_rust || text.starts_with(GENERATED) {
        return;
    }
    let fault = |number| format!("{name}:{number}: comment is wider than {COLUMNS_MAX} columns; wrap it");
    findings.faults.extend(wide_comments(text).into_iter().map(fault));
}

/// Returns the numbers of the comment lines that are too wide. Tables, code blocks and lone links cannot be wrapped.
fn wide_comments(source: &str) -> Vec<usize> {
    let mut wide = Vec::new();
    let mut is_code = false;
    for (number, line) in (1..).zip(source.lines()) {
        let Some(comment) = line.trim_start().strip_prefix("//") else {
            is_code = false;
            continue;
        };
        let text = comment.trim_start_matches(['/', '!']).trim();
        is_code ^= text.starts_with("```");
        let is_exempt = is_code || text.starts_with('|') || is_link(text);
        if line.chars().count() > COLUMNS_MAX && !is_exempt {
            wide.push(number);
        }
    }
    wide
}

/// Returns whether the text is a single word such as a URL, a Markdown link, or a link definition.
fn is_link(text: &str) -> bool {
    let target = text.strip_prefix('[').and_then(|rest| Some(rest.split_once(']')?.1.trim_start_matches(": ")));
    !target.unwrap_or(text).contains(' ')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(name: &str, text: &str) -> Vec<String> {
        let mut findings = Findings::default();
        check_text(name, text, &mut findings);
        findings.faults
    }

    #[test]
    fn forbidden_text_is_reported_with_its_line() {
        let text = concat!("fn f() {\n    to", "do!()\n}\n");
        assert_eq!(faults("a.rs", text).len(), 1);
        assert!(faults("a.rs", text)[0].starts_with("a.rs:2:"));
        assert!(faults("a.md", text).is_empty());
    }

    #[test]
    fn wide_comment_is_reported_unless_it_cannot_be_wrapped() {
        let words = "word ".repeat(30);
        let url = format!("https://example.com/{}", "x".repeat(120));
        let fits = format!("// {} b", "é".repeat(115));
        let lines = [
            fits.clone(),
            format!(" {fits}"),
            format!("/// | {words} |"),
            format!("//! <{url}>"),
            format!("/// [a link]({url})."),
            format!("/// [a link]: {url}"),
            format!("/// [a link]({url}) and text"),
            format!("/// ```\n/// {words}\n/// ```"),
            format!("/// {words}"),
            format!("let text = \"{words}\";"),
        ];
        let source = lines.join("\n");
        assert_eq!(wide_comments(&source), [2, 7, 11]);
        assert_eq!(faults("a.rs", &source).len(), 3);
    }

    #[test]
    fn generated_file_may_have_wide_comments() {
        assert!(faults("a.rs", &format!("{GENERATED} {}", "word ".repeat(30))).is_empty());
    }
}

//! Commands in the documentation, for tests that run them as written.

use std::fs;

/// Returns the commands of each code block in a section of `docs/operations/recovery.md`, without comments.
///
/// # Panics
/// Panics if there is no such section.
#[track_caller]
pub fn operations(section: &str) -> Vec<Vec<String>> {
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operations/recovery.md")).unwrap();
    let (_, text) = page.split_once(&format!("\n## {section}\n")).unwrap_or_else(|| panic!("no section {section}"));
    let text = text.split("\n## ").next().unwrap_or_default();
    // Every second part is inside of a block.
    text.split("```").skip(1).step_by(2).map(commands).collect()
}

fn commands(block: &str) -> Vec<String> {
    // The first line has the language.
    let lines = block.split_once('\n').map(|(_, lines)| lines.replace("\\\n", " ")).unwrap_or_default();
    let line =
        |line: &str| line.split(" #").next().unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ");
    lines.lines().map(line).filter(|line| !line.is_empty()).collect()
}

//! Checks that no new item is hidden from the documentation outside `internal` modules.

use std::path::Path;

use anyhow::Result;

use super::{Findings, read, tracked};

/// The items that releases have hidden elsewhere, one `CRATE NAME` per line. This list must not grow.
const RELEASED: &str = include_str!("released_hidden.txt");
const MODULE: &str = "internal";
const KEYWORDS: [&str; 11] =
    ["async", "const", "enum", "fn", "macro_rules", "mod", "pub", "struct", "trait", "type", "use"];

pub(super) fn check(findings: &mut Findings) -> Result<()> {
    let mut allowed: Vec<&str> = RELEASED.lines().collect();
    for file in tracked(&["crates/*/src/*.rs"])? {
        findings.faults.extend(new_items(&file, &read(&file)?, &mut allowed));
    }
    findings.faults.extend(
        allowed.iter().map(|item| format!("released_hidden.txt: remove \"{item}\", which is no longer hidden")),
    );
    Ok(())
}

/// Reports a file's hidden items, except for those that it finds in `allowed` and removes from there.
fn new_items(file: &str, source: &str, allowed: &mut Vec<&str>) -> Vec<String> {
    let mut faults = Vec::new();
    if Path::new(file).with_extension("").iter().any(|part| part == MODULE) {
        return faults;
    }
    let package = file.split('/').nth(1).unwrap_or_default();
    for name in source.split("#[doc(hidden)]\n").skip(1).flat_map(declared_names) {
        if let Some(at) = allowed.iter().position(|entry| entry.split_once(' ') == Some((package, name))) {
            allowed.swap_remove(at);
        } else if name != MODULE {
            faults.push(format!("{file}: `{name}` is hidden; document it, or move it to `internal`"));
        }
    }
    faults
}

/// Returns the name of the first item in formatted source code, or all the names that it re-exports.
fn declared_names(source: &str) -> Vec<&str> {
    let mut item = source.trim_start();
    while item.starts_with(['#', '/']) {
        let end = if item.starts_with('#') { "]\n" } else { "\n" };
        item = item.split_once(end).map_or("", |(_, rest)| rest.trim_start());
    }
    match item.strip_prefix("pub use ").and_then(|rest| rest.split_once(';')) {
        Some((paths, _)) => paths.split(',').filter_map(|path| identifiers(path).last()).collect(),
        None => identifiers(item).take(1).collect(),
    }
}

fn identifiers(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    words.filter(|word| !word.is_empty() && !KEYWORDS.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_in_a_hidden_reexport_counts() {
        assert_eq!(declared_names("#[deprecated(\n    note = \"x\"\n)]\npub use a::{B, c::D as E};\n"), ["B", "E"]);
    }

    #[test]
    fn only_released_items_and_internal_modules_may_be_hidden() {
        let items = ["pub fn old() {}", "#[inline]\npub const fn new() {}", "pub mod internal {}"];
        let source = items.map(|item| format!("#[doc(hidden)]\n{item}\n")).concat();
        let mut allowed = vec!["core old", "node new"];
        let faults = new_items("crates/core/src/lib.rs", &source, &mut allowed);
        assert!(matches!(&faults[..], [fault] if fault.contains("`new`")), "{faults:?}");
        assert_eq!(allowed, ["node new"]);
        assert!(new_items("crates/core/src/internal.rs", &source, &mut allowed).is_empty());
    }
}

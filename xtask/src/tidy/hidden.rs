//! Checks that only `internal` and `fuzzing` modules are hidden from the documentation.

use anyhow::Result;

use super::{Findings, read, tracked};

const ALLOWED: [&str; 2] = ["pub mod internal", "pub mod fuzzing"];

pub(super) fn check(findings: &mut Findings) -> Result<()> {
    for file in tracked(&["crates/*/src/*.rs"])? {
        let source = read(&file)?;
        let fault = |item| format!("{file}: `{item}` is hidden; document it, or move it to `internal`");
        findings.faults.extend(hidden_items(&source).map(fault));
    }
    Ok(())
}

/// Returns the first line of each item that is hidden, but should not be.
fn hidden_items(source: &str) -> impl Iterator<Item = &str> {
    let items = source
        .split("#[doc(hidden)]")
        .skip(1)
        .filter_map(|rest| rest.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with(['#', '/'])));
    items.map(|line| line.trim_end_matches([' ', '{', ';'])).filter(|item| !ALLOWED.contains(item))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_internal_and_fuzzing_modules_may_be_hidden() {
        let items = ["#[inline]\npub fn new() {", "pub mod internal {", "pub mod fuzzing;", "pub mod internals;"];
        let source = items.map(|item| format!("#[doc(hidden)]\n{item}\n")).concat();
        assert_eq!(hidden_items(&source).collect::<Vec<_>>(), ["pub fn new()", "pub mod internals"]);
    }
}

//! Tests that cannot run on this machine.

use std::{
    io::{self, Write},
    thread,
};

/// Reports that the current test, or a part of it, is skipped because `requirement` is missing.
///
/// `cargo xtask test` counts these lines, and `--allow-skips` selects them by the requirement, which is one word.
pub fn skip(requirement: &str, reason: &str) {
    let test = thread::current();
    let line =
        format!("skipped: {} needs {requirement}: {}\n", test.name().unwrap_or("a test"), reason.replace('\n', " "));
    // The test harness captures the output of `eprintln`, and hides it when the test passes.
    io::stderr().write_all(line.as_bytes()).unwrap();
}

//! Tells tests how much to run, finds the programs that they run, and reports what they skip.

mod redis;

use std::{
    env,
    io::{self, Write},
    net::TcpListener,
    path::PathBuf,
    thread,
};

pub use self::redis::{has_redis, has_redis_7_0, redis_server};

/// Variable that `cargo xtask test --full` sets.
pub const FULL_VARIABLE: &str = "CORACLE_TEST_FULL";

/// Returns whether the long tests and repetitions run, and tests may download other programs.
pub fn is_full_run() -> bool {
    env::var_os(FULL_VARIABLE).is_some_and(|value| !value.is_empty() && value != "0")
}

/// Returns `full` in a [full run](is_full_run), and `quick` otherwise.
pub fn quick_or_full<T>(quick: T, full: T) -> T {
    if is_full_run() { full } else { quick }
}

/// Returns whether this is a full run, and reports a skip if not.
pub fn runs_long_tests() -> bool {
    if !is_full_run() {
        skip("--full", "long tests run with `cargo xtask test --full`, or with CORACLE_TEST_FULL=1");
    }
    is_full_run()
}

/// Reports that the current test, or a part of it, is skipped because `requirement` is missing.
///
/// `cargo xtask test` counts these lines, and `--allow-skips` selects them by the requirement, which is one word.
pub fn skip(requirement: &str, reason: &str) {
    let test = thread::current();
    let line =
        format!("skipped: {} needs {requirement}: {}\n", test.name().unwrap_or("a test"), reason.replace('\n', " "));
    // The test harness captures the output of `eprintln`, and hides it when the test passes.
    io::stderr().write_all(line.as_bytes()).expect("standard error is writable");
}

/// Returns the path of an example, which `cargo test` builds along with the tests.
///
/// # Panics
/// Panics if the example has not been built.
pub fn example(name: &str) -> PathBuf {
    let test = env::current_exe().expect("a test has a path");
    let file = format!("examples/{name}{}", env::consts::EXE_SUFFIX);
    // The depth of a test below its profile's folder is up to cargo.
    let found = test.ancestors().map(|folder| folder.join(&file)).find(|path| path.is_file());
    found.unwrap_or_else(|| panic!("the example {name} is not built: run `cargo build --workspace --examples`"))
}

/// Returns whether this is Linux, and reports a skip with `reason` if not.
pub fn is_linux(reason: &str) -> bool {
    let is_linux = cfg!(target_os = "linux");
    if !is_linux {
        skip("linux", reason);
    }
    is_linux
}

/// Returns whether the IPv6 loopback address exists, and reports a skip if not.
pub fn has_ipv6() -> bool {
    TcpListener::bind("[::1]:0").inspect_err(|error| skip("ipv6", &format!("cannot listen on ::1: {error}"))).is_ok()
}

/// Returns from a test unless a check such as [`has_redis`] passes. The check reports the skip.
#[macro_export]
macro_rules! require {
    ($check:expr) => {
        if !$check {
            return;
        }
    };
}

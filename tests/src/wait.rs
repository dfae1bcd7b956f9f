//! Waits for conditions.

use std::{
    thread,
    time::{Duration, Instant},
};

/// Maximum time to wait for any condition.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(20);

/// Calls `check` until it succeeds, and returns its result. Use [`eventually_correct`] if `check` compares stored data.
///
/// # Panics
/// Panics with the last error if `check` does not succeed in time. `cargo xtask test` then reruns the test.
pub fn eventually<T>(condition: &str, check: impl FnMut() -> Result<T, String>) -> T {
    poll(check).unwrap_or_else(|error| panic!("deadline missed: {condition}: after {TIMEOUT:?}: {error}"))
}

/// Calls `check` until a node returns the expected data.
///
/// # Panics
/// Panics with the last error if `check` does not succeed in time. The data may be lost or wrong, so the test is not
/// rerun.
pub fn eventually_correct<T>(condition: &str, check: impl FnMut() -> Result<T, String>) -> T {
    poll(check).unwrap_or_else(|error| panic!("wrong result: {condition}: after {TIMEOUT:?}: {error}"))
}

fn poll<T>(mut check: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match check() {
            Err(_) if Instant::now() < deadline => thread::sleep(PAUSE),
            result => return result,
        }
    }
}

/// Waits until a condition holds.
///
/// # Panics
/// Panics if it does not hold in time.
pub fn wait_until(condition: &str, mut holds: impl FnMut() -> bool) {
    eventually(condition, || if holds() { Ok(()) } else { Err("the condition does not hold".to_owned()) });
}

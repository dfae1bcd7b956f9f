//! Waits for conditions in tests. A missed deadline panics with the marker that makes `cargo xtask test` rerun the
//! test.

use std::{
    thread,
    time::{Duration, Instant},
};

/// Maximum time to wait for any condition.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two checks that may start a process.
const PAUSE: Duration = Duration::from_millis(20);
const ASYNC_PAUSE: Duration = Duration::from_millis(5);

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

/// Waits in a task until a condition holds. The timeout is real time, even if tokio's clock is paused.
///
/// # Panics
/// Panics if it does not hold in time.
pub async fn until(condition: &str, mut holds: impl FnMut() -> bool) {
    // A future that calls an async closure is not always `Send`, so this does not use `until_async`.
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        pause(condition, deadline).await;
    }
}

/// Like [`until`], for a condition that needs a request.
///
/// # Panics
/// Panics if it does not hold in time.
pub async fn until_async(condition: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds().await {
        pause(condition, deadline).await;
    }
}

async fn pause(condition: &str, deadline: Instant) {
    assert!(Instant::now() < deadline, "deadline missed: {condition}: after {TIMEOUT:?}");
    tokio::time::sleep(ASYNC_PAUSE).await;
}

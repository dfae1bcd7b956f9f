//! Integration tests in one binary, which links faster than one binary for each file.
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[cfg(unix)]
mod common;
#[cfg(unix)]
mod conformance;
#[cfg(unix)]
mod durability;
#[cfg(unix)]
mod faults;
#[cfg(unix)]
mod fence;
#[cfg(unix)]
mod permissions;
#[cfg(unix)]
mod prefetch;
#[cfg(unix)]
mod snapshots;
#[cfg(unix)]
mod tls;

#[cfg(not(unix))]
#[test]
fn tests_with_a_redis_server() {
    coracle_test_scope::skip("unix", "the test server listens on a Unix socket");
}

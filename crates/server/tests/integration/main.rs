//! Tests of the binary. All are in one test binary, since linking one is faster than linking one for each file.
#![cfg(unix)]
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[cfg(feature = "tls")]
mod certificates;
mod cli;
mod collections;
mod damage;
mod embedded;
#[cfg(feature = "tls")]
mod exposure;
mod following;
mod large_keys;
mod moving;
mod nodejs_names;
#[cfg(target_os = "linux")]
mod open_files;
mod partial_failures;
mod partial_restore;
#[cfg(feature = "tls")]
mod peer_port;
mod peers_missing;
mod privacy;
mod replacing;
mod scripts;
#[cfg(target_os = "linux")]
mod signals;
mod terminal;
mod user_keys;
#[cfg(target_os = "linux")]
mod volumes;

#[cfg(not(target_os = "linux"))]
#[test]
fn open_files() {
    coracle_test_scope::skip("linux", "the tests use prlimit and /proc");
}

#[cfg(not(target_os = "linux"))]
#[test]
fn signals() {
    coracle_test_scope::skip("linux", "the tests use /proc and the parent-death signal");
}

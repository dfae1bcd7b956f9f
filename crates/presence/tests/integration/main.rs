//! Runs the example, which checks its own results, and the examples of the manual.
#![cfg(feature = "level")]
#![allow(clippy::unwrap_used, reason = "a test that cannot continue fails")]
#![allow(clippy::print_stdout, reason = "the examples of the manual print their results")]

mod manual;

use std::process::Command;

#[test]
fn example_with_websocket_servers_succeeds() {
    let example = coracle_test_scope::example("websocket_servers");
    let output = Command::new(example).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains(":8003 has died with 1 connections"), "{output:?}");
}

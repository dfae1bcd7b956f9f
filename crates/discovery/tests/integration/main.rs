//! Runs the example, which checks its own results.
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

use std::process::Command;

/// Returns a command that runs a program for at most a minute, in a network of its own, which only has a loopback
/// interface.
fn isolated(program: &str) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net", "sh", "-c", "ip link set lo up && exec timeout 60 \"$0\"", program]);
    command
}

#[test]
fn three_nodes_find_each_other() {
    let missing = match isolated("true").output() {
        Ok(output) if output.status.success() => None,
        Ok(output) => Some(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(error) => Some(error.to_string()),
    };
    if let Some(missing) = missing {
        return coracle_test_scope::skip("namespaces", &missing);
    }
    let example = coracle_test_scope::example("three_nodes");
    let output = isolated(example.to_str().unwrap()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

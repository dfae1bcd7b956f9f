//! Runs the simulator as `cargo xtask sim --server` does.

use std::process::Command;

use coracle_test_scope::{is_full_run, skip};

/// Returns the output of a run that must succeed.
fn simulate(args: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_coracle-server-sim"));
    let output = command.args(args).current_dir(env!("CARGO_TARGET_TMPDIR")).output().expect("the simulator starts");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let last_lines: Vec<&str> = text.lines().rev().take(60).collect();
    assert!(output.status.success(), "{args:?}:\n{}", last_lines.into_iter().rev().collect::<Vec<_>>().join("\n"));
    text
}

#[test]
fn seed_passes_and_has_the_same_trace_in_every_process() {
    if !cfg!(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64")) {
        return skip("linux", "the simulator replaces functions in 64-bit glibc");
    }
    if !is_full_run() {
        assert!(simulate(&["--seed", "452"]).lines().count() > 500);
        return;
    }
    // Both are quick, and together use every API and embedded groups.
    let traces = ["452", "125"].map(|seed| [(); 2].map(|()| simulate(&["--seed", seed])));
    if traces[0][0].contains("cannot disable address randomization") {
        return skip("fixed-addresses", "the system refuses them");
    }
    for [first, second] in &traces {
        assert_eq!(first.lines().zip(second.lines()).find(|(one, other)| one != other), None);
        assert!(first.len() == second.len() && first.lines().count() > 500);
    }
    assert_ne!(traces[0][0].lines().last(), traces[1][0].lines().last());
}

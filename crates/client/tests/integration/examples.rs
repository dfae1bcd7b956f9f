//! Runs the example against a fake node.

use std::{env, process::Command};

use crate::common::Node;

#[test]
fn puts_example_makes_all_puts() {
    let node = Node::start();
    // `cargo test` has built the example next to this test.
    let test = env::current_exe().unwrap();
    let example = test.ancestors().nth(2).unwrap().join("examples/puts").with_extension(env::consts::EXE_EXTENSION);
    assert!(example.exists(), "{} is not built: run `cargo build -p coracle-client --examples`", example.display());
    let output = Command::new(example).arg(node.address()).args(["2", "4", "100"]).output().unwrap();
    assert!(output.status.success() && output.stdout.starts_with(b"100 puts in "), "{output:?}");
    assert_eq!(node.commits(), 100);
}

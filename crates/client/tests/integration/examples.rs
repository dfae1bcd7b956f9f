//! Runs the example against a fake node.

use std::process::Command;

use crate::common::Node;

#[test]
fn puts_example_makes_all_puts() {
    let node = Node::start();
    let example = coracle_test_scope::example("puts");
    let output = Command::new(example).arg(node.address()).args(["2", "4", "100"]).output().unwrap();
    assert!(output.status.success() && output.stdout.starts_with(b"100 puts in "), "{output:?}");
    assert_eq!(node.commits(), 100);
}

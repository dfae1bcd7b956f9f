//! Runs the example.

use std::process::Command;

#[test]
fn encoding_example_measures_each_message() {
    let example = coracle_test_scope::example("encoding");
    let output = Command::new(example).arg("10").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.lines().count() == 6, "{output:?}");
}

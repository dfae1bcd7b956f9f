//! Runs the example.

use std::{env, process::Command};

#[test]
fn encoding_example_measures_each_message() {
    // `cargo test` has built the example next to this test.
    let test = env::current_exe().unwrap();
    let example = test.ancestors().nth(2).unwrap().join("examples/encoding").with_extension(env::consts::EXE_EXTENSION);
    assert!(
        example.exists(),
        "{} is not built: run `cargo build -p coracle-transport-tcp --examples`",
        example.display()
    );
    let output = Command::new(example).arg("10").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.lines().count() == 6, "{output:?}");
}

//! The examples of the release.

use std::{
    env, fs,
    io::{BufRead, BufReader},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use coracle_test_scope::{require, runs_long_tests};

#[path = "../examples/own_state_machine.rs"]
mod own_state_machine;
/// Runs by itself, since its `main` is a test here.
#[path = "../examples/own_transport.rs"]
mod own_transport;
/// Is only compiled: it measures a server.
#[path = "../examples/puts.rs"]
mod puts;

/// Starts an example, which `cargo test` has built beside this test.
fn start(example: &str) -> Child {
    let test = env::current_exe().unwrap();
    let program = test.ancestors().nth(2).unwrap().join("examples").join(example);
    assert!(program.exists(), "{} is missing: expected it from `cargo test`", program.display());
    Command::new(program).stdout(Stdio::piped()).spawn().unwrap()
}

fn run(example: &str) {
    let mut child = start(example);
    let deadline = Instant::now() + Duration::from_secs(60);
    while child.try_wait().unwrap().is_none() {
        if Instant::now() > deadline {
            child.kill().unwrap();
        }
        thread::sleep(Duration::from_millis(5));
    }
    assert!(child.wait().unwrap().success(), "{example} failed or did not end in time");
}

#[test]
fn embedded_cluster_replicates() {
    run("released-embedded");
}

#[test]
fn groups_replicate_side_by_side() {
    run("released-groups");
}

#[test]
fn own_state_machine_is_replicated() {
    run("released-state-machine");
}

#[test]
fn own_state_machine_passes_the_simulator() {
    require!(runs_long_tests());
    own_state_machine::main();
}

/// The measurement takes long, so its first result is enough.
#[test]
fn encodings_are_measured() {
    let mut child = start("released-encoding");
    let first = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap).nth(2);
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(first.as_ref().is_some_and(|line| line.starts_with("| Heartbeat | ")), "{first:?}");
}

/// An example that was adapted would hide a broken promise.
#[test]
fn examples_are_those_of_the_release() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples");
    for (name, checksum) in [
        ("embedded.rs", 0x4b2754ce),
        ("encoding.rs", 0x15ba053f),
        ("groups.rs", 0xe1ff8eb2),
        ("own_state_machine.rs", 0x9f993d5d),
        ("own_transport.rs", 0xd99acab4),
        ("puts.rs", 0x3b0d7136),
        ("state_machine.rs", 0xb68a047a),
    ] {
        assert_eq!(crc32fast::hash(&fs::read(folder.join(name)).unwrap()), checksum, "{name} was changed");
    }
}

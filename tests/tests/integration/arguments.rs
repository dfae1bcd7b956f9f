//! Invalid arguments, and problems of the machine, end `serve` with the right exit code and a message that names the
//! cause.

use std::{fs, net::TcpListener};

use coracle_tests::{
    cli::{CommandOutput, coracle},
    node::Node,
    ports,
};

/// Runs `serve` with a free address and port on loopback, and these arguments.
#[track_caller]
fn serve(args: &[&str]) -> CommandOutput {
    let folder = tempfile::tempdir().unwrap();
    let mut node = Node::new("n", folder.path());
    node.extra = args.iter().map(|&arg| arg.to_owned()).collect();
    let output = coracle(node.arguments());
    // Another process may have taken the port in the meantime. If it is still in use the second time, the test wants it
    // to be.
    if output.stderr.contains("in use (os error") { coracle(node.arguments()) } else { output }
}

#[test]
fn invalid_address_is_rejected_with_the_invalid_part() {
    for (address, part) in [
        ("/ip4/127.0.0.1/udp/1", "/udp/1"),
        ("/ip4/300.0.0.1/tcp/1", "300.0.0.1"),
        ("/ip4/127.0.0.1/tcp/70000", "70000"),
        ("localhost", "localhost"),
        ("", "expected"),
    ] {
        coracle(["serve", address]).expect(2).stderr_has(&["<ADDRESS>", part, "expected"]);
    }
    serve(&["--peers", "/ip4/127.0.0.1/tcp/1,nonsense"]).expect(2).stderr_has(&["--peers", "nonsense"]);
}

#[test]
fn invalid_option_is_rejected_with_the_expected_format() {
    for (flag, value, parts) in [
        ("--heartbeat", "5", ["missing unit", "100ms"]),
        ("--election-timeout", "2s..1s", ["2s", "not less"]),
        ("--api", "localhost:1", ["expected an IP address", "127.0.0.1:9590"]),
        ("--bind", "127.0.0.1", ["expected an IP address", "and port"]),
        ("--advertise-api", "host", ["missing port", "HOST:PORT"]),
        ("--log-level", "loud=nonsense=x", ["invalid filter", "info"]),
        ("--log-entries-max", "0", ["0", "--log-entries-max"]),
        ("--log-bytes-max", "0", ["0", "--log-bytes-max"]),
        ("--log-entries-kept", "100000", ["less than --log-entries-max", "100000"]),
        ("--storage", "rocks:./a", ["unknown scheme \"rocks\"", "sled:"]),
        ("--storage", "sled:", ["missing directory after sled:", "memory:"]),
        ("--storage", "redis://127.0.0.1", ["missing namespace", "redis://"]),
    ] {
        let address = format!("/ip4/127.0.0.1/tcp/{}", ports::free());
        coracle(["serve", &address, flag, value]).expect(2).stderr_has(&[flag]).stderr_has(&parts);
    }
    coracle(["serve", "--loud"]).expect(2).stderr_has(&["--loud"]);
    coracle(["serve"]).expect(2).stderr_has(&["<ADDRESS>"]);
}

#[test]
fn contradictory_timeouts_are_rejected_with_their_values() {
    serve(&["--heartbeat", "400ms"]).expect(2).stderr_has(&["cannot be used multiple times"]);
    let address = format!("/ip4/127.0.0.1/tcp/{}", ports::free());
    let (folder, api) = (tempfile::tempdir().unwrap(), format!("127.0.0.1:{}", ports::free()));
    let storage = format!("sled:{}", folder.path().display());
    let output = coracle(["serve", &address, "--api", &api, "--storage", &storage, "--heartbeat", "1s"]);
    output.expect(78).stderr_has(&["--election-timeout 500ms..1s", "too short for --heartbeat 1s"]);
}

#[test]
fn plaintext_beyond_loopback_requires_insecure() {
    let folder = tempfile::tempdir().unwrap();
    let storage = format!("sled:{}", folder.path().join("n").display());
    for args in [
        &["/ip4/10.1.2.3/tcp/9490"][..],
        &["/ip4/127.0.0.1/tcp/9490", "--api", "0.0.0.0:9590"],
        &["/ip4/127.0.0.1/tcp/9490", "--bind", "0.0.0.0:9490"],
        &["/ip4/127.0.0.1/tcp/9490", "--peers", "/ip4/127.0.0.1/tcp/9490,/dns4/b.example/tcp/9490"],
    ] {
        let output = coracle([&["serve", "--storage", &storage], args].concat()).expect(78);
        output.stderr_has(&["plaintext", "--insecure"]);
    }
    assert!(!folder.path().join("n").exists(), "the check comes before the data is created");
}

#[test]
fn port_in_use_is_named() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let in_use = taken.local_addr().unwrap();
    let folder = tempfile::tempdir().unwrap();
    let storage = format!("sled:{}", folder.path().display());
    let free = ports::free();
    let address = format!("/ip4/127.0.0.1/tcp/{free}");
    let output = coracle(["serve", &address, "--storage", &storage, "--api", &in_use.to_string()]).expect(74);
    output.stderr_has(&[&in_use.to_string(), "in use", "--api"]);
    let address = format!("/ip4/127.0.0.1/tcp/{}", in_use.port());
    let api = format!("127.0.0.1:{free}");
    let output = coracle(["serve", &address, "--storage", &storage, "--api", &api]).expect(74);
    output.stderr_has(&[&address, "in use", "choose another port"]);
}

#[test]
fn directory_without_write_access_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("file");
    fs::write(&file, "not a directory").unwrap();
    let mut node = Node::new("n", folder.path());
    // Nobody can create a directory below a file, not even the superuser.
    node.data = file.join("data");
    let path = node.data.display().to_string();
    coracle(node.arguments()).expect(74).stderr_has(&[&path, "Not a directory"]);
    assert_eq!(fs::read_to_string(file).unwrap(), "not a directory");
}

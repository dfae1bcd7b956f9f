//! A node as a service: messages to the service manager, options from a file, and the files in `packaging`.

use std::{
    fs,
    os::unix::{fs::PermissionsExt, net::UnixDatagram},
    path::{Path, PathBuf},
    process::Command,
};

use coracle_tests::{
    binary::binary,
    cli::{coracle, shell},
    node::Node,
    scope::skip,
    wait::TIMEOUT,
};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Receives messages until there is this one.
#[track_caller]
fn wait_for(manager: &UnixDatagram, expected: &str) {
    let mut message = [0; 1024];
    loop {
        let len = manager.recv(&mut message).unwrap_or_else(|error| panic!("{expected} did not arrive: {error}"));
        if message[..len].split(|byte| *byte == b'\n').any(|line| line == expected.as_bytes()) {
            return;
        }
    }
}

#[test]
fn node_reports_its_state_to_the_service_manager() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("notify");
    let manager = UnixDatagram::bind(&socket).unwrap();
    manager.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut node = Node::new("n", folder.path());
    node.variables.push(("NOTIFY_SOCKET".to_owned(), socket.display().to_string()));
    node.variables.push(("WATCHDOG_USEC".to_owned(), "100000".to_owned()));
    node.start();
    wait_for(&manager, "READY=1");
    for _ in 0..3 {
        wait_for(&manager, "WATCHDOG=1");
    }
    node.signal("TERM");
    wait_for(&manager, "STOPPING=1");
    assert!(node.wait().success());
}

#[test]
fn options_come_from_a_file_and_the_log_level_changes_at_run_time() {
    let folder = tempfile::tempdir().unwrap();
    let mut node = Node::new("n", folder.path());
    let file = folder.path().join("coracle.toml");
    let write = |node: &Node, level: &str| {
        let (address, api, data) = (node.address(), node.endpoint(), node.data.display());
        let text = format!(
            "addresses = [\"{address}\"]\napi = \"{api}\"\nstorage = \"file:{data}\"\nheartbeat = \"50ms\"\nlog-level = \"{level}\"\n"
        );
        fs::write(&file, text).unwrap();
    };
    write(&node, "warn");
    node.start_as_typed(&format!("coracle serve --config {}", file.display()), folder.path());
    node.expect_ready();
    assert!(!node.log_since_start().contains(" INFO "), "{}", node.log_tail());
    write(&node, "info");
    node.signal("HUP");
    node.wait_for_log("changed the log level");
    let endpoints = node.endpoint();
    coracle(["log-level", "debug", "--endpoints", &endpoints]).expect(0);
    // The server logs each connection on this level.
    coracle(["status", "--endpoints", &endpoints]).expect(0);
    node.wait_for_log("DEBUG");
    coracle(["log-level", "a=b=c", "--endpoints", &endpoints]).expect(77).stderr_has(&["invalid filter"]);
    node.signal("TERM");
    assert!(node.wait().success(), "{}", node.log_tail());
}

#[test]
fn printed_defaults_are_a_valid_file() {
    let folder = tempfile::tempdir().unwrap();
    let line = "coracle config | sed 's/^#\\([a-z-]* = \\)/\\1/' > coracle.toml; coracle serve /memory/1 --config coracle.toml --log-level a=b=c";
    // The file is read completely before the invalid filter ends the command.
    shell(line, folder.path(), &[], "").expect(2).stderr_has(&["a=b=c"]);
    let text = fs::read_to_string(folder.path().join("coracle.toml")).unwrap();
    assert!(text.contains("\nheartbeat = \"100ms\"\n") && text.contains("\nlease = false\n"), "{text}");
}

#[test]
fn unit_for_systemd_is_valid() {
    let folder = tempfile::tempdir().unwrap();
    let unit = fs::read_to_string(root().join("packaging/systemd/coracle.service")).unwrap();
    let file = folder.path().join("coracle.service");
    // The program has to exist.
    fs::write(&file, unit.replace("/usr/local/bin/coracle", &binary().display().to_string())).unwrap();
    let Ok(output) = Command::new("systemd-analyze").arg("verify").arg(&file).output() else {
        return skip("systemd", "systemd-analyze is not installed");
    };
    let problems = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && !problems.contains("coracle.service"), "{problems}");
}

/// The script of the pods runs with a program in place of `coracle` that adds an invalid option, so that no node
/// starts.
#[test]
fn options_in_the_helm_chart_are_valid() {
    let script = fs::read_to_string(root().join("packaging/helm/coracle/files/start.sh")).unwrap();
    let script = format!("name=coracle namespace=default tls=''\n{script}");
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join("coracle");
    let status = "if [ \"$1\" != serve ]; then exit \"$STATUS\"; fi";
    let call = format!("#!/bin/sh\n{status}\necho \"$@\"\nexec '{}' \"$@\" --log-level a=b=c\n", binary().display());
    fs::write(&program, call).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", folder.path().display(), std::env::var("PATH").unwrap_or_default());
    // Without a cluster, `coracle status` fails. A pod that has lost its volume finds one.
    for (pod, status, way) in [
        ("coracle-0", "69", "--peers /dns/coracle-0.coracle-nodes/tcp/9490,"),
        ("coracle-2", "69", "--peers"),
        ("coracle-3", "69", "--standby"),
        ("coracle-1", "0", "--join"),
        ("coracle-1", "77", "--join"),
    ] {
        let mut command = Command::new("sh");
        command.arg("-c").arg(&script).current_dir(&folder);
        command.env("HOSTNAME", pod).env("STATUS", status).env("PATH", &path).env("MEMORY_REQUEST", "1073741824");
        let output = command.output().unwrap();
        let (arguments, error) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.code() == Some(2) && error.contains("invalid filter \"a=b=c\""), "{pod}: {error}");
        assert!(arguments.starts_with(&format!("serve /dns/{pod}.coracle-nodes/tcp/9490 ")), "{arguments}");
        assert!(arguments.contains(way), "{arguments}");
        assert_eq!(arguments.contains("--replace-wiped"), way != "--standby", "{arguments}");
    }
}

#[test]
fn container_file_copies_existing_files() {
    let text = fs::read_to_string(root().join("packaging/container/Containerfile")).unwrap();
    let copied = text.lines().filter_map(|line| line.strip_prefix("COPY ")).filter(|line| !line.starts_with("--"));
    for line in copied {
        let words: Vec<&str> = line.split_whitespace().collect();
        for file in &words[..words.len() - 1] {
            assert!(root().join(file).exists(), "{line}");
        }
    }
    let workspace = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let members = workspace.lines().find(|line| line.starts_with("members = ")).unwrap();
    for member in members.split('"').skip(1).step_by(2) {
        let folder = member.split('/').next().unwrap();
        assert!(text.contains(&format!("COPY {folder} {folder}\n")), "cargo needs {member}");
    }
}

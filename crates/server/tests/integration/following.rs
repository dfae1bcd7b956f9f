//! Long-running commands follow the cluster, and report when they have lost it.

use std::{
    io::{BufRead, BufReader, Read},
    process::{Child, Stdio},
    sync::mpsc::{Receiver, channel},
    thread,
    time::Duration,
};

use crate::cli::{Served, coracle};

/// Running `coracle watch`, with the lines of both outputs.
struct Watching(Child, Receiver<String>);

impl Watching {
    /// Returns once the watch has printed a change.
    fn start(node: &Served) -> Watching {
        let written: serde_json::Value = serde_json::from_str(&node.ok(&["put", "k", "v", "--json"])).unwrap();
        let after = written["revision"].to_string();
        let mut command = coracle(&["--endpoints", &node.api, "--timeout", "3s", "watch", "--after", &after]);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let (sender, lines) = channel();
        let outputs: [Box<dyn Read + Send>; 2] =
            [Box::new(child.stdout.take().unwrap()), Box::new(child.stderr.take().unwrap())];
        for output in outputs {
            let sender = sender.clone();
            thread::spawn(move || BufReader::new(output).lines().try_for_each(|line| sender.send(line.unwrap())));
        }
        let watching = Watching(child, lines);
        node.ok(&["put", "k", "first"]);
        watching.wait_for("first");
        watching
    }

    fn wait_for(&self, part: &str) {
        while !self.1.recv_timeout(Duration::from_secs(60)).expect(part).contains(part) {}
    }
}

impl Drop for Watching {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn field<'a>(node: &'a Served, name: &str) -> &'a str {
    node.ready.split_whitespace().find_map(|part| part.strip_prefix(name)).unwrap()
}

#[test]
fn watch_follows_a_replaced_node_and_warns_when_none_is_left() {
    let old = Served::start(&["--storage", "memory:"]);
    let mut watching = Watching::start(&old);
    let new = Served::start(&["--storage", "memory:", "--join", field(&old, "peers=")]);
    // The new node must have become a voter.
    old.ok(&["join", field(&new, "peers=")]);
    // The removed node keeps running.
    old.ok(&["leave", field(&old, "node=")]);
    new.ok(&["put", "k", "second"]);
    watching.wait_for("second");
    drop((old, new));
    watching.wait_for("warning: watch disconnected");
    assert!(watching.0.try_wait().unwrap().is_none(), "the watch keeps trying");
}

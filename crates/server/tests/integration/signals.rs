//! Signals to `coracle lock` and `coracle elect`, whose command must never run without the lock.

use std::{
    fs,
    io::{BufRead, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
};

use coracle_wait::wait_until;
use rustix::process::{Pid, Signal, kill_process};

use crate::cli::Served;

const LOCK: [&str; 2] = ["lock", "job"];
const ELECT: [&str; 3] = ["elect", "chair", "me"];

/// A holder with a shell script as its command. The script's input stays open until this is dropped.
struct Holder {
    child: Child,
    _input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Holder {
    /// Starts the holder after the shell commands in `setup`, and waits for the script's first line.
    fn start(node: &Served, setup: &str, words: &[&str], script: &str) -> (Holder, String) {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("{setup} exec \"$@\""), "sh", env!("CARGO_BIN_EXE_coracle")]);
        command.args(["--endpoints", &node.api]).args(words).args(["--ttl", "10m", "--", "sh", "-c", script]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut holder = Holder { _input: child.stdin.take().unwrap(), child, output };
        let line = holder.line();
        (holder, line)
    }

    fn line(&mut self) -> String {
        self.output.next().unwrap().unwrap()
    }

    /// Waits until the holder and the script's parent handle the last of the signals that they pass on.
    fn wait_for_handlers(&self, parent: &str) {
        for pid in [&self.child.id().to_string(), parent] {
            wait_until("the signal handlers are installed", || has(pid, "SigCgt", Signal::ALARM));
        }
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn status(pid: &str, field: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    Some(status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?.trim().to_owned())
}

fn has(pid: &str, mask: &str, signal: Signal) -> bool {
    u64::from_str_radix(&status(pid, mask).unwrap(), 16).unwrap() & (1 << (signal.as_raw() - 1)) != 0
}

fn is_running(pid: &str) -> bool {
    status(pid, "State").is_some_and(|state| !state.starts_with('Z'))
}

#[test]
fn signals_reach_the_command_and_the_lock_stays_held() {
    let node = Served::start(&["--storage", "memory:"]);
    let script = r#"
        for name in USR1 USR2 ALRM; do trap "echo $name" $name; done
        trap 'exit 7' TERM
        exec 3<&0; cat <&3 & echo $PPID
        while kill -0 $!; do wait $!; done"#;
    for words in [&ELECT[..], &LOCK] {
        let (mut holder, parent) = Holder::start(&node, "", words, script);
        holder.wait_for_handlers(&parent);
        for (signal, name) in [(Signal::USR1, "USR1"), (Signal::USR2, "USR2"), (Signal::ALARM, "ALRM")] {
            holder.signal(signal);
            assert_eq!(holder.line(), name);
            assert_eq!(node.ok(&["lease", "list"]).lines().count(), 1);
        }
        holder.signal(Signal::TERM);
        assert_eq!(holder.child.wait().unwrap().code(), Some(7));
    }
}

#[test]
fn lock_stays_held_for_the_workers_of_a_command_that_exits_on_a_signal() {
    let node = Served::start(&["--storage", "memory:"]);
    // The worker outlives its script, and then waits in vain for the lock.
    let coracle = format!("{} --endpoints {}", env!("CARGO_BIN_EXE_coracle"), node.api);
    let script = format!(
        "trap 'exit 0' HUP; (while kill -0 $$; do sleep 0.1; done 2>/dev/null
        timeout 2 {coracle} {} -- true 2>/dev/null && echo free || echo held) & echo $PPID; wait",
        LOCK.join(" ")
    );
    let (mut holder, parent) = Holder::start(&node, "", &LOCK, &script);
    holder.wait_for_handlers(&parent);
    holder.signal(Signal::HUP);
    assert_eq!(holder.line(), "held");
    assert!(holder.child.wait().unwrap().success());
}

#[test]
fn hangup_under_nohup_ends_nothing() {
    let node = Served::start(&["--storage", "memory:"]);
    let (mut holder, pids) = Holder::start(&node, "trap '' HUP QUIT;", &LOCK, "echo $$ $PPID; read line");
    let (command, parent) = pids.split_once(' ').unwrap();
    holder.wait_for_handlers(parent);
    for signal in [Signal::HUP, Signal::QUIT] {
        assert!(has(command, "SigIgn", signal) && has(parent, "SigCgt", signal));
        holder.signal(signal);
    }
    holder.signal(Signal::TERM);
    assert_eq!(holder.child.wait().unwrap().code(), Some(143));
}

#[test]
fn command_and_its_descendants_die_with_a_killed_holder() {
    let node = Served::start(&["--storage", "memory:"]);
    // The script has a child and an orphan, and all three ignore SIGTERM.
    let script = "trap '' TERM; exec 3<&0; orphan=$(cat <&3 >/dev/null & echo $!); cat <&3 & echo $$ $! $orphan; wait";
    for words in [&ELECT[..], &LOCK] {
        let (holder, pids) = Holder::start(&node, "", words, script);
        assert_eq!(pids.split(' ').filter(|pid| is_running(pid)).count(), 3);
        holder.signal(Signal::KILL);
        wait_until("all three processes have ended", || !pids.split(' ').any(is_running));
    }
}

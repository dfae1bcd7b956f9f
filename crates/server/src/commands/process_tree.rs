//! Signals a command and its descendants.
//!
//! A separate process group would be simpler, but it could not share the terminal with the rest of the shell's job.

use std::{
    io,
    process::{Child, ExitStatus},
    time::Duration,
};

use parking_lot::Mutex;
use rustix::process::{self, Signal, kill_process};
use sysinfo::{Pid, ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System};
use tokio::{task::spawn_blocking, time::sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct ProcessTree(Mutex<State>);

struct State {
    system: System,
    /// The command, until it exits.
    root: Option<Pid>,
    /// Remembered because their parents may exit first. The start time detects a reused ID.
    descendants: Vec<(Pid, u64)>,
}

impl ProcessTree {
    pub(super) fn new(child: &Child) -> ProcessTree {
        let root = Some(Pid::from_u32(child.id()));
        ProcessTree(Mutex::new(State { system: System::new(), root, descendants: Vec::new() }))
    }

    pub(super) fn signal(&self, signal: Signal) {
        for pid in self.running().into_iter().filter_map(|pid| process::Pid::from_raw(pid.as_u32().cast_signed())) {
            // The process may have just exited, or belong to another user.
            let _ = kill_process(pid, signal);
        }
    }

    /// Waits for the command and, if it was signaled, for its descendants.
    pub(super) async fn wait(&self, mut child: Child) -> io::Result<ExitStatus> {
        let status = spawn_blocking(move || child.wait()).await.map_err(io::Error::other)?;
        self.0.lock().root = None;
        while !self.running().is_empty() {
            sleep(POLL_INTERVAL).await;
        }
        status
    }

    /// Lists parents first, so that a script is stopped before it can move on to its next line.
    fn running(&self) -> Vec<Pid> {
        let mut state = self.0.lock();
        let State { system, root, descendants } = &mut *state;
        if root.is_none() && descendants.is_empty() {
            return Vec::new();
        }
        system.refresh_processes_specifics(ProcessesToUpdate::All, true, ProcessRefreshKind::nothing().without_tasks());
        let alive = || system.processes().values().filter(|it| it.status() != ProcessStatus::Zombie);
        descendants.retain(|known| alive().any(|it| (it.pid(), it.start_time()) == *known));
        let mut found: Vec<Pid> = root.iter().copied().chain(descendants.iter().map(|(pid, _)| *pid)).collect();
        let mut next = 0;
        while let Some(&parent) = found.get(next) {
            for child in alive() {
                if child.parent() == Some(parent) && !found.contains(&child.pid()) {
                    found.push(child.pid());
                    descendants.push((child.pid(), child.start_time()));
                }
            }
            next += 1;
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read,
        process::{Command, Stdio},
    };

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn descendant_that_ignores_sigterm_is_killed() {
        let script = "(trap '' TERM; echo; read line; echo survived); true";
        let mut child =
            Command::new("sh").args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (input, mut output) = (child.stdin.take(), child.stdout.take().unwrap());
        output.read_exact(&mut [0]).unwrap();
        let tree = ProcessTree::new(&child);
        tree.signal(Signal::TERM);
        tree.signal(Signal::KILL);
        assert!(!timeout(Duration::from_secs(60), tree.wait(child)).await.unwrap().unwrap().success());
        drop(input);
        assert_eq!(io::read_to_string(output).unwrap(), "");
    }
}

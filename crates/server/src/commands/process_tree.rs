//! Runs a command, and signals it together with its descendants.
//!
//! A separate process group would be simpler, but it could not share the terminal with the rest of the shell job.

use std::{
    future::poll_fn,
    io,
    os::unix::process::ExitStatusExt,
    process::{Command, ExitStatus},
    sync::atomic::{AtomicBool, Ordering},
    task::Poll,
    time::Duration,
};

use rustix::{
    io::retry_on_intr,
    process::{self, Signal, WaitOptions, kill_process},
};
use sysinfo::{Pid, ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System};
use tokio::{signal::unix, task::spawn_blocking, time::sleep};

use super::program;
use crate::common::exit::{Failure, Outcome};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Signals that would end this process, and are meant for the command. Listen for them only once the command has
/// started, so that it still inherits those that are ignored, as under `nohup`.
pub(super) const FORWARDED: [Signal; 5] = [Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2, Signal::ALARM];

/// The signals that this process handles.
#[derive(Default)]
pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub(super) fn listen(&mut self, signals: &[Signal]) -> Outcome {
        for &signal in signals {
            let stream = unix::signal(unix::SignalKind::from_raw(signal.as_raw()));
            self.0.push((signal, stream.map_err(|error| Failure::io("could not install signal handlers", &error))?));
        }
        Ok(())
    }

    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let mut streams = self.0.iter_mut();
            let received = streams.find_map(|(signal, stream)| stream.poll_recv(context).is_ready().then_some(*signal));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// A command and its descendants. A process can have only one tree, because the tree reaps all child processes.
pub(super) struct ProcessTree {
    command: u32,
    /// Children from before an `exec`, such as a shell's process substitution.
    inherited: Vec<Pid>,
    is_signaled: AtomicBool,
}

impl ProcessTree {
    pub(super) fn start(command: &mut Command) -> Outcome<ProcessTree> {
        // Orphans become this process's children. Without that, or if the call fails, they leave the tree.
        #[cfg(target_os = "linux")]
        let _ = process::set_child_subreaper(Some(process::getpid()));
        let inherited = descendants(&[]);
        Ok(ProcessTree { command: program::start(command)?.id(), inherited, is_signaled: AtomicBool::new(false) })
    }

    /// Signals the command and its descendants. Returns whether it could signal any.
    pub(super) fn signal_all(&self, signal: Signal) -> bool {
        self.send(signal, &descendants(&self.inherited))
    }

    /// Signals the command or, once that has exited, the descendants that it has left behind.
    pub(super) fn signal_command(&self, signal: Signal) {
        let running = descendants(&self.inherited);
        let command = [Pid::from_u32(self.command)];
        self.send(signal, if running.contains(&command[0]) { &command } else { &running });
    }

    fn send(&self, signal: Signal, pids: &[Pid]) -> bool {
        // A script may exit from its handler of any signal, with any code, and leave its workers running.
        self.is_signaled.store(true, Ordering::Relaxed);
        let pids = pids.iter().filter_map(|pid| process::Pid::from_raw(pid.as_u32().cast_signed()));
        // A process may have just exited, or belong to another user.
        pids.filter(|pid| kill_process(*pid, signal).is_ok()).count() > 0
    }

    /// Waits for the command and, if it was interrupted, for its descendants.
    pub(super) async fn wait(&self) -> Outcome<ExitStatus> {
        let command = self.command;
        let status = spawn_blocking(move || reap_until(command)).await.map_err(io::Error::other).flatten();
        let status = status.map_err(|error| Failure::io("could not wait for the command", &error))?;
        // A shell reports a child's SIGHUP, SIGINT, SIGQUIT, SIGKILL or SIGTERM as 128 plus the signal.
        let is_killed = matches!(status.code(), None | Some(129 | 130 | 131 | 137 | 143));
        while !descendants(&self.inherited).is_empty() {
            // A signal to the whole process group can end the command before this process handles its own copy.
            sleep(POLL_INTERVAL).await;
            if !is_killed && !self.is_signaled.load(Ordering::Relaxed) {
                break;
            }
        }
        Ok(status)
    }
}

/// Exits with a command's code, or like a shell with 128 plus the signal that killed it.
pub(super) fn exit_like(status: ExitStatus) -> Outcome {
    match status.code().or(status.signal().map(|signal| 128 + signal)) {
        Some(0) | None => Ok(()),
        Some(code) => std::process::exit(code),
    }
}

/// Reaps child processes until `command` exits, so that adopted orphans do not pile up as zombies.
fn reap_until(command: u32) -> io::Result<ExitStatus> {
    loop {
        if let Some((pid, status)) = retry_on_intr(|| process::wait(WaitOptions::empty()))?
            && pid.as_raw_nonzero().get().cast_unsigned() == command
        {
            return Ok(ExitStatus::from_raw(status.as_raw()));
        }
    }
}

/// Lists this process's running descendants, without the subtrees of `excluded`. Parents come first, so that a script
/// is stopped before it can move on to its next line.
fn descendants(excluded: &[Pid]) -> Vec<Pid> {
    let Ok(mut system) = System::new() else { return Vec::new() };
    system.refresh_processes_specifics(ProcessesToUpdate::All, true, ProcessRefreshKind::nothing().without_tasks());
    let alive = || system.processes().values().filter(|it| it.status() != ProcessStatus::Zombie);
    let mut found = vec![Pid::from_u32(std::process::id())];
    let mut next = 0;
    while let Some(&parent) = found.get(next) {
        for child in alive().filter(|it| it.parent() == Some(parent)).map(|it| it.pid()) {
            if !found.contains(&child) && !excluded.contains(&child) {
                found.push(child);
            }
        }
        next += 1;
    }
    found.split_off(1)
}

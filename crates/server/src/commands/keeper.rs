//! A second process between `coracle lock` and its command, which kills the command once `coracle lock` is gone.
//!
//! A parent-death signal on the command itself would spare its descendants, such as the steps of a shell script.
//! Setting one between `fork` and `exec` would also take unsafe code.

use std::{
    env,
    ffi::OsString,
    fs,
    os::unix::process::{CommandExt, parent_id},
    process::{self, Command, ExitCode, ExitStatus},
    time::Duration,
};

use rustix::process::Signal;

use super::{
    process_tree::{FORWARDED, ProcessTree, Signals, exit_like},
    program,
};
use crate::common::{
    exit::{Code, Failure, Outcome},
    runtime, stderr,
};

/// The keeper's first argument. The parent's process ID, whether to print JSON, and the command follow.
const MARKER: &str = "--internal-lock-keeper";
/// The signal that wakes the keeper when its parent exits. It is harmless otherwise, and works on a stopped process.
const PARENT_DEATH: Signal = Signal::CONT;
/// Pause before the next round of SIGKILL, for processes that were forked during the last one.
const KILL_PAUSE: Duration = Duration::from_millis(10);

/// Returns the command that runs `words` under a keeper, or `None` if this program cannot start itself.
pub(super) fn command(words: &[OsString], is_json: bool) -> Option<Command> {
    // Only Linux has this file. If the dynamic loader was run by name, it is the executable, and has consumed words.
    let line = fs::read("/proc/self/cmdline").ok()?;
    if line.iter().filter(|byte| **byte == 0).count() != env::args_os().len() {
        return None;
    }
    // This path survives an upgrade. Under another name, the keeper also survives `killall -9 coracle`.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("lock-keeper").args([MARKER, &process::id().to_string(), &is_json.to_string()]).args(words);
    Some(command)
}

/// Runs the keeper if this process was started as one.
pub(crate) fn run_if_requested() -> Option<ExitCode> {
    let mut args = env::args_os().skip(1);
    args.next().filter(|first| first == MARKER)?;
    let parent = args.next()?.to_str()?.parse().ok()?;
    let is_json = args.next()? == "true";
    let mut command = program::command(&Vec::from_iter(args))?;
    let kept = runtime::block_on(Some(1), keep(parent, &mut command));
    let kept = kept.unwrap_or_else(|error| Err(Failure::io("could not start the runtime", &error)));
    let code = kept.and_then(exit_like).map_or_else(|failure| failure.report(is_json), |()| ExitCode::SUCCESS);
    stderr::flush();
    Some(code)
}

async fn keep(parent: u32, command: &mut Command) -> Outcome<ExitStatus> {
    let mut signals = Signals::default();
    signals.listen(&[Signal::TERM, Signal::INT, PARENT_DEATH])?;
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(PARENT_DEATH))
        .map_err(|error| Failure::io("could not set the parent-death signal", &error.into()))?;
    // The signal also comes when merely the spawning thread exits, and not at all if the parent has exited already.
    let is_orphaned = || parent_id() != parent;
    if is_orphaned() {
        return Err(Failure::silent(Code::NotHeld));
    }
    let tree = ProcessTree::start(command)?;
    // Without this process, nothing would stop the command.
    signals.listen(&FORWARDED).inspect_err(|_| _ = tree.signal_all(Signal::KILL))?;
    let exited = tree.wait();
    tokio::pin!(exited);
    while !is_orphaned() {
        tokio::select! {
            status = &mut exited => if !is_orphaned() {
                return status;
            },
            signal = signals.next() => match signal {
                Signal::TERM => _ = tree.signal_all(signal),
                // The parent turns its own SIGINT into SIGTERM.
                Signal::INT | PARENT_DEATH => {}
                _ => tree.signal_command(signal),
            },
        }
    }
    // The lease may expire at any moment, so there is no grace period.
    while tree.signal_all(Signal::KILL) {
        tokio::time::sleep(KILL_PAUSE).await;
    }
    Err(Failure::silent(Code::NotHeld))
}

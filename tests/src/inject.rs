//! Makes syncs of a running process fail or wait, with `strace`. The process runs the released binary without changes.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use crate::{power::check_root, scope::skip, tools, trace::Trace, wait::eventually};

/// Returns whether `strace` can attach to a running node, and reports a skip if not.
pub fn can_attach() -> bool {
    if !tools::has_strace() {
        return false;
    }
    let scope = fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope");
    let is_denied = scope.is_ok_and(|scope| scope.trim() != "0") && check_root().is_err();
    if is_denied {
        skip("ptrace", "kernel.yama.ptrace_scope allows only root to attach to a process");
    }
    !is_denied
}

/// Process whose syncs are traced, and of which some fail.
#[derive(Debug)]
pub struct FailingSyncs {
    strace: Tracer,
    output: PathBuf,
}

impl FailingSyncs {
    /// Makes the `nth` call of `fdatasync` in each thread of the process fail with EIO. With `only`, calls on other
    /// files do not count. The trace is written to `output`.
    ///
    /// # Errors
    /// Returns an error if `strace` is missing, or is not allowed to trace.
    ///
    /// # Panics
    /// Panics if `strace` does not attach in time.
    pub fn attach(pid: u32, nth: usize, only: Option<&Path>, output: &Path) -> Result<FailingSyncs, String> {
        let mut command = tools::command("strace")?;
        command.args(["-f", "-y", "-q", "-e", "trace=fsync,fdatasync", "-e", "signal=none"]);
        command.args(["-e", &format!("inject=fdatasync:error=EIO:when={nth}")]);
        if let Some(path) = only {
            command.arg("-P").arg(path);
        }
        Ok(FailingSyncs { strace: Tracer::attach(command, pid, output)?, output: output.to_owned() })
    }

    /// Waits until the process has ended, and returns the trace.
    ///
    /// # Errors
    /// Returns an error if the trace cannot be read.
    pub fn trace(mut self) -> Result<Trace, String> {
        self.strace.0.wait().map_err(|error| format!("could not wait for strace: {error}"))?;
        Trace::read(&self.output)
    }
}

/// Delays each `fdatasync` of a process until the result is dropped.
///
/// # Errors
/// Same as [`FailingSyncs::attach`].
pub fn slow_syncs(pid: u32, delay: Duration) -> Result<Tracer, String> {
    let mut command = tools::command("strace")?;
    command.args(["-f", "-q", "-e", "trace=fdatasync", "-e", "signal=none"]);
    command.args(["-e", &format!("inject=fdatasync:delay_enter={}", delay.as_micros())]);
    Tracer::attach(command, pid, Path::new("/dev/null"))
}

/// `strace`, which is attached to a process until it is dropped.
#[derive(Debug)]
pub struct Tracer(Child);

impl Tracer {
    fn attach(mut strace: Command, pid: u32, output: &Path) -> Result<Tracer, String> {
        let strace = strace.arg("-o").arg(output).args(["-p", &pid.to_string()]).stdin(Stdio::null()).spawn();
        let mut tracer = Tracer(strace.map_err(|error| format!("could not run strace: {error}"))?);
        eventually("the process is traced", || match tracer.0.try_wait() {
            Ok(None) if is_traced(pid) => Ok(Ok(())),
            Ok(None) => Err("not all threads are traced".to_owned()),
            // A sync has already failed, and the process has ended.
            Ok(Some(status)) if status.success() => Ok(Ok(())),
            status => Ok(Err(format!("strace cannot attach: {status:?}"))),
        })?;
        Ok(tracer)
    }
}

impl Drop for Tracer {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns whether all threads of a process are traced.
fn is_traced(pid: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let tracers = threads.map(|thread| {
        let status = fs::read_to_string(thread.path().join("status")).unwrap_or_default();
        status.lines().find_map(|line| line.strip_prefix("TracerPid:")).map(|tracer| tracer.trim() != "0")
    });
    // The status of a thread that has just ended is missing.
    let tracers: Vec<bool> = tracers.flatten().collect();
    !tracers.is_empty() && tracers.iter().all(|is_traced| *is_traced)
}

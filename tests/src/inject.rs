//! Makes syncs of a running process fail, with `strace`. The process runs the released binary without changes.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Stdio},
};

use crate::{tools, trace::Trace, wait::eventually};

/// Process whose syncs are traced, and of which some fail.
#[derive(Debug)]
pub struct FailingSyncs {
    strace: Child,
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
        command.arg("-o").arg(output).args(["-p", &pid.to_string()]);
        let strace = command.stdin(Stdio::null()).spawn();
        let mut strace = strace.map_err(|error| format!("could not run strace: {error}"))?;
        eventually("the process is traced", || match strace.try_wait() {
            Ok(None) if is_traced(pid) => Ok(Ok(())),
            Ok(None) => Err("not all threads are traced".to_owned()),
            // The sync has already failed, and the process has ended.
            Ok(Some(status)) if status.success() => Ok(Ok(())),
            status => Ok(Err(format!("strace cannot attach: {status:?}"))),
        })?;
        Ok(FailingSyncs { strace, output: output.to_owned() })
    }

    /// Waits until the process has ended, and returns the trace.
    ///
    /// # Errors
    /// Returns an error if the trace cannot be read.
    pub fn trace(mut self) -> Result<Trace, String> {
        self.strace.wait().map_err(|error| format!("could not wait for strace: {error}"))?;
        Trace::read(&self.output)
    }
}

impl Drop for FailingSyncs {
    fn drop(&mut self) {
        // The process may have ended already.
        let _ = self.strace.kill();
        let _ = self.strace.wait();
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

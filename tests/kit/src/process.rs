//! Launches, awaits, signals and stops a server process.

use std::{
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Maximum time for a signal to take effect on a busy machine.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const LOG_LINES_SHOWN: usize = 20;

/// Process whose output goes to a log file. Dropping it kills the process, and waits for its exit.
#[derive(Debug)]
pub struct Process {
    pid: u32,
    children: Mutex<Children>,
    log: PathBuf,
    /// Length of the log when the process was started.
    log_start: u64,
}

#[derive(Debug)]
struct Children {
    server: Child,
    /// Shell that kills the server when its standard input closes, which happens even if the parent is killed.
    guard: Option<Child>,
}

impl Process {
    /// Starts a server that exits when its standard input closes, and therefore also when this process is killed.
    /// `coracle serve --exit-with-stdin` is one. Its output is appended to `log`.
    ///
    /// # Errors
    /// Returns an error if the log cannot be opened, or the program cannot be started.
    pub fn start(command: &mut Command, log: &Path) -> io::Result<Process> {
        let file = File::options().create(true).append(true).open(log).map_err(|error| failed("write", log, &error))?;
        let log_start = file.metadata()?.len();
        command.stdin(Stdio::piped()).stdout(file.try_clone()?).stderr(file);
        let server = command.spawn().map_err(|error| failed("start", command.get_program().as_ref(), &error))?;
        let pid = server.id();
        Ok(Process { pid, children: Mutex::new(Children { server, guard: None }), log: log.to_owned(), log_start })
    }

    /// Starts a server that ignores its standard input, such as Redis or etcd. A guard process kills the server if this
    /// process is killed.
    ///
    /// # Errors
    /// Returns an error if the log cannot be opened, or the program or a shell cannot be started.
    pub fn start_guarded(command: &mut Command, log: &Path) -> io::Result<Process> {
        let mut process = Process::start(command, log)?;
        let mut guard = shell(r#"read -r line; kill -KILL "$0""#);
        guard.arg(process.pid.to_string()).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        // Ctrl-C must not reach the guard.
        #[cfg(unix)]
        std::os::unix::process::CommandExt::process_group(&mut guard, 0);
        process.children.get_mut().guard = Some(guard.spawn()?);
        Ok(process)
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Returns what the process has written to its log.
    pub fn output(&self) -> String {
        read_from(&self.log, self.log_start).unwrap_or_default()
    }

    /// Returns whether a Coracle node has reported that another process uses one of its ports.
    pub fn is_port_taken(&self) -> bool {
        self.output().contains("in use (os error")
    }

    /// Returns a field of the process's status in `/proc`, such as `VmRSS`, or `None` on systems without it.
    pub fn status_field(&self, name: &str) -> Option<String> {
        let text = fs::read_to_string(format!("/proc/{}/status", self.pid)).ok()?;
        text.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim().to_owned()))
    }

    /// Returns the exit status, or `None` while the process runs.
    pub fn exit_status(&self) -> Option<ExitStatus> {
        let mut children = self.children.lock();
        let status = children.server.try_wait().ok()??;
        children.dismiss_guard();
        Some(status)
    }

    /// Checks that the process still runs.
    ///
    /// # Errors
    /// Returns an error with the exit status and the end of the log if it has exited.
    pub fn check(&self) -> io::Result<()> {
        self.exit_status().map_or(Ok(()), |status| Err(self.error(&format!("a server exited ({status})"))))
    }

    /// Calls `probe` until it returns a value. `awaited` names that value in errors.
    ///
    /// # Errors
    /// Returns an error with the end of the log if the process exits first, or the timeout passes.
    pub fn wait_for<T>(&self, awaited: &str, timeout: Duration, mut probe: impl FnMut() -> Option<T>) -> io::Result<T> {
        let outcome = poll(timeout, || {
            // Reading the status first lets the probe see everything that the process did before it exited.
            let status = self.exit_status();
            probe().map(Ok).or(status.map(Err))
        });
        match outcome {
            Some(Ok(value)) => Ok(value),
            Some(Err(status)) => Err(self.error(&format!("the process exited ({status}) while waiting for {awaited}"))),
            // `cargo xtask test` reruns a test whose panic begins with these words.
            None => Err(self.error(&format!("deadline missed: waited {timeout:?} for {awaited}"))),
        }
    }

    /// Waits for the exit status. Returns `None` if the process still runs after the timeout.
    pub fn wait_for_exit(&self, timeout: Duration) -> Option<ExitStatus> {
        poll(timeout, || self.exit_status())
    }

    /// Sends a signal by its name, such as `TERM` or `CONT`, unless the process has exited. After `STOP`, waits until
    /// the process has stopped.
    ///
    /// # Errors
    /// Returns an error if the signal cannot be sent, or if `STOP` does not leave the process stopped.
    pub fn signal(&self, name: &str) -> io::Result<()> {
        if self.exit_status().is_some() {
            // A crash must not pass for a pause.
            return if name == "STOP" { self.check() } else { Ok(()) };
        }
        signal(self.pid, name)?;
        if name == "STOP" {
            self.wait_for("the process to stop", SIGNAL_TIMEOUT, || self.is_stopped().then_some(()))?;
        }
        Ok(())
    }

    /// Returns whether the process is stopped. This is assumed if neither `/proc` nor `ps` shows its state.
    fn is_stopped(&self) -> bool {
        let ps = || {
            let output = Command::new("ps").args(["-o", "state=", "-p", &self.pid.to_string()]).output().ok()?;
            output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
        };
        self.status_field("State").or_else(ps).is_none_or(|state| state.starts_with('T'))
    }

    /// Closes the standard input, on which a node with `--exit-with-stdin` shuts down.
    pub fn close_stdin(&self) {
        self.children.lock().server.stdin = None;
    }

    /// Sends SIGKILL without waiting, so that several processes can crash at the same moment.
    pub fn kill(&self) {
        // An error means that the process has exited.
        let _ = self.children.lock().server.kill();
    }

    /// Sends SIGKILL, and waits until the process has released its files and ports.
    pub fn kill_and_wait(&self) {
        let mut children = self.children.lock();
        kill_and_wait(&mut children.server);
        children.dismiss_guard();
    }

    fn error(&self, problem: &str) -> io::Error {
        io::Error::other(format!("{problem}; end of {}:\n{}", self.log.display(), tail(&self.log, LOG_LINES_SHOWN)))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill_and_wait();
    }
}

impl Children {
    /// Kills the guard once the server has exited, because another process may then get the server's ID.
    fn dismiss_guard(&mut self) {
        if let Some(mut guard) = self.guard.take() {
            kill_and_wait(&mut guard);
        }
    }
}

fn kill_and_wait(child: &mut Child) {
    // An error means that the process has exited.
    let _ = child.kill();
    let _ = child.wait();
}

/// Sends a signal by its name. Uses the shell's `kill`, because minimal systems lack the program.
///
/// # Errors
/// Returns an error if the process or the signal does not exist.
pub fn signal(pid: u32, name: &str) -> io::Result<()> {
    let output = shell(r#"kill -"$0" "$1""#).args([name, &pid.to_string()]).output()?;
    if output.status.success() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("could not send SIG{name} to process {pid}: {}", reason.trim())))
}

/// Returns the last lines of a file for an error message.
pub fn tail(path: &Path, lines_max: usize) -> String {
    const BYTES_MAX: u64 = 64 << 10;
    match fs::metadata(path).and_then(|file| read_from(path, file.len().saturating_sub(BYTES_MAX))) {
        Ok(text) => {
            let lines: Vec<&str> = text.lines().collect();
            lines[lines.len().saturating_sub(lines_max)..].join("\n")
        }
        Err(error) => format!("({})", failed("read", path, &error)),
    }
}

fn read_from(path: &Path, offset: u64) -> io::Result<String> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(offset))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn failed(verb: &str, path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("could not {verb} {}: {error}", path.display()))
}

fn shell(script: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", script]);
    command
}

fn poll<T>(timeout: Duration, mut probe: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + timeout;
    loop {
        match probe() {
            None if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
            outcome => return outcome,
        }
    }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use coracle_wait::TIMEOUT;
    use tempfile::{TempDir, tempdir};

    use super::*;

    fn start(script: &str, dir: &TempDir) -> Process {
        Process::start_guarded(&mut shell(script), &dir.path().join("log")).unwrap()
    }

    #[test]
    fn dropping_a_process_ends_it_and_its_guard() {
        let dir = tempdir().unwrap();
        let process = start("exec sleep 1000", &dir);
        process.check().unwrap();
        let server = process.pid();
        let guard = process.children.lock().guard.as_ref().unwrap().id();
        drop(process);
        assert!(signal(server, "0").is_err());
        assert!(signal(guard, "0").is_err());
    }

    #[test]
    fn guard_kills_the_server_when_its_owner_is_gone() {
        let dir = tempdir().unwrap();
        let process = start("exec sleep 1000", &dir);
        process.children.lock().guard.as_mut().unwrap().stdin = None;
        assert_eq!(process.wait_for_exit(TIMEOUT).unwrap().signal(), Some(9));
    }

    #[test]
    fn wait_ends_with_the_log_when_the_process_exits() {
        let dir = tempdir().unwrap();
        let process = start("echo why it ended >&2; exit 3", &dir);
        let error = process.wait_for("its first line", TIMEOUT, || None::<()>).unwrap_err().to_string();
        assert!(
            error.contains("(exit status: 3) while waiting for its first line") && error.ends_with("why it ended"),
            "{error}"
        );
        assert!(process.check().unwrap_err().to_string().ends_with("why it ended"));
        assert!(process.signal("TERM").is_ok() && process.signal("STOP").is_err());
    }

    #[test]
    fn output_excludes_earlier_processes() {
        let dir = tempdir().unwrap();
        start("echo first", &dir).wait_for_exit(TIMEOUT).unwrap();
        let second = start("echo second", &dir);
        second.wait_for_exit(TIMEOUT).unwrap();
        assert_eq!(second.output(), "second\n");
        assert_eq!(tail(&dir.path().join("log"), 5), "first\nsecond");
    }

    #[test]
    fn stopped_process_sees_the_end_of_its_input_only_when_it_continues() {
        let dir = tempdir().unwrap();
        let process = start("exec cat", &dir);
        process.signal("STOP").unwrap();
        process.close_stdin();
        assert_eq!(process.wait_for_exit(POLL_INTERVAL * 3), None);
        process.signal("CONT").unwrap();
        assert!(process.wait_for_exit(TIMEOUT).unwrap().success());
    }

    #[test]
    fn tail_of_a_missing_file_is_an_error_message() {
        assert!(tail(Path::new("no/such/file"), 5).contains("no/such/file"));
    }
}

//! Server processes that end together with this process.

use std::{
    fs,
    io::{self, BufRead, BufReader},
    net::TcpListener,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, ChildStdin, Command, Stdio},
};

/// Script that starts a server, prints its process ID, and kills it when standard input closes. This works however this
/// process ends.
const GUARD: &str = r#"log=$1; shift
"$@" </dev/null >>"$log" 2>&1 &
echo $!
cat >/dev/null
kill -KILL $! 2>/dev/null
wait"#;

/// Number of bytes of a server's log in an error message.
const LOG_BYTES_SHOWN: usize = 2000;

/// A running server.
#[derive(Debug)]
pub(crate) struct Server {
    guard: Child,
    /// Standard input of the script. Closing it stops the server.
    stdin: Option<ChildStdin>,
    pid: u32,
    log: PathBuf,
}

impl Server {
    /// Starts a program and writes its output to `log`.
    ///
    /// # Errors
    /// If the program cannot be started.
    pub(crate) fn start(program: &Path, arguments: &[String], log: PathBuf) -> io::Result<Server> {
        let mut guard = Command::new("sh");
        guard.args(["-c", GUARD, "sh"]).arg(&log).arg(program).args(arguments);
        // Use a separate process group, so that Ctrl-C reaches only the main process, which then stops the server.
        guard.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut guard = guard.spawn()?;
        let stdin = guard.stdin.take();
        let mut line = String::new();
        if let Some(stdout) = guard.stdout.take() {
            BufReader::new(stdout).read_line(&mut line)?;
        }
        let pid = line.trim().parse().map_err(|_| io::Error::other(format!("the server was not started: {line}")))?;
        Ok(Server { guard, stdin, pid, log })
    }

    /// Returns the process ID of the server.
    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// Returns an error with the end of the log if the server has ended.
    pub(crate) fn check(&self) -> io::Result<()> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid)).unwrap_or_default();
        let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
        if !matches!(state, None | Some('Z' | 'X')) {
            return Ok(());
        }
        let log = fs::read(&self.log).unwrap_or_default();
        let end = String::from_utf8_lossy(&log[log.len().saturating_sub(LOG_BYTES_SHOWN)..]).into_owned();
        Err(io::Error::other(format!("a server exited; its log ends with:\n{end}")))
    }

    /// Kills the server and waits for its end.
    pub(crate) fn stop(&mut self) {
        drop(self.stdin.take());
        // Waiting cannot fail, because the process was started.
        let _ = self.guard.wait();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns different ports on loopback that are free at the moment.
///
/// # Errors
/// If there are not enough free ports.
pub(crate) fn free_ports(number: usize) -> io::Result<Vec<u16>> {
    // Keep all ports open until the last one is chosen, so that they differ.
    let held = (0..number).map(|_| TcpListener::bind(("127.0.0.1", 0))).collect::<io::Result<Vec<_>>>()?;
    held.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

#[cfg(test)]
mod tests {
    use coracle_test_scope::{is_linux, require};

    use super::*;

    #[test]
    fn dropping_a_server_ends_its_process() {
        require!(is_linux("the benchmark reads /proc"));
        let dir = tempfile::tempdir().unwrap();
        let server = Server::start(Path::new("sleep"), &["1000".to_owned()], dir.path().join("log")).unwrap();
        server.check().unwrap();
        let pid = server.pid();
        drop(server);
        assert!(!Path::new(&format!("/proc/{pid}")).exists());
    }

    #[test]
    fn error_for_an_ended_server_contains_its_log() {
        require!(is_linux("the benchmark reads /proc"));
        let dir = tempfile::tempdir().unwrap();
        let arguments = ["-c", "echo why it ended"].map(str::to_owned);
        let server = Server::start(Path::new("sh"), &arguments, dir.path().join("log")).unwrap();
        let error = loop {
            match server.check() {
                Ok(()) => std::thread::yield_now(),
                Err(error) => break error,
            }
        };
        assert!(error.to_string().contains("why it ended"), "{error}");
    }
}

//! Redis server on a Unix socket.

use std::{
    fs,
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use crate::{Address, address::read, process::Process};

/// Options with which a server syncs before it replies.
pub const DURABLE: [&str; 4] = ["--appendonly", "yes", "--appendfsync", "always"];
/// Maximum time for a start and for a reply.
const TIMEOUT: Duration = Duration::from_secs(60);
const APPEND_ONLY_DIR: &str = "appendonlydir";

/// Redis server that can be killed and restarted. It is killed when this is dropped.
#[derive(Debug)]
pub struct Redis {
    command: Command,
    dir: PathBuf,
    socket: PathBuf,
    process: Option<Process>,
}

impl Redis {
    /// Starts a server with its data and its log in `dir`, and waits until it replies.
    ///
    /// `command` names the binary and, optionally, a configuration file. `options` override the defaults, which are no
    /// TCP port and no snapshots.
    ///
    /// # Errors
    /// Returns an error with the end of the log if the server does not start.
    pub fn start(mut command: Command, dir: &Path, socket: &Path, options: &[&str]) -> io::Result<Redis> {
        command.args(["--port", "0", "--save", "", "--unixsocket"]).arg(socket).arg("--dir").arg(dir).args(options);
        let mut redis = Redis { command, dir: dir.to_owned(), socket: socket.to_owned(), process: None };
        redis.restart()?;
        Ok(redis)
    }

    /// Starts a killed server with its existing data, and waits until it replies.
    ///
    /// # Errors
    /// Returns an error with the end of the log if the server does not start.
    ///
    /// # Panics
    /// Panics if the server runs.
    pub fn restart(&mut self) -> io::Result<()> {
        assert!(!self.is_running(), "the server already runs");
        let process = Process::start_guarded(&mut self.command, &self.dir.join("redis.log"))?;
        let ping = || self.ask(&["PING"]).ok().filter(|reply| reply.starts_with("+PONG"));
        process.wait_for("a reply from Redis", TIMEOUT, ping)?;
        self.process = Some(process);
        Ok(())
    }

    /// Kills the server with SIGKILL, like a crash.
    ///
    /// # Panics
    /// Panics if the server does not run.
    pub fn kill(&mut self) {
        drop(self.process.take().expect("the server does not run"));
        // A killed server does not delete its socket.
        let _ = fs::remove_file(&self.socket);
    }

    /// Returns whether the server was started, and not killed since.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Returns the path of the socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Sends a command on a new connection, and returns the beginning of the raw reply.
    ///
    /// # Errors
    /// Returns an error if the server does not reply.
    pub fn ask(&self, words: &[&str]) -> io::Result<String> {
        let mut stream = Address::Unix(self.socket.clone()).connect()?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let strings: String = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
        match stream.write_all(format!("*{}\r\n{strings}", words.len()).as_bytes()) {
            // A full server replies and closes the connection without waiting for the request.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => {}
            written => written?,
        }
        let mut reply = vec![0; 64 << 10];
        let len = read(&stream, &mut reply)?;
        Ok(String::from_utf8_lossy(&reply[..len]).into_owned())
    }

    /// Copies the append-only files to an existing directory.
    ///
    /// # Errors
    /// Returns an error if a file cannot be copied.
    pub fn copy_data(&self, to: &Path) -> io::Result<()> {
        copy_files(&self.dir.join(APPEND_ONLY_DIR), to)
    }

    /// Replaces the append-only files of a killed server with an earlier copy.
    ///
    /// # Errors
    /// Returns an error if a file cannot be written.
    ///
    /// # Panics
    /// Panics if the server runs.
    pub fn restore_data(&self, from: &Path) -> io::Result<()> {
        assert!(!self.is_running(), "the server still runs");
        let data = self.dir.join(APPEND_ONLY_DIR);
        fs::remove_dir_all(&data)?;
        fs::create_dir(&data)?;
        copy_files(from, &data)
    }
}

fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    for file in fs::read_dir(from)? {
        let file = file?;
        fs::copy(file.path(), to.join(file.file_name()))?;
    }
    Ok(())
}

//! Redis server for a test.

use std::{
    fs,
    io::{Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use tempfile::TempDir;

use crate::{
    scope::redis_server,
    wait::{TIMEOUT, eventually},
};

/// Server on a Unix socket that syncs before it responds. Its data is deleted when this is dropped.
#[derive(Debug)]
pub struct Redis {
    folder: TempDir,
    process: Option<Child>,
}

impl Redis {
    /// Starts a server, and waits until it responds.
    ///
    /// # Panics
    /// Panics if the server does not start. Check [`has_redis`](crate::scope::has_redis) first.
    pub fn start() -> Redis {
        // The path has to be short, since the length of socket paths is limited.
        let mut folder = tempfile::Builder::new();
        folder.prefix("rd");
        // The data is in memory if possible. Tests kill the server but not the machine, and other tests may keep the
        // disk busy.
        let memory = Path::new("/dev/shm");
        let folder = if memory.is_dir() { folder.tempdir_in(memory) } else { folder.tempdir() };
        let mut redis = Redis { folder: folder.unwrap(), process: None };
        redis.restart();
        redis
    }

    /// Returns the storage URL of a namespace on this server.
    pub fn url(&self, namespace: &str) -> String {
        format!("redis+unix://{}?namespace={namespace}", self.socket().display())
    }

    fn socket(&self) -> PathBuf {
        self.folder.path().join("s")
    }

    /// Starts the server with its existing data.
    ///
    /// # Panics
    /// Panics if the server already runs, or does not start.
    pub fn restart(&mut self) {
        assert!(self.process.is_none(), "the server already runs");
        let log_file = self.folder.path().join("log");
        let log = fs::File::create(&log_file).unwrap();
        let mut command = Command::new(redis_server());
        command.args(["--port", "0", "--save", "", "--appendonly", "yes", "--appendfsync", "always", "--unixsocket"]);
        command.arg(self.socket()).arg("--dir").arg(self.folder.path());
        command.stdin(Stdio::null()).stderr(log.try_clone().unwrap()).stdout(log);
        self.process = Some(command.spawn().unwrap());
        eventually("the Redis server responds", || match self.command(&["PING"]) {
            Ok(response) if response.starts_with("+PONG") => Ok(()),
            other => Err(format!("{other:?}: {}", fs::read_to_string(&log_file).unwrap_or_default())),
        });
    }

    /// Kills the server (SIGKILL).
    ///
    /// # Panics
    /// Panics if the server does not run.
    pub fn kill(&mut self) {
        let mut process = self.process.take().expect("the server does not run");
        process.kill().unwrap();
        process.wait().unwrap();
        // A killed server does not delete its socket.
        let _ = fs::remove_file(self.socket());
    }

    /// Copies the server's data on disk.
    ///
    /// # Panics
    /// Panics if a file cannot be copied.
    pub fn copy(&self) -> TempDir {
        let copy = tempfile::tempdir().unwrap();
        copy_files(&self.data(), copy.path());
        copy
    }

    /// Replaces the data of a killed server with an earlier copy.
    ///
    /// # Panics
    /// Panics if the server runs, or if a file cannot be written.
    pub fn restore(&self, copy: &TempDir) {
        assert!(self.process.is_none(), "the server still runs");
        fs::remove_dir_all(self.data()).unwrap();
        fs::create_dir(self.data()).unwrap();
        copy_files(copy.path(), &self.data());
    }

    fn data(&self) -> PathBuf {
        self.folder.path().join("appendonlydir")
    }

    /// Sends a command, and returns the beginning of the raw response.
    ///
    /// # Errors
    /// Returns an error if the server does not respond.
    pub fn command(&self, words: &[&str]) -> std::io::Result<String> {
        let mut stream = UnixStream::connect(self.socket())?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let words: String = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
        let count = words.matches('$').count();
        stream.write_all(format!("*{count}\r\n{words}").as_bytes())?;
        let mut response = vec![0; 4096];
        let len = stream.read(&mut response)?;
        Ok(String::from_utf8_lossy(&response[..len]).into_owned())
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            // The process may have ended already.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

fn copy_files(from: &Path, to: &Path) {
    for file in fs::read_dir(from).unwrap() {
        let path = file.unwrap().path();
        fs::copy(&path, to.join(path.file_name().unwrap())).unwrap();
    }
}

//! Redis server for a test.

use std::{io, path::Path, process::Command};

use coracle_test_kit::redis::{self, DURABLE};
use tempfile::TempDir;

use crate::scope::redis_server;

/// Server on a Unix socket that syncs before it responds. Its data is deleted when this is dropped.
#[derive(Debug)]
pub struct Redis {
    server: redis::Redis,
    _folder: TempDir,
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
        let folder = if memory.is_dir() { folder.tempdir_in(memory) } else { folder.tempdir() }.unwrap();
        let socket = folder.path().join("s");
        let server = redis::Redis::start(Command::new(redis_server()), folder.path(), &socket, &DURABLE);
        Redis { server: server.unwrap_or_else(|error| panic!("{error}")), _folder: folder }
    }

    /// Returns the storage URL of a namespace on this server.
    pub fn url(&self, namespace: &str) -> String {
        format!("redis+unix://{}?namespace={namespace}", self.server.socket().display())
    }

    /// Starts the server with its existing data.
    ///
    /// # Panics
    /// Panics if the server already runs, or does not start.
    pub fn restart(&mut self) {
        self.server.restart().unwrap_or_else(|error| panic!("{error}"));
    }

    /// Kills the server (SIGKILL).
    ///
    /// # Panics
    /// Panics if the server does not run.
    pub fn kill(&mut self) {
        self.server.kill();
    }

    /// Copies the server's data on disk.
    ///
    /// # Panics
    /// Panics if a file cannot be copied.
    pub fn copy(&self) -> TempDir {
        let copy = tempfile::tempdir().unwrap();
        self.server.copy_data(copy.path()).unwrap();
        copy
    }

    /// Replaces the data of a killed server with an earlier copy.
    ///
    /// # Panics
    /// Panics if the server runs, or if a file cannot be written.
    pub fn restore(&self, copy: &TempDir) {
        self.server.restore_data(copy.path()).unwrap();
    }

    /// Sends a command, and returns the beginning of the raw response.
    ///
    /// # Errors
    /// Returns an error if the server does not respond.
    pub fn command(&self, words: &[&str]) -> io::Result<String> {
        self.server.ask(words)
    }
}

//! A real Redis server for tests. It listens on a socket in a directory of its own, and is killed when it is dropped.
#![allow(dead_code, reason = "some helpers are used by few tests")]

pub(crate) mod network;
pub(crate) mod writer;

use std::{
    fs,
    io::{Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use coracle_storage::conformance;
use coracle_storage_redis::{RedisOptions, RedisStore, RedisUrl};
use coracle_test_kit::redis::{DURABLE, Redis};
use coracle_test_scope::redis_server;
use tempfile::TempDir;

/// Deadline for every condition that a test waits for.
pub(crate) const DEADLINE: Duration = Duration::from_secs(30);

/// Takeover time of the stores that tests open.
pub(crate) const TAKEOVER: Duration = Duration::from_secs(2);

/// Creates a directory for a server, in which a sync costs no time if possible.
fn new_dir() -> TempDir {
    tempfile::Builder::new().prefix("coracle").tempdir_in(conformance::temp_dir()).unwrap()
}

/// A server with a directory for its socket and its data.
pub(crate) struct Server {
    redis: Redis,
    pub(crate) dir: TempDir,
}

impl Server {
    /// Starts a server that syncs before it replies.
    pub(crate) fn start() -> Server {
        Server::with(&DURABLE)
    }

    /// Starts a server with the given arguments.
    pub(crate) fn with(args: &[&str]) -> Server {
        Server::try_with(args).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Starts a server with the given arguments, or returns the server's output if it does not start.
    pub(crate) fn try_with(args: &[&str]) -> Result<Server, String> {
        Server::launch(Command::new(redis_server()), new_dir(), args)
    }

    /// Starts a server with the given lines in its configuration file.
    pub(crate) fn configured(lines: &str) -> Server {
        let dir = new_dir();
        let file = dir.path().join("redis.conf");
        fs::write(&file, lines).unwrap();
        let mut command = Command::new(redis_server());
        command.arg(file);
        Server::launch(command, dir, &[]).unwrap_or_else(|error| panic!("{error}"))
    }

    fn launch(command: Command, dir: TempDir, args: &[&str]) -> Result<Server, String> {
        let redis = Redis::start(command, dir.path(), &dir.path().join("redis.sock"), args);
        Ok(Server { redis: redis.map_err(|error| error.to_string())?, dir })
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.redis.socket().to_owned()
    }

    pub(crate) fn url(&self, namespace: &str) -> RedisUrl {
        url_of(&self.socket(), namespace)
    }

    /// Opens a store on this server.
    pub(crate) fn open(&self, namespace: &str) -> RedisStore {
        RedisStore::open_with_takeover(&self.url(namespace), options(), TAKEOVER).unwrap()
    }

    /// Restarts the server with its present data.
    pub(crate) fn start_again(&mut self) {
        self.redis.restart().unwrap_or_else(|error| panic!("{error}"));
    }

    /// Restarts the server if it was killed.
    pub(crate) fn start_if_stopped(&mut self) {
        if !self.redis.is_running() {
            self.start_again();
        }
    }

    /// Kills the server with SIGKILL, like a crash.
    pub(crate) fn kill(&mut self) {
        self.redis.kill();
    }

    /// Sends a command without a store. Returns the start of the raw reply.
    pub(crate) fn ask(&self, words: &[&str]) -> String {
        self.redis.ask(words).unwrap()
    }

    /// Logs in and sends a command. Returns the start of the raw reply.
    pub(crate) fn ask_as(&self, password: &str, words: &[&str]) -> String {
        let mut stream = UnixStream::connect(self.socket()).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        let line = format!("AUTH {password}\r\n{}\r\n", words.join(" "));
        stream.write_all(line.as_bytes()).unwrap();
        let mut answer = [0; 10];
        stream.read_exact(&mut answer).unwrap();
        String::from_utf8_lossy(&answer).into_owned()
    }

    /// Copies the server's append-only files.
    pub(crate) fn copy_data(&self) -> TempDir {
        let copy = tempfile::tempdir().unwrap();
        self.redis.copy_data(copy.path()).unwrap();
        copy
    }

    /// Replaces the server's append-only files by an earlier copy.
    pub(crate) fn put_data(&self, copy: &TempDir) {
        self.redis.restore_data(copy.path()).unwrap();
    }
}

/// Options with short timeouts.
pub(crate) fn options() -> RedisOptions {
    RedisOptions {
        open_timeout: Duration::from_secs(3),
        response_timeout: Duration::from_secs(10),
        ..RedisOptions::default()
    }
}

pub(crate) fn url_of(socket: &Path, namespace: &str) -> RedisUrl {
    RedisUrl::parse(&format!("redis+unix://{}?namespace={namespace}", socket.display())).unwrap()
}

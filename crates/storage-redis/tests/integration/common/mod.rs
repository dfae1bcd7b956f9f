//! A real Redis server for tests. It listens on a socket in a directory of its own, and is killed when it is dropped.
#![allow(dead_code, reason = "some helpers are used by few tests")]

pub(crate) mod proxy;
pub(crate) mod writer;

use std::{
    fs,
    io::{ErrorKind, Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use coracle_storage::conformance;
use coracle_storage_redis::{RedisOptions, RedisStore, RedisUrl};
use coracle_wait::wait_until;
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
    pub(crate) dir: TempDir,
    /// Whether the server has a configuration file.
    is_configured: bool,
    args: Vec<String>,
    child: Option<Child>,
}

impl Server {
    /// Starts a server that syncs before it replies.
    pub(crate) fn start() -> Server {
        Server::with(&["--appendonly", "yes", "--appendfsync", "always"])
    }

    /// Starts a server with the given arguments.
    pub(crate) fn with(args: &[&str]) -> Server {
        Server::try_with(args).unwrap()
    }

    /// Starts a server with the given arguments, or returns the server's output if it does not start.
    pub(crate) fn try_with(args: &[&str]) -> Result<Server, String> {
        let dir = new_dir();
        let args = args.iter().map(|arg| (*arg).to_owned()).collect();
        let mut server = Server { dir, is_configured: false, args, child: None };
        server.try_start()?;
        Ok(server)
    }

    /// Starts a server with the given lines in its configuration file.
    pub(crate) fn configured(lines: &str) -> Server {
        let dir = new_dir();
        fs::write(dir.path().join("redis.conf"), lines).unwrap();
        let mut server = Server { dir, is_configured: true, args: Vec::new(), child: None };
        server.start_again();
        server
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.dir.path().join("redis.sock")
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
        self.try_start().unwrap();
    }

    /// Restarts the server if it was killed.
    pub(crate) fn start_if_stopped(&mut self) {
        if self.child.is_none() {
            self.start_again();
        }
    }

    fn try_start(&mut self) -> Result<(), String> {
        assert!(self.child.is_none(), "the server is already running");
        let log_path = self.dir.path().join("log");
        let log = fs::File::create(&log_path).unwrap();
        let mut command = Command::new(coracle_test_scope::redis_server());
        if self.is_configured {
            command.arg(self.dir.path().join("redis.conf"));
        }
        command.arg("--port").arg("0").arg("--unixsocket").arg(self.socket()).arg("--dir").arg(self.dir.path());
        command.args(["--save", ""]).args(&self.args);
        command.stdin(Stdio::null()).stderr(log.try_clone().unwrap()).stdout(log);
        let mut child = command.spawn().unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"));
        let mut ended = None;
        wait_until("the server's reply to PING", || {
            ended = child.try_wait().unwrap();
            let answers = || ask(&self.socket(), &["PING"]).is_ok_and(|answer| answer.starts_with("+PONG"));
            ended.is_some() || answers()
        });
        if let Some(status) = ended {
            return Err(format!("the server ended, {status}: {}", fs::read_to_string(&log_path).unwrap_or_default()));
        }
        self.child = Some(child);
        Ok(())
    }

    /// Kills the server with SIGKILL, like a crash.
    pub(crate) fn kill(&mut self) {
        let mut child = self.child.take().expect("the server is not running");
        child.kill().unwrap();
        child.wait().unwrap();
        let _had_socket = fs::remove_file(self.socket());
    }

    /// Sends a command without a store. Returns the start of the raw reply.
    pub(crate) fn ask(&self, words: &[&str]) -> String {
        ask(&self.socket(), words).unwrap()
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
        copy_files(&self.dir.path().join("appendonlydir"), copy.path());
        copy
    }

    /// Replaces the server's append-only files by an earlier copy.
    pub(crate) fn put_data(&self, copy: &TempDir) {
        let data = self.dir.path().join("appendonlydir");
        fs::remove_dir_all(&data).unwrap();
        fs::create_dir(&data).unwrap();
        copy_files(copy.path(), &data);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if self.child.is_some() {
            self.kill();
        }
    }
}

fn copy_files(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        fs::copy(&path, to.join(path.file_name().unwrap())).unwrap();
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

/// Sends one command on a new connection.
fn ask(socket: &Path, words: &[&str]) -> std::io::Result<String> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(DEADLINE))?;
    let mut request = format!("*{}\r\n", words.len());
    for word in words {
        request.push_str(&format!("${}\r\n{word}\r\n", word.len()));
    }
    match stream.write_all(request.as_bytes()) {
        // A full server replies and closes the connection without waiting for the request.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => {}
        written => written?,
    }
    let mut answer = vec![0; 64 << 10];
    let len = stream.read(&mut answer)?;
    Ok(String::from_utf8_lossy(&answer[..len]).into_owned())
}

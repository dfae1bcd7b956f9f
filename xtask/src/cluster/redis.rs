//! Runs a Redis server for each node. The servers end with this process.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{self, Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};

use crate::{process::tail, redis};

const START_TIMEOUT: Duration = Duration::from_secs(20);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
const LOG_LINES_SHOWN: usize = 10;

/// Shell script that runs a server, and ends it when standard input closes. That also happens when this process is
/// killed.
const UNTIL_STDIN_CLOSES: &str = r#""$0" "$@" </dev/null & server=$!; cat >/dev/null; kill "$server"; wait "$server""#;

/// Redis servers. They end when this is dropped.
pub(super) struct Servers {
    /// Folder of the sockets. Its path has to be short, since paths of sockets are limited to about 100 bytes.
    sockets: PathBuf,
    running: Vec<Child>,
}

impl Servers {
    /// Returns no servers, for clusters with another storage.
    pub(super) fn none() -> Servers {
        Servers { sockets: env::temp_dir().join(format!("coracle-{}", process::id())), running: Vec::new() }
    }

    /// Starts a server for each node, with its data in `folder`. Writes survive a power loss.
    pub(super) fn start(nodes: usize, folder: &Path) -> Result<Servers> {
        let binary = redis::server()?;
        let mut servers = Servers::none();
        fs::create_dir_all(&servers.sockets)
            .with_context(|| format!("could not create {}", servers.sockets.display()))?;
        for number in 1..=nodes {
            let data = folder.join(format!("redis{number}"));
            let log = folder.join(format!("redis{number}.log"));
            fs::create_dir_all(&data).with_context(|| format!("could not create {}", data.display()))?;
            let mut command = Command::new("/bin/sh");
            command.args(["-c", UNTIL_STDIN_CLOSES]).arg(&binary).args(["--port", "0", "--save", ""]);
            command.args(["--appendonly", "yes", "--appendfsync", "always"]).arg("--dir").arg(data);
            command.arg("--unixsocket").arg(servers.socket(number)).arg("--logfile").arg(&log);
            let child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn();
            servers.running.push(child.with_context(|| format!("could not start {}", binary.display()))?);
            servers.wait(number, &log)?;
        }
        println!("started {nodes} Redis servers, one for each node");
        Ok(servers)
    }

    /// Returns the socket of a node's server.
    pub(super) fn socket(&self, number: usize) -> PathBuf {
        self.sockets.join(format!("r{number}.sock"))
    }

    fn wait(&mut self, number: usize, log: &Path) -> Result<()> {
        let start = Instant::now();
        while start.elapsed() < START_TIMEOUT {
            // The server creates its socket when it is ready.
            if self.socket(number).exists() {
                return Ok(());
            }
            thread::sleep(Duration::from_millis(20));
        }
        bail!("Redis server {number} did not start in time; end of {}:\n{}", log.display(), tail(log, LOG_LINES_SHOWN))
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        self.running.iter_mut().for_each(|child| drop(child.stdin.take()));
        let start = Instant::now();
        for child in &mut self.running {
            while start.elapsed() < SHUTDOWN_TIMEOUT && matches!(child.try_wait(), Ok(None)) {
                thread::sleep(Duration::from_millis(10));
            }
            // An error means that the process has just ended.
            let _ = child.kill();
            let _ = child.wait();
        }
        // The folder only has sockets. It does not exist if there were no servers.
        let _ = fs::remove_dir_all(&self.sockets);
    }
}

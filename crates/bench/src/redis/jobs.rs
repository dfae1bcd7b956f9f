//! A real BullMQ queue and its worker, in a Node.js process.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use tokio::{sync::mpsc, time::timeout};

use crate::cluster::{Failure, Recorder};

/// The pinned packages.
const PACKAGES: [&str; 2] = ["bullmq@6.9.14", "ioredis@6.2.0"];
/// Number of jobs that wait or run for each job that the worker can run, so that the queue is rarely empty.
const BACKLOG: usize = 4;
/// Maximum time without a completed job.
const JOB_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns whether Node.js and npm are installed.
pub(super) fn is_available() -> bool {
    ["node", "npm"].into_iter().all(|program| Command::new(program).arg("--version").output().is_ok())
}

/// Returns the directory with the packages, and installs them if necessary.
fn install() -> Result<PathBuf, Failure> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/tools/bench").join(PACKAGES.join("+"));
    let marker = folder.join(".installed");
    if !marker.is_file() {
        fs::create_dir_all(&folder)?;
        let mut npm = Command::new("npm");
        npm.args(["install", "--ignore-scripts", "--no-audit", "--no-fund", "--prefix"]).arg(&folder).args(PACKAGES);
        let output = npm.output()?;
        if !output.status.success() {
            return Err(format!("failed to install BullMQ: {}", String::from_utf8_lossy(&output.stderr)).into());
        }
        File::create(marker)?;
    }
    Ok(folder)
}

/// A process that adds a job whenever its worker has completed one. It ends when this is dropped.
pub(super) struct Jobs {
    process: Child,
    lines: mpsc::UnboundedReceiver<String>,
}

impl Jobs {
    /// Starts the process, and waits for its first job.
    pub(super) async fn start(address: &str, concurrency: usize) -> Result<Jobs, Failure> {
        let mut node = Command::new("node");
        node.args(["--input-type=module", "--eval", include_str!("jobs.mjs"), address]);
        node.args([BACKLOG * concurrency, concurrency].map(|number| number.to_string()));
        let mut process = node.current_dir(install()?).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let (stdout, (sender, lines)) = (process.stdout.take(), mpsc::unbounded_channel());
        if let Some(stdout) = stdout {
            thread::spawn(move || {
                BufReader::new(stdout).lines().map_while(Result::ok).try_for_each(|it| sender.send(it))
            });
        }
        let mut jobs = Jobs { process, lines };
        jobs.line().await?;
        Ok(jobs)
    }

    async fn line(&mut self) -> Result<String, Failure> {
        let line = timeout(JOB_TIMEOUT, self.lines.recv()).await.map_err(|_| "BullMQ completes no jobs")?;
        Ok(line.ok_or("the BullMQ process has exited")?)
    }

    /// Records the completed jobs until the run is over.
    pub(super) async fn record(mut self, recorder: &Recorder) -> Result<(), Failure> {
        while !recorder.is_over() {
            for micros in self.line().await?.split(' ') {
                recorder.record(Instant::now() - Duration::from_micros(micros.parse()?), 1);
            }
        }
        Ok(())
    }
}

impl Drop for Jobs {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

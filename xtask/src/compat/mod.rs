//! `cargo xtask compat`: runs applications that were written for Redis or etcd on three nodes.
//!
//! Each file in `tests/applications` is an application, unless its name starts with an underscore. It gets new servers
//! and an empty working directory, and exits with 0 if it works. These environment variables configure it:
//!
//! - `REDIS_PORTS`, `SENTINEL_PORTS` and `CLUSTER_PORTS`: three loopback ports each, for the three kinds of clients
//! - `MASTER_NAME`: the name to ask a Sentinel for
//! - `JOBS`: the number of jobs for a queue
//! - `ETCD_PORTS`: three loopback ports for etcd clients
//! - `CORACLE`: the server binary
//!
//! The nodes run in cluster mode if the application's name contains `cluster`, and with a Sentinel port otherwise.
//!
//! The etcd applications take their programs, such as `kube-apiserver`, from `PATH`. `KUBERNETES_MB` changes the amount
//! of data in `etcd/kubernetes_large`.
//!
//! An application starts its [`Disruption`] by printing a line, and each round is announced on its standard input. A
//! line that starts with `result: ` appears in the report.

mod go;
mod servers;

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};

use self::servers::{Mode, Servers};
use crate::{
    clients, debian,
    process::{build_binary, remove_dir, root, tail},
    redis,
};

/// The applications that CI runs. They need only Node.js or Python, and take a few seconds each.
const SHORT: [&str; 7] = [
    "etcd/rules",
    "node/bullmq",
    "node/express_session",
    "node/ioredis_sentinel_failover",
    "node/rate_limiter",
    "node/redlock",
    "node/socket_io",
];
const KILL_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which a killed node stays down. It is longer than an election, so clients have to use another node.
const DOWNTIME: Duration = Duration::from_secs(3);
/// Pause between two planned changes.
const CHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for an application, and its increase for each job.
const TIMEOUT: (Duration, Duration) = (Duration::from_secs(300), Duration::from_millis(20));
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Options of `cargo xtask compat`.
#[derive(Args)]
pub(crate) struct Options {
    /// Protocol whose applications to run
    #[arg(value_enum)]
    protocol: Protocol,
    /// Run only the applications whose names contain one of these words
    #[arg(long, value_name = "WORDS", value_delimiter = ',')]
    only: Vec<String>,
    /// Run only the quick applications that CI runs
    #[arg(long)]
    short: bool,
    /// Number of jobs that BullMQ and Sidekiq process while nodes are killed
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..))]
    jobs: u32,
    /// Server binary to test [default: a new release build]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Run against redis-server without killing it, to check the applications themselves
    #[arg(long, conflicts_with = "binary")]
    control: bool,
    /// Run the nodes in their default mode, in which one port serves plain, Sentinel and Cluster clients
    #[arg(long, conflicts_with = "control")]
    combined: bool,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Protocol {
    Redis,
    Etcd,
}

/// The kills or restarts that continue until an application exits or prints `enough`.
#[derive(Clone, Copy, PartialEq)]
enum Disruption {
    /// After `underway`, some node is killed every five seconds.
    Kills,
    /// After `underway: leader kills`, that node is always the leader.
    LeaderKills,
    /// After `underway: planned changes`, leadership is transferred and nodes are restarted cleanly.
    PlannedChanges,
}

impl Disruption {
    fn requested_by(line: &str) -> Option<Disruption> {
        match line {
            "underway" => Some(Disruption::Kills),
            "underway: leader kills" => Some(Disruption::LeaderKills),
            "underway: planned changes" => Some(Disruption::PlannedChanges),
            _ => None,
        }
    }

    fn interval(self) -> Duration {
        if self == Disruption::PlannedChanges { CHANGE_INTERVAL } else { KILL_INTERVAL }
    }

    fn apply(self, servers: &mut Servers, round: usize) -> Result<()> {
        match self {
            Disruption::Kills => servers.kill(round),
            Disruption::LeaderKills => servers.kill_leader()?,
            Disruption::PlannedChanges => servers.change(round)?,
        }
        Ok(())
    }
}

struct Application {
    /// The folder and the file's stem, such as `node/bullmq`.
    name: String,
    file: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let is_etcd = options.protocol == Protocol::Etcd;
    ensure!(!(is_etcd && options.control), "--control is only available for redis");
    let mut applications = applications()?;
    applications.retain(|application| application.name.starts_with("etcd/") == is_etcd);
    let names = applications.iter().map(|application| &*application.name).collect::<Vec<_>>().join(", ");
    applications.retain(|Application { name, .. }| {
        let is_chosen = options.only.is_empty() || options.only.iter().any(|word| name.contains(word));
        is_chosen && (!options.short || SHORT.contains(&&**name))
    });
    ensure!(!applications.is_empty(), "no application matches {}; choose from {names}", options.only.join(","));
    let commands = applications.iter().map(Application::command).collect::<Result<Vec<_>>>()?;
    let binary = match &options.binary {
        _ if options.control => redis::server()?,
        Some(path) => path.canonicalize().with_context(|| format!("cannot find the binary {}", path.display()))?,
        None => build_binary("coracle-server", "coracle", "release")?,
    };
    let mut failed = Vec::new();
    for (Application { name, .. }, command) in applications.iter().zip(commands) {
        let folder = root().join("target/compat").join(name);
        let started = Instant::now();
        let mode = if name.contains("cluster") { Mode::Cluster } else { Mode::Sentinel };
        let mode = if is_etcd || options.combined { Mode::Combined } else { mode };
        let result = run_application(command, &binary, &folder, mode, options);
        let seconds = started.elapsed().as_secs_f64();
        match result {
            Ok(summary) => println!("{}", format!("{seconds:6.1} s  works  {name}  {summary}").trim_end()),
            Err(error) => {
                println!("{seconds:6.1} s  FAILS  {name}: {error:#}\nlogs: {}", folder.display());
                failed.push(&**name);
            }
        }
    }
    println!("{} of {} applications work", applications.len() - failed.len(), applications.len());
    ensure!(failed.is_empty(), "failed applications: {}", failed.join(", "));
    Ok(())
}

fn applications() -> Result<Vec<Application>> {
    let mut found = Vec::new();
    for (language, extension) in [("go", ".go"), ("node", ".js"), ("python", ".py"), ("ruby", ".rb"), ("etcd", ".py")] {
        for entry in fs::read_dir(root().join("tests/applications").join(language))? {
            let entry = entry?;
            let file_name = entry.file_name().to_string_lossy().into_owned();
            if let Some(stem) = file_name.strip_suffix(extension).filter(|stem| !stem.starts_with('_')) {
                found.push(Application { name: format!("{language}/{stem}"), file: entry.path() });
            }
        }
    }
    found.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(found)
}

impl Application {
    /// Returns the command that runs the application, after installing its libraries if necessary.
    fn command(&self) -> Result<Command> {
        let mut command;
        if self.name.starts_with("node/") {
            command = Command::new("node");
            command.env("NODE_PATH", clients::NODE.install("applications")?.join("node_modules"));
        } else if self.name.starts_with("python/") {
            // Worker processes import the application by its name.
            let folders = [clients::PYTHON.install("applications")?, self.file.with_file_name("")];
            command = Command::new("python3");
            command.env("PYTHONPATH", std::env::join_paths(folders)?);
            command.env("PYTHONPYCACHEPREFIX", root().join("target/applications/pycache"));
        } else if self.name.starts_with("go/") {
            return go::build(&self.file);
        } else if self.name.starts_with("etcd/") {
            command = Command::new("python3");
            command.arg("-B");
        } else {
            let advice = "install version 6 (Debian 12: `apt-get install ruby-sidekiq`), or use `--only node,python`";
            ensure!(debian::installed("sidekiq").is_some(), "Sidekiq is missing; {advice}");
            command = Command::new("ruby");
        }
        command.arg(&self.file);
        Ok(command)
    }
}

/// A process that is killed when this is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs an application on new servers. Returns its results.
fn run_application(
    mut command: Command,
    binary: &Path,
    folder: &Path,
    mode: Mode,
    options: &Options,
) -> Result<String> {
    remove_dir(folder)?;
    fs::create_dir_all(folder)?;
    let mut servers = if options.control {
        Servers::redis(binary, folder)?
    } else {
        Servers::coracle(binary, folder, options.protocol, mode)?
    };
    let output = folder.join("stdout.log");
    let errors = folder.join("stderr.log");
    command.current_dir(folder).envs(servers.variables()).env("JOBS", options.jobs.to_string()).env("CORACLE", binary);
    command.stdin(Stdio::piped()).stdout(File::create(&output)?).stderr(File::create(&errors)?);
    let mut application = Process(command.spawn().context("could not start the interpreter")?);
    let mut input = application.0.stdin.take().context("the application has no standard input")?;

    let deadline = Instant::now() + TIMEOUT.0 + TIMEOUT.1 * options.jobs;
    let mut disruption = None;
    let mut rounds = 0;
    let mut last_round = None::<Instant>;
    let status = loop {
        if let Some(status) = application.0.try_wait()? {
            break status;
        }
        ensure!(Instant::now() < deadline, "timed out\n{}", tail(&errors, 20));
        if disruption.is_none() {
            disruption = fs::read_to_string(&output)?.lines().find_map(Disruption::requested_by);
        }
        if last_round.is_some_and(|at| at.elapsed() >= DOWNTIME) {
            servers.restart()?;
        }
        if let Some(disruption) = disruption.filter(|it| last_round.is_none_or(|at| at.elapsed() >= it.interval()))
            && !fs::read_to_string(&output)?.lines().any(|line| line == "enough")
        {
            if !options.control {
                disruption.apply(&mut servers, rounds)?;
                rounds += 1;
            }
            last_round = Some(Instant::now());
            // The application may have exited just now.
            let _ = writeln!(input, "disrupted");
        }
        servers.check()?;
        thread::sleep(POLL_INTERVAL);
    };
    let output = fs::read_to_string(&output)?;
    let results = output.lines().filter_map(|line| line.strip_prefix("result: ")).map(str::to_owned);
    let label = if disruption == Some(Disruption::PlannedChanges) { "planned changes" } else { "nodes killed" };
    let summary = results.chain((rounds > 0).then(|| format!("{label}: {rounds}"))).collect::<Vec<_>>().join("; ");
    if !status.success() {
        bail!("{status} {summary}\n{}", tail(&errors, 20));
    }
    drop(servers);
    remove_dir(&folder.join("data"))?;
    Ok(summary)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_run_names_existing_applications() {
        let names: Vec<String> = applications().unwrap().into_iter().map(|application| application.name).collect();
        assert!(SHORT.iter().all(|short| names.iter().any(|name| name == short)), "{names:?}");
        assert!(!names.iter().any(|name| name.contains("common")), "{names:?}");
    }
}

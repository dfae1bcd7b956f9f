//! `coracle lock` and `coracle elect`: hold a distributed lock or a leadership, and run a command meanwhile.

use std::{ffi::OsString, process::ExitStatus, time::Duration};

use clap::Args;
use coracle::level::{Election, Level, Lock, Revision};
use rustix::process::Signal;
use serde_json::json;
use tokio::time::timeout;

use super::{
    keeper,
    process_tree::{FORWARDED, ProcessTree, Signals, exit_like},
    program,
};
use crate::common::{
    connect::{self, ClusterArgs},
    exit::{Code, Failure, Outcome},
    out, parse,
    shutdown::ShutdownRequest,
    text,
};

/// Time between SIGTERM and SIGKILL for a command whose lock was lost.
const GRACE: Duration = Duration::from_secs(2);

const HELP: &str = "\
COMMAND receives the fencing token in CORACLE_FENCING_TOKEN, and its exit code becomes this command's.
If the lease is lost, COMMAND and, on Linux, all its descendants receive SIGTERM, and SIGKILL two seconds later.
The exit code is then 3.
SIGTERM and SIGINT stop COMMAND and its descendants. SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2 and SIGALRM are passed on to COMMAND.
On Linux, if this process is killed, so are they.
Without a COMMAND, the token is printed, and the lock or leadership is held until you press Ctrl-C.

Examples:
  coracle lock nightly --no-wait -- ./backup.sh
  coracle elect scheduler host-a -- ./scheduler
  coracle elect scheduler                          Follow the leader's value";

#[derive(Debug, Args)]
struct HoldArgs {
    /// Time after which the cluster releases it if this process stops responding
    #[arg(long, value_name = "DURATION", value_parser = parse::ttl, default_value = "10s")]
    ttl: Duration,
    /// Program to run meanwhile, and its arguments
    #[arg(last = true)]
    command: Vec<OsString>,
}

#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(crate) struct LockArgs {
    /// Name of the lock
    name: String,
    /// Exit with code 3 if the lock is held, instead of waiting
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    hold: HoldArgs,
}

#[derive(Debug, Args)]
#[command(after_help = HELP, mut_arg("command", |command| command.requires("value")))]
pub(crate) struct ElectArgs {
    /// Name of the election
    name: String,
    /// Value to publish as the leader, such as an address. Without it, the command only observes
    value: Option<String>,
    #[command(flatten)]
    hold: HoldArgs,
}

pub(crate) async fn lock(cluster: &ClusterArgs, LockArgs { name, no_wait, hold }: LockArgs) -> Outcome {
    let status = connect::with_level(cluster, async |level| {
        let lock = Lock::new(level, &name).with_ttl(hold.ttl);
        let mut shutdown = ShutdownRequest::watch(false)?;
        let acquire = async { if no_wait { lock.try_lock().await } else { lock.lock().await.map(Some) } };
        let guard = unless_stopped(acquire, &mut shutdown).await?;
        let guard = guard.ok_or_else(|| Failure::new(Code::NotHeld, format!("lock {name:?} is held")))?;
        let status = hold.run(cluster, guard.token(), guard.lost(), &mut shutdown).await;
        warn_unless_released(guard.unlock().await);
        status
    });
    exit_like(status.await?)
}

pub(crate) async fn elect(cluster: &ClusterArgs, ElectArgs { name, value, hold }: ElectArgs) -> Outcome {
    let Some(value) = value else { return observe(cluster, &connect::level(cluster)?, &name).await };
    let status = connect::with_level(cluster, async |level| {
        let election = Election::new(level, &name).with_ttl(hold.ttl);
        let mut shutdown = ShutdownRequest::watch(false)?;
        let leadership = unless_stopped(election.campaign(&value), &mut shutdown).await?;
        let status = hold.run(cluster, leadership.token(), leadership.lost(), &mut shutdown).await;
        warn_unless_released(leadership.resign().await);
        status
    });
    exit_like(status.await?)
}

async fn observe(cluster: &ClusterArgs, level: &Level, name: &str) -> Outcome {
    let mut leaders = Election::new(level, name).observe().await?;
    while let Some(leader) = leaders.next().await {
        match leader? {
            Some(leader) => {
                let json = json!({ "token": leader.token.0, "value": text::json(&leader.value) });
                out::result(cluster, json, format_args!("{}\t{}", leader.token, text::line(&leader.value)))?;
            }
            None => out::result(cluster, json!({ "token": null, "value": null }), "no leader")?,
        }
    }
    Err(Failure::new(Code::Unavailable, "watch closed"))
}

async fn unless_stopped<T>(
    acquire: impl Future<Output = coracle::level::Result<T>>,
    shutdown: &mut ShutdownRequest,
) -> Outcome<T> {
    tokio::select! {
        acquired = acquire => Ok(acquired?),
        source = shutdown.wait() => Err(Failure::new(Code::NotHeld, format!("stopped waiting after {source}"))),
    }
}

fn warn_unless_released(released: coracle::level::Result<()>) {
    if let Err(error) = released {
        out::message(format_args!("warning: the release failed, so it will happen after --ttl: {error}"));
    }
}

impl HoldArgs {
    /// Runs the command, or waits for a signal if there is none. Fails once `lost` is ready.
    async fn run(
        &self,
        cluster: &ClusterArgs,
        token: Revision,
        lost: impl Future<Output = ()>,
        shutdown: &mut ShutdownRequest,
    ) -> Outcome<ExitStatus> {
        let failure = Failure::new(Code::NotHeld, "the lease was lost, so another client may have taken over");
        let Some(command) = program::command(&self.command) else {
            out::result(cluster, json!({ "token": token.0 }), token)?;
            return tokio::select! {
                () = lost => Err(failure),
                _ = shutdown.wait() => Ok(ExitStatus::default()),
            };
        };
        let keeper = keeper::command(&self.command, cluster.json);
        let has_keeper = keeper.is_some();
        let tree = ProcessTree::start(keeper.unwrap_or(command).env("CORACLE_FENCING_TOKEN", token.to_string()))?;
        // A keeper passes the signal on to all its descendants.
        let terminate =
            || if has_keeper { tree.signal_command(Signal::TERM) } else { _ = tree.signal_all(Signal::TERM) };
        let mut forwarded = Signals::default();
        forwarded.listen(&FORWARDED).inspect_err(|_| _ = tree.signal_all(Signal::KILL))?;
        let exited = tree.wait();
        tokio::pin!(lost, exited);
        loop {
            tokio::select! {
                status = &mut exited => return status,
                // The lock stays held until the command and its descendants have exited.
                _ = shutdown.wait() => terminate(),
                signal = forwarded.next() => tree.signal_command(signal),
                () = &mut lost => break,
            }
        }
        terminate();
        if timeout(GRACE, &mut exited).await.is_err() {
            tree.signal_all(Signal::KILL);
        }
        Err(failure)
    }
}

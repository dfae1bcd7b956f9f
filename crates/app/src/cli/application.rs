//! An application's command line.

use std::{env, ffi::OsString, panic::AssertUnwindSafe, path::PathBuf, process::ExitCode};

use clap::{ArgMatches, Args, Command, CommandFactory, Error, Subcommand};
use coracle::{Node, typed::Protocol};
use coracle_service::TypedAccess;
use futures_util::{FutureExt, future::LocalBoxFuture};

use super::{Cli, Commands, Operator};
use crate::{
    commands::{
        call::{self, CallArgs},
        dump::{self, LogArgs, StateArgs},
        recovery::{self, RecoverArgs, RestoreArgs, RevisionArgs},
        verify::{self, VerifyArgs},
    },
    common::{
        connect::ClusterArgs,
        exit::{Code, EXIT_CODES, Failure, Outcome},
        program,
    },
    machine::{Machine, Task, causes},
    serve::{Extension, args::ServeArgs},
};

const EXAMPLES: &str = "\
Examples:
  coracle serve /ip4/127.0.0.1/tcp/9490      Start a single-node cluster, with data in ./coracle-data
  coracle call                               List the commands and queries
  coracle status --endpoints 10.0.0.1:9590   Check a remote node";

const BACKUP_HELP: &str = "\
A backup holds the state, including every command acknowledged before it started, and then the keys and users.
It contains password hashes, so a new FILE is readable only by its owner.
FILE appears only once it is complete and verified. Restore it with `coracle restore`.
An existing FILE is replaced only if it is empty, or a backup without a higher index.
--from fails with exit code 65 if the node's data is damaged and writes would be missing, unless you add --accept-data-loss.

Examples:
  coracle backup monday.backup
  coracle backup --verify monday.backup
  coracle backup node.backup --from ./coracle-data   Back up a stopped node";

const RESTORE_HELP: &str = "\
BACKUP is a file written by `coracle backup`, - for standard input, or a stopped node's data directory (or a copy of it).
With --until, BACKUP is an archive from `coracle serve --archive`. Replaying it needs room for the data in TMPDIR.

The command creates the data directory for the first node of a new cluster. Start that node, then add the others.
The new cluster has its own ID, so it rejects the old cluster's nodes and clients.
If the command is interrupted, run it again.

Examples:
  coracle restore monday.backup
  coracle restore s3://backups/shop --archive-key archive.key --until 2027-01-02T09:30:00Z";

const RECOVER_HELP: &str = "\
A cluster that has lost a majority of its voters cannot accept writes. If the lost nodes can be restarted with their data, do that instead: nothing is lost.

Otherwise, stop one surviving node and run this command on its machine, with the other survivors in --endpoints.
The command shows where each survivor's log ends, explains what may be lost, and asks for confirmation.
If the node's own data is damaged and writes would be missing, --yes also requires --accept-data-loss.
The node then becomes the only member of a new cluster. Its data is converted in place, so copy it first to keep the old cluster's.
If the command is interrupted, run it again.

Examples:
  coracle recover
  coracle recover /var/lib/coracle/coracle-data --endpoints 10.0.0.2:9590 --yes";

/// The options of `backup` that only the key-value store supports.
const KEY_VALUE_OPTIONS: [&str; 3] = ["salvage", "donor", "stale"];

#[derive(Debug, Subcommand)]
pub(crate) enum AppCommand<A: Args> {
    /// Run a node
    Serve(Box<AppServeArgs<A>>),
    /// Call a command or query with JSON arguments, or list them
    Call(CallArgs),
    /// Print the state as JSON lines
    State(StateArgs),
    /// Print the commands in the log as JSON lines
    Log(LogArgs),
    /// Check that all replicas hold the same data
    ///
    /// Compares the replicas at a single index, without blocking commands. Exits with 0 if they agree, 65 if a replica
    /// has diverged, and 69 if a replica could not be compared.
    Verify(VerifyArgs),
    /// Restore a backup or an archive into a new cluster
    #[command(after_help = RESTORE_HELP)]
    Restore(Box<RestoreArgs>),
    /// Rebuild a cluster from a surviving node after quorum loss
    #[command(after_help = RECOVER_HELP)]
    Recover(RecoverArgs),
    #[command(flatten)]
    Operator(Operator),
}

#[derive(Debug, Args)]
pub(crate) struct AppServeArgs<A: Args> {
    #[command(flatten)]
    pub(crate) node: ServeArgs,
    #[command(flatten, next_help_heading = "Application options")]
    own: A,
}

impl<A: Args> Commands for AppCommand<A> {
    fn describe(command: Command) -> Command {
        describe(command)
    }

    fn serve_args(&mut self) -> Option<&mut ServeArgs> {
        if let AppCommand::Serve(args) = self { Some(&mut args.node) } else { None }
    }

    fn matches(command: &Command, args: &[OsString]) -> Result<ArgMatches, Error> {
        command.clone().try_get_matches_from(args)
    }
}

fn describe(command: Command) -> Command {
    let backup = |backup: Command| {
        let backup = backup.about("Back up the state, the keys and the users to a file").after_help(BACKUP_HELP);
        KEY_VALUE_OPTIONS.into_iter().fold(backup, |backup, id| backup.mut_arg(id, |option| option.hide(true)))
    };
    command
        .about("A replicated service built on Coracle")
        .version(concat!("(Coracle ", env!("CARGO_PKG_VERSION"), ")"))
        .after_help(format!("{EXAMPLES}\n\n{EXIT_CODES}"))
        .mut_subcommand("backup", backup)
}

/// Runs the command on this process's command line.
pub(crate) fn run<M: Protocol, A: Args + 'static>(
    machine: Machine,
    access: TypedAccess<M>,
    task: Option<Task<A>>,
) -> ExitCode {
    let path = env::args_os().next().map(PathBuf::from).unwrap_or_default();
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or(machine.name).to_owned();
    let commands = Cli::<AppCommand<()>>::command().get_subcommands().map(|it| it.get_name().to_owned()).collect();
    program::become_application(name, commands, machine);
    let cli = Cli::<AppCommand<A>>::from_env().unwrap_or_else(|error| error.exit());
    cli.run(async |cluster, command| dispatch(cluster, command, access, task).await)
}

async fn dispatch<M: Protocol, A: Args + 'static>(
    cluster: &ClusterArgs,
    command: AppCommand<A>,
    access: TypedAccess<M>,
    task: Option<Task<A>>,
) -> Outcome {
    match command {
        AppCommand::Serve(args) => {
            let AppServeArgs { node, own } = *args;
            let extension = Extension {
                ports: Vec::new(),
                configure: Box::new(|server| server.typed_with(access)),
                task: task.map(|task| Box::new(|node| supervise(task, node, own)) as _),
            };
            Cli::<AppCommand<A>>::serve(cluster, node, extension).await
        }
        AppCommand::Call(args) => call::run::<M>(cluster, args).await,
        AppCommand::State(args) => dump::state(cluster, args, M::NAME).await,
        AppCommand::Log(args) => dump::log(cluster, args, M::NAME).await,
        AppCommand::Verify(args) => verify::run(cluster, args, async |_| Ok(())).await,
        AppCommand::Restore(args) => recovery::restore(cluster, *args, RevisionArgs::default()).await,
        AppCommand::Recover(args) => recovery::recover(cluster, args, RevisionArgs::default()).await,
        AppCommand::Operator(command) => command.run(cluster, Cli::<AppCommand<A>>::definition).await,
    }
}

/// Runs the task, and turns its error or panic into a failure, so that the node still shuts down in order.
fn supervise<A: 'static>(task: Task<A>, node: Node, args: A) -> LocalBoxFuture<'static, Outcome> {
    Box::pin(async move {
        let reason = match AssertUnwindSafe(async { task(node, args).await }).catch_unwind().await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => causes(&error),
            Err(_) => "it panicked".to_owned(),
        };
        Err(Failure::new(Code::Internal, format!("the application's task failed: {reason}")))
    })
}

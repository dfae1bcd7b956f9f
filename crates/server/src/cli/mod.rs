//! The command line. Each command has its options beside its code.

mod keys;
pub(crate) mod parse;
mod sources;
#[cfg(test)]
mod tests;
mod values;

use std::{env, ffi::OsString};

use clap::{
    ArgMatches, CommandFactory, Error, FromArgMatches, Parser, Subcommand, error::ErrorKind, parser::ValueSource,
};

pub(crate) use self::keys::{KEY_HELP, Notation, RangeArgs, ReadArgs, key_range};
use self::sources::{Sources, Variables};
pub(crate) use self::sources::{WAYS, Written, key, options_in_files};
#[cfg(feature = "tls")]
use crate::commands::certs::CertsArgs;
use crate::{
    commands::{
        bench::BenchArgs,
        demo::Demo,
        keys::{ClearArgs, CountArgs, DelArgs, GetArgs, IncrArgs, PutArgs, TtlArgs},
        lease::Lease,
        manual::{CompletionsArgs, ManArgs},
        members::{BootstrapArgs, JoinArgs, LeaveArgs, LogLevelArgs, SnapshotArgs, TransferArgs, WeakenArgs},
        presence::PresenceCommand,
        records::{DumpArgs, LoadArgs},
        recovery::{BackupArgs, DoctorArgs, RecoverArgs, RestoreArgs},
        scan::ScanArgs,
        space::{DefragArgs, QuotaArgs},
        txn::TxnArgs,
        user::User,
        verify::VerifyArgs,
        watch::WatchArgs,
    },
    connect::ClusterArgs,
    serve::args::ServeArgs,
};

pub(crate) const EXIT_CODES: &str = "Exit codes: 0 ok, 1 not found, 2 usage, 3 condition does not hold, 65 damaged data or rejected lines, 69 unavailable, 70 internal, 74 I/O, 75 outcome unknown, 77 refused, 78 configuration.";

const EXAMPLES: &str = "\
Examples:
  coracle serve /ip4/127.0.0.1/tcp/9490      run a cluster of a single node, with its data in ./coracle-data
  coracle put greeting hello                 in another terminal
  coracle get greeting";

/// Coracle: a replicated key-value store on Raft.
///
/// `coracle serve` runs a node. The other commands connect to a cluster.
#[derive(Debug, Parser)]
#[command(name = "coracle", version, after_help = format!("{EXAMPLES}\n\n{EXIT_CODES}"))]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// Parses the command line of this process. `coracle serve` also has options from the environment and from a file.
    pub(crate) fn from_env() -> Result<Cli, Error> {
        let args: Vec<_> = env::args_os().collect();
        Cli::read(&args, &|name| env::var_os(name))
    }

    pub(crate) fn read(args: &[OsString], variables: Variables<'_>) -> Result<Cli, Error> {
        let parse = |args: &[OsString]| {
            let parsed = values::parse(args).and_then(|matches| Cli::from_matches(&matches));
            parsed.map_err(|error| sources::hide_login(error, args))
        };
        let Some(serve_at) = values::command_at(args).filter(|at| args[*at] == "serve") else { return parse(args) };
        let (before, after) = args.split_at(serve_at + 1);
        let sources = Sources::read(after, variables)?;
        let args: Vec<_> = before.iter().cloned().chain(sources.args()).collect();
        let mut cli = parse(&args).map_err(|error| sources.explain(error))?;
        if let Command::Serve(args) = &mut cli.command {
            args.written = sources.written;
        }
        Ok(cli)
    }

    fn from_matches(matches: &ArgMatches) -> Result<Cli, Error> {
        if let Some(("serve", serve_matches)) = matches.subcommand() {
            let is_given = |name: &&&str| serve_matches.value_source(name) == Some(ValueSource::CommandLine);
            if let Some(name) = ["endpoints", "timeout", "credentials"].iter().find(is_given) {
                let text =
                    format!("--{name} is an option of the commands that connect to a cluster; `serve` runs a node");
                return Err(Cli::command().error(ErrorKind::ArgumentConflict, text));
            }
        }
        Cli::from_arg_matches(matches)
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node
    Serve(Box<ServeArgs>),
    /// Set a key
    Put(PutArgs),
    /// Print the value of a key
    ///
    /// A file or a pipe gets exactly the bytes of the value.
    /// A terminal gets one line of text, in which \xNN is the byte with that hexadecimal number. `coracle put --escaped` reads this notation.
    Get(GetArgs),
    /// Remove a key
    Del(DelArgs),
    /// Add to a decimal integer and print the sum; an absent key counts as 0
    Incr(IncrArgs),
    /// Print a range of keys and values in order
    ///
    /// Text is printed unchanged, and \xNN is the byte with that hexadecimal number.
    /// The other commands read this notation with --escaped. `coracle load` reads the output of `coracle scan --json`.
    Scan(ScanArgs),
    /// Write a range of keys and values to a file, as of one revision
    Dump(DumpArgs),
    /// Store keys and values from a file
    // `import` was a command for the output of `coracle scan --json` alone.
    #[command(visible_alias = "import")]
    Load(LoadArgs),
    /// Remove a range of keys as one change, and print their number
    ///
    /// The keys need a range: --prefix, --from or --to. To remove all keys, use --all.
    Clear(ClearArgs),
    /// Print the number of keys in a range
    Count(CountArgs),
    /// Print the time until a key expires, or "never"
    Ttl(TtlArgs),
    /// Print the changes of keys as they are committed
    ///
    /// A line has the revision, "put", "deleted" or "expired", the key, and the new value, separated by tabs.
    /// The command continues at another node if one fails.
    Watch(WatchArgs),
    /// Execute a conditional transaction, which a JSON object describes
    Txn(TxnArgs),
    /// Manage leases, whose keys are deleted together
    #[command(subcommand)]
    Lease(Lease),
    /// Report and show which processes of a program are up
    #[command(subcommand)]
    Presence(PresenceCommand),
    /// Manage users, who have to log in
    #[command(subcommand)]
    User(User),
    /// Show the status of each node
    Status,
    /// Show the nodes, their logs and their work, until Ctrl-C
    ///
    /// A terminal shows new values every second. Otherwise, the command prints them once.
    Top,
    /// Compare the state of all replicas at one revision, without blocking writes
    ///
    /// A replica that disagrees with a majority of the voters rebuilds itself, except in the cluster's first comparison.
    /// Exits with 0 if all replicas agree, 65 if some have diverged, and 69 if some could not be compared.
    Verify(VerifyArgs),
    /// Show the nodes for which a new cluster waits, or bootstrap it without them
    Bootstrap(BootstrapArgs),
    /// Show the members of the cluster and their progress
    Members,
    /// Add a node to the cluster, and wait until it is a voter
    Join(JoinArgs),
    /// Remove a member, and wait until the removal is complete
    Leave(LeaveArgs),
    /// Transfer leadership to another voter
    Transfer(TransferArgs),
    /// Make a node avoid leadership for a while
    Weaken(WeakenArgs),
    /// Make a node take a snapshot and compact its log
    Snapshot(SnapshotArgs),
    /// Show, set or remove the quota on the data size
    Quota(QuotaArgs),
    /// Return unused disk space to the file system, one node at a time
    Defrag(DefragArgs),
    /// Change the log level of running nodes
    LogLevel(LogLevelArgs),
    /// Write all data to a file, with leases and users
    Backup(BackupArgs),
    /// Create a cluster from a backup, or load its keys into a running one
    Restore(RestoreArgs),
    /// Create a new cluster from the data of a node, after the loss of a majority
    Recover(RecoverArgs),
    /// Check the data of a stopped node, and show the next steps
    Doctor(DoctorArgs),
    /// Print a file for `coracle serve --config`, with all options and their defaults
    Config,
    /// Create a CA, and certificates for nodes and users
    #[cfg(feature = "tls")]
    Certs(CertsArgs),
    /// Measure the latency of reads and writes
    Bench(BenchArgs),
    /// Run a demonstration on the cluster
    #[command(subcommand)]
    Demo(Demo),
    /// Print a script that completes the commands in a shell
    Completions(CompletionsArgs),
    /// Write the manual pages
    Man(ManArgs),
}

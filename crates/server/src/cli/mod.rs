//! The command line: parses it and dispatches to [`commands`](crate::commands) or [`serve`](crate::serve).
//!
//! Each command defines its options next to its code.

mod config;
mod groups;
mod habits;
mod manual;
mod run;
mod sources;
#[cfg(test)]
mod tests;
mod values;

use std::{env, ffi::OsString};

use clap::{
    ArgMatches, CommandFactory, Error, FromArgMatches, Parser, Subcommand,
    error::{ContextKind, ErrorKind},
    parser::ValueSource,
};

pub(crate) use self::run::run;
use self::{
    manual::{CompletionsArgs, ManArgs},
    sources::{Sources, Variables},
};
#[cfg(feature = "tls")]
use crate::commands::certs::CertsArgs;
use crate::{
    commands::{
        bench::BenchArgs,
        demo::Demo,
        history::HistoryArgs,
        keys::{ClearArgs, CountArgs, DelArgs, GetArgs, IncrArgs, PutArgs, TtlArgs},
        lease::Lease,
        lock::{ElectArgs, LockArgs},
        members::{BootstrapArgs, JoinArgs, LeaveArgs, LogLevelArgs, SnapshotArgs, TransferArgs, WeakenArgs},
        migrate::Export,
        presence::PresenceCommand,
        records::{DumpArgs, LoadArgs},
        recovery::{ArchiveCommand, BackupArgs, DoctorArgs, ImportArgs, RecoverArgs, RestoreArgs},
        scan::ScanArgs,
        space::{DefragArgs, QuotaArgs},
        txn::TxnArgs,
        user::User,
        verify::VerifyArgs,
        watch::WatchArgs,
    },
    common::{connect::ClusterArgs, exit::EXIT_CODES},
    serve::args::ServeArgs,
};

const EXAMPLES: &str = "\
Examples:
  coracle serve /ip4/127.0.0.1/tcp/9490      Start a single-node cluster, with data in ./coracle-data
  coracle put greeting hello                 Set a key
  coracle get greeting                       Read it back
  coracle watch --prefix config/             Follow changes under a prefix
  coracle status --endpoints 10.0.0.1:9590   Check a remote node";

/// A distributed, strongly consistent key-value store built on Raft
#[derive(Debug, Parser)]
#[command(name = "coracle", version, after_help = format!("{EXAMPLES}\n\n{EXIT_CODES}"))]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Replaces an error about `CORACLE_ENDPOINTS` with one that does not quote it. The variable may hold a URL with a
/// password, and splitting it at commas can leave a part that no longer looks like one.
fn hide_endpoints_variable(error: Error, args: &[OsString]) -> Error {
    let is_option = |text: &str| text.starts_with("--endpoints");
    let is_blamed = error.get(ContextKind::InvalidArg).is_some_and(|arg| is_option(&arg.to_string()));
    if !is_blamed || args.iter().any(|arg| is_option(&arg.to_string_lossy())) {
        return error;
    }
    let name = crate::common::connect::ENDPOINTS_VARIABLE;
    let expected = "HOST:PORT,… without credentials, such as 127.0.0.1:9590";
    Error::raw(error.kind(), format!("invalid value in {name}: expected {expected}\n"))
}

impl Cli {
    /// Parses this process's command line. `coracle serve` also takes options from the environment and a config file.
    pub(crate) fn from_env() -> Result<Cli, Error> {
        let args: Vec<_> = env::args_os().collect();
        Cli::read(&args, &|name| env::var_os(name))
    }

    pub(crate) fn read(args: &[OsString], variables: Variables<'_>) -> Result<Cli, Error> {
        let parse = |args: &[OsString]| {
            Cli::from_matches(&values::parse(args).map_err(|error| hide_endpoints_variable(error, args))?)
        };
        let Some(serve_at) = values::command_at(args).filter(|at| args[*at] == "serve") else {
            return parse(args).map_err(|error| habits::explain(sources::hide_login(error, args), args));
        };
        let (before, after) = args.split_at(serve_at + 1);
        let sources = Sources::read(after, variables)?;
        let args: Vec<_> = before.iter().cloned().chain(sources.args()).collect();
        let mut cli = parse(&args).map_err(|error| sources.explain(error, &args))?;
        if let Command::Serve(args) = &mut cli.command {
            args.written = sources.written;
        }
        Ok(cli)
    }

    fn from_matches(matches: &ArgMatches) -> Result<Cli, Error> {
        if let Some(("serve", serve_matches)) = matches.subcommand() {
            let is_given = |name: &&&str| serve_matches.value_source(name) == Some(ValueSource::CommandLine);
            if let Some(name) = ["endpoints", "timeout", "credentials"].iter().find(is_given) {
                let text = format!("--{name} is a client option and cannot be used with `coracle serve`");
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
    /// Set a key to a value
    Put(PutArgs),
    /// Get the value of a key
    ///
    /// When the output is a file or a pipe, the value is written byte for byte. On a terminal it is printed as one
    /// line, with unprintable bytes escaped as \xNN. `coracle put --escaped` accepts the same escapes.
    /// If the key holds a Redis collection, the command names its type and exits with 77.
    Get(GetArgs),
    /// Delete a key
    Del(DelArgs),
    /// Increment an integer value and print the result
    ///
    /// A missing key counts as 0.
    Incr(IncrArgs),
    /// List keys and values in order
    ///
    /// Unprintable bytes are escaped as \xNN, which other commands accept with --escaped.
    /// The output of `coracle scan --json` can be fed to `coracle load`.
    Scan(ScanArgs),
    /// Export keys and values to NDJSON or CSV
    Dump(DumpArgs),
    /// Import keys and values from NDJSON or CSV
    Load(LoadArgs),
    /// Delete a range of keys atomically
    ///
    /// Select the keys with --prefix, --from or --to, or pass --all to delete everything. Prints the number of deleted
    /// keys.
    Clear(ClearArgs),
    /// Count the keys in a range
    Count(CountArgs),
    /// Show a key's remaining TTL
    ///
    /// Prints "never" if the key does not expire.
    Ttl(TtlArgs),
    /// Stream changes to a key or prefix
    ///
    /// Each line holds the revision, the event ("put", "deleted" or "expired"), the key and the new value, separated by
    /// tabs. If a node fails, the watch resumes on another one.
    Watch(WatchArgs),
    /// Run a conditional transaction
    Txn(TxnArgs),
    /// Manage leases
    #[command(subcommand)]
    Lease(Lease),
    /// Run a command while holding a distributed lock
    Lock(LockArgs),
    /// Campaign in a leader election, or observe one
    Elect(ElectArgs),
    /// Track which application processes are alive
    #[command(subcommand)]
    Presence(PresenceCommand),
    /// Manage users and their roles
    #[command(subcommand)]
    User(User),
    /// Show the status of each node
    Status,
    /// Check that the cluster has a quorum
    ///
    /// Exits with 0 if entries commit and every endpoint that is up serves linearizable reads within --timeout, with 69
    /// if not, and with 77 if it needs credentials. A node that is down is only a warning while a quorum remains.
    Health,
    /// Live view of roles, log positions and throughput
    ///
    /// Refreshes every second until you press q. If the output is not a terminal, prints once and exits.
    Top,
    /// Check that all replicas hold the same data
    ///
    /// Compares the replicas at a single revision, without blocking writes. A replica that disagrees with a majority of
    /// the voters is rebuilt automatically, except in the cluster's first comparison. Then checks that each Redis
    /// collection's head, rows and index agree. Exits with 0 if all is well, 65 if a replica has diverged or a
    /// collection is damaged, and 69 if a replica could not be compared.
    Verify(VerifyArgs),
    /// Show which nodes a new cluster is waiting for, or skip them
    Bootstrap(BootstrapArgs),
    /// List members and their replication progress
    Members,
    /// Add a node to the cluster
    Join(JoinArgs),
    /// Remove a node from the cluster
    Leave(LeaveArgs),
    /// Transfer leadership to another voter
    Transfer(TransferArgs),
    /// Keep a node from leading for a while, e.g. during maintenance
    Weaken(WeakenArgs),
    /// Take a snapshot and compact the log
    Snapshot(SnapshotArgs),
    /// Show, enable or compact the history of past revisions
    History(HistoryArgs),
    /// Show, set or remove the storage quota
    Quota(QuotaArgs),
    /// Reclaim unused disk space, one node at a time
    Defrag(DefragArgs),
    /// Change the log level of running nodes
    LogLevel(LogLevelArgs),
    /// Back up all keys, leases and users to a file
    Backup(BackupArgs),
    /// Restore a backup or an archive into a new or running cluster
    Restore(RestoreArgs),
    /// Inspect a continuous backup, or create its key
    ///
    /// With `coracle serve --archive ARCHIVE --archive-key FILE`, the leader copies its log there every 10 s, and a
    /// snapshot daily. `coracle restore ARCHIVE --until TIME` then restores the data as of any second.
    ///
    /// ARCHIVE is a directory or s3://BUCKET/FOLDER. S3 is configured with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY,
    /// AWS_REGION and, for a server other than Amazon's, AWS_ENDPOINT_URL.
    #[command(subcommand)]
    Archive(ArchiveCommand),
    /// Copy data from Redis or etcd, or import a file as `load` does
    Import(ImportArgs),
    /// Copy data to Redis or etcd
    #[command(subcommand)]
    Export(Export),
    /// Rebuild a cluster from a surviving node after quorum loss
    Recover(RecoverArgs),
    /// Diagnose a stopped node's data directory
    Doctor(DoctorArgs),
    /// Print a config file template for `coracle serve`
    Config,
    /// Generate a CA and TLS certificates for nodes and users
    #[cfg(feature = "tls")]
    Certs(CertsArgs),
    /// Benchmark read and write latency
    Bench(BenchArgs),
    /// Run a demo workload
    #[command(subcommand)]
    Demo(Demo),
    /// Generate shell completions
    Completions(CompletionsArgs),
    /// Generate man pages
    Man(ManArgs),
}

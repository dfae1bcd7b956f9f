//! The command line: adds the commands for keys to the operator commands, and dispatches them.
//!
//! Each command defines its options next to its code.

mod habits;
mod run;
#[cfg(test)]
mod tests;
mod values;

use std::ffi::OsString;

use clap::{ArgMatches, Error, Subcommand};
use coracle_app::internal::{Commands, Operator, ServeArgs};

pub(crate) use self::run::run;
use crate::{
    commands::{
        bench::BenchArgs,
        demo::Demo,
        history::HistoryArgs,
        keys::{ClearArgs, CountArgs, DelArgs, GetArgs, IncrArgs, PutArgs, TtlArgs},
        lease::Lease,
        lock::{ElectArgs, LockArgs},
        migrate::Export,
        presence::PresenceCommand,
        records::{DumpArgs, LoadArgs},
        recovery::{ImportArgs, RecoverKeysArgs, RestoreKeysArgs},
        scan::ScanArgs,
        txn::TxnArgs,
        verify::VerifyKeysArgs,
        watch::WatchArgs,
    },
    common::exit::EXIT_CODES,
    serve::ServerArgs,
};

const EXAMPLES: &str = "\
Examples:
  coracle serve /ip4/127.0.0.1/tcp/9490      Start a single-node cluster, with data in ./coracle-data
  coracle put greeting hello                 Set a key
  coracle get greeting                       Read it back
  coracle watch --prefix config/             Follow changes under a prefix
  coracle status --endpoints 10.0.0.1:9590   Check a remote node";

pub(crate) type Cli = coracle_app::internal::Cli<Command>;

impl Commands for Command {
    fn describe(command: clap::Command) -> clap::Command {
        command
            .about("A distributed, strongly consistent key-value store built on Raft")
            .version(env!("CARGO_PKG_VERSION"))
            .after_help(format!("{EXAMPLES}\n\n{EXIT_CODES}"))
    }

    fn serve_args(&mut self) -> Option<&mut ServeArgs> {
        if let Command::Serve(args) = self { Some(&mut args.node) } else { None }
    }

    fn matches(command: &clap::Command, args: &[OsString]) -> Result<ArgMatches, Error> {
        values::parse(command, args).map_err(|error| habits::explain(error, args))
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node
    Serve(Box<ServerArgs>),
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
    /// Check that all replicas hold the same data
    ///
    /// Compares the replicas at a single revision, without blocking writes. A replica that disagrees with a majority of
    /// the voters is rebuilt automatically, except in the cluster's first comparison. Then checks that each Redis
    /// collection's head, rows and index agree. Exits with 0 if all is well, 65 if a replica has diverged or a
    /// collection is damaged, and 69 if a replica could not be compared.
    Verify(VerifyKeysArgs),
    /// Show, enable or compact the history of past revisions
    History(HistoryArgs),
    /// Restore a backup or an archive into a new or running cluster
    Restore(RestoreKeysArgs),
    /// Copy data from Redis or etcd, or import a file as `load` does
    Import(ImportArgs),
    /// Copy data to Redis or etcd
    #[command(subcommand)]
    Export(Export),
    /// Rebuild a cluster from a surviving node after quorum loss
    Recover(RecoverKeysArgs),
    /// Benchmark read and write latency
    Bench(BenchArgs),
    /// Run a demo workload
    #[command(subcommand)]
    Demo(Demo),
    #[command(flatten)]
    Operator(Operator),
}

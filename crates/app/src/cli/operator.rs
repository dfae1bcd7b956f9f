//! The operator commands that are the same in every program.

use clap::{Command, Subcommand};

use super::{
    config,
    manual::{self, CompletionsArgs, ManArgs},
};
#[cfg(feature = "tls")]
use crate::commands::certs::{self, CertsArgs};
use crate::{
    commands::{
        health,
        members::{self, BootstrapArgs, JoinArgs, LeaveArgs, LogLevelArgs, SnapshotArgs, TransferArgs, WeakenArgs},
        recovery::{self, ArchiveCommand, BackupArgs, DoctorArgs},
        space::{self, DefragArgs, QuotaArgs},
        status, top,
        user::{self, User},
    },
    common::{connect::ClusterArgs, exit::Outcome},
};

/// An operator command, to be flattened into a program's commands.
#[derive(Debug, Subcommand)]
#[expect(private_interfaces, reason = "programs only parse and run these commands")]
pub enum Operator {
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
    /// Show, set or remove the storage quota
    Quota(QuotaArgs),
    /// Reclaim unused disk space, one node at a time
    Defrag(DefragArgs),
    /// Change the log level of running nodes
    LogLevel(LogLevelArgs),
    /// Back up all keys, leases and users to a file
    Backup(BackupArgs),
    /// Inspect a continuous backup, or create its key
    ///
    /// With `coracle serve --archive ARCHIVE --archive-key FILE`, the leader copies its log there every 10 s, and a
    /// snapshot daily. `coracle restore ARCHIVE --until TIME` then restores the data as of any second.
    ///
    /// ARCHIVE is a directory or s3://BUCKET/FOLDER. S3 is configured with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY,
    /// AWS_REGION and, for a server other than Amazon's, AWS_ENDPOINT_URL.
    #[command(subcommand)]
    Archive(ArchiveCommand),
    /// Diagnose a stopped node's data directory
    Doctor(DoctorArgs),
    /// Print a config file template for `coracle serve`
    Config,
    /// Generate a CA and TLS certificates for nodes and users
    #[cfg(feature = "tls")]
    Certs(CertsArgs),
    /// Generate shell completions
    Completions(CompletionsArgs),
    /// Generate man pages
    Man(ManArgs),
}

impl Operator {
    /// Runs the command. `definition` returns the program's whole command line.
    pub async fn run(self, cluster: &ClusterArgs, definition: fn() -> Command) -> Outcome {
        match self {
            Operator::Health => health::run(cluster).await,
            Operator::User(command) => user::run(cluster, command).await,
            Operator::Status => status::run(cluster).await,
            Operator::Top => top::run(cluster).await,
            Operator::Bootstrap(args) => members::bootstrap(cluster, args).await,
            Operator::Members => members::members(cluster).await,
            Operator::Join(args) => members::join(cluster, args).await,
            Operator::Leave(args) => members::leave(cluster, args).await,
            Operator::Transfer(args) => members::transfer(cluster, args).await,
            Operator::Weaken(args) => members::weaken(cluster, args).await,
            Operator::Snapshot(args) => members::snapshot(cluster, args).await,
            Operator::Quota(args) => space::quota(cluster, args).await,
            Operator::Defrag(args) => space::defrag(cluster, args).await,
            Operator::LogLevel(args) => members::log_level(cluster, args).await,
            Operator::Backup(args) => recovery::backup(cluster, args).await,
            Operator::Archive(command) => recovery::archive(cluster, command).await,
            Operator::Doctor(args) => recovery::doctor(cluster, &args),
            Operator::Config => config::run(cluster, &definition()),
            #[cfg(feature = "tls")]
            Operator::Certs(args) => certs::run(cluster, &args),
            Operator::Completions(args) => manual::completions(cluster, &args, definition()),
            Operator::Man(args) => manual::pages(cluster, &args, definition()),
        }
    }
}

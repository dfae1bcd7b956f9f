//! The parts of `coracle restore`, `recover` and `import` that only the key-value store has.

mod import;
mod load;

use clap::{ArgGroup, Args};
use coracle_app::internal::recovery::{self, RecoverArgs, RestoreArgs, RevisionArgs};

pub(crate) use self::import::{ImportArgs, import};
use self::load::Selection;
use crate::common::{
    connect::ClusterArgs,
    exit::{Code, Failure, Outcome},
};

const RESTORE_HELP: &str = "\
BACKUP is a file written by `coracle backup`, - for standard input, or a stopped node's data directory (or a copy of it).
If that directory is damaged and writes would be missing, the command fails with exit code 65, unless you add --accept-data-loss.
With --until, BACKUP is an archive from `coracle serve --archive`. Replaying it needs room for the data in TMPDIR.

By default, the command creates the data directory for the first node of a new cluster. Start that node, then add the others.
The new cluster has its own ID, so it rejects the old cluster's nodes and clients.
Revisions jump ahead, based on this machine's clock, so that the old cluster's revisions and lease IDs are not reused.

With --prefix, the keys are loaded into a running cluster instead. Redis collections are copied whole, leased keys get a TTL instead, and users are not restored.
--only does the same for the keys that start with a prefix. As in `coracle clear`, that selects Redis database 0; for database 1, write '!redis!d1:PREFIX'.
Both keep existing keys unless you add --overwrite, and neither deletes keys.

If the command is interrupted, run it again.

Examples:
  coracle restore monday.backup
  coracle restore monday.backup --storage file:/var/lib/coracle/coracle-data
  coracle restore monday.backup --prefix monday/
  coracle restore s3://backups/shop --archive-key archive.key --until 2027-01-02T09:30:00Z --only orders/";

#[derive(Debug, Args)]
#[command(after_help = RESTORE_HELP, group = ArgGroup::new("keys").args(["prefix", "only"]).multiple(true))]
pub(crate) struct RestoreKeysArgs {
    #[command(flatten)]
    restore: RestoreArgs,
    #[command(flatten)]
    start: RevisionArgs,
    /// Load the keys into a running cluster, under this prefix
    #[arg(long, value_name = "PREFIX", allow_hyphen_values = true, conflicts_with_all = ["storage", "cluster", "revision"])]
    prefix: Option<String>,
    /// Load only the keys with this prefix into a running cluster
    #[arg(long, value_name = "PREFIX", allow_hyphen_values = true, conflicts_with_all = ["storage", "cluster", "revision"])]
    only: Option<String>,
    /// With --prefix or --only: replace existing keys of the same name
    #[arg(long, requires = "keys")]
    overwrite: bool,
}

pub(crate) async fn restore(cluster: &ClusterArgs, args: RestoreKeysArgs) -> Outcome {
    let RestoreKeysArgs { restore, start, prefix, only, overwrite } = args;
    // An empty string often comes from an unset shell variable.
    if only.as_deref() == Some("") {
        return Err(Failure::new(Code::Usage, "refusing to restore with an empty --only")
            .hint("To load every key under its own name, use --prefix ''."));
    }
    if prefix.is_none() && only.is_none() {
        return recovery::restore(cluster, restore, start).await;
    }
    let selection = Selection::new(prefix.unwrap_or_default(), only.as_deref(), overwrite);
    let RestoreArgs { backup, point, loss, .. } = restore;
    point.with_scratch(async |point| load::load(cluster, backup, selection, point, loss).await).await
}

const RECOVER_HELP: &str = "\
A cluster that has lost a majority of its voters cannot accept writes. If the lost nodes can be restarted with their data, do that instead: nothing is lost.

Otherwise, stop one surviving node and run this command on its machine, with the other survivors in --endpoints.
The command shows where each survivor's log ends, explains what may be lost, and asks for confirmation.
If the node's own data is damaged and writes would be missing, --yes also requires --accept-data-loss.
The node then becomes the only member of a new cluster. Its old data is kept in DIRECTORY.old, or in DIRECTORY/recovery.old if DIRECTORY is a mount point.
A Redis namespace is recovered in place.
Revisions jump ahead, based on this machine's clock, so that the old cluster's revisions and lease IDs are not reused.
If the command is interrupted, run it again.

Examples:
  coracle recover
  coracle recover /var/lib/coracle/coracle-data --endpoints 10.0.0.2:9590 --yes";

#[derive(Debug, Args)]
#[command(after_help = RECOVER_HELP)]
pub(crate) struct RecoverKeysArgs {
    #[command(flatten)]
    recover: RecoverArgs,
    #[command(flatten)]
    start: RevisionArgs,
}

pub(crate) async fn recover(cluster: &ClusterArgs, args: RecoverKeysArgs) -> Outcome {
    recovery::recover(cluster, args.recover, args.start).await
}

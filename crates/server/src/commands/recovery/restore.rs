//! `coracle restore`: creates a cluster from a backup or an archive.

use clap::{ArgGroup, Args};
use coracle::{
    RecoveryError, RestoredGroup, StorageUrl,
    internal::{PendingRestore, restore_node},
    level::{Revision, machine::BackupSummary},
};
use serde_json::json;

use super::{
    LossArgs, RevisionArgs, Summary,
    archive::{PointArgs, with_scratch},
    as_json, blocking, describe,
    load::{self, Selection},
    source::{Source, unreadable},
};
use crate::{
    commands::progress,
    common::{
        connect::ClusterArgs,
        exit::{Code, Failure, Outcome},
        node_state::id,
        out, parse,
        quote::quote,
    },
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

#[derive(Debug, Default, Args)]
#[command(after_help = RESTORE_HELP, group = ArgGroup::new("keys").args(["prefix", "only"]).multiple(true))]
pub(crate) struct RestoreArgs {
    /// Backup file, data directory or archive to restore from
    #[arg(value_name = "BACKUP")]
    pub(crate) backup: String,
    /// Storage for the new cluster's first node, as in `coracle serve`. Default: ./coracle-data
    #[arg(long, value_name = "URL")]
    pub(crate) storage: Option<StorageUrl>,
    /// Name of the new cluster
    #[arg(long, value_name = "NAME", value_parser = parse::cluster_name, default_value = "coracle")]
    pub(crate) cluster: String,
    #[command(flatten)]
    pub(crate) start: RevisionArgs,
    /// Load the keys into a running cluster, under this prefix
    #[arg(long, value_name = "PREFIX", allow_hyphen_values = true, conflicts_with_all = ["storage", "cluster", "revision"])]
    pub(crate) prefix: Option<String>,
    /// Load only the keys with this prefix into a running cluster
    #[arg(long, value_name = "PREFIX", allow_hyphen_values = true, conflicts_with_all = ["storage", "cluster", "revision"])]
    pub(crate) only: Option<String>,
    /// With --prefix or --only: replace existing keys of the same name
    #[arg(long, requires = "keys")]
    pub(crate) overwrite: bool,
    #[command(flatten)]
    pub(crate) point: PointArgs,
    #[command(flatten)]
    pub(crate) loss: LossArgs,
}

pub(crate) async fn restore(cluster: &ClusterArgs, mut args: RestoreArgs) -> Outcome {
    // An empty string often comes from an unset shell variable.
    if args.only.as_deref() == Some("") {
        return Err(Failure::new(Code::Usage, "refusing to restore with an empty --only")
            .hint("To load every key under its own name, use --prefix ''."));
    }
    if args.point.until.is_none() {
        return create_or_load(cluster, args).await;
    }
    with_scratch(async |scratch| {
        args.point.scratch = scratch;
        create_or_load(cluster, args).await
    })
    .await
}

async fn create_or_load(cluster: &ClusterArgs, args: RestoreArgs) -> Outcome {
    let RestoreArgs { backup, storage, cluster: name, start: revision, prefix, only, overwrite, point, loss } = args;
    if prefix.is_some() || only.is_some() {
        let selection = Selection::new(prefix.unwrap_or_default(), only.as_deref(), overwrite);
        return load::load(cluster, backup, selection, point, loss).await;
    }
    if storage == Some(StorageUrl::Memory) {
        return Err(Failure::new(
            Code::Usage,
            "cannot restore to `memory:` storage: the data would be lost when the command exits",
        ));
    }
    let (json, text) = blocking(move || create(&backup, storage, &name, revision, &point, loss)).await?;
    out::result(cluster, json, text)
}

/// Describes a restored key-value store, and how to start it.
fn summary(restored: &RestoredGroup, backup: &BackupSummary, storage: Option<&StorageUrl>, name: &str) -> Summary {
    let mut start = "coracle serve /ip4/127.0.0.1/tcp/9490".to_owned();
    if let Some(storage) = storage {
        start.push_str(&format!(" --storage {}", quote(&storage.to_string())));
    }
    if name != "coracle" {
        start.push_str(&format!(" --cluster {}", quote(name)));
    }
    let new = id(restored.cluster.0);
    let node = id(restored.node.0);
    let text = format!(
        "created cluster {new} with {}\nIt continues from revision {}.\nStart the first node with its own address, for example:\n  {start}\nDo not restore on the other nodes: start them with an empty directory, --join and that address.{}",
        describe(backup),
        restored.index,
        super::join_with_users(backup)
    );
    (json!({ "cluster": new, "node": node, "backup": as_json(backup), "revision": restored.index.0 }), text)
}

/// Describes a restored custom state machine, which only its application can start.
fn custom_summary(restored: &RestoredGroup, storage: &StorageUrl) -> Summary {
    let RestoredGroup { machine, data_index: index, .. } = restored;
    let cluster = id(restored.cluster.0);
    let node = id(restored.node.0);
    let text = format!(
        "created cluster {cluster} with {machine} at index {index}\nStart the application on {storage}, and with an empty database if it has its own.\nDo not restore on the other nodes: start them with empty storage, and let them join."
    );
    let backup = json!({ "state_machine": machine.to_string(), "index": index.0 });
    (json!({ "cluster": cluster, "node": node, "backup": backup }), text)
}

fn create(
    backup: &str,
    given: Option<StorageUrl>,
    name: &str,
    start: RevisionArgs,
    point: &PointArgs,
    loss: LossArgs,
) -> Outcome<Summary> {
    let storage = match given.clone() {
        Some(storage) => storage,
        None => StorageUrl::found_or_default().map_err(RecoveryError::from)?,
    };
    // Opening the source can take minutes.
    let pending = PendingRestore::begin(&storage).map_err(RecoveryError::from)?;
    let (mut source, archive) = match point.replay_cluster(backup)? {
        Some((replayed, archive)) => (Source::of_reader(backup, replayed), Some(archive)),
        None => (Source::open(backup, loss)?, None),
    };
    let bar = progress::of_file(source.input.bytes);
    let restored = restore_node(&pending, name, &mut bar.wrap_read(&mut source.input.reader), start.requested());
    bar.finish_and_clear();
    match restored {
        Ok((restored, Some(backup))) => {
            start.warn_if_repeatable(Revision(restored.index.0));
            let (mut json, text) = summary(&restored, &backup, given.as_ref(), name);
            if let Some(archive) = archive {
                json["archive"] = archive;
            }
            Ok((json, text))
        }
        Ok((restored, None)) => Ok(custom_summary(&restored, &storage)),
        Err(RecoveryError::CustomMachine { .. }) => {
            Err(Failure::new(Code::Usage, "--revision needs a backup of the key-value store"))
        }
        Err(error @ RecoveryError::InvalidBackup { .. }) => Err(unreadable(&source.input.name, &error)),
        Err(error) => Err(error.into()),
    }
}

//! `coracle restore`: creates a cluster from a backup or an archive.

use clap::Args;
use coracle::{
    RecoveryError, RestoredGroup, StorageUrl,
    internal::{PendingRestore, restore_node},
    level::{Revision, machine::BackupSummary},
};
use serde_json::json;

use super::{
    JOIN_IF_USERS, LossArgs, RevisionArgs, Summary,
    archive::PointArgs,
    as_json, blocking, describe,
    source::{Source, unreadable},
};
use crate::{
    commands::progress,
    common::{
        connect::ClusterArgs,
        exit::{Code, Failure, Outcome},
        node_state::id,
        out, parse, program,
        quote::quote,
    },
};

/// The source and the destination of a restore.
#[derive(Debug, Default, Args)]
pub struct RestoreArgs {
    /// Backup file, data directory or archive to restore from
    #[arg(value_name = "BACKUP")]
    pub backup: String,
    /// Storage for the new cluster's first node, as in `coracle serve`. Default: ./coracle-data
    #[arg(long, value_name = "URL")]
    pub storage: Option<StorageUrl>,
    /// Name of the new cluster
    #[arg(long, value_name = "NAME", value_parser = parse::cluster_name, default_value = "coracle")]
    pub cluster: String,
    /// The point in an archive.
    #[command(flatten)]
    pub point: PointArgs,
    /// Consent to use damaged data.
    #[command(flatten)]
    pub loss: LossArgs,
}

/// Creates the first node of a new cluster.
pub async fn restore(cluster: &ClusterArgs, args: RestoreArgs, start: RevisionArgs) -> Outcome {
    let RestoreArgs { backup, storage, cluster: name, point, loss } = args;
    if storage == Some(StorageUrl::Memory) {
        return Err(Failure::new(
            Code::Usage,
            "cannot restore to `memory:` storage: the data would be lost when the command exits",
        ));
    }
    let restore = async |point| {
        let (json, text) = blocking(move || create(&backup, storage, &name, start, &point, loss)).await?;
        out::result(cluster, json, text)
    };
    point.with_scratch(restore).await
}

/// Explains how to start the restored cluster.
fn how_to_start(storage: Option<&StorageUrl>, name: &str) -> String {
    let mut start = "coracle serve /ip4/127.0.0.1/tcp/9490".to_owned();
    if let Some(storage) = storage {
        start.push_str(&format!(" --storage {}", quote(&storage.to_string())));
    }
    if name != "coracle" {
        start.push_str(&format!(" --cluster {}", quote(name)));
    }
    format!(
        "Start the first node with its own address, for example:\n  {start}\nDo not restore on the other nodes: start them with an empty directory, --join and that address."
    )
}

/// Describes a restored key-value store.
fn summary(restored: &RestoredGroup, backup: &BackupSummary, start: &str) -> Summary {
    let new = id(restored.cluster.0);
    let node = id(restored.node.0);
    let text = format!(
        "created cluster {new} with {}\nIt continues from revision {}.\n{start}{}",
        describe(backup),
        restored.index,
        super::join_with_users(backup)
    );
    (json!({ "cluster": new, "node": node, "backup": as_json(backup), "revision": restored.index.0 }), text)
}

/// Describes a restored custom state machine, which only its application can start.
fn custom_summary(restored: &RestoredGroup, storage: &StorageUrl, start: &str) -> Summary {
    let RestoredGroup { machine, data_index: index, .. } = restored;
    let cluster = id(restored.cluster.0);
    let node = id(restored.node.0);
    let start = match program::machine() {
        Some(_) => format!("{start}\n{JOIN_IF_USERS}"),
        None => format!(
            "Start the application on {storage}, and with an empty database if it has its own.\nDo not restore on the other nodes: start them with empty storage, and let them join."
        ),
    };
    let text = format!("created cluster {cluster} with {machine} at index {index}\n{start}");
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
        None => StorageUrl::of_directory(program::default_directory()).map_err(RecoveryError::from)?,
    };
    // Opening the source can take minutes.
    let mut pending = PendingRestore::begin(&storage).map_err(RecoveryError::from)?;
    if let Some(machine) = program::machine() {
        pending.require_typed(machine.name, machine.has_tables);
    }
    let (mut source, archive) = match point.replay_cluster(backup)? {
        Some((replayed, archive)) => (Source::of_reader(backup, replayed), Some(archive)),
        None => (Source::open(backup, loss)?, None),
    };
    let bar = progress::of_file(source.input.bytes);
    let restored = restore_node(&pending, name, &mut bar.wrap_read(&mut source.input.reader), start.requested());
    bar.finish_and_clear();
    let steps = how_to_start(given.as_ref(), name);
    let (mut json, text) = match restored {
        Ok((restored, Some(backup))) => {
            start.warn_if_repeatable(Revision(restored.index.0));
            Ok(summary(&restored, &backup, &steps))
        }
        Ok((restored, None)) => Ok(custom_summary(&restored, &storage, &steps)),
        Err(RecoveryError::CustomMachine { .. }) => {
            Err(Failure::new(Code::Usage, "--revision needs a backup of the key-value store"))
        }
        Err(error @ RecoveryError::InvalidBackup { .. }) => Err(unreadable(&source.input.name, &error)),
        Err(error) => Err(error.into()),
    }?;
    if let Some(archive) = archive {
        json["archive"] = archive;
    }
    Ok((json, text))
}

//! `coracle recover`: creates a new cluster from a node's data after quorum loss.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use clap::Args;
use coracle::{
    BuildError, Recovery, RecoveryError, RestoredCluster, RestoredGroup, StoppedNode, StorageUrl, StoreOptions,
    core::{ClusterId, NodeId},
    internal::{DirectorySwap, StoredData, store_beside},
    level::{Revision, machine::BackupSummary},
    storage::StorageError,
};
use serde_json::json;

use super::{
    JOIN_IF_USERS, LossArgs, RevisionArgs, as_json, blocking, describe,
    interrupted::check_not_split,
    salvage,
    source::{directory, read},
    stopped::{machine_of, open_node},
    survey::{Survey, check_others},
};
use crate::{
    common::{
        connect::{self, ClusterArgs},
        exit::{Code, Failure, Outcome},
        out, program,
        quote::rename,
    },
    machine::Machine,
};

/// The node to recover.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// The node's data directory, or its Redis storage URL
    #[arg(value_name = "DIRECTORY", default_value = program::default_directory())]
    pub(crate) directory: PathBuf,
    /// Skip the confirmation prompt
    #[arg(long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) loss: LossArgs,
}

/// Makes a stopped node the only member of a new cluster.
pub async fn recover(cluster: &ClusterArgs, args: RecoverArgs, start: RevisionArgs) -> Outcome {
    if cluster.json && !args.yes {
        return Err(Failure::new(Code::Usage, "--json requires --yes, because it cannot prompt for confirmation"));
    }
    let url = args.directory.to_str().filter(|text| text.starts_with("redis") && text.contains("://"));
    if let Some(url) = url {
        // The text may contain a password, which this error omits.
        let url = url.parse::<StorageUrl>().map_err(|error| Failure::new(Code::Usage, error.to_string()))?;
        return match program::machine() {
            Some(machine) => recover_application(cluster, &args, machine, url).await,
            None => recover_namespace(cluster, &args, start, url).await,
        };
    }
    if let Some(swap) = DirectorySwap::interrupted(&args.directory) {
        let old = swap.old.clone();
        return report(cluster, &blocking(move || Ok(swap.resume()?)).await?.into(), Some(&old), None);
    }
    check_not_split(&args.directory)?;
    let place = args.directory.display().to_string();
    let path = fs::canonicalize(&args.directory).map_err(|error| {
        Failure::io(format_args!("could not open {place}"), &error).hint(format!(
            "Pass the directory given to `coracle serve --storage`, or {} in the node's working directory.",
            program::default_directory()
        ))
    })?;
    if let Some(machine) = program::machine() {
        return recover_application(cluster, &args, machine, directory(&path)?).await;
    }
    let swap = DirectorySwap::new(path);
    if let Some(taken) = [&swap.old, &swap.new].into_iter().find(|path| path.exists()) {
        let taken = taken.display().to_string();
        let text = format!("{taken} already exists, possibly from an earlier or interrupted recovery");
        let advice = "Move it aside, and run this command again:";
        return Err(Failure::new(Code::Configuration, text).steps(advice, [rename(&taken, ".1")]));
    }
    let url = directory(&swap.path)?;
    let opened = url.clone();
    let node = blocking(move || Ok(open_node(&opened)?)).await;
    let node = node.map_err(|failure| salvage::suggest(failure, Some(&swap.path)))?;
    let (node, peers) = approve(cluster, &args, node, &url).await?;
    let old = swap.old.clone();
    let restored = blocking(move || Ok(swap.run(node, start.requested())?)).await?;
    start.warn_if_repeatable(restored.revision);
    report(cluster, &restored.into(), Some(&old), peers.as_deref())
}

/// Recovers a namespace on a Redis server, in place.
async fn recover_namespace(cluster: &ClusterArgs, args: &RecoverArgs, start: RevisionArgs, url: StorageUrl) -> Outcome {
    if start.requested().is_some() {
        let hint = "Omit it, or use `coracle restore` to copy this namespace into a new one.";
        return Err(Failure::new(Code::Usage, "--revision requires a data directory").hint(hint));
    }
    let opened = url.clone();
    let node = blocking(move || Ok(open_node(&opened)?)).await?;
    let (mut node, peers) = approve(cluster, args, node, &url).await?;
    let created = blocking(move || {
        // The old data is not kept, so it is verified first.
        let backup = read(node.backup()?, None, |_| Ok(()))?.key_values;
        let backup = backup.ok_or_else(|| Failure::new(Code::Internal, "the node has no key-value data"))?;
        drop(node);
        // The node checks the server's durability when it starts.
        let options = StoreOptions::default().allow_weaker_durability(true);
        let group = Recovery::open(&url, &options)?.accept_data_loss().recover(1)?;
        Ok(Created { cluster: group.cluster, node: group.node, backup, revision: Revision(group.index.0) })
    });
    let created = created.await?;
    start.warn_if_repeatable(created.revision);
    report(cluster, &created, None, peers.as_deref())
}

/// Recovers an application's state machine and the key-value store beside it, in place.
async fn recover_application(
    cluster: &ClusterArgs,
    args: &RecoverArgs,
    machine: &'static Machine,
    url: StorageUrl,
) -> Outcome {
    let opened = url.clone();
    // The log of an interrupted recovery already names the new cluster, which would pass for a majority.
    let node = blocking(move || {
        let is_recovering = StoredData::open(&opened, machine.name)?.is_recovering()?;
        Ok((!is_recovering).then(|| open_node(&opened)).transpose()?)
    });
    let accepts_data_loss = args.loss.accept_data_loss;
    let approved = match node.await? {
        Some(mut node) => {
            if accepts_data_loss && store_beside(&mut node).is_none() {
                out::message("warning: this node has no key-value store, so the new cluster will have no users");
            }
            Some(approve(cluster, args, node, &url).await?)
        }
        None => None,
    };
    let (node, peers) = approved.unzip();
    let recovered = blocking(move || {
        node.map(|node| rehearse(node, accepts_data_loss)).transpose()?;
        let opened = machine_of(machine, &url)?;
        // The node checks the storage's durability when it starts.
        let recovery = Recovery::open(&url, &StoreOptions::default().allow_weaker_durability(true))?;
        let recovered = opened.recover_in(&mut if accepts_data_loss { recovery.accept_data_loss() } else { recovery });
        // Opening the data gives the new files to the directory's owner.
        let reopened = StoredData::open(&url, machine.name);
        Ok(recovered.and_then(|recovered| reopened.map(|_| recovered))?)
    });
    let RestoredGroup { cluster: created, node, machine, data_index: index, .. } = recovered.await?;
    let join = peers.flatten().unwrap_or_else(|| "ADDRESS".to_owned());
    let backup = json!({ "state_machine": machine.to_string(), "index": index.0 });
    let text = format!(
        "created cluster {created} with {machine} at index {index}\n\
         Start this node as before.\n\
         To add more nodes, start each with empty storage and --join {join}.\n{JOIN_IF_USERS}"
    );
    out::result(cluster, json!({ "cluster": created.to_string(), "node": node.to_string(), "backup": backup }), text)
}

/// Replays an application's whole log without changing its data, which the recovery does not keep.
fn rehearse(mut node: StoppedNode, accepts_data_loss: bool) -> Result<(), RecoveryError> {
    match node.backup().and_then(|backup| read(backup, None, |_| Ok(()))) {
        // Only the recovery itself may apply the log to an external state.
        Ok(_) | Err(RecoveryError::Unapplied { .. }) => Ok(()),
        // The recovery decides whether the flag covers these.
        Err(
            RecoveryError::StoreMissing { .. } | RecoveryError::Store(BuildError::Storage(StorageError::Suspended(_))),
        ) if accepts_data_loss => Ok(()),
        Err(error) => Err(error),
    }
}

/// Checks that the node should be recovered, and gets consent to any loss. Returns the node and its peer address.
async fn approve(
    cluster: &ClusterArgs,
    args: &RecoverArgs,
    mut node: StoppedNode,
    url: &StorageUrl,
) -> Outcome<(StoppedNode, Option<String>)> {
    if node.has_other_groups() {
        // Replacing the directory would drop them.
        return Err(RecoveryError::OtherGroups { place: url.to_string() }.into());
    }
    let survey = Survey::of(&mut node);
    // The credentials are read once: they may come from a pipe.
    let options = connect::survey_options(cluster)?;
    let others = check_others(cluster, &options, &survey).await?;
    // Without --yes, the operator reads the warning before confirming. An application needs the flag, because there it
    // accepts more than the warning names.
    let is_warning_enough = !args.yes && program::machine().is_none();
    let node = LossArgs { accept_data_loss: args.loss.accept_data_loss || is_warning_enough }.check(node)?;
    if !cluster.json {
        out::line(survey.table(&others))?;
        out::line(survey.explain(&others))?;
    }
    if !args.yes {
        confirm()?;
        // A majority may have come back while the prompt was waiting.
        check_others(cluster, &options, &survey).await?;
    }
    Ok((node, survey.address()))
}

fn confirm() -> Outcome {
    out::bytes(b"Type yes to create the new cluster: ")?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).map_err(|error| Failure::io("could not read standard input", &error))?;
    if answer.trim() == "yes" {
        return Ok(());
    }
    Err(Failure::new(Code::Refused, "not confirmed; nothing was changed"))
}

/// The new cluster.
struct Created {
    cluster: ClusterId,
    node: NodeId,
    backup: BackupSummary,
    revision: Revision,
}

impl From<RestoredCluster> for Created {
    fn from(RestoredCluster { cluster, node, backup, revision, .. }: RestoredCluster) -> Created {
        Created { cluster, node, backup, revision }
    }
}

/// Prints the result. `old` is where a directory's old data is kept.
fn report(cluster: &ClusterArgs, created: &Created, old: Option<&Path>, peers: Option<&str>) -> Outcome {
    let Created { cluster: created, node, backup, revision } = created;
    let summary = json!({
        "cluster": created.to_string(),
        "node": node.to_string(),
        "backup": as_json(backup),
        "revision": revision.0,
    });
    let join = peers.unwrap_or("ADDRESS");
    let place = if old.is_some() { "directory" } else { "namespace" };
    let old = old.map(|old| format!(" Its old data is in {}.", old.display())).unwrap_or_default();
    let text = format!(
        "created cluster {created} with {}\n\
         It continues from revision {revision}.\n\
         Start this node as before.{old}\n\
         To add more nodes, start each with an empty {place} and --join {join}.{}",
        describe(backup),
        super::join_with_users(backup)
    );
    out::result(cluster, summary, text)
}

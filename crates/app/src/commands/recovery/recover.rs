//! `coracle recover`: creates a new cluster from a node's data after quorum loss.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use clap::Args;
use coracle::{
    BuildError, Recovery, RecoveryError, RestoredCluster, RestoredGroup, StoppedNode, StorageUrl, StoreOptions,
    client::{ClientOptions, pb},
    core::{ClusterId, Index, Membership, NodeId, Term},
    internal::{DirectorySwap, StoredData, store_beside},
    level::{Error, Revision, machine::BackupSummary},
    storage::StorageError,
};
use serde_json::json;
use tokio::time::sleep;

use super::{
    JOIN_IF_USERS, LossArgs, RevisionArgs, as_json, blocking, describe,
    interrupted::check_not_split,
    salvage,
    source::{directory, read},
    stopped::{machine_of, open_node},
};
use crate::{
    common::{
        connect::{self, ClusterArgs},
        exit::{Code, Failure, Outcome},
        out, parse, program,
        quote::rename,
        text,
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

/// Time after which no member still reports a leader that was lost before this command.
const LOST_LEADER_TIME: Duration = Duration::from_secs(3);
const INTERVAL: Duration = Duration::from_millis(250);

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
    node: StoppedNode,
    url: &StorageUrl,
) -> Outcome<(StoppedNode, Option<String>)> {
    if node.has_other_groups() {
        // Replacing the directory would drop them.
        return Err(RecoveryError::OtherGroups { place: url.to_string() }.into());
    }
    let members = node.membership().cloned().unwrap_or_else(|| Membership::of_voters([]));
    let has_lost_writes = node.lost_writes().is_some();
    let is_complete = node.log().damaged.is_empty();
    let survey = Survey { own: node.identity().node, end: node.end(), is_complete, has_lost_writes, members };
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
    let peers = survey.members.node(survey.own).and_then(|own| own.addresses.first().cloned());
    Ok((node, peers))
}

/// The last log entry's term and index on each of the other surviving nodes.
type LogEnds = BTreeMap<NodeId, (Term, Index)>;

/// The facts about this node that the decision needs.
struct Survey {
    own: NodeId,
    end: (Term, Index),
    /// Whether the log has no damage. Otherwise this node cannot vote.
    is_complete: bool,
    /// Whether this node is known to have lost acknowledged writes, and refuses to start.
    has_lost_writes: bool,
    members: Membership,
}

/// Checks that the cluster cannot continue, and that no other node is a better source. Returns the other members' last
/// log positions.
async fn check_others(cluster: &ClusterArgs, options: &ClientOptions, survey: &Survey) -> Outcome<LogEnds> {
    let waited_enough = Instant::now() + LOST_LEADER_TIME;
    loop {
        match ask_others(cluster, options, survey).await {
            Err(failure) if failure.code == Code::Refused && Instant::now() < waited_enough => sleep(INTERVAL).await,
            others => {
                let others = others?;
                return survey.check(&others).map(|()| others);
            }
        }
    }
}

/// Asks the other members for their last log positions.
async fn ask_others(cluster: &ClusterArgs, options: &ClientOptions, survey: &Survey) -> Outcome<LogEnds> {
    let recorded = survey.members.nodes.iter().filter(|node| node.id != survey.own).map(|node| &node.client_address);
    let mut endpoints = cluster.endpoints.clone();
    endpoints.extend(recorded.filter(|address| parse::endpoint(address).is_ok()).cloned());
    endpoints.sort();
    endpoints.dedup();
    let client = connect::connect(&endpoints, options.clone())?;
    let mut others = BTreeMap::new();
    for view in client.statuses().await {
        let status = match view.status {
            Ok(status) => status,
            Err(error @ (Error::Unauthenticated(_) | Error::PermissionDenied(_))) => return Err(error.into()),
            Err(_) => continue,
        };
        let id = NodeId(status.node_id);
        if let Some(other) = status.cluster_id.filter(|cluster| *cluster != survey.members.cluster.0) {
            survey.check_address(&view.endpoint, ClusterId(other))?;
        }
        if status.cluster_id != Some(survey.members.cluster.0) || id == survey.own || !status.stopped.is_empty() {
            continue;
        }
        if let Some(leader) = status.leader_id {
            let text = format!("the cluster needs no recovery: node {} is its leader", NodeId(leader));
            let show = format!("coracle members --endpoints {}", view.endpoint);
            let verb = if survey.has_lost_writes { "Replace" } else { "Restart" };
            let advice = format!("{verb} this node. To check the cluster:");
            return Err(Failure::new(Code::Refused, text).steps(&advice, [show]));
        }
        let end = client.log_end(&view.endpoint).await;
        let pb::LogEndResponse { term, index, .. } = end.map_err(|error| {
            let text = format!("could not get the last log entry from node {id}: {error}");
            Failure::new(Code::Unavailable, text).hint("Upgrade that node to this version, or stop it, and then retry.")
        })?;
        others.insert(id, (Term(term), Index(index)));
    }
    Ok(others)
}

impl Survey {
    /// Checks that the node at a member's address has not moved to another cluster. Recovering every survivor would
    /// create one cluster each.
    fn check_address(&self, endpoint: &str, other: ClusterId) -> Outcome {
        if self.members.nodes.iter().all(|node| node.client_address != endpoint) {
            return Ok(());
        }
        let text = format!("the node at {endpoint} now belongs to cluster {other}, possibly after a recovery");
        Err(Failure::new(Code::Configuration, text).hint(
            "To add this node to that cluster, start it with an empty directory and --join. To recover its data anyway, stop the other node and retry.",
        ))
    }

    /// Checks that the cluster cannot continue, and that no other node is a better source.
    fn check(&self, others: &LogEnds) -> Outcome {
        let can_vote = self.is_complete && !self.has_lost_writes;
        let is_left = |id: &NodeId| others.contains_key(id) || (*id == self.own && can_vote);
        let has_majority = |voters: &[NodeId]| 2 * voters.iter().filter(|id| is_left(id)).count() > voters.len();
        let voters: Vec<NodeId> = self.members.voters().collect();
        if has_majority(&voters) && (!self.members.is_joint() || has_majority(&self.members.outgoing)) {
            let left = voters.iter().filter(|id| is_left(id)).count();
            let text = format!("{left} of {} voters are left, which is a majority", voters.len());
            return Err(Failure::new(Code::Refused, text).hint(
                "Restart this node, and the cluster will continue without data loss. If that is not possible, stop the other nodes and retry.",
            ));
        }
        match others.iter().find(|(_, other)| **other > self.end) {
            None => Ok(()),
            Some((id, (other_term, other_index))) => {
                let (term, index) = self.end;
                let text = format!(
                    "node {id} has a more recent log: it ends at index {other_index} in term {other_term}, while this node's ends at index {index} in term {term}"
                );
                Err(Failure::new(Code::Refused, text).hint(
                    "Restart this node and recover that one instead. If its data is unusable, stop it and retry.",
                ))
            }
        }
    }

    fn table(&self, others: &LogEnds) -> String {
        let row = |id: NodeId, addresses: &[String]| {
            let (state, end) = match others.get(&id) {
                _ if id == self.own => ("this node", Some(self.end)),
                Some(other) => ("running", Some(*other)),
                None => ("no response", None),
            };
            let number = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
            let term = end.map(|(term, _)| term.0);
            let index = end.map(|(_, index)| index.0);
            [id.to_string(), addresses.join(","), number(term), number(index), state.to_owned()]
        };
        let mut rows = vec![["ID", "PEERS", "LAST TERM", "LAST INDEX", "STATE"].map(str::to_owned)];
        rows.extend(self.members.nodes.iter().map(|node| row(node.id, &node.addresses)));
        text::columns(&rows)
    }

    fn explain(&self, others: &LogEnds) -> String {
        let (term, index) = self.end;
        let damage = if self.is_complete { "" } else { " The next entry is damaged." };
        let mut lines = vec![
            format!("\nThe new cluster will contain everything up to index {index} in term {term}.{damage}"),
            "- This node's latest writes will take effect, even if they were never acknowledged.".to_owned(),
        ];
        if self.members.nodes.iter().any(|node| node.id != self.own && !others.contains_key(&node.id)) {
            let of_missing = [
                "- Writes held only by unreachable nodes will be lost, even if they were acknowledged.",
                "- If such a node still has its data, start it first so that the logs can be compared. If it is running, add its client address to --endpoints.",
                "- Never restart those nodes with their old data afterwards: a majority of them would revive the old cluster alongside the new one.",
            ];
            lines.extend(of_missing.map(str::to_owned));
        }
        if program::machine().is_some() && !others.is_empty() {
            lines.push("- Keys and users have their own log, which was not compared. Changes that only the other survivors hold will be lost.".to_owned());
        }
        if self.members.node(self.own).is_none() {
            lines.push("- This node was removed from its cluster and may be missing many later writes.".to_owned());
        }
        lines.join("\n") + "\n"
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the answer of [`Survey::check`] on node 1, whose log ends at index 9 in term 2.
    fn check(voters: &[u64], is_complete: bool, others: &[(u64, u64, u64)]) -> Outcome {
        let members = Membership::of_voters(voters.iter().map(|id| NodeId(*id)));
        let survey = Survey { own: NodeId(1), end: (Term(2), Index(9)), is_complete, has_lost_writes: false, members };
        let remaining = |(id, term, index): &(u64, u64, u64)| (NodeId(*id), (Term(*term), Index(*index)));
        let others = others.iter().map(remaining).collect();
        assert_eq!(survey.table(&others).lines().count(), voters.len() + 1);
        survey.check(&others)
    }

    #[test]
    fn only_a_cluster_without_a_majority_is_recovered() {
        for (voters, others) in [(&[1, 2, 3, 4, 5][..], &[(2, 2, 9)][..]), (&[1, 2], &[]), (&[1, 2, 3], &[])] {
            check(voters, true, others).unwrap();
        }
        for (voters, others) in [(&[1, 2, 3][..], &[(3, 1, 5)][..]), (&[1, 2], &[(2, 2, 9)]), (&[1], &[])] {
            let failure = check(voters, true, others).unwrap_err().to_string();
            assert!(failure.contains("which is a majority"), "{failure}");
        }
        // A node with damaged entries does not vote.
        check(&[1], false, &[]).unwrap();
        check(&[1, 2], false, &[(2, 2, 9)]).unwrap();
    }

    #[test]
    fn possible_loss_is_explained_if_nodes_are_missing() {
        let explain = |members: &[u64]| {
            let members = Membership::of_voters(members.iter().map(|id| NodeId(*id)));
            let survey = Survey {
                own: NodeId(1),
                end: (Term(2), Index(9)),
                is_complete: false,
                has_lost_writes: false,
                members,
            };
            survey.explain(&BTreeMap::new())
        };
        assert!(explain(&[1]).contains("is damaged") && !explain(&[1]).contains("will be lost"));
        assert!(explain(&[1, 2]).contains("will be lost") && !explain(&[1, 2]).contains("was removed"));
        assert!(explain(&[2, 3]).contains("was removed"));
    }

    #[test]
    fn node_with_the_latest_entries_is_recovered() {
        let voters = [1, 2, 3, 4, 5];
        check(&voters, true, &[(2, 1, 100)]).unwrap();
        for later in [(2, 2, 10), (2, 3, 1)] {
            let failure = check(&voters, true, &[later]).unwrap_err().to_string();
            assert!(failure.contains("more recent log") && failure.contains("0000000000000002"), "{failure}");
        }
    }
}

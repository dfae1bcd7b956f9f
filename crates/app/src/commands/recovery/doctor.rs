//! `coracle doctor`: checks a stopped node's data.

use std::path::{Path, PathBuf};

use bytesize::ByteSize;
use clap::{Args, builder::FalseyValueParser};
use coracle::{
    BuildError, RecoveryError, StoppedNode, StorageUrl,
    core::{GroupId, NodeRecord},
    internal::{check_lasting, damaged_files, store_beside},
    level::machine::BackupSummary,
    storage::{StorageError, files::identity},
    transport::Address,
};
use serde_json::{Value as Json, json};

use super::{as_json, describe, read_only::openable, salvage, source::read, stopped::open_node, warn_of_other_groups};
use crate::common::{
    connect::ClusterArgs,
    exit::{Code, Failure, Outcome},
    out, program,
    quote::{quote, rename},
    text::count,
};

const DOCTOR_HELP: &str = "\
Reads all of a stopped node's data. If it finds a problem, it prints the commands that fix it and exits with code 65,
or with 78 if the data is intact but `coracle serve` would refuse its file system.

Examples:
  coracle doctor /var/lib/coracle/coracle-data
  coracle doctor 'redis://127.0.0.1/0?namespace=n1'";

#[derive(Debug, Args)]
#[command(after_help = DOCTOR_HELP)]
pub(crate) struct DoctorArgs {
    /// The node's data directory, or its storage URL
    #[arg(value_name = "DIRECTORY", default_value = program::default_directory())]
    pub(crate) directory: PathBuf,
    /// Accept storage that can lose acknowledged writes, like the option of `coracle serve`
    #[arg(long, env = "CORACLE_ALLOW_WEAKER_DURABILITY", value_parser = FalseyValueParser::new())]
    allow_weaker_durability: bool,
}

/// The group that a standalone node uses.
const GROUP: GroupId = GroupId(1);
/// Minimum free space: a node creates 16 MiB log segments, and needs several of them for a snapshot.
const FREE_BYTES_MIN: u64 = 64 << 20;

const UNREADABLE: &str = "\
Do not delete this copy: other nodes may still need it. A single-node cluster must be restored from a backup (`coracle restore`).
Otherwise, once a majority of the others have a complete copy, remove this node, move its data aside and start it with --join:";
const REDUNDANT: &str = "\
The node can start, but has less to repair further damage with, and the disk may be failing. Back up the cluster:";
const NO_NODE: &str = "\
Pass the directory given to `coracle serve --storage`. A copy must include every file, and `identity` is missing here.
To start a new node instead:";

/// A problem with its next step.
struct Problem {
    text: String,
    step: &'static str,
    commands: Vec<String>,
}

pub(crate) fn doctor(cluster: &ClusterArgs, args: &DoctorArgs) -> Outcome {
    // An application's state machine may block on its futures.
    tokio::task::block_in_place(|| check(cluster, args))
}

fn check(cluster: &ClusterArgs, args: &DoctorArgs) -> Outcome {
    let given = &args.directory;
    let text = given.to_str().filter(|text| text.contains(':') && !given.exists());
    match text.map(str::parse::<StorageUrl>) {
        Some(Ok(StorageUrl::File { path, .. } | StorageUrl::Sled { path })) => check_directory(cluster, args, &path),
        Some(Ok(url)) => check_server(cluster, args, &url),
        // The text may contain a password, which this error omits.
        Some(Err(error)) if text.is_some_and(|text| text.contains("://")) => {
            Err(Failure::new(Code::Usage, error.to_string()))
        }
        _ => check_directory(cluster, args, given),
    }
}

/// Checks a namespace on a storage server.
fn check_server(cluster: &ClusterArgs, args: &DoctorArgs, url: &StorageUrl) -> Outcome {
    let has_lost_writes = open_node(url)?.lost_writes().is_some();
    if !has_lost_writes {
        // Only opening it like a node checks the server's settings and ACL.
        let options = coracle::StoreOptions::default().allow_weaker_durability(args.allow_weaker_durability);
        drop(coracle::open_store_with(url, &options).map_err(RecoveryError::from)?);
    }
    let node = open_node(url)?;
    warn_of_other_groups(&node);
    let mut node = node.accept_data_loss();
    let (data, problems) = examine(&mut node, GROUP, url, None)?;
    report(cluster, &node, data, None, &problems, Code::Damaged)
}

fn check_directory(cluster: &ClusterArgs, args: &DoctorArgs, path: &Path) -> Outcome {
    let url = StorageUrl::of_directory(path).map_err(|error| with_steps(RecoveryError::from(error).into(), path));
    let url = url.map_err(|failure| salvage::suggest(failure, Some(path)))?;
    // This comes first, because opening the data replaces some damaged files.
    let files = damaged_files(path);
    let openable = openable(&url)?;
    let node = open_node(&openable.url).map_err(|error| match error {
        // This error already has its next step.
        RecoveryError::Incomplete { .. } => Failure::from(error),
        error => with_steps(Failure::from(error), path),
    });
    let node = node.map_err(|failure| salvage::suggest(failure, Some(path)))?;
    warn_of_other_groups(&node);
    // A damaged log is reported below, along with the data that precedes the damage.
    let mut node = node.accept_data_loss();
    let (data, mut problems) = examine(&mut node, GROUP, &url, Some(path))?;
    let free = coracle::storage::files::disk_space(path).ok().map(|disk| disk.free_bytes);
    // A volume snapshot may report no free space.
    let free = free.filter(|_| openable.url == url);
    let known = Known { node: &node, group: GROUP, url: &url, path: Some(path) };
    for error in files.map_err(RecoveryError::from)? {
        if !matches!(&error, StorageError::Damaged { place, .. } if problems.iter().any(|it| it.text.contains(place))) {
            let commands = vec![program::backup_command()];
            problems.push(Problem { text: error.to_string(), step: REDUNDANT, commands });
        }
    }
    if let Some(free) = free.filter(|free| *free < FREE_BYTES_MIN) {
        problems.push(Problem {
            text: format!("low disk space: only {} free", ByteSize(free)),
            step: "Free some space. To find the largest files:",
            commands: vec![format!("du -a {} | sort -n | tail", quote(&path.display().to_string()))],
        });
    }
    if openable.url != url && !problems.is_empty() {
        out::message(
            "The directory is read-only. Remount it, or copy it to a healthy disk, before you follow these steps.",
        );
    }
    let code = if problems.is_empty() { Code::Configuration } else { Code::Damaged };
    if let (false, Err(error)) = (args.allow_weaker_durability, check_lasting(path, &known.addresses())) {
        let step =
            "Copy the directory to a volume. If the data may be lost, start the node with its usual options and:";
        problems.push(Problem {
            text: error.to_string(),
            step,
            commands: vec![known.start(" --allow-weaker-durability")],
        });
    }
    report(cluster, &node, data, free, &problems, code)
}

/// Reads all data. Returns a summary of the keys, and the problems in an application's state machine and in the keys.
fn examine(
    node: &mut StoppedNode,
    group: GroupId,
    url: &StorageUrl,
    path: Option<&Path>,
) -> Outcome<(Option<BackupSummary>, Vec<Problem>)> {
    let store = store_beside(node).map(|store| examine(store, GroupId(group.0 + 1), url, path)).transpose()?;
    let data = match node.backup().and_then(|backup| read(backup, None, |_| Ok(()))) {
        // Only a start may apply the log to an external state.
        Err(RecoveryError::Unapplied { .. }) => {
            out::message("warning: the external state is behind its log, so it was not checked");
            Ok(None)
        }
        data => data.map(|contents| contents.key_values),
    };
    let mut found = problems(&Known { node, group, url, path }, data.as_ref().err())?;
    let Some((keys, in_store)) = store else { return Ok((data.ok().flatten(), found)) };
    for problem in in_store {
        if found.iter().all(|other| other.text != problem.text) {
            found.push(Problem { text: format!("in the key-value store: {}", problem.text), ..problem });
        }
    }
    Ok((keys, found))
}

fn report(
    cluster: &ClusterArgs,
    node: &StoppedNode,
    data: Option<BackupSummary>,
    free: Option<u64>,
    problems: &[Problem],
    code: Code,
) -> Outcome {
    out::result(cluster, json(node, data.as_ref(), free, problems), text(node, data.as_ref(), free, problems))?;
    if problems.is_empty() { Ok(()) } else { Err(Failure::silent(code)) }
}

/// Adds the next steps to the failure to open a node's data.
fn with_steps(failure: Failure, path: &Path) -> Failure {
    let place = path.display().to_string();
    match (failure.code, identity::read(path)) {
        (Code::Damaged, Ok(Some(identity))) => {
            failure.steps(UNREADABLE, [format!("coracle leave {}", identity.node), rename(&place, ".old")])
        }
        (_, Ok(None)) => {
            let suffix = if path.exists() { "-new" } else { "" };
            let storage = quote(&format!("file:{}{suffix}", place.trim_end_matches('/')));
            failure.steps(NO_NODE, [format!("coracle serve /ip4/127.0.0.1/tcp/9490 --storage {storage}")])
        }
        _ => failure,
    }
}

/// Facts from which the commands are built.
struct Known<'a> {
    node: &'a StoppedNode,
    group: GroupId,
    url: &'a StorageUrl,
    /// `None` on a storage server.
    path: Option<&'a Path>,
}

impl Known<'_> {
    /// Returns the argument that names the data.
    fn place(&self) -> String {
        quote(&self.path.map_or_else(|| self.url.to_string(), |path| path.display().to_string()))
    }

    fn members(&self) -> &[NodeRecord] {
        self.node.membership().map(|membership| &membership.nodes[..]).unwrap_or_default()
    }

    fn others(&self) -> Vec<&str> {
        let others = self.members().iter().filter(|member| member.id != self.node.identity().node);
        others.filter_map(|member| member.addresses.first()).map(String::as_str).collect()
    }

    /// Returns the node's own peer addresses.
    fn addresses(&self) -> Vec<Address> {
        let own = self.members().iter().filter(|member| member.id == self.node.identity().node);
        own.flat_map(|own| &own.addresses).filter_map(|address| address.parse().ok()).collect()
    }

    /// Returns a command that starts the node.
    fn start(&self, further: &str) -> String {
        let identity = self.node.identity();
        let own = self.members().iter().find(|member| member.id == identity.node);
        let addresses = own.map(|own| &own.addresses[..]).filter(|addresses| !addresses.is_empty());
        let default = ["/ip4/127.0.0.1/tcp/9490".to_owned()];
        let addresses = addresses.unwrap_or(&default);
        let is_open = |address: &String| {
            address.parse::<Address>().is_ok_and(|address| !address.is_loopback() && !address.is_tls())
        };
        let insecure = if addresses.iter().any(is_open) { " --insecure" } else { "" };
        let cluster = quote(&identity.cluster_name);
        let storage = quote(&self.url.to_string());
        format!("coracle serve {} --storage {storage} --cluster {cluster}{insecure}{further}", addresses.join(" "))
    }

    /// Returns the commands that replace the node with a new one.
    fn replace(&self) -> Vec<String> {
        let join = format!(" --join {}", self.others().join(","));
        let leave = format!("coracle leave {}", self.node.identity().node);
        let empty = match self.path {
            Some(path) => rename(&path.display().to_string(), ".old"),
            None => "# Choose a new namespace in the next command.".to_owned(),
        };
        vec![leave, empty, self.start(&join)]
    }
}

fn unreadable_data(known: &Known<'_>, error: &RecoveryError) -> Problem {
    let text = match error {
        RecoveryError::Store(BuildError::Storage(
            StorageError::Application(_) | StorageError::Suspended(_) | StorageError::SnapshotRefused(_),
        )) => {
            let step = "Keep the data, and start the node with a release that fixes this. To see the commands:";
            let commands = vec![format!("coracle log --storage {}", known.place())];
            return Problem { text: format!("the state machine cannot replay its log: {error}"), step, commands };
        }
        RecoveryError::InvalidBackup { reason } => format!("the data is damaged: {reason}"),
        error => format!("the data is damaged: {error}"),
    };
    if !known.others().is_empty() {
        let step = "Replace this node, adding its usual options to the last command:";
        return Problem { text, step, commands: known.replace() };
    }
    let step = match program::machine() {
        Some(_) => "No other node has a copy. Create a new cluster from a backup:",
        None => "No other node has a copy. Save the intact keys, and create a new cluster from them or from a backup:",
    };
    let salvage = known.path.and_then(salvage::command);
    Problem { text, step, commands: salvage.into_iter().chain(["coracle restore --help".to_owned()]).collect() }
}

fn problems(known: &Known<'_>, unreadable: Option<&RecoveryError>) -> Outcome<Vec<Problem>> {
    let log = known.node.log();
    let is_alone = known.others().is_empty();
    let place = known.place();
    let mut problems = Vec::new();
    problems.extend(unreadable.map(|error| unreadable_data(known, error)));
    if let Some(lost) = known.node.lost_writes() {
        let text = lost.to_string();
        problems.push(if is_alone {
            let step = "No other node has a copy. To create a new cluster from the data that is left:";
            Problem { text, step, commands: vec![format!("coracle recover {place}")] }
        } else {
            Problem { text, step: "If the others have a quorum, replace the node:", commands: known.replace() }
        });
    }
    if let Some(damaged) = known.node.damaged_state() {
        let step = "Start the node, and it will rebuild this data from its snapshot and log:";
        problems.push(Problem { text: damaged.to_owned(), step, commands: vec![known.start("")] });
    }
    let recorded = known.node.identity().clusters.get(&known.group);
    if let (Some(recorded), Some(membership)) = (recorded, known.node.membership())
        && *recorded != membership.cluster
    {
        let text = format!(
            "the identity file belongs to cluster {recorded}, but the log belongs to cluster {}",
            membership.cluster
        );
        problems.push(Problem {
            text,
            step: "These files come from different nodes. Copy all files from a single node, or create a new cluster from this data:",
            commands: vec![format!("coracle recover {place}")],
        });
    }
    if let Some(first) = log.damaged.first() {
        let damaged = count(log.damaged.len() as u64, "log entry is", "log entries are");
        let text = format!("{damaged} damaged, starting at index {first}");
        let is_needed = known.node.end().1 < log.last_index;
        problems.push(if is_alone && is_needed {
            let step = "No other node has a copy. To recover everything before the damage, and lose all later writes:";
            Problem { text, step, commands: vec![format!("coracle recover {place}")] }
        } else {
            let step = "Start the node with its usual options, and it will repair its log. For example:";
            Problem { text, step, commands: vec![known.start("")] }
        });
    }
    for damaged in known.node.damaged_snapshots() {
        let text = damaged.clone();
        let step = "The node does not need this snapshot, but the disk may be failing. Back up the cluster:";
        problems.push(Problem { text, step, commands: vec![program::backup_command()] });
    }
    if let Some(reason) = known.node.withdrawal()? {
        problems.push(Problem {
            text: format!("this node serves only backups: {reason}"),
            step: "It may have writes that the others lack. Back it up, and then replace it:",
            commands: [vec![format!("coracle backup withdrawn.backup --from {place}")], known.replace()].concat(),
        });
    }
    Ok(problems)
}

fn text(node: &StoppedNode, data: Option<&BackupSummary>, free: Option<u64>, problems: &[Problem]) -> String {
    let (identity, log, (term, end)) = (node.identity(), node.log(), node.end());
    let members = node.membership().map_or(0, |membership| membership.nodes.len() as u64);
    let mut lines = vec![
        format!("node     {} (engine {})", identity.node, identity.engine),
        format!("cluster  {} ({})", identity.cluster_name, count(members, "member", "members")),
        format!("log      index {} to {}, readable up to {end} in term {term}", log.base.index.next(), log.last_index),
    ];
    lines.extend(data.map(|data| format!("data     {}", describe(data))));
    lines.extend(free.map(|free| format!("disk     {} free", ByteSize(free))));
    if problems.is_empty() {
        lines.push("no problems found".to_owned());
    }
    for Problem { text, step, commands } in problems {
        lines.push(format!("\nproblem: {text}\n{step}\n  {}", commands.join("\n  ")));
    }
    lines.join("\n")
}

fn json(node: &StoppedNode, data: Option<&BackupSummary>, free: Option<u64>, problems: &[Problem]) -> Json {
    let (identity, log, (term, end)) = (node.identity(), node.log(), node.end());
    let problem =
        |problem: &Problem| json!({ "problem": problem.text, "step": problem.step, "commands": problem.commands });
    json!({
        "node": identity.node.to_string(),
        "engine": identity.engine,
        "cluster_name": identity.cluster_name,
        "members": node.membership().map_or(0, |membership| membership.nodes.len()),
        "base": log.base.index.0,
        "last": log.last_index.0,
        "readable": { "term": term.0, "index": end.0 },
        "data": data.map(as_json),
        "free_bytes": free,
        "problems": problems.iter().map(problem).collect::<Vec<_>>(),
    })
}

//! `coracle backup`: writes all cluster data to a file, or verifies such a file.

use std::{
    io::{self, IsTerminal, Read},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use clap::Args;
use coracle::{
    BackupError, BackupReader,
    client::{Backup, Client},
    core::Index,
    internal::{self, BackupContents},
    storage::{Result, SnapshotSource},
};
use serde_json::json;
use tokio::sync::mpsc;

use super::{
    LossArgs, Summary, as_json, blocking, describe,
    source::{Source, read, unreadable},
};
use crate::{
    commands::output::{Output, check_destination},
    common::{
        connect::{self, ClusterArgs},
        exit::{Code, Failure, Outcome},
        out, program,
    },
};

const BACKUP_HELP: &str = "\
A backup holds all keys, TTLs, leases and users at a single revision, including every write acknowledged before the command started.
It contains password hashes, so a new FILE is readable only by its owner.
For an application with a custom state machine, it holds a snapshot of that state instead.
FILE appears only once it is complete and verified. Restore it with `coracle restore`.
An existing FILE is replaced only if it is empty, or a backup without a higher revision.

Without a quorum, --stale backs up the most up-to-date node in --endpoints. That backup may lack acknowledged writes.
--from fails with exit code 65 if the node's data is damaged and writes would be missing, unless you add --accept-data-loss.

--salvage saves the intact keys in a damaged directory without changing it, and lists the lost ones. Each --donor supplies rows that provably match.
It exits with 0 if the logs of a majority of the voters prove that nothing was lost, and with 65 if it wrote FILE without some data. Any other exit code means that FILE was not written.
A salvage without some data never replaces a backup.

Examples:
  coracle backup monday.backup
  coracle backup --verify monday.backup
  coracle backup node.backup --from ./coracle-data            Back up a stopped node
  coracle backup saved.backup --salvage --from a --donor b    Salvage two damaged directories
  coracle backup | ssh backup 'umask 077; cat > new.backup'   Verify the copy before it replaces an older one";

#[derive(Debug, Args)]
#[command(after_help = BACKUP_HELP)]
pub(crate) struct BackupArgs {
    /// Output file. Default: standard output
    #[arg(value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
    /// Verify FILE instead of writing it; - reads standard input
    #[arg(long, requires = "file", conflicts_with = "from")]
    pub(crate) verify: bool,
    /// Back up a stopped node's data directory or storage URL instead of a running cluster
    #[arg(long, value_name = "DIRECTORY")]
    pub(crate) from: Option<String>,
    /// Save what is intact in the damaged directory given with --from, and list what is lost
    #[arg(long, requires_all = ["file", "from"], conflicts_with_all = ["verify", "stale"])]
    pub(crate) salvage: bool,
    /// Another stopped node's data directory from the same cluster, for --salvage; may be repeated
    #[arg(long, value_name = "DIRECTORY", requires = "salvage")]
    pub(crate) donor: Vec<String>,
    /// Back up one running node without a quorum; recent writes may be missing
    #[arg(long, conflicts_with_all = ["verify", "from"])]
    pub(crate) stale: bool,
    #[command(flatten)]
    pub(crate) loss: LossArgs,
}

/// Mode for a new file, which contains password hashes.
pub(super) const MODE: u32 = 0o600;
/// Number of pieces that may wait for the disk.
const PIECES_WAITING: usize = 4;
/// Number of times that a backup to a file starts again after it has lost its node.
const RESTARTS_MAX: usize = 3;
/// Stands in for the new backup's index, so that a wrong FILE is refused before any work is done.
const ANY_INDEX: Index = Index(u64::MAX);

pub(crate) async fn backup(cluster: &ClusterArgs, args: BackupArgs) -> Outcome {
    let BackupArgs { file, verify, from, salvage, donor, stale, loss } = args;
    if let (true, Some(file)) = (verify, &file) {
        let name = file.display().to_string();
        let place = name.clone();
        let (json, text) = blocking(move || {
            let input = &mut Source::open(&place, loss)?.input;
            check(&input.name, &mut input.reader, input.bytes).map(|(summary, _)| summary)
        })
        .await?;
        return out::result(cluster, json, format_args!("{name} is complete: {text}"));
    }
    let file = file.filter(|file| file != Path::new("-"));
    if salvage {
        let file =
            file.ok_or_else(|| Failure::new(Code::Usage, "--salvage needs a FILE, because it prints a report"))?;
        check_replaceable(&file, ANY_INDEX)?;
        return super::salvage::salvage(cluster, &file, &Vec::from_iter(from.into_iter().chain(donor)), loss);
    }
    if file.is_none() && io::stdout().is_terminal() {
        let failure = Failure::new(Code::Usage, "refusing to write a binary backup to a terminal");
        return Err(failure.hint("Specify a file: coracle backup FILE"));
    }
    if let Some(file) = file.clone() {
        blocking(move || check_replaceable(&file, ANY_INDEX)).await?;
    }
    let (json, text) = match from {
        Some(place) => {
            let file = file.clone();
            blocking(move || {
                let mut source = Source::open(&place, loss)?;
                write(&mut source.input.reader, Output::open(file.as_deref(), 0, MODE)?)
            })
            .await?
        }
        None => copy(cluster, file.as_deref(), stale).await.map_err(|failure| match failure.code {
            Code::Unavailable if program::machine().is_some() => {
                failure.note("Without a quorum, stop a node and back it up with --from DIRECTORY.")
            }
            Code::Unavailable if !stale => failure.note(
                "Without a quorum, add --stale to back up a running node, or --from DIRECTORY for a stopped one.",
            ),
            Code::Unavailable => failure.hint("Check that --endpoints lists a running node, or raise --timeout."),
            _ => failure,
        })?,
    };
    let Some(file) = file else { return Ok(()) };
    out::result(cluster, json, format_args!("wrote {}: {text}", file.display()))
}

/// Checks that a backup at `index` may be saved as `file`.
pub(super) fn check_replaceable(file: &Path, index: Index) -> Outcome {
    check_destination(file)?;
    internal::check_replaceable(file, index).map_err(|error| match error {
        BackupError::Write(error) => Failure::io(format_args!("could not read {}", file.display()), &error),
        error => Failure::new(Code::Usage, error.to_string()),
    })
}

/// Backs up a running cluster.
async fn copy(cluster: &ClusterArgs, file: Option<&Path>, is_stale: bool) -> Outcome<Summary> {
    let client = match is_stale {
        true => connect::connect(&cluster.endpoints, connect::survey_options(cluster)?)?,
        false => connect::client(cluster)?,
    };
    crate::commands::scope::warn_of_other_groups(&client).await;
    if is_stale {
        let endpoint = most_recent(&client).await?;
        let backup = client.stale_backup(&endpoint).await?;
        out::message(format_args!("warning: this backup lacks any writes that {endpoint} has not applied"));
        return receive(backup, file).await;
    }
    // Standard output cannot be rewound.
    for _ in (0..RESTARTS_MAX).filter(|_| file.is_some()) {
        match receive(client.backup().await?, file).await {
            Err(failure) if failure.code == Code::Unavailable => {
                out::message(format_args!("warning: {}; starting again", failure.message));
            }
            outcome => return outcome,
        }
    }
    receive(client.backup().await?, file).await
}

async fn receive(mut backup: Backup, file: Option<&Path>) -> Outcome<Summary> {
    let output = Output::open(file, 0, MODE)?;
    let (sender, pieces) = mpsc::channel(PIECES_WAITING);
    let written = blocking(move || write(&mut BackupReader::new(Box::new(Pieces(pieces))), output));
    let received = async move {
        while let Some(piece) = backup.next().await? {
            if sender.send(piece).await.is_err() {
                // The writer reports its own error.
                break;
            }
        }
        Ok::<_, Failure>(())
    };
    let (received, written) = tokio::join!(received, written);
    received?;
    written
}

/// Returns the endpoint whose node has applied the most entries.
async fn most_recent(client: &Client) -> Outcome<String> {
    let mut nodes = Vec::new();
    let mut failure = Failure::new(Code::Unavailable, "no reachable node has any data");
    for view in client.statuses().await {
        match view.status {
            Ok(status) if status.applied_index > 0 => nodes.push((status, view.endpoint)),
            // Rejected credentials explain more than a node that is down.
            Err(error) if failure.code == Code::Unavailable => failure = error.into(),
            _ => {}
        }
    }
    let (latest, endpoint) = nodes.iter().max_by_key(|(status, _)| status.applied_index).ok_or(failure)?;
    if let Some((_, other)) = nodes.iter().find(|(status, _)| status.cluster_id != latest.cluster_id) {
        let failure = Failure::new(Code::Configuration, format!("{endpoint} and {other} belong to different clusters"));
        return Err(failure.hint("List only one cluster's nodes in --endpoints."));
    }
    Ok(endpoint.clone())
}

/// Backup chunks that arrive from a node.
struct Pieces(mpsc::Receiver<Bytes>);

impl SnapshotSource for Pieces {
    fn read(&mut self, _: usize) -> Result<Option<Bytes>> {
        Ok(self.0.blocking_recv())
    }
}

/// Reads a backup of any state machine to its end. Also returns its index.
pub(super) fn check(name: &str, from: impl Read, bytes: Option<u64>) -> Outcome<(Summary, Index)> {
    let BackupContents { machine, index, format, key_values, store, .. } =
        read(from, bytes, |_| Ok(())).map_err(|error| unreadable(name, &error))?;
    if let Some(summary) = key_values {
        return Ok(((as_json(&summary), describe(&summary)), index));
    }
    let mut json = json!({ "state_machine": machine.to_string(), "index": index.0, "format": format });
    let Some(store) = store else { return Ok(((json, format!("{machine} at index {index}")), index)) };
    json["key_value_store"] = as_json(&store);
    Ok(((json, format!("{machine} at index {index}, and {}", describe(&store))), index))
}

/// Writes a backup, verifying it on the fly.
fn write(from: &mut dyn Read, to: Output) -> Outcome<Summary> {
    let mut writer = Writer { from, to, failure: None };
    let checked = check("the data", &mut writer, None);
    let Writer { to, failure, .. } = writer;
    let checked = failure.map_or(checked, Err).and_then(|(summary, index)| match &to {
        Output::File { path, .. } => check_replaceable(path, index).map(|()| summary),
        Output::Standard => Ok(summary),
    });
    match checked {
        Ok(summary) => to.publish().map(|()| summary),
        Err(failure) => {
            to.discard();
            Err(failure)
        }
    }
}

/// A reader that copies everything it reads to a writer.
struct Writer<'a> {
    from: &'a mut dyn Read,
    to: Output,
    failure: Option<Failure>,
}

impl Read for Writer<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = self.from.read(out)?;
        if let Err(failure) = self.to.write(&out[..len]) {
            let text = failure.to_string();
            self.failure = Some(failure);
            return Err(io::Error::other(text));
        }
        Ok(len)
    }
}

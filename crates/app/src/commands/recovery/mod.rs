//! Commands for backups, and for the data of stopped nodes.

mod archive;
mod backup;
mod doctor;
mod interrupted;
pub(super) mod read_only;
mod recover;
mod restore;
pub(crate) mod salvage;
pub(super) mod source;
mod stopped;
mod survey;

use std::{
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

use clap::Args;
use coracle::{
    BuildError, Configuration, RecoveryError, StartError, StoppedNode,
    level::{Revision, machine::BackupSummary},
    storage::StorageError,
};
use serde_json::{Value as Json, json};
use tokio::task;

pub use self::{
    archive::PointArgs,
    recover::{RecoverArgs, recover},
    restore::{RestoreArgs, restore},
    source::Source,
};
pub(crate) use self::{
    archive::{ArchiveCommand, archive},
    backup::{BackupArgs, backup},
    doctor::{DoctorArgs, doctor},
    interrupted::explain_interruption,
};
use crate::common::{
    exit::{Code, Failure, Outcome, start_code},
    out, program,
    quote::{holder, quote},
    text::count,
};

/// Advice for adding nodes to an application's new cluster.
const JOIN_IF_USERS: &str = "If the cluster has users, --join needs peer TLS. Without it, use --standby, and run `coracle join ADDRESS` as an admin.";

/// A result, as JSON and as text.
type Summary = (Json, String);

/// Starting revision of a restored or recovered cluster.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct RevisionArgs {
    /// Starting revision of the new cluster; should be higher than any that clients have seen. Default: the data's
    /// revision plus 10^9, or the Unix time in microseconds if that is larger
    #[arg(long, value_name = "N")]
    revision: Option<u64>,
}

impl RevisionArgs {
    fn requested(self) -> Option<Revision> {
        self.revision.map(Revision)
    }

    /// Warns if the default revision did not come from the clock, which may then be wrong.
    fn warn_if_repeatable(self, start: Revision) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        if self.revision.is_none() && u128::from(start.0) > now.as_micros() {
            out::message(format_args!(
                "warning: revision {start} is ahead of this machine's clock. That is normal soon after another restore; otherwise check the clock, because a second restore could reuse revisions"
            ));
        }
    }
}

/// Consent to use a stopped node's data although it lacks writes.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct LossArgs {
    /// Use a stopped node's data even if it is damaged and acknowledged writes will be missing
    #[arg(long)]
    accept_data_loss: bool,
}

impl LossArgs {
    /// Fails if the node's data lacks writes, or only warns if the operator has accepted that.
    fn check(self, node: StoppedNode) -> Outcome<StoppedNode> {
        let Err(loss) = node.check_log() else { return Ok(node) };
        if !self.accept_data_loss {
            return Err(Failure::new(Code::Damaged, loss.to_string()).hint(
                "Use another node's data or a backup if you can; `coracle doctor` shows how to repair this node. To continue without those writes, add --accept-data-loss.",
            ));
        }
        out::message(format_args!("warning: {loss}"));
        Ok(node.accept_data_loss())
    }
}

/// Runs blocking work on another thread.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Outcome<T> + Send + 'static) -> Outcome<T> {
    let done = task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(Failure::new(Code::Internal, error.to_string())))
}

fn warn_of_other_groups(node: &StoppedNode) {
    if node.has_other_groups() {
        out::message(format_args!(
            "warning: this directory holds several groups, and only group 1 is read; use Node::backup and coracle::Recovery in the application for the others"
        ));
    }
}

fn describe(backup: &BackupSummary) -> String {
    let keys = count(backup.client_keys, "key", "keys");
    let leases = count(backup.leases.len() as u64, "lease", "leases");
    let users = count(backup.users, "user", "users");
    format!("{keys}, {leases} and {users} at revision {}", backup.revision)
}

/// Returns a further line of advice for adding nodes, if the restored cluster has users.
fn join_with_users(backup: &BackupSummary) -> &'static str {
    match backup.users {
        0 => "",
        _ => {
            "\nThe cluster has users, so --join needs peer TLS. Without it, start them with --standby instead, and run `coracle join ADDRESS` as an admin for each."
        }
    }
}

/// Returns the contents of [`describe`] as JSON. Its `keys` have always included internal rows.
fn as_json(backup: &BackupSummary) -> Json {
    json!({
        "keys": backup.keys,
        "leases": backup.leases.len(),
        "users": backup.users,
        "revision": backup.revision.0,
        "format": backup.format,
    })
}

impl From<RecoveryError> for Failure {
    fn from(error: RecoveryError) -> Failure {
        let text = error.to_string();
        match error {
            RecoveryError::Store(BuildError::Storage(StorageError::Locked { place })) => {
                let failure = Failure::new(Code::Configuration, text);
                match holder(Path::new(&place)) {
                    Some(process) => failure.steps("Stop that process first:", [format!("kill {process}")]),
                    None => failure.hint("Stop that process first."),
                }
            }
            RecoveryError::Store(BuildError::Start(StartError::Configuration(Configuration::StateMachine {
                found,
                expected,
                ..
            }))) => Failure::new(Code::Configuration, format!("the data belongs to {found}, not to {expected}"))
                .hint("Run the command with the application that wrote the data."),
            RecoveryError::Store(error) => Failure::new(start_code(&error), text),
            RecoveryError::NotEmpty { .. } => {
                let keys = " To load the keys into a running cluster instead, use --prefix.";
                let keys = if program::machine().is_some() { "" } else { keys };
                Failure::new(Code::Configuration, text).hint(format!("Choose a new directory, such as --storage file:./restored.{keys}"))
            }
            RecoveryError::Incomplete { .. } => Failure::new(Code::Damaged, text).hint(
                "If the cluster has a leader, start this node as usual so that it receives a complete copy, then run `coracle backup` against the running cluster. Otherwise, retry with another node's data.",
            ),
            RecoveryError::StoreMissing { .. } => Failure::new(Code::Damaged, text)
                .hint("Use another node's data if you can. To create a cluster without any keys or users, run `coracle recover` with --accept-data-loss."),
            RecoveryError::Unapplied { .. } => Failure::new(Code::Configuration, text)
                .hint("Without a quorum, copy the directory and run `coracle recover`."),
            RecoveryError::DamagedLog { .. } | RecoveryError::LostWrites { .. } => Failure::new(Code::Damaged, text),
            RecoveryError::NotReplaced { storage, .. } => {
                let storage = quote(&storage);
                Failure::new(Code::Io, text)
                    .hint(format!("The new cluster's data is complete. Start the node with --storage {storage}."))
            }
            RecoveryError::RevisionTooLow { .. } => {
                Failure::new(Code::Usage, text).hint("Omit --revision, or pass one higher than any that clients have seen.")
            }
            RecoveryError::RevisionTooHigh { .. } => {
                Failure::new(Code::Usage, text).hint("Check this machine's clock, or pass a lower --revision.")
            }
            _ => Failure::new(Code::Configuration, text),
        }
    }
}

//! Decides when a replica must not continue: it would lose data (C20), or a majority contradicts its state (C29).
//!
//! A field that this release does not know was either removed by it, or added by a newer one. Only the versions tell
//! which, so a removal has to raise `VERSION`.

use bytes::Buf;
use coracle_core::Index;
use coracle_storage::{Result, StorageError};

use super::{Ledger, Rows, skip_hint};
use crate::{
    codec::{Encoding, Ignored},
    internal::probes,
    related::WRITER,
};

/// Something that a release has written.
#[derive(Clone, Copy)]
pub(crate) enum Written {
    Command,
    InitialState,
    /// A snapshot, with its writer's `VERSION` if it records that.
    Snapshot(Option<u32>),
}

impl Written {
    pub(crate) fn snapshot(rows: &Rows) -> Written {
        Written::Snapshot(rows.get(WRITER).and_then(|writer| writer.clone().try_get_u32().ok()))
    }
}

impl Ledger {
    /// Fails if decoding has lost a field, unless this release has removed it or the application accepts the loss.
    #[inline]
    pub(crate) fn check_loss(&mut self, index: Index, written: Written, ignored: Option<Ignored>) -> Result<()> {
        ignored.map_or(Ok(()), |ignored| self.check_ignored(index, written, &ignored))
    }

    #[cold]
    fn check_ignored(&mut self, index: Index, written: Written, ignored: &Ignored) -> Result<()> {
        let is_removed =
            !ignored.is_renamed && self.is_from_older_release(written) && !probes::REMOVAL_SUSPENDS.is_on();
        if is_removed || probes::LOST_FIELD_IGNORED.is_on() {
            return Ok(());
        }
        if index <= self.options.accepted {
            // The next start then needs no option.
            if !self.is_external() {
                self.note_unreplayable(index);
            }
            return Ok(());
        }
        let what = match written {
            Written::Command => "command",
            Written::InitialState => "initial state",
            Written::Snapshot(_) => "snapshot",
        };
        let fix = match ignored.is_renamed {
            true => {
                "if this release has renamed it, keep the old name with #[serde(rename)]; if it was removed and another added, nothing is lost"
            }
            false => "if this release has removed it, raise VERSION",
        };
        Err(StorageError::Suspended(format!(
            "{} would lose the field {:?} in the {what} at index {index}; if a newer release wrote it, upgrade this node; {fix}; {}",
            self.link.type_name(),
            ignored.field,
            accept_hint(index),
        )))
    }

    /// Asks the node for a snapshot that covers the entry at `index`, which a later start might not get past.
    pub(crate) fn note_unreplayable(&mut self, index: Index) {
        self.status.unreplayable = index;
    }

    pub(super) fn is_external(&self) -> bool {
        self.changes.is_some()
    }

    fn is_from_older_release(&self, written: Written) -> bool {
        let own = self.link.supported();
        let mut members = self.status.versions.members.values().copied();
        match written {
            Written::Snapshot(Some(writer)) => writer < own,
            // In a new group, members that have yet to announce their version count as version 1.
            Written::InitialState => members.all(|version| version < own),
            Written::Command | Written::Snapshot(None) => {
                members.clone().any(|version| version < own) && members.all(|version| version <= own)
            }
        }
    }

    /// Fails for a command that does not decode as the type `name`. Before cluster format 15, the proposer may not have
    /// checked it, and then the application can accept its rejection.
    #[cold]
    pub(super) fn check_undecodable(&self, index: Index, encoding: Encoding, name: &str, why: &str) -> Result<()> {
        let last_resort = match encoding {
            Encoding::Legacy if index <= self.options.accepted => return Ok(()),
            Encoding::Legacy => accept_hint(index),
            Encoding::Lossless => skip_hint(index),
        };
        Err(StorageError::Suspended(format!(
            "cannot decode the command at index {index} as {name}: {why}; nothing is lost: if an older release wrote the command, roll this node back, and keep a renamed method with #[name] or a removed one with #[retired]; if a newer one did, upgrade this node; otherwise start the state machine that owns the data; {last_resort}"
        )))
    }

    /// Checks that an external state lacks no data that version 0.1.4 or older has skipped.
    ///
    /// # Errors
    /// Fails until the application accepts that loss.
    pub fn check_earlier_loss(&self) -> Result<()> {
        let Some((first, last)) = self.lost else { return Ok(()) };
        Err(StorageError::Suspended(format!(
            "{} has skipped commands or fields that it could not decode, at indexes {first} to {last}; restart with an empty database and a release that can decode them; version 0.1.4 also reported fields with #[serde(tag)], alias or skip_serializing_if, which were not lost; {}",
            self.link.type_name(),
            accept_hint(last),
        )))
    }

    /// Returns the error for the entry at `index`, in which a majority contradicts this replica's state at `round`.
    ///
    /// The replica meets this entry again after a restart, and continues only if its replay matches the majority.
    #[cold]
    pub(super) fn contradicted(&self, index: Index, round: Index) -> StorageError {
        StorageError::Suspended(format!(
            "the state of {} at index {round} has diverged from the majority's, according to the verdict at index {index}; if this release serializes the state differently, roll it back and raise VERSION; otherwise make `apply` deterministic and the same on all nodes, and replace this node if a restart does not help",
            self.link.type_name(),
        ))
    }
}

fn accept_hint(index: Index) -> String {
    format!(
        "to accept the loss, restart with accept_undecodable_up_to(Index({index})), or with a later index if more entries are affected"
    )
}

/// Returns the error that suspends a replica whose code is too old for `what`.
pub(crate) fn check_version(what: &str, version: u32, supported: u32) -> Result<()> {
    if version <= supported {
        return Ok(());
    }
    Err(StorageError::Suspended(format!(
        "cannot use {what}: it has version {version}, but this node supports up to {supported}; upgrade the application"
    )))
}

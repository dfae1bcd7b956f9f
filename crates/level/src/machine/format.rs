//! The cluster format as of the last applied entry (C26).
//!
//! Membership entries in the log set the format. A row preserves it across restarts and snapshots. Format 1 has no row,
//! because older releases do not support one.

use bytes::{BufMut, Bytes, BytesMut};
use coracle_core::{Index, Membership};
use coracle_storage::{KvStore, Result};

use super::{
    LevelMachine,
    command::{self, Request},
    layout, size, unknown_variant,
};
use crate::api::{self, Condition, Error, Expiry, Step, UserCommand, UserRole, WriteRequest};

/// First format with conditional updates, expiry, leases, replicated pins and watches.
pub(super) const UPDATES: u32 = 2;
/// First format with users, and commands on their behalf.
pub(crate) const USERS: u32 = 3;
/// First format with the steps that [`needs_collections`] looks for.
pub(super) const COLLECTIONS: u32 = 3;
/// First format with writes that name their predecessor, and with replies that share a row.
pub(super) const ORDER: u32 = 4;
/// First format in which all users own their sessions, leases and pins, and have quotas.
pub(super) const OWNERS: u32 = 4;
/// First format with the data size and its quota.
pub(super) const QUOTA: u32 = 5;
/// First format in which the store may keep page checksums.
const CHECKSUMS: u32 = 5;
/// First format without a limit on expiring keys, in which a time entry deletes only a few due keys and hides the rest.
pub(super) const MASS_EXPIRY: u32 = 5;
/// First format with procedures, and with collections whose elements the state machine garbage-collects.
pub(super) const PROCEDURES: u32 = 7;
/// First format with MVCC history, range steps, compare conditions and chosen lease IDs.
pub(super) const HISTORY: u32 = 8;
/// First format with the user commands that [`needs_accounts`] looks for.
pub(super) const ACCOUNTS: u32 = 9;
pub(super) const ROW: u8 = b'f';

pub(super) fn load(kv: &dyn KvStore) -> Result<u32> {
    kv.get(&[ROW])?.map_or(Ok(1), |value| decode(&value))
}

/// Returns the row for a format, or `None` for format 1.
pub(super) fn row(format: u32) -> Option<(Bytes, Bytes)> {
    let mut value = BytesMut::with_capacity(5);
    value.put_u8(layout::VERSION);
    value.put_u32(format);
    (format > 1).then(|| (Bytes::from_static(&[ROW]), value.freeze()))
}

pub(super) fn decode(value: &[u8]) -> Result<u32> {
    let format = layout::after_version(&[ROW], value, 4)?.try_into().map(u32::from_be_bytes);
    format.ok().filter(|format| *format > 1).ok_or_else(|| layout::damaged(&[ROW], "it has no valid cluster format"))
}

/// Rejects a command that `format` does not allow. Older replicas cannot decode it, so it has no effect on them either.
pub(super) fn check<'a>(format: u32, command: &[u8], request: api::Result<Request<'a>>) -> api::Result<Request<'a>> {
    if format < UPDATES && command::is_update(command) {
        return Err(command::unsupported());
    }
    Err(match &request {
        Ok(Request::Update(update, _)) if format < COLLECTIONS && needs_collections(update) => {
            unsupported("steps for collections")
        }
        Ok(Request::Update(update, _)) if format < PROCEDURES && needs_procedures(update) => {
            Error::Unsupported(format!("procedures require cluster format {PROCEDURES}; upgrade all members"))
        }
        Ok(Request::Update(update, _)) if format < HISTORY && needs_history(update) => {
            Error::Unsupported(format!("the request requires cluster format {HISTORY}; upgrade all members"))
        }
        _ => return request,
    })
}

/// Returns whether an update has steps that format 2 replicas cannot decode. Such a command has no effect on them.
pub(super) fn needs_collections(update: &WriteRequest) -> bool {
    let WriteRequest::Transaction(transaction) = update else { return false };
    let mut steps = transaction.then.iter().chain(&transaction.otherwise);
    steps.any(|step| match step {
        Step::Get(_) | Step::Delete(_) | Step::Increment(..) | Step::Clear { .. } => false,
        Step::Put { expiry, .. } => matches!(expiry, Expiry::Keep | Expiry::At(_)),
        _ => true,
    })
}

/// Returns whether format 6 replicas cannot decode an update.
pub(super) fn needs_procedures(update: &WriteRequest) -> bool {
    match update {
        WriteRequest::Transaction(transaction) => {
            transaction.then.iter().chain(&transaction.otherwise).any(|step| matches!(step, Step::TryIncrement(..)))
        }
        update => matches!(update, WriteRequest::Effects(_) | WriteRequest::Signal(_)),
    }
}

/// Returns whether format 7 replicas cannot decode an update.
pub(super) fn needs_history(update: &WriteRequest) -> bool {
    let compares = |conditions: &[Condition]| conditions.iter().any(|it| matches!(it, Condition::Compare(..)));
    let is_new = |step: &Step| matches!(step, Step::Range(_) | Step::Rewrite { .. } | Step::If { .. });
    match update {
        WriteRequest::Transaction(it) => compares(&it.conditions) || it.then.iter().chain(&it.otherwise).any(is_new),
        WriteRequest::Effects(effects) => compares(&effects.conditions),
        update => matches!(update, WriteRequest::GrantWithId(..) | WriteRequest::History(_)),
    }
}

/// Returns whether format 8 replicas cannot decode a user command.
#[deny(clippy::wildcard_enum_match_arm)]
pub(super) fn needs_accounts(command: &UserCommand) -> bool {
    match command {
        UserCommand::Set { change, .. } => change.roles.iter().flatten().any(|role| *role == UserRole::Backup),
        UserCommand::Remove { .. } => false,
        UserCommand::ReplacePassword(_) | UserCommand::RemoveAll => true,
        _ => unknown_variant(),
    }
}

/// Returns the error for a format 3 feature that is used before the cluster has upgraded.
pub(super) fn unsupported(part: &str) -> Error {
    Error::Unsupported(format!(
        "{part} need cluster format 3, to which the cluster switches once all members run a version that supports it"
    ))
}

impl LevelMachine {
    /// Returns the cluster format as of the last applied entry.
    ///
    /// All replicas agree on the format at each entry, so command and row encodings may depend on it.
    pub fn format(&self) -> u32 {
        self.format
    }

    /// Sets the format that is active at `revision`, after the state was opened or replaced.
    pub(crate) fn restore_format(&mut self, format: u32, revision: u64) {
        self.enter_format(format);
        if format >= UPDATES {
            self.past.changes.start(revision);
        }
        if format >= QUOTA && revision == 0 {
            self.size.start_empty();
        }
        if format >= PROCEDURES && revision == 0 {
            self.key_counts.start_empty();
        }
        self.publish_size();
        self.publish_totals();
        self.publish_for_procedures();
    }

    fn enter_format(&mut self, format: u32) {
        self.format = format;
        self.set_table_formats();
        if format >= OWNERS {
            self.adopt_owners();
        }
        // An applied entry is committed, so no member can downgrade any more.
        if format >= CHECKSUMS {
            self.kv.enable_checksums();
        }
    }

    /// Applies the cluster format from the membership entry at `index`.
    pub(super) fn apply_membership(&mut self, index: Index, data: &Bytes) -> Result<()> {
        let format = Membership::decode(data.clone()).map_or(1, |membership| membership.format());
        if format <= self.format {
            return Ok(());
        }
        if format >= QUOTA {
            self.write_pending()?;
        }
        if self.format < UPDATES {
            self.past.deletions.begin(index.0, &mut self.batch);
            self.past.changes.start(index.0);
        }
        self.enter_format(format);
        if let Some((row, value)) = row(format) {
            self.batch.set(row, Some(value));
        }
        self.count_size(size::SWITCH_STEP)?;
        self.count_keys(size::SWITCH_STEP)
    }
}

//! The cluster format as of the last applied entry (C26).
//!
//! Membership entries in the log set the format. A row preserves it across restarts and snapshots. Format 1 has no row,
//! because older releases do not support one.

use bytes::Bytes;
use coracle_core::{
    ClusterFormat::{self, V0_1_1, V0_1_2},
    ConfigError, FORMAT_MAX, Index, Membership,
};
use coracle_kv::{
    Condition, Effect, Error, Step, UserCommand, UserRole, WriteRequest, history::HistoryCommand, unsupported,
};
use coracle_storage::{KvStore, Result, StorageError};

use super::{
    LevelMachine,
    command::{self, Request},
    layout, size, unknown_variant,
};

pub(super) const ROW: u8 = b'f';

/// Returns the stored format and its number.
pub(super) fn load(kv: &dyn KvStore) -> Result<(ClusterFormat, u32)> {
    kv.get(&[ROW])?.map_or(Ok((ClusterFormat::V0_1_0, 1)), |value| decode(&value))
}

/// Returns the row for a format, or `None` for format 1.
pub(super) fn row(format: u32) -> Option<(Bytes, Bytes)> {
    let value = [&[layout::VERSION][..], &format.to_be_bytes()].concat();
    (format > 1).then(|| (Bytes::from_static(&[ROW]), value.into()))
}

pub(super) fn decode(value: &[u8]) -> Result<(ClusterFormat, u32)> {
    let number = layout::after_version(&[ROW], value, 4)?.try_into().map(u32::from_be_bytes).ok();
    let number =
        number.filter(|it| *it > 1).ok_or_else(|| layout::damaged(&[ROW], "it has no valid cluster format"))?;
    Ok((known(number)?, number))
}

/// Refuses a format that no release writes. It is not damage, because a rebuild would meet the same format again.
fn known(number: u32) -> Result<ClusterFormat> {
    let refusal = ConfigError::Format { format: number, supported: FORMAT_MAX };
    ClusterFormat::of(number).ok_or_else(|| StorageError::Invalid(refusal.to_string()))
}

/// Rejects a command that `format` does not allow. Older replicas cannot decode it, so it has no effect on them either.
pub(super) fn check<'a>(
    format: ClusterFormat,
    command: &[u8],
    request: coracle_kv::Result<Request<'a>>,
) -> coracle_kv::Result<Request<'a>> {
    let why = match &request {
        _ if format < V0_1_1 && command::is_update(command) => unsupported::UPDATES,
        Ok(Request::Update(update, _)) if format < V0_1_2 && needs_procedures(update) => unsupported::PROCEDURES,
        Ok(Request::Update(update, _)) if format < V0_1_2 && needs_history(update) => unsupported::HISTORY,
        Ok(Request::Update(WriteRequest::History(HistoryCommand::Shrink { .. }), _))
            if format < ClusterFormat::V0_1_3 =>
        {
            "shrinking the history requires cluster format 15"
        }
        Ok(Request::Update(WriteRequest::Effects(effects), _))
            if format < ClusterFormat::V0_1_4
                && effects.writes.iter().any(|(_, it)| matches!(it, Effect::Edit(..))) =>
        {
            "editing a value requires cluster format 19"
        }
        _ => return request,
    };
    Err(Error::Unsupported(why.to_owned()))
}

fn needs_procedures(update: &WriteRequest) -> bool {
    match update {
        WriteRequest::Transaction(transaction) => {
            transaction.then.iter().chain(&transaction.otherwise).any(|step| matches!(step, Step::TryIncrement(..)))
        }
        update => matches!(update, WriteRequest::Effects(_) | WriteRequest::Signal(_)),
    }
}

fn needs_history(update: &WriteRequest) -> bool {
    let compares = |conditions: &[Condition]| conditions.iter().any(|it| matches!(it, Condition::Compare(..)));
    let is_new = |step: &Step| matches!(step, Step::Range(_) | Step::Rewrite { .. } | Step::If { .. });
    match update {
        WriteRequest::Transaction(it) => compares(&it.conditions) || it.then.iter().chain(&it.otherwise).any(is_new),
        WriteRequest::Effects(effects) => compares(&effects.conditions),
        update => matches!(update, WriteRequest::GrantWithId(..) | WriteRequest::History(_)),
    }
}

/// Returns whether a user command needs format 9.
#[deny(clippy::wildcard_enum_match_arm)]
pub(super) fn needs_accounts(command: &UserCommand) -> bool {
    match command {
        UserCommand::Set { change, .. } => change.roles.iter().flatten().any(|role| *role == UserRole::Backup),
        UserCommand::Remove { .. } => false,
        UserCommand::ReplacePassword(_) | UserCommand::RemoveAll => true,
        _ => unknown_variant(),
    }
}

impl LevelMachine {
    /// Returns the cluster format as of the last applied entry.
    ///
    /// All replicas agree on the format at each entry, so command and row encodings may depend on it.
    pub fn format(&self) -> u32 {
        self.format_number
    }

    /// Sets the format that is active at `revision`, after the state was opened or replaced.
    pub(crate) fn restore_format(&mut self, (format, number): (ClusterFormat, u32), revision: u64) {
        self.enter_format(format, number);
        if format >= V0_1_1 {
            self.past.changes.start(revision);
        }
        if format >= V0_1_2 && revision == 0 {
            self.size.start_empty();
            self.key_counts.start_empty();
        }
        self.publish_size();
        self.publish_totals();
        self.publish_for_procedures();
    }

    fn enter_format(&mut self, format: ClusterFormat, number: u32) {
        (self.format, self.format_number) = (format, number);
        self.set_table_formats();
        self.users.feed().set_format(number);
        if format >= V0_1_2 {
            self.adopt_owners();
            // An applied entry is committed, so no member can downgrade any more.
            self.kv.enable_checksums();
        }
    }

    /// Applies the cluster format from the membership entry at `index`.
    pub(super) fn apply_membership(&mut self, index: Index, data: &Bytes) -> Result<()> {
        let number = Membership::decode(data.clone()).map_or(1, |membership| membership.format);
        if number <= self.format_number {
            return Ok(());
        }
        let format = known(number)?;
        if format >= V0_1_2 {
            self.write_pending()?;
        }
        if self.format < V0_1_1 {
            self.past.deletions.begin(index.0, &mut self.batch);
            self.past.changes.start(index.0);
        }
        self.enter_format(format, number);
        if let Some((row, value)) = row(number) {
            self.batch.set(row, Some(value));
        }
        self.count_size(size::SWITCH_STEP)?;
        self.count_keys(size::SWITCH_STEP)
    }
}

//! Logs of all groups.

#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
mod meta;
mod recover;
mod row;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use coracle_core::{EntryBatch, EntryKind, GroupId, HardState, Index, LogRead};
use coracle_storage::{Bounded, LogBatch, LogShape, LogStore, RecoveredLog, Result, StorageError};
use parking_lot::Mutex;

use crate::{
    script::{Commands, KeyType},
    server::{Lane, Server},
};

/// Maximum number of compacted rows that one write deletes in addition to its own work.
const PURGE_ROWS_MAX: u64 = 1_000;
/// Maximum row bytes per request. A request blocks the server.
const PAGE_BYTES: usize = 1 << 20;
/// Maximum number of rows in one request.
const PAGE_ROWS: usize = 4_096;

/// Logs of all groups. Each log has two hashes: one for its metadata and one for its rows, which hold the entries.
pub(crate) struct RedisLog {
    server: Arc<Server>,
    lane: Lane,
    /// Metadata after the last write, for the logs used since the store was opened.
    logs: Mutex<HashMap<GroupId, LogMeta>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Default)]
struct LogMeta {
    hard_state: HardState,
    shape: LogShape,
    /// Membership entry indexes, or `None` if some are unknown.
    memberships: Option<Vec<Index>>,
    /// All rows up to this index are deleted.
    purged: Index,
    /// Whether the log was ever written.
    is_written: bool,
}

/// Keys of one group's log.
struct Keys {
    state: String,
    rows: String,
}

impl Keys {
    fn new(server: &Server, group: GroupId) -> Keys {
        Keys { state: server.key(&format!("log:{group}")), rows: server.key(&format!("log:{group}:rows")) }
    }
}

impl RedisLog {
    pub(crate) fn new(server: Arc<Server>) -> RedisLog {
        RedisLog { server, lane: Lane::new("log"), logs: Mutex::default() }
    }

    /// Deletes a group's log, and runs `commands` in the same write.
    pub(crate) fn delete(&self, group: GroupId, mut commands: Commands) -> Result<()> {
        let Keys { state, rows } = Keys::new(&self.server, group);
        commands.unlink(&state, KeyType::Hash);
        commands.unlink(&rows, KeyType::Hash);
        let mut logs = self.logs.lock();
        logs.remove(&group);
        self.server.write(&self.lane, commands)
    }

    /// Returns a log's metadata, reading the log on first use.
    fn meta(&self, logs: &mut HashMap<GroupId, LogMeta>, group: GroupId) -> Result<LogMeta> {
        if let Some(meta) = logs.get(&group) {
            return Ok(meta.clone());
        }
        let (meta, _) = recover::scan(&self.server, group, 0)?;
        logs.insert(group, meta.clone());
        Ok(meta)
    }
}

impl LogStore for RedisLog {
    fn recover(&self, group: GroupId, tail_bytes_max: usize) -> Result<RecoveredLog> {
        let mut logs = self.logs.lock();
        let (meta, recovered) = recover::scan(&self.server, group, tail_bytes_max)?;
        logs.insert(group, meta);
        Ok(recovered)
    }

    fn write(&self, batches: &[LogBatch]) -> Result<()> {
        let mut logs = self.logs.lock();
        let mut next: BTreeMap<GroupId, LogMeta> = BTreeMap::new();
        let mut commands = Commands::default();
        for batch in batches {
            let keys = Keys::new(&self.server, batch.group);
            let before = match next.remove(&batch.group) {
                Some(meta) => meta,
                None => {
                    let meta = self.meta(&mut logs, batch.group)?;
                    commands.check(&keys.state, meta::LAST, &meta.last());
                    meta
                }
            };
            let after = before.after(batch)?;
            let mut after = LogMeta { purged: push_rows(&mut commands, &keys, &before, &after, batch), ..after };
            after.purge(&mut commands, &keys);
            meta::push(&mut commands, &keys, &before, &after, batch.base.as_ref())?;
            next.insert(batch.group, after);
        }
        if !next.is_empty() {
            self.server.write(&self.lane, commands)?;
        }
        logs.extend(next);
        Ok(())
    }

    fn read(&self, group: GroupId, from: Index, to: Index, bytes_max: usize) -> Result<LogRead> {
        let mut bounded = Bounded::new(bytes_max);
        let mut at = from;
        let mut left = bytes_max;
        loop {
            let page = recover::page(&self.server, group, at, to, left.min(PAGE_BYTES))?;
            // The log may have been truncated or compacted since the last page. The entries that were read before are
            // still valid.
            let is_first = bounded.is_empty();
            if at <= page.base {
                return Ok(if is_first { LogRead::Compacted } else { LogRead::Entries(bounded.into_runs()) });
            }
            if is_first && (at > page.last || from > to) {
                let last = page.last;
                return Err(StorageError::Invalid(format!(
                    "cannot read from index {from} to {to}: the log ends at {last}"
                )));
            }
            let (runs, damaged) = page.runs(at);
            let has_room = runs.iter().all(|run| bounded.take(run));
            let Some(last) = runs.last().map(EntryBatch::last) else {
                return Ok(match damaged {
                    Some(at) if is_first => LogRead::Damaged { at },
                    _ => LogRead::Entries(bounded.into_runs()),
                });
            };
            left = left.saturating_sub(runs.iter().map(EntryBatch::size).sum());
            if !has_room || damaged.is_some() || last >= to.min(page.last) {
                return Ok(LogRead::Entries(bounded.into_runs()));
            }
            at = last.next();
        }
    }
}

impl LogMeta {
    /// Returns the last index as it is stored. It is empty if the log was never written.
    fn last(&self) -> String {
        if self.is_written { self.shape.last_index().to_string() } else { String::new() }
    }

    /// Returns the metadata after `batch`, or an error if the batch does not fit the log.
    fn after(&self, batch: &LogBatch) -> Result<LogMeta> {
        let shape = self.shape.after(batch)?;
        let added = batch.entries.iter().flat_map(EntryBatch::iter);
        let added = added.filter(|(_, entry)| entry.kind == EntryKind::Membership).map(|(index, _)| index);
        let memberships = self.memberships.as_ref().map(|known| {
            let kept = known.iter().copied().filter(|index| batch.truncate_from.is_none_or(|from| *index < from));
            kept.chain(added).filter(|index| *index > shape.base()).collect()
        });
        Ok(LogMeta {
            hard_state: batch.hard_state.unwrap_or(self.hard_state),
            memberships,
            shape,
            purged: self.purged,
            is_written: true,
        })
    }

    /// Deletes some compacted rows.
    fn purge(&mut self, commands: &mut Commands, keys: &Keys) {
        let to = self.shape.base().min(self.purged.plus(PURGE_ROWS_MAX));
        if to > self.purged {
            commands.push_all("HDEL", &keys.rows, KeyType::Hash, fields(self.purged.next(), to));
            self.purged = to;
        }
    }
}

/// Adds the commands that change the rows. Returns the index up to which all rows are deleted.
fn push_rows(commands: &mut Commands, keys: &Keys, before: &LogMeta, after: &LogMeta, batch: &LogBatch) -> Index {
    let old = &before.shape;
    let new = &after.shape;
    let is_truncated = batch.truncate_from.is_some_and(|from| from <= old.base().next());
    let is_empty = is_truncated || new.base() >= old.last_index();
    if is_empty {
        if before.purged < old.last_index() {
            commands.unlink(&keys.rows, KeyType::Hash);
        }
    } else {
        if let Some(from) = batch.truncate_from {
            let truncated = fields(from.max(new.last_index().next()), old.last_index());
            commands.push_all("HDEL", &keys.rows, KeyType::Hash, truncated);
        }
        push_runs(commands, keys, batch.group, &batch.repaired);
    }
    let kept: Vec<EntryBatch> =
        batch.entries.iter().filter_map(|run| run.slice(new.base().next(), Index::MAX)).collect();
    push_runs(commands, keys, batch.group, &kept);
    if is_empty { new.base() } else { before.purged }
}

fn push_runs(commands: &mut Commands, keys: &Keys, group: GroupId, runs: &[EntryBatch]) {
    let entries = runs.iter().flat_map(|run| run.iter().map(|(index, entry)| (index, run.term(), entry)));
    let rows = entries.flat_map(|(index, term, entry)| [field(index), row::encode(group, index, term, entry)]);
    commands.push_all("HSET", &keys.rows, KeyType::Hash, rows.collect());
}

fn field(index: Index) -> Vec<u8> {
    index.0.to_string().into_bytes()
}

fn fields(from: Index, to: Index) -> Vec<Vec<u8>> {
    (from.0..=to.0).map(|index| field(Index(index))).collect()
}

//! Reads pages of rows, and whole logs for recovery (C3).

use std::collections::VecDeque;

use bytes::Bytes;
use coracle_core::{Entry, EntryBatch, EntryKind, GroupId, Index, Membership, Term};
use coracle_storage::{LogShape, RecoveredLog, Result, StorageError};
use redis::Value;

use super::{
    Keys, LogMeta, PAGE_BYTES, PAGE_ROWS,
    meta::{self, Outline, StoredMeta},
    row,
};
use crate::{
    reply,
    script::{Commands, KeyType, Script},
    server::Server,
};

/// Maximum number of damaged entries. A log with more of them cannot be opened.
const DAMAGED_MAX: usize = 1 << 16;

/// A page of log rows, with the log's last compacted index and last index when it was read.
pub(super) struct Page {
    group: GroupId,
    pub(super) base: Index,
    pub(super) last: Index,
    rows: Vec<Bytes>,
}

impl Page {
    /// Returns the entries up to the first damaged entry, and that entry's index. `first` is the first row's index.
    pub(super) fn runs(&self, first: Index) -> (Vec<EntryBatch>, Option<Index>) {
        let mut entries = Vec::with_capacity(self.rows.len());
        let mut damaged = None;
        for (at, row) in (first.0..).map(Index).zip(&self.rows) {
            let Some((term, entry)) = row::decode(self.group, at, row) else {
                damaged = Some(at);
                break;
            };
            entries.push((at, term, entry));
        }
        (runs(entries), damaged)
    }
}

/// Groups consecutive entries into runs of one term.
fn runs(entries: impl IntoIterator<Item = (Index, Term, Entry)>) -> Vec<EntryBatch> {
    let mut runs = Vec::new();
    let mut open: Option<(Index, Term, Vec<Entry>)> = None;
    for (index, term, entry) in entries {
        match &mut open {
            Some((_, open_term, entries)) if *open_term == term => entries.push(entry),
            _ => {
                runs.extend(open.take().map(|(first, term, entries)| EntryBatch::new(first, term, entries)));
                open = Some((index, term, vec![entry]));
            }
        }
    }
    runs.extend(open.map(|(first, term, entries)| EntryBatch::new(first, term, entries)));
    runs
}

/// Reads rows from `from` to `to`. Returns as many as fit in about `bytes`, but at least one.
pub(super) fn page(server: &Server, group: GroupId, from: Index, to: Index, bytes: usize) -> Result<Page> {
    let Keys { state, rows } = Keys::new(server, group);
    let numbers = [from.0, to.0, bytes as u64, PAGE_ROWS as u64, row::HEADER as u64];
    let args = numbers.map(|number| number.to_string().into_bytes());
    let replies = server.query(Script::Rows, [state, rows], args)?;
    let malformed = |what: String| server.malformed(&what);
    let [base, last, rows @ ..] = &replies[..] else {
        return Err(malformed("missing log index range".into()));
    };
    let base = reply::number(base).map(Index).map_err(malformed)?;
    let last = reply::number(last).map(Index).map_err(malformed)?;
    let rows = rows.iter().map(|row| reply::bytes(row.clone()).map(Option::unwrap_or_default));
    let rows = rows.collect::<std::result::Result<_, _>>().map_err(malformed)?;
    Ok(Page { group, base, last, rows })
}

/// Reads a whole log and checks every row.
pub(super) fn scan(server: &Server, group: GroupId, tail_bytes_max: usize) -> Result<(LogMeta, RecoveredLog)> {
    let place = format!("the log of group {group} at {}", server.place);
    let keys = Keys::new(server, group);
    let mut commands = Commands::default();
    commands.push("HMGET", &keys.state, KeyType::Hash, meta::FIELDS.map(Into::into));
    commands.push("HLEN", &keys.rows, KeyType::Hash, []);
    let mut replies = server.read(commands)?.into_iter();
    let (Some(Value::Array(fields)), Some(Value::Int(rows))) = (replies.next(), replies.next()) else {
        return Err(server.malformed("the log metadata is missing"));
    };
    let Some(stored) = meta::parse(fields, &place)? else {
        if rows > 0 {
            return Err(StorageError::damaged(place, "the log has entries, but the term and vote are missing"));
        }
        return Ok((LogMeta { memberships: Some(Vec::new()), ..LogMeta::default() }, RecoveredLog::default()));
    };
    let mut reader = RowReader { tail_bytes_max, ..RowReader::default() };
    let mut at = stored.base.index.next();
    while at <= stored.last_index {
        let page = page(server, group, at, stored.last_index, PAGE_BYTES)?;
        if page.rows.is_empty() {
            return Err(StorageError::damaged(place, format!("the log changed at index {at} while being read")));
        }
        for row in &page.rows {
            reader.take(at, row::decode(group, at, row), &place)?;
            at = at.next();
        }
    }
    reader.finish(stored, &place)
}

/// Collects a log's rows during recovery.
#[derive(Default)]
struct RowReader {
    /// First index of each term, without damaged rows.
    terms: Vec<(Index, Term)>,
    /// Last index of each term, without damaged rows.
    lasts: Vec<Index>,
    memberships: Vec<(Index, Membership)>,
    damaged: Vec<Index>,
    tail: VecDeque<(Index, Term, Entry)>,
    tail_bytes: usize,
    tail_bytes_max: usize,
}

impl RowReader {
    fn take(&mut self, index: Index, row: Option<(Term, Entry)>, place: &str) -> Result<()> {
        let Some((term, entry)) = row else {
            self.damaged.push(index);
            self.tail.clear();
            self.tail_bytes = 0;
            if self.damaged.len() > DAMAGED_MAX {
                let what = format!("more than {DAMAGED_MAX} entries are damaged or missing");
                return Err(StorageError::damaged(place, what));
            }
            return Ok(());
        };
        match self.terms.last() {
            Some((_, before)) if *before > term => {
                let what = format!("entry {index} has term {term}, lower than the preceding term {before}");
                return Err(StorageError::damaged(place, what));
            }
            Some((_, before)) if *before == term => {
                self.lasts.pop();
            }
            _ => self.terms.push((index, term)),
        }
        self.lasts.push(index);
        if entry.kind == EntryKind::Membership {
            let decoded = Membership::decode(entry.data.clone());
            let error =
                |error| StorageError::damaged(place, format!("the membership at index {index} is invalid: {error}"));
            self.memberships.push((index, decoded.map_err(error)?));
        }
        self.keep(index, term, entry);
        Ok(())
    }

    /// Adds an entry to the tail and drops the oldest ones beyond its limit.
    fn keep(&mut self, index: Index, term: Term, entry: Entry) {
        self.tail_bytes = self.tail_bytes.saturating_add(entry.size());
        self.tail.push_back((index, term, entry));
        while self.tail_bytes > self.tail_bytes_max {
            let Some((_, _, oldest)) = self.tail.pop_front() else { break };
            self.tail_bytes -= oldest.size();
        }
    }

    fn finish(mut self, stored: StoredMeta, place: &str) -> Result<(LogMeta, RecoveredLog)> {
        let found: Vec<Index> = self.memberships.iter().map(|(index, _)| *index).collect();
        // Without damage, the rows have all terms and memberships.
        let Outline { terms, memberships } = if self.damaged.is_empty() {
            Outline { terms: std::mem::take(&mut self.terms), memberships: Some(found) }
        } else {
            self.outlined(&stored, place)?
        };
        let is_among = |known: &Vec<Index>| self.damaged.iter().any(|index| known.binary_search(index).is_ok());
        let is_membership_damaged = !self.damaged.is_empty() && memberships.as_ref().is_none_or(is_among);
        let meta = LogMeta {
            hard_state: stored.hard_state,
            shape: LogShape::recovered(&stored.base, terms.clone(), stored.last_index),
            memberships,
            purged: stored.purged,
            is_written: true,
        };
        let recovered = RecoveredLog {
            hard_state: stored.hard_state,
            base: stored.base,
            terms,
            memberships: self.memberships,
            last_index: stored.last_index,
            tail: runs(self.tail),
            damaged: self.damaged,
            is_membership_damaged,
        };
        Ok((meta, recovered))
    }

    /// Returns terms and memberships from the outline. The undamaged rows must match it.
    fn outlined(&self, stored: &StoredMeta, place: &str) -> Result<Outline> {
        let first = self.damaged.first().copied().unwrap_or_default();
        let Some(outline) = &stored.outline else {
            let what = format!(
                "{} entries are damaged, starting at index {first}, and their terms are unknown",
                self.damaged.len()
            );
            return Err(StorageError::damaged(place, what));
        };
        let shape = LogShape::recovered(&stored.base, outline.terms.clone(), stored.last_index);
        let ends = self.terms.iter().zip(&self.lasts);
        let other = ends
            .flat_map(|((first, term), last)| [(*first, *term), (*last, *term)])
            .find(|(index, term)| shape.term_at(*index) != Some(*term));
        if let Some((index, term)) = other {
            let what = format!("entry {index} has term {term}, which does not match the log outline");
            return Err(StorageError::damaged(place, what));
        }
        if shape.term_at(stored.base.index.next()).is_none() {
            return Err(StorageError::damaged(place, "the log outline has no term for the first entry"));
        }
        Ok(outline.clone())
    }
}

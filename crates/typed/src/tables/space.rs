//! The rows that a state's tables share: the engine's, with the unwritten changes on top, and the running transaction.

use std::{collections::BTreeMap, mem};

use bytes::Bytes;
use coracle_storage::{Page, RowEngine, ScanRange, StorageError, scan_with_changes};

use super::layout::{CLEARED, Extent, key_of, row_key};
use crate::internal::probes;

/// Maximum size of an encoded key.
pub const KEY_BYTES_MAX: usize = 4 << 10;
/// Maximum size of an encoded row.
pub const ROW_BYTES_MAX: usize = 8 << 20;
/// Maximum work per command or query. Each row that is read, written or replaced costs its length plus 256 bytes.
pub const WORK_BYTES_MAX: usize = 32 << 20;
const ROW_COST: usize = 256;
/// Maximum size of the rows that are read ahead.
const PAGE_BYTES: usize = 1 << 20;

/// The reason why a call into the application cannot continue.
#[derive(Debug)]
pub(super) enum Fault {
    Storage(StorageError),
    /// This release would misread a stored row.
    Schema(String),
    /// The call has exceeded a limit, in the same way on every replica.
    Limit(String),
}

impl From<StorageError> for Fault {
    fn from(error: StorageError) -> Fault {
        Fault::Storage(error)
    }
}

/// The tables' extents, by their position in the state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Catalog {
    pub(super) extents: Vec<Option<Extent>>,
    /// Numbers are never reused, so a cleared table's rows can be deleted later.
    pub(super) next_number: u64,
}

impl Catalog {
    /// Returns the total size of all keys and rows.
    pub(super) fn bytes(&self) -> u64 {
        self.extents.iter().flatten().map(|extent| extent.bytes).sum()
    }
}

#[derive(Default)]
pub(super) struct Space {
    /// `None` outside a node, where `changes` holds all rows.
    pub(super) engine: Option<Box<dyn RowEngine>>,
    /// The rows that the engine does not have yet, with `None` for a deleted one.
    pub(super) changes: BTreeMap<Bytes, Option<Bytes>>,
    pub(super) catalog: Catalog,
    /// The tables' names, by position. Empty outside a node.
    pub(super) names: Vec<String>,
    pub(super) call: Call,
}

/// The running call into the application, or the latest one.
#[derive(Default)]
pub(super) struct Call {
    /// Counts the calls.
    pub(super) number: u64,
    pub(super) is_running: bool,
    is_limited: bool,
    pub(super) work: usize,
    /// The part of the work that comes from writes.
    pub(super) written: usize,
    /// Once set, it fails every further access, so the application cannot hide it.
    pub(super) fault: Option<Fault>,
    /// The catalog before the call.
    pub(super) catalog: Catalog,
    /// Each changed key, with its earlier entry in the changes.
    undo: Vec<(Bytes, Option<Option<Bytes>>)>,
}

impl Space {
    /// Creates the space of one table outside a node.
    pub(super) fn for_one_table() -> Space {
        Space { catalog: Catalog { extents: vec![None], next_number: 0 }, ..Space::default() }
    }

    pub(super) fn begin(&mut self, is_limited: bool) {
        let call = &mut self.call;
        call.number += 1;
        call.is_running = true;
        call.is_limited = is_limited;
        call.work = 0;
        call.written = 0;
        call.undo.clear();
        call.catalog.extents.clone_from(&self.catalog.extents);
        call.catalog.next_number = self.catalog.next_number;
    }

    /// Ends the call, and returns its fault. Its changes stay until they are [rolled back](Space::roll_back).
    pub(super) fn end(&mut self) -> Option<Fault> {
        self.call.is_running = false;
        self.call.fault.take()
    }

    /// Undoes the latest call.
    pub(super) fn roll_back(&mut self) {
        for (key, earlier) in self.call.undo.drain(..).rev() {
            match earlier {
                Some(change) => self.changes.insert(key, change),
                None => self.changes.remove(&key),
            };
        }
        self.call.written = 0;
        if !probes::ROLLBACK_KEEPS_COUNT.is_on() {
            mem::swap(&mut self.catalog, &mut self.call.catalog);
        }
    }

    /// Describes a table for a message.
    pub(super) fn describe(&self, table: usize) -> String {
        self.names.get(table).map_or_else(|| "a table".to_owned(), |name| format!("the table {name:?}"))
    }

    pub(super) fn extent(&self, table: usize) -> Option<Extent> {
        self.catalog.extents[table]
    }

    /// Counts the work for a row of this length.
    pub(super) fn charge(&mut self, len: usize) -> Result<(), Fault> {
        self.call.work = self.call.work.saturating_add(len + ROW_COST);
        if self.call.is_running && self.call.is_limited && self.call.work > WORK_BYTES_MAX {
            return Err(Fault::Limit(format!(
                "too much work: maximum {WORK_BYTES_MAX} bytes, in which each row that is read or written counts as its length plus {ROW_COST}"
            )));
        }
        Ok(())
    }

    pub(super) fn get(&mut self, table: usize, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        let stored_key = self.extent(table).filter(|_| key.len() <= KEY_BYTES_MAX).map(|it| row_key(it.number, key));
        let row = match stored_key {
            Some(stored_key) => self.read(&stored_key)?,
            None => None,
        };
        self.charge(row.as_ref().map_or(0, |row| key.len() + row.len()))?;
        Ok(row)
    }

    fn read(&self, stored_key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        match (self.changes.get(stored_key), &self.engine) {
            (Some(changed), _) => Ok(changed.clone()),
            (None, Some(engine)) => engine.get_row(stored_key),
            (None, None) => Ok(None),
        }
    }

    /// Sets or removes a row, and returns the old one.
    pub(super) fn replace(&mut self, table: usize, key: &[u8], row: Option<Bytes>) -> Result<Option<Bytes>, Fault> {
        if let Some(row) = &row {
            self.check_size(table, "key", key.len(), KEY_BYTES_MAX)?;
            self.check_size(table, "row", row.len(), ROW_BYTES_MAX)?;
        }
        let old = self.get(table, key)?;
        if old.is_none() && row.is_none() {
            return Ok(None);
        }
        let size = |row: &Option<Bytes>| row.as_ref().map_or(0, |row| key.len() + row.len());
        let written = key.len() + row.as_ref().map_or(0, Bytes::len);
        self.charge(written)?;
        self.call.written += written + ROW_COST;
        let Catalog { extents, next_number } = &mut self.catalog;
        let extent = extents[table].get_or_insert_with(|| {
            *next_number += 1;
            Extent { number: *next_number - 1, rows: 0, bytes: 0 }
        });
        extent.rows = (extent.rows + u64::from(row.is_some())).saturating_sub(old.is_some().into());
        extent.bytes = (extent.bytes + size(&row) as u64).saturating_sub(size(&old) as u64);
        let stored_key = row_key(extent.number, key);
        self.change(stored_key, row);
        Ok(old)
    }

    pub(super) fn check_size(&self, table: usize, what: &str, len: usize, max: usize) -> Result<(), Fault> {
        if len <= max {
            return Ok(());
        }
        Err(Fault::Limit(format!("{what} too large for {}: {len} bytes, maximum {max}", self.describe(table))))
    }

    fn change(&mut self, stored_key: Bytes, row: Option<Bytes>) {
        if self.call.is_running {
            self.call.undo.push((stored_key.clone(), self.changes.insert(stored_key, row)));
        } else if row.is_none() && self.engine.is_none() {
            self.changes.remove(&stored_key);
        } else {
            self.changes.insert(stored_key, row);
        }
    }

    /// Removes all of a table's rows, by giving up its number.
    pub(super) fn clear(&mut self, table: usize) -> Result<(), Fault> {
        self.charge(0)?;
        match self.catalog.extents[table].take() {
            Some(_) if self.names.is_empty() => self.changes.clear(),
            Some(extent) => {
                self.call.written += ROW_COST;
                self.change(key_of(CLEARED, &extent.number.to_be_bytes()), Some(Bytes::new()));
            }
            None => {}
        }
        Ok(())
    }

    /// Returns the first rows in a range of stored keys. This costs no work, because page sizes differ between stores.
    pub(super) fn page(&self, range: &ScanRange, count_max: usize) -> Result<Page, StorageError> {
        let stored =
            |rest: &_| self.engine.as_ref().map_or(Ok(Page::new()), |it| it.scan_rows(rest, count_max, PAGE_BYTES));
        scan_with_changes(&self.changes, range, count_max, PAGE_BYTES, stored)
    }
}

//! Tracks the live data size. Each commit updates it, because redb can only compute it by walking the whole file.

use std::{collections::BTreeMap, mem};

use coracle_core::GroupId;
use redb::{ReadTransaction, ReadableTable, TableDefinition, TableError, WriteTransaction};

use super::{
    Part,
    references::{References, pointers},
};
use crate::file::checksums::PAGE;

/// Size of each table's rows under the table's name, and the peak under [`PEAK`].
const SIZES: TableDefinition<'_, &str, u64> = TableDefinition::new("sizes");
const PEAK: &str = "peak";
/// Space that redb needs for the lengths of a row's key and value.
const ROW_OVERHEAD: usize = 8;

/// Table sizes. They only decide when to shrink the file, so it is harmless that older versions do not update them.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    /// Whether the sizes were counted since the file was created.
    is_known: bool,
    tables: BTreeMap<String, u64>,
    /// Saved size of each table that may have changed since.
    changed: BTreeMap<String, u64>,
    /// Saved sizes, summed over all tables.
    totals: Totals,
    /// Largest size that the groups' rows, including those from snapshots, have had in this file.
    peak: u64,
    /// Unlike the sizes, these are exact in every file.
    pub(crate) references: References,
}

#[derive(Debug, Default)]
struct Totals {
    all: u64,
    rows: u64,
    incoming: u64,
    /// Like `all`, but counting at least one page per non-empty table. With many small groups, that minimum dominates.
    occupied: u64,
}

impl Totals {
    /// Accounts for a change in a table's size.
    fn resize(&mut self, name: &str, old: u64, new: u64) {
        let change = |sum: &mut u64, old, new| *sum = sum.saturating_sub(old).saturating_add(new);
        let occupied = |bytes: u64| if bytes == 0 { 0 } else { bytes.max(PAGE as u64) };
        change(&mut self.all, old, new);
        change(&mut self.occupied, occupied(old), occupied(new));
        if name.starts_with("rows/") {
            change(&mut self.rows, old, new);
        } else if name.starts_with("incoming/") {
            change(&mut self.incoming, old, new);
        }
    }
}

impl Usage {
    /// Returns the usage of an empty database.
    pub(crate) fn empty() -> Usage {
        Usage { is_known: true, ..Usage::default() }
    }

    pub(crate) fn load(transaction: &ReadTransaction) -> Result<Usage, redb::Error> {
        let references = References::load(transaction)?;
        let sizes = match transaction.open_table(SIZES) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(Usage { references, ..Usage::default() }),
            sizes => sizes?,
        };
        let mut usage = Usage { references, ..Usage::empty() };
        for row in sizes.iter()? {
            let (name, bytes) = row?;
            usage.tables.insert(name.value().to_owned(), bytes.value());
        }
        usage.peak = usage.tables.remove(PEAK).unwrap_or_default();
        usage.tables.iter().for_each(|(name, bytes)| usage.totals.resize(name, 0, *bytes));
        Ok(usage)
    }

    /// Updates the peak, and writes the sizes that have changed.
    pub(crate) fn save(&mut self, transaction: &WriteTransaction) -> Result<(), redb::Error> {
        self.references.save(transaction)?;
        let changed = mem::take(&mut self.changed);
        if !self.is_known {
            self.tables.clear();
            return Ok(());
        }
        let mut sizes = transaction.open_table(SIZES)?;
        for (name, old) in changed {
            let new = self.tables.get(&name).copied().unwrap_or_default();
            self.totals.resize(&name, old, new);
            if new == 0 {
                self.tables.remove(&name);
                sizes.remove(&name[..])?;
            } else if new != old {
                sizes.insert(&name[..], new)?;
            }
        }
        self.peak = self.peak.max(self.totals.rows + self.totals.incoming);
        if sizes.get(PEAK)?.is_none_or(|saved| saved.value() != self.peak) {
            sizes.insert(PEAK, self.peak)?;
        }
        Ok(())
    }

    /// Returns a tally that accounts for changes to a table's rows.
    pub(crate) fn tally<'a>(&'a mut self, name: &'a str) -> Tally<'a> {
        Tally { bytes: *self.table(name), name, usage: self }
    }

    /// Accounts for a deleted table.
    pub(crate) fn clear(&mut self, name: &str) {
        *self.table(name) = 0;
        self.references.take(name);
    }

    /// Accounts for a table that has replaced an empty one.
    pub(crate) fn rename(&mut self, from: &str, to: &str) {
        *self.table(to) = mem::take(self.table(from));
        self.references.rename(from, to);
    }

    /// Returns a table's size for modification.
    fn table(&mut self, name: &str) -> &mut u64 {
        let bytes = self.tables.entry(name.to_owned()).or_default();
        self.changed.entry(name.to_owned()).or_insert(*bytes);
        bytes
    }

    pub(crate) fn table_bytes(&self, name: &str) -> u64 {
        self.tables.get(name).copied().unwrap_or_default()
    }

    /// Returns the size of a group's rows and their values.
    pub(crate) fn group_bytes(&self, group: GroupId) -> u64 {
        let name = Part::Rows.name(group);
        self.table_bytes(&name) + self.references.table_bytes(&name)
    }

    /// Returns the size of all groups' rows, and of the values that any table references.
    pub(crate) fn state_bytes(&self) -> u64 {
        self.totals.rows + self.references.totals().values().sum::<u64>()
    }

    /// Returns the space that all tables need, or `None` for a file that an older version created.
    pub(crate) fn live_bytes(&self) -> Option<u64> {
        self.is_known.then_some(self.totals.occupied)
    }

    /// Returns how far the data has shrunk from its peak. The file keeps that space for later writes.
    pub(crate) fn reusable_bytes(&self) -> u64 {
        self.peak.saturating_sub(self.totals.all)
    }

    /// Returns whether rewriting a file of this size is worthwhile, and would free at least about `gain_min` bytes.
    ///
    /// A file can be several times as large as its data without any deletes: pages are partly filled and copied on
    /// write, and redb grows the file by doubling. A copy would soon be just as large, so size alone triggers a rewrite
    /// only far beyond that.
    pub(crate) fn is_wasteful(&self, file_bytes: u64, gain_min: u64) -> bool {
        let Some(live) = self.live_bytes() else { return false };
        let spare = file_bytes.saturating_sub(gain_min);
        let is_halved = self.totals.all <= self.peak / 2 && live < spare / 2;
        self.totals.incoming == 0 && (is_halved || live < spare / 16)
    }
}

/// Accounts for the rows that are written to one table and deleted from it. Dropping it records the table's size.
pub(crate) struct Tally<'a> {
    usage: &'a mut Usage,
    name: &'a str,
    bytes: u64,
}

impl Tally<'_> {
    pub(crate) fn add(&mut self, key: &[u8], row: &[u8]) {
        self.bytes = self.bytes.saturating_add(row_bytes(key, row));
        pointers(self.name, key, row).for_each(|(_, pointer)| self.usage.references.add(self.name, pointer));
    }

    pub(crate) fn remove(&mut self, key: &[u8], row: &[u8]) -> Result<(), redb::Error> {
        self.bytes = self.bytes.saturating_sub(row_bytes(key, row));
        // This saves decoding journal chunks.
        if !self.usage.references.has_any(self.name) {
            return Ok(());
        }
        pointers(self.name, key, row).try_for_each(|(_, pointer)| self.usage.references.remove(self.name, pointer))
    }
}

impl Drop for Tally<'_> {
    fn drop(&mut self) {
        *self.usage.table(self.name) = self.bytes;
    }
}

/// Returns the space that a row takes in a page.
pub(crate) fn row_bytes(key: &[u8], row: &[u8]) -> u64 {
    (key.len() + row.len() + ROW_OVERHEAD) as u64
}

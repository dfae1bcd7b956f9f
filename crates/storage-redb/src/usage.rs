//! The size of the live data. Each commit updates it, because redb only finds it by walking the whole file.

use std::{collections::BTreeMap, mem};

use redb::{ReadTransaction, ReadableTable, TableDefinition, TableError, WriteTransaction};

use crate::checksums::PAGE;

/// Size of each table's rows under the table's name, and the peak under [`PEAK`].
const SIZES: TableDefinition<'_, &str, u64> = TableDefinition::new("sizes");
const PEAK: &str = "peak";
/// Space that redb needs for the lengths of a row's key and value.
const ROW_OVERHEAD: usize = 8;

/// Sizes of the tables. They only decide when to shrink the file, so it does no harm that older versions do not update
/// them.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    /// Whether the sizes were counted since the file was created.
    is_known: bool,
    tables: BTreeMap<String, u64>,
    /// Saved size of each table that may have changed since.
    changed: BTreeMap<String, u64>,
    /// Sums of the saved sizes.
    totals: Totals,
    /// Largest size that the groups' rows have had in this file.
    peak: u64,
}

#[derive(Debug, Default)]
struct Totals {
    all: u64,
    rows: u64,
    incoming: u64,
    /// Like `all`, but with at least a page for each table that has rows. With many small groups, that is most of it.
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
        let sizes = match transaction.open_table(SIZES) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(Usage::default()),
            sizes => sizes?,
        };
        let mut usage = Usage::empty();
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
        self.peak = self.peak.max(self.totals.rows);
        if sizes.get(PEAK)?.is_none_or(|saved| saved.value() != self.peak) {
            sizes.insert(PEAK, self.peak)?;
        }
        Ok(())
    }

    /// Returns the size of a table, for changing it.
    pub(crate) fn table(&mut self, name: &str) -> &mut u64 {
        let bytes = self.tables.entry(name.to_owned()).or_default();
        self.changed.entry(name.to_owned()).or_insert(*bytes);
        bytes
    }

    /// Returns the size of a table.
    pub(crate) fn table_bytes(&self, name: &str) -> u64 {
        self.tables.get(name).copied().unwrap_or_default()
    }

    /// Returns the space that all tables need, or `None` for a file that an older version created.
    pub(crate) fn live_bytes(&self) -> Option<u64> {
        self.is_known.then_some(self.totals.occupied)
    }

    /// Returns how far the data has shrunk from its peak. The file keeps that space for later writes.
    pub(crate) fn reusable_bytes(&self) -> u64 {
        self.peak.saturating_sub(self.totals.all)
    }

    /// Returns whether it pays to copy the data out of a file of this size, if that frees at least about `gain_min`
    /// bytes.
    ///
    /// A file can be several times as large as its data without any deletes: pages are partly filled and copied on
    /// write, and redb grows the file by doubling. A copy would soon be just as large, so the size alone only counts
    /// far beyond that.
    pub(crate) fn is_wasteful(&self, file_bytes: u64, gain_min: u64) -> bool {
        let Some(live) = self.live_bytes() else { return false };
        let spare = file_bytes.saturating_sub(gain_min);
        let is_halved = self.totals.all <= self.peak / 2 && live < spare / 2;
        self.totals.incoming == 0 && (is_halved || live < spare / 16)
    }
}

/// Returns the space that a row takes in a page.
pub(crate) fn row_bytes(key: &[u8], row: &[u8]) -> u64 {
    (key.len() + row.len() + ROW_OVERHEAD) as u64
}

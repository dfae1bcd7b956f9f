//! The size of the live data. Each commit updates it, because redb only finds it by walking the whole file.

use std::collections::BTreeMap;

use redb::{ReadTransaction, ReadableTable, TableDefinition, TableError, WriteTransaction};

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
    /// Largest size that the groups' rows have had in this file.
    peak: u64,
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
        Ok(usage)
    }

    /// Updates the peak, and writes the sizes that have changed.
    pub(crate) fn save(&mut self, transaction: &WriteTransaction) -> Result<(), redb::Error> {
        if !self.is_known {
            return Ok(());
        }
        self.peak = self.peak.max(self.bytes_of("rows/"));
        let mut sizes = transaction.open_table(SIZES)?;
        for (name, bytes) in self.tables.iter().map(|(name, bytes)| (&name[..], *bytes)).chain([(PEAK, self.peak)]) {
            if sizes.get(name)?.is_none_or(|saved| saved.value() != bytes) {
                sizes.insert(name, bytes)?;
            }
        }
        Ok(())
    }

    /// Returns the size of a table, for changing it.
    pub(crate) fn table(&mut self, name: &str) -> &mut u64 {
        self.tables.entry(name.to_owned()).or_default()
    }

    /// Returns the size of all tables, or `None` for a file that an older version created.
    pub(crate) fn live_bytes(&self) -> Option<u64> {
        self.is_known.then(|| self.bytes_of(""))
    }

    /// Returns how far the data has shrunk from its peak. The file keeps that space for later writes.
    pub(crate) fn reusable_bytes(&self) -> u64 {
        self.peak.saturating_sub(self.bytes_of(""))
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
        let is_halved = live <= self.peak / 2 && live < spare / 2;
        self.bytes_of("incoming/") == 0 && (is_halved || live < spare / 16)
    }

    fn bytes_of(&self, prefix: &str) -> u64 {
        let tables = self.tables.iter().filter(|(name, _)| name.starts_with(prefix));
        tables.fold(0, |sum, (_, bytes)| sum.saturating_add(*bytes))
    }
}

/// Returns the space that a row takes in a page.
pub(crate) fn row_bytes(key: &[u8], row: &[u8]) -> u64 {
    (key.len() + row.len() + ROW_OVERHEAD) as u64
}

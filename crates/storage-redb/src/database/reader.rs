//! Reads one commit directly from the file, bypassing the open database's page cache.
//!
//! This is a second, read-only redb instance. It walks the trees from a copied header, so it never touches a page that
//! is free or being written.

use std::{
    collections::BTreeSet,
    fmt, io,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use redb::{
    BackendError, ConcurrencyMode, ReadOnlyDatabase, ReadTransaction, ReadableDatabase, ReadableTable, StorageBackend,
    TableDefinition, TableError, TableHandle,
};

use super::{GROUPS, View, references::pointers, usage::row_bytes};
use crate::{
    file::{
        checksums::HEADER_BYTES,
        device::{DataFile, read_or_damage},
    },
    row::{self, Pointer},
};

/// Offset of redb's header flags.
const FLAGS_AT: usize = 9;
/// Flag that is set while a writer has the file open.
const RECOVERY_REQUIRED: u8 = 2;
/// A reader that has read this much is aborted when the engine closes. Smaller jobs run to completion.
const UNINTERRUPTED_BYTES: u64 = 16 << 20;

/// A key and its encoded row, or `None` to delete the key.
pub(crate) type Change = (Vec<u8>, Option<Vec<u8>>);

/// Progress through all rows, ordered by table name and key.
#[derive(Debug, Default)]
pub(crate) struct Position {
    table: String,
    /// Last key that was read from this table.
    key: Option<Vec<u8>>,
    /// Tables that the walk visits, once they are listed.
    tables: Option<BTreeSet<String>>,
}

impl Position {
    /// Starts a walk through the given tables.
    pub(crate) fn over(tables: BTreeSet<String>) -> Position {
        Position { tables: Some(tables), ..Position::default() }
    }

    /// Returns whether the walk has passed a key.
    pub(crate) fn covers(&self, table: &str, key: &[u8]) -> bool {
        (table, Some(key)) <= (&self.table[..], self.key.as_deref())
    }
}

/// Consecutive rows from one table.
pub(crate) struct Slice {
    pub(crate) table: String,
    pub(crate) rows: Vec<Change>,
    pub(crate) bytes: u64,
}

/// A commit in the file. Its pages are not reused while this exists.
pub(crate) struct Commit {
    file: Arc<dyn DataFile>,
    header: [u8; HEADER_BYTES],
    read_bytes: AtomicU64,
    is_closing: Arc<AtomicBool>,
    _pin: View,
}

impl Commit {
    /// Captures the last commit. No transaction may have run since `pin` was taken, or run during this call.
    pub(crate) fn new(file: Arc<dyn DataFile>, pin: View, is_closing: Arc<AtomicBool>) -> io::Result<Commit> {
        let mut header = [0; HEADER_BYTES];
        read_or_damage(&*file, &mut header, 0)?;
        header[FLAGS_AT] &= !RECOVERY_REQUIRED;
        Ok(Commit { file, header, read_bytes: AtomicU64::new(0), is_closing, _pin: pin })
    }

    /// Opens the commit. With `is_verified`, first checks all its tables against redb's own checksums, which redb does
    /// not do on reads.
    pub(crate) fn open(self, is_verified: bool) -> Result<Reader, redb::Error> {
        let mut builder = redb::Builder::new();
        // In this mode, a read-only redb skips its own bookkeeping pages, which a view does not protect.
        builder.set_concurrency_mode(ConcurrencyMode::SingleWriter);
        let db =
            builder.set_cache_size(0).set_check_integrity_on_open(is_verified).open_read_only_with_backend(self)?;
        Ok(Reader { transaction: db.begin_read()?, _db: db })
    }
}

/// The tables in a [`Commit`].
pub(crate) struct Reader {
    transaction: ReadTransaction,
    _db: ReadOnlyDatabase,
}

impl Reader {
    /// Refreshes a walk's table list from this commit. Otherwise the walk skips tables created after its first step.
    pub(crate) fn list_tables(&self, position: &mut Position) -> Result<(), redb::Error> {
        let names = self.transaction.list_tables()?.map(|table| table.name().to_owned());
        // Only group tables have a slash in their names.
        position.tables = Some(names.filter(|name| name.contains('/')).collect());
        Ok(())
    }

    /// Reads and verifies the next rows of one table, until they reach `bytes_max`. Returns `None` after the last
    /// table. A value in the value log counts towards the size if `is_counted` accepts its pointer.
    pub(crate) fn next(
        &self,
        position: &mut Position,
        bytes_max: u64,
        is_counted: impl Fn(&Pointer) -> bool,
    ) -> Result<Option<Slice>, redb::Error> {
        if position.tables.is_none() {
            self.list_tables(position)?;
        }
        let (name, table) = loop {
            let next = position.tables.as_ref().and_then(|tables| tables.range(position.table.clone()..).next());
            let Some(name) = next.cloned() else { return Ok(None) };
            match self.transaction.open_table(TableDefinition::<&[u8], &[u8]>::new(&name)) {
                Err(TableError::TableDoesNotExist(_)) => (position.table, position.key) = (name + "\0", None),
                table => break (name, table?),
            }
        };
        let after = position.key.take().filter(|_| name == position.table);
        let mut slice = Slice { table: name.clone(), rows: Vec::new(), bytes: 0 };
        for found in table.range((after.as_deref().map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))? {
            let (key, row) = found?;
            let key = key.value();
            let row = row.value();
            row::decode(key, row).ok_or_else(|| damaged_row(&name))?;
            let counted = pointers(&name, key, row).filter(|(_, pointer)| is_counted(pointer));
            slice.bytes += counted.map(|(_, pointer)| u64::from(pointer.len)).sum::<u64>();
            slice.rows.push((key.to_vec(), Some(row.to_vec())));
            slice.bytes += row_bytes(key, row);
            if slice.bytes >= bytes_max {
                (position.table, position.key) = (name, Some(key.to_vec()));
                return Ok(Some(slice));
            }
        }
        (position.table, position.key) = (name + "\0", None);
        Ok(Some(slice))
    }

    /// Reads and verifies the rows with the groups' applied indexes.
    pub(crate) fn groups(&self) -> Result<Vec<(u64, Vec<u8>)>, redb::Error> {
        let mut groups = Vec::new();
        for found in self.transaction.open_table(GROUPS)?.iter()? {
            let (group, row) = found?;
            row::inline(&group.value().to_le_bytes(), row.value()).ok_or_else(|| damaged_row("groups"))?;
            groups.push((group.value(), row.value().to_vec()));
        }
        Ok(groups)
    }
}

fn damaged_row(table: &str) -> redb::Error {
    redb::Error::Corrupted(format!("checksum mismatch in table {table}"))
}

impl fmt::Debug for Commit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Commit").finish_non_exhaustive()
    }
}

/// All locks succeed, because the view already protects the commit.
impl StorageBackend for Commit {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.file.len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        if offset == 0 && out.len() <= HEADER_BYTES {
            out.copy_from_slice(&self.header[..out.len()]);
            return Ok(());
        }
        let read_bytes = self.read_bytes.fetch_add(out.len() as u64, Ordering::Relaxed);
        if read_bytes > UNINTERRUPTED_BYTES && self.is_closing.load(Ordering::Relaxed) {
            return Err(io::Error::other("the engine is closing").into());
        }
        Ok(read_or_damage(&*self.file, out, offset)?)
    }

    fn set_len(&self, _: u64) -> Result<(), BackendError> {
        Err(BackendError::Unsupported)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Err(BackendError::Unsupported)
    }

    fn write(&self, _: u64, _: &[u8]) -> Result<(), BackendError> {
        Err(BackendError::Unsupported)
    }

    fn try_lock_shared_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<bool, BackendError> {
        Ok(true)
    }

    fn lock_shared_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<(), BackendError> {
        Ok(())
    }

    fn unlock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<(), BackendError> {
        Ok(())
    }

    fn query_lock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<bool, BackendError> {
        Ok(false)
    }
}

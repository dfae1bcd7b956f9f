//! Access to redb. It converts redb's errors and panics to [`StorageError`].

use std::{
    fs::{File, OpenOptions, TryLockError},
    io::{self, ErrorKind},
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use coracle_core::{GroupId, Index};
use coracle_storage::{Result, StorageError, files};
use redb::{
    AccessGuard, Database as Redb, ReadOnlyTable, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition,
    TableError, WriteTransaction,
};

use crate::device::{DataFile, Device, Space};

/// Applied index of each group, with a checksum.
const GROUPS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("groups");
/// Version of the tables and rows, under the key `format`.
const METADATA: TableDefinition<'_, &str, u64> = TableDefinition::new("coracle");
const FORMAT: u64 = 1;
/// Size of the CRC-32 of key and value at the end of a row.
const CHECKSUM_BYTES: usize = 4;
/// Maximum time to wait for an engine that another owner is closing.
const CLOSING_MAX: Duration = Duration::from_secs(5);
/// Time between two attempts to lock a file.
const LOCK_INTERVAL: Duration = Duration::from_millis(5);

/// Committed rows of a group, as they were after one commit.
pub(crate) type Table = ReadOnlyTable<&'static [u8], &'static [u8]>;
/// Key or value in a page of the database.
pub(crate) type Row<'a> = AccessGuard<'a, &'static [u8]>;

/// Tables of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// Rows that reads return.
    Rows,
    /// Rows of a snapshot that is being installed.
    Incoming,
    /// Chunks of the [journal](crate::journal), whose changes are newer than the rows.
    Journal,
}

impl Part {
    fn name(self, group: GroupId) -> String {
        match self {
            Part::Rows => format!("rows/{group}"),
            Part::Incoming => format!("incoming/{group}"),
            Part::Journal => format!("journal/{group}"),
        }
    }
}

/// An open database.
pub(crate) struct Database {
    place: String,
    db: Redb,
}

impl Database {
    /// Opens the database at `path`, or creates it.
    pub(crate) fn open(path: &Path, cache_bytes: usize, space: Arc<Space>) -> Result<Database> {
        if !files::exists(path)? {
            // Create the database under another name. After a power cut, a file with the final name is always complete.
            let mut new = path.as_os_str().to_owned();
            new.push(".new");
            let new = Path::new(&new);
            files::private_file().truncate(true).open(new).map_err(files::io("create", new))?;
            Database::from_file(Box::new(open_locked(new)?), new, cache_bytes, space.clone())?;
            files::rename(new, path)?;
        }
        Database::from_file(Box::new(open_locked(path)?), path, cache_bytes, space)
    }

    /// Opens the database in a file, which may be empty.
    pub(crate) fn from_file(
        file: Box<dyn DataFile>,
        path: &Path,
        cache_bytes: usize,
        space: Arc<Space>,
    ) -> Result<Database> {
        let place = path.display().to_string();
        let device = Device::new(file, place.clone(), space);
        let db = catch_panic(&place, "open the database", || {
            Ok(Redb::builder().set_cache_size(cache_bytes).create_with_backend(device)?)
        })?;
        let database = Database { place, db };
        database.check_format()?;
        Ok(database)
    }

    pub(crate) fn place(&self) -> &str {
        &self.place
    }

    fn check_format(&self) -> Result<()> {
        let view = self.view()?;
        let found = self.read("read the format", || match view.0.open_table(METADATA) {
            Ok(metadata) => Ok(metadata.get("format")?.map(|version| version.value())),
            Err(TableError::TableDoesNotExist(_)) => Ok(None),
            Err(error) => Err(error.into()),
        })?;
        match found {
            Some(FORMAT) => Ok(()),
            Some(other) => Err(StorageError::Engine {
                place: self.place.clone(),
                found: format!("version {other} of the key-value data"),
                expected: format!("version {FORMAT}"),
            }),
            None => self.transact("create the tables", |transaction| {
                transaction.0.open_table(GROUPS)?;
                transaction.0.open_table(METADATA)?.insert("format", FORMAT)?;
                Ok(())
            }),
        }
    }

    /// Commits changes. They are durable when this returns. After an error, the database must not be used any more.
    pub(crate) fn transact(
        &self,
        operation: &str,
        change: impl FnOnce(&Transaction) -> std::result::Result<(), redb::Error>,
    ) -> Result<()> {
        catch_panic(&self.place, operation, || {
            let mut transaction = self.db.begin_write()?;
            // With this, opening after a crash reads a few pages instead of the whole file.
            transaction.set_quick_repair(true);
            let transaction = Transaction(transaction);
            change(&transaction)?;
            Ok(transaction.0.commit()?)
        })
    }

    /// Returns a view of the state after the last commit.
    pub(crate) fn view(&self) -> Result<View> {
        Ok(View(self.read("read", || Ok(self.db.begin_read()?))?))
    }

    /// Returns the error for a row that does not match its checksum.
    pub(crate) fn damaged_row(&self, key: &[u8]) -> StorageError {
        let what = format!("the value of the key {} does not match its checksum", key.escape_ascii());
        StorageError::damaged(&*self.place, what)
    }

    /// Runs a read operation of redb.
    pub(crate) fn read<T>(
        &self,
        operation: &str,
        call: impl FnOnce() -> std::result::Result<T, redb::Error>,
    ) -> Result<T> {
        catch_panic(&self.place, operation, call)
    }
}

/// Opens and locks a file. The caller keeps other processes out, but an earlier engine in this process may still be committing.
fn open_locked(path: &Path) -> Result<File> {
    let file = OpenOptions::new().read(true).write(true).open(path).map_err(files::io("open", path))?;
    let deadline = Instant::now() + CLOSING_MAX;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(files::io("lock", path)(error)),
            Err(TryLockError::WouldBlock) if Instant::now() >= deadline => {
                return Err(StorageError::Locked { place: path.display().to_string() });
            }
            Err(TryLockError::WouldBlock) => thread::sleep(LOCK_INTERVAL),
        }
    }
}

/// A consistent view of the data of all groups.
pub(crate) struct View(ReadTransaction);

impl View {
    /// Returns the rows of a group, or `None` if it has no rows yet.
    pub(crate) fn table(&self, group: GroupId, part: Part) -> std::result::Result<Option<Table>, redb::Error> {
        match self.0.open_table(TableDefinition::new(&part.name(group))) {
            Ok(table) => Ok(Some(table)),
            Err(TableError::TableDoesNotExist(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the applied index of a group, or `None` if the group was never written.
    pub(crate) fn applied(&self, group: GroupId) -> std::result::Result<Option<Index>, redb::Error> {
        let groups = self.0.open_table(GROUPS)?;
        let Some(found) = groups.get(group.0)? else { return Ok(None) };
        let index = check(&group.0.to_le_bytes(), found.value()).and_then(|index| index.try_into().ok());
        let index = index.ok_or_else(|| redb::Error::Corrupted(format!("the applied index of group {group}")))?;
        Ok(Some(Index(u64::from_le_bytes(index))))
    }
}

/// A transaction, whose changes are committed together.
pub(crate) struct Transaction(WriteTransaction);

impl Transaction {
    /// Sets and deletes rows.
    pub(crate) fn change<'a>(
        &self,
        group: GroupId,
        part: Part,
        rows: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    ) -> std::result::Result<(), redb::Error> {
        let mut table = self.0.open_table(TableDefinition::<&[u8], &[u8]>::new(&part.name(group)))?;
        let mut row = Vec::new();
        for (key, value) in rows {
            match value {
                Some(value) => {
                    encode_row(key, value, &mut row);
                    table.insert(key, &row[..])?;
                }
                None => drop(table.remove(key)?),
            }
        }
        Ok(())
    }

    /// Sets the applied index of a group.
    pub(crate) fn set_applied(&self, group: GroupId, applied: Index) -> std::result::Result<(), redb::Error> {
        let mut row = Vec::new();
        encode_row(&group.0.to_le_bytes(), &applied.0.to_le_bytes(), &mut row);
        self.0.open_table(GROUPS)?.insert(group.0, &row[..])?;
        Ok(())
    }

    /// Deletes all rows of one table of a group.
    pub(crate) fn clear(&self, group: GroupId, part: Part) -> std::result::Result<(), redb::Error> {
        self.0.delete_table(TableDefinition::<&[u8], &[u8]>::new(&part.name(group)))?;
        Ok(())
    }

    /// Replaces the rows of a group with the incoming ones.
    pub(crate) fn swap(&self, group: GroupId) -> std::result::Result<(), redb::Error> {
        let (incoming, rows) = (Part::Incoming.name(group), Part::Rows.name(group));
        self.clear(group, Part::Rows)?;
        // Create the table if the snapshot had no rows.
        drop(self.0.open_table(TableDefinition::<&[u8], &[u8]>::new(&incoming))?);
        self.0.rename_table(
            TableDefinition::<&[u8], &[u8]>::new(&incoming),
            TableDefinition::<&[u8], &[u8]>::new(&rows),
        )?;
        Ok(())
    }
}

/// Encodes a row: the value, then the checksum of key and value.
fn encode_row(key: &[u8], value: &[u8], row: &mut Vec<u8>) {
    row.clear();
    row.extend_from_slice(value);
    row.extend_from_slice(&checksum(key, value).to_le_bytes());
}

/// Returns the value in a row, or `None` if the row is damaged.
pub(crate) fn check<'a>(key: &[u8], row: &'a [u8]) -> Option<&'a [u8]> {
    let (value, sum) = row.split_last_chunk::<CHECKSUM_BYTES>()?;
    (u32::from_le_bytes(*sum) == checksum(key, value)).then_some(value)
}

fn checksum(key: &[u8], value: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(value);
    hasher.finalize()
}

/// Runs a redb operation. redb may panic if its file is damaged, and that is reported as damage.
fn catch_panic<T>(
    place: &str,
    operation: &str,
    call: impl FnOnce() -> std::result::Result<T, redb::Error>,
) -> Result<T> {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(result) => result.map_err(|error| convert_error(place, operation, error)),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
            Err(StorageError::damaged(place, format!("redb panicked ({operation}): {text}")))
        }
    }
}

/// Converts an error of redb. Unreadable sectors and files that are no database are damage; a failed write is an I/O error.
fn convert_error(place: &str, operation: &str, error: redb::Error) -> StorageError {
    let what = || format!("{operation} in {place}");
    match error {
        redb::Error::Io(source) => {
            if matches!(source.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) {
                return StorageError::damaged(place, source.to_string());
            }
            StorageError::io(what(), source)
        }
        redb::Error::Corrupted(what) => StorageError::damaged(place, what),
        redb::Error::PreviousIo | redb::Error::DatabaseClosed => StorageError::Stopped(what()),
        other => StorageError::io(what(), io::Error::other(other)),
    }
}

//! A wrapper around redb that converts its errors and panics to [`StorageError`].

pub(crate) mod copy;
pub(crate) mod journal;
mod pack;
pub(crate) mod reader;
mod references;
pub(crate) mod transaction;
pub(crate) mod usage;

use std::{
    cell::RefCell,
    io, mem,
    ops::Deref,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use coracle_core::{GroupId, Index};
use coracle_storage::{Result, StorageError, internal::panics};
use parking_lot::{Mutex, MutexGuard};
use redb::{
    AccessGuard, Database as Redb, ReadOnlyTable, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition,
    TableError, WriteTransaction,
};

use self::{
    copy::{COPY_SUFFIX, FileCopy},
    reader::Commit,
    references::pointers,
    transaction::Transaction,
    usage::Usage,
};
use crate::{
    file::{
        checksums::{Checksummed, check_plain_len},
        device::{Backing, Device, Space, is_damage},
        disk::{Disk, with_suffix},
    },
    row::{self, Stored},
    value_log::{LARGE_BYTES, Segments, TEMPORARY_LARGE_BYTES, ValueLog},
};

/// Applied index of each group, with a checksum.
pub(crate) const GROUPS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("groups");
/// Holds the format version under the key `format`.
pub(crate) const METADATA: TableDefinition<'_, &str, u64> = TableDefinition::new("coracle");
const FORMAT: u64 = 1;
/// Format version for a database that may reference a [value log](crate::value_log).
pub(crate) const FORMAT_WITH_VALUE_LOG: u64 = 2;
/// A file without page checksums is fully verified on every start, if it is at most this large.
const VERIFIED_BYTES_MAX: u64 = 256 << 20;

/// A group's committed rows, as of one commit.
pub(crate) struct Table {
    rows: ReadOnlyTable<&'static [u8], &'static [u8]>,
    _file: Arc<OpenFile>,
    _segments: Segments,
}

impl Deref for Table {
    type Target = ReadOnlyTable<&'static [u8], &'static [u8]>;

    fn deref(&self) -> &Self::Target {
        &self.rows
    }
}

/// A key or value borrowed from a database page.
pub(crate) type Row<'a> = AccessGuard<'a, &'static [u8]>;

/// The tables that each group has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// Rows that reads return.
    Rows,
    /// Rows from a snapshot that is being installed.
    Incoming,
    /// Chunks in the [journal](crate::database::journal), whose changes are newer than the rows.
    Journal,
}

impl Part {
    pub(crate) fn name(self, group: GroupId) -> String {
        match self {
            Part::Rows => format!("rows/{group}"),
            Part::Incoming => format!("incoming/{group}"),
            Part::Journal => format!("journal/{group}"),
        }
    }
}

/// Ways to open a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Creates new files in the layout that older versions can open.
    Plain,
    /// Creates new files with page checksums.
    Checksums,
    /// Likewise, but keeps most values in the value log, and does not wait for space.
    Temporary,
    /// Verifies every page that is in use, and never rewrites the file.
    Inspect,
}

/// An open database. Its file may be replaced with a copy while it is open.
pub(crate) struct Database {
    place: String,
    cache_bytes: usize,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) space: Arc<Space>,
    pub(crate) values: ValueLog,
    file: Mutex<Arc<OpenFile>>,
    /// Replaced files that readers still use.
    replaced: Mutex<Vec<Arc<OpenFile>>>,
    /// Held by the thread that is next in line for `writer`. Without it, a thread that writes in a loop would starve
    /// the others.
    turnstile: Mutex<()>,
    writer: Mutex<Writer>,
    /// [`Usage::reusable_bytes`] and [`Usage::state_bytes`] at the last commit, for readers that cannot wait for
    /// `writer`.
    sizes: (AtomicU64, AtomicU64),
}

/// State that is locked during each transaction.
#[derive(Default)]
pub(crate) struct Writer {
    pub(crate) usage: Usage,
    /// The copy that is being filled, if any.
    pub(crate) copy: Option<FileCopy>,
    /// `false` once a failed transaction has lost the reference counts.
    is_intact: bool,
}

/// A redb instance. Views and tables keep it open.
struct OpenFile {
    /// `None` only while this is dropped.
    db: Option<Redb>,
    backing: Arc<Backing>,
}

impl OpenFile {
    /// Opens the database in a file, which may be empty.
    fn new(backing: Arc<Backing>, place: &str, space: &Arc<Space>, builder: &redb::Builder) -> Result<Arc<OpenFile>> {
        let device = Device::new(backing.clone(), place, space.clone());
        let db = catch_panic(place, "open the database", || Ok(builder.create_with_backend(device)?))?;
        Ok(Arc::new(OpenFile { db: Some(db), backing }))
    }

    fn db(&self) -> std::result::Result<&Redb, redb::Error> {
        self.db.as_ref().ok_or(redb::Error::DatabaseClosed)
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        // Closing commits once more, which may panic after damage. The next start reports any problem.
        let db = self.db.take();
        panics::catch(|| drop(db));
    }
}

impl Database {
    /// Opens the database at `path`, or creates it.
    pub(crate) fn open(disk: Arc<dyn Disk>, path: &Path, cache_bytes: usize, mode: Mode) -> Result<Database> {
        let place = path.display().to_string();
        let found = disk.find(path)?;
        if found.is_none() {
            // Create the database under another name. After a power cut, a file with the final name is always complete.
            let new = with_suffix(path, ".new");
            FileCopy::create(
                Backing::new(disk.create(&new)?, matches!(mode, Mode::Checksums | Mode::Temporary)),
                new.display().to_string(),
            )?
            .close()?;
            disk.rename(&new, path)?;
        }
        let file = disk.open(path)?;
        disk.remove(&with_suffix(found.as_deref().unwrap_or(path), COPY_SUFFIX))?;
        let has_checksums = catch_panic(&place, "open the database", || Ok(Checksummed::is_layout_of(&*file)?))?;
        let len = catch_panic(&place, "open the database", || Ok(file.len()?))?;
        if !has_checksums {
            catch_panic(&place, "open the database", || Ok(check_plain_len(&*file)?))?;
        }
        let restore_len = || Ok(has_checksums && Checksummed::new(file.clone()).restore_len()?);
        let was_truncated = catch_panic(&place, "open the database", restore_len)?;
        if was_truncated {
            tracing::warn!(place, len, "the key-value data was truncated; verifying the rest");
        }
        let is_unchecked = found.is_some() && !has_checksums && len <= VERIFIED_BYTES_MAX;
        let is_verified = mode == Mode::Inspect || was_truncated || is_unchecked;
        let space = Arc::default();
        let mut builder = Redb::builder();
        builder.set_cache_size(cache_bytes).set_check_integrity_on_open(is_verified);
        let file = Mutex::new(OpenFile::new(Backing::new(file, has_checksums), &place, &space, &builder)?);
        let (replaced, turnstile, sizes) = Default::default();
        let writer = Mutex::new(Writer { is_intact: true, ..Writer::default() });
        let large_bytes = if mode == Mode::Temporary { TEMPORARY_LARGE_BYTES } else { LARGE_BYTES };
        let values = ValueLog::new(disk.clone(), path, large_bytes)?;
        let database = Database { place, cache_bytes, disk, space, values, file, replaced, turnstile, writer, sizes };
        database
            .check_format()
            .and_then(|()| database.load_usage(&mut database.writer()))
            .and_then(|()| database.values.open(database.writer().usage.references.totals(), mode != Mode::Inspect))
            .and_then(|()| if mode == Mode::Inspect { database.verify_values() } else { Ok(()) })
            .inspect_err(|_| database.detach())?;
        Ok(database)
    }

    pub(crate) fn place(&self) -> &str {
        &self.place
    }

    fn file(&self) -> Arc<OpenFile> {
        self.file.lock().clone()
    }

    pub(crate) fn has_checksums(&self) -> bool {
        self.file().backing.has_checksums()
    }

    fn check_format(&self) -> Result<()> {
        let view = self.view()?;
        let found = self.read("read the format", || match view.transaction.open_table(METADATA) {
            Ok(metadata) => Ok(metadata.get("format")?.map(|version| version.value())),
            Err(TableError::TableDoesNotExist(_)) => Ok(None),
            Err(error) => Err(error.into()),
        })?;
        match found {
            Some(FORMAT | FORMAT_WITH_VALUE_LOG) => Ok(()),
            Some(other) => Err(StorageError::Engine {
                place: self.place.clone(),
                found: format!("key-value format version {other}"),
                expected: format!("version {FORMAT} or {FORMAT_WITH_VALUE_LOG}"),
            }),
            None => self.transact("create the tables", |transaction| create_tables(&transaction.inner)),
        }
    }

    fn load_usage(&self, writer: &mut Writer) -> Result<()> {
        let view = self.view()?;
        writer.usage = self.read("read the table sizes", || Usage::load(&view.transaction))?;
        self.publish_sizes(&writer.usage);
        Ok(())
    }

    /// Verifies all referenced values in the value log.
    fn verify_values(&self) -> Result<()> {
        let view = self.view()?;
        let mut buffer = Vec::new();
        let segments = view.segments.iter().map(|segment| segment.number).collect();
        let tables = self.writer().usage.references.tables_using(&segments);
        for name in tables {
            let definition = TableDefinition::<&[u8], &[u8]>::new(&name);
            let table = self.read("verify the data", || Ok(view.transaction.open_table(definition)?))?;
            let mut rows = self.read("verify the data", || Ok(table.iter()?))?;
            while let Some((key, row)) = self.read("verify the data", || Ok(rows.next().transpose()?))? {
                self.verify_row(&name, key.value(), row.value(), &mut buffer)?;
            }
        }
        Ok(())
    }

    /// Verifies the values that a row of `table` references. The caller must hold their segments.
    pub(crate) fn verify_row(&self, table: &str, key: &[u8], row: &[u8], buffer: &mut Vec<u8>) -> Result<()> {
        pointers(table, key, row).try_for_each(|(key, pointer)| self.values.read(key, pointer, buffer))
    }

    /// Returns the space freed by deletes, which later commits reuse before the file grows.
    pub(crate) fn reusable_bytes(&self) -> u64 {
        self.sizes.0.load(Ordering::Relaxed)
    }

    /// Returns the size of the live data.
    pub(crate) fn state_bytes(&self) -> u64 {
        self.sizes.1.load(Ordering::Relaxed)
    }

    fn publish_sizes(&self, usage: &Usage) {
        self.sizes.0.store(usage.reusable_bytes(), Ordering::Relaxed);
        self.sizes.1.store(usage.state_bytes(), Ordering::Relaxed);
    }

    /// Takes the writer lock, which waits for the running transaction and blocks new ones.
    pub(crate) fn writer(&self) -> MutexGuard<'_, Writer> {
        let _next = self.turnstile.lock();
        self.writer.lock()
    }

    /// Commits changes, which are durable when this returns. After an error, the database must not be used again.
    pub(crate) fn transact(
        &self,
        operation: &str,
        change: impl FnOnce(&Transaction<'_>) -> std::result::Result<(), redb::Error>,
    ) -> Result<()> {
        let mut writer = self.writer();
        let file = self.file();
        let values = &self.values;
        self.read(operation, || {
            if !writer.is_intact {
                return Err(redb::Error::PreviousIo);
            }
            let mut inner = file.db()?.begin_write()?;
            // With this, opening after a crash reads a few pages instead of the whole file.
            // It also makes the commit two-phase, which the page checksums depend on.
            inner.set_quick_repair(true);
            let transaction = Transaction { inner, writer: RefCell::new(mem::take(&mut *writer)), values };
            change(&transaction)?;
            let mut changed = transaction.writer.into_inner();
            changed.usage.save(&transaction.inner)?;
            values.sync()?;
            transaction.inner.commit()?;
            self.publish_sizes(&changed.usage);
            *writer = changed;
            Ok(())
        })
        .inspect_err(|error| file.backing.note_failure(error))?;
        values.delete_unreferenced(writer.usage.references.totals())
    }

    /// Returns a view as of the last commit.
    pub(crate) fn view(&self) -> Result<View> {
        let ((transaction, file), segments) = self.values.pin(|| {
            let file = self.file();
            (self.read("read", || Ok(file.db()?.begin_read()?)), file)
        });
        Ok(View { transaction: transaction?, file, segments })
    }

    /// Returns the last commit, to be read directly from the file. Long reads fail once `is_closing` is set.
    pub(crate) fn last_commit(&self, _: &Writer, is_closing: Arc<AtomicBool>) -> Result<Commit> {
        let view = self.view()?;
        self.read("read the header", || Ok(Commit::new(view.file.backing.pages(), view, is_closing)?))
    }

    /// Stops all writes to the current file.
    pub(crate) fn detach(&self) {
        self.file().backing.detach();
    }

    /// Switches to a complete copy. Existing views keep reading the old file.
    pub(crate) fn switch(&self, writer: &mut Writer, copy: Arc<Backing>) -> Result<()> {
        let new = OpenFile::new(copy, &self.place, &self.space, Redb::builder().set_cache_size(self.cache_bytes))?;
        let old = mem::replace(&mut *self.file.lock(), new);
        self.replaced.lock().push(old);
        self.load_usage(writer)
    }

    /// Closes replaced files and deleted segments that have no readers left. Freeing their space is too slow to leave
    /// to the last reader.
    pub(crate) fn close_replaced(&self) {
        self.replaced.lock().retain(|file| Arc::strong_count(file) > 1);
        self.values.close_deleted();
    }

    /// Verifies a row, and returns its content.
    pub(crate) fn decode<'a>(&self, key: &[u8], row: &'a [u8]) -> Result<Stored<'a>> {
        row::decode(key, row).ok_or_else(|| StorageError::damaged(&*self.place, "checksum mismatch in a value"))
    }

    /// Returns a key's value, which is read into `buffer` if it is in the value log.
    pub(crate) fn value<'a>(&self, key: &[u8], stored: Stored<'a>, buffer: &'a mut Vec<u8>) -> Result<&'a [u8]> {
        match stored {
            Stored::Inline(value) => Ok(value),
            Stored::Pointer(pointer) => self.values.read(key, pointer, buffer).map(|()| &buffer[..]),
        }
    }

    /// Runs a redb operation, and converts its errors and panics.
    pub(crate) fn read<T>(
        &self,
        operation: &str,
        call: impl FnOnce() -> std::result::Result<T, redb::Error>,
    ) -> Result<T> {
        catch_panic(&self.place, operation, call).map_err(|error| self.explain(error))
    }

    /// Adds the cause to a generic error, because the thread that met the cause may not have reported it yet.
    fn explain(&self, error: StorageError) -> StorageError {
        let backing = &self.file().backing;
        match (error, backing.damage(), backing.failure()) {
            (error, Some(what), _) if !error.is_damage() => StorageError::damaged(&*self.place, what),
            (StorageError::Stopped(what), _, Some(cause)) => StorageError::Stopped(format!("{what}: {cause}")),
            (error, ..) => error,
        }
    }
}

/// A consistent view of all groups' data.
pub(crate) struct View {
    transaction: ReadTransaction,
    file: Arc<OpenFile>,
    segments: Segments,
}

impl View {
    /// Opens one of the group's tables, or returns `None` if it does not exist yet.
    pub(crate) fn table(&self, group: GroupId, part: Part) -> std::result::Result<Option<Table>, redb::Error> {
        match self.transaction.open_table(TableDefinition::new(&part.name(group))) {
            Ok(rows) => Ok(Some(Table { rows, _file: self.file.clone(), _segments: self.segments.clone() })),
            Err(TableError::TableDoesNotExist(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns whether a group other than `group` was ever written.
    pub(crate) fn has_other_groups(&self, group: GroupId) -> std::result::Result<bool, redb::Error> {
        for row in self.transaction.open_table(GROUPS)?.iter()? {
            if row?.0.value() != group.0 {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns a group's applied index, or `None` if the group was never written.
    pub(crate) fn applied(&self, group: GroupId) -> std::result::Result<Option<Index>, redb::Error> {
        let groups = self.transaction.open_table(GROUPS)?;
        let Some(found) = groups.get(group.0)? else { return Ok(None) };
        let index = row::inline(&group.0.to_le_bytes(), found.value()).and_then(|index| index.try_into().ok());
        let index = index.ok_or_else(|| redb::Error::Corrupted(format!("the applied index of group {group}")))?;
        Ok(Some(Index(u64::from_le_bytes(index))))
    }
}

/// Creates the tables that every database has.
pub(crate) fn create_tables(transaction: &WriteTransaction) -> std::result::Result<(), redb::Error> {
    transaction.open_table(GROUPS)?;
    transaction.open_table(METADATA)?.insert("format", FORMAT)?;
    Ok(())
}

/// Checks that a key or row lies within its page. This panics on a damaged page, so call it inside [`Database::read`].
pub(crate) fn check_bounds(row: &Row<'_>) {
    let _ = row.value();
}

/// Runs a redb operation. redb may panic if its file is damaged, and that is reported as damage.
pub(crate) fn catch_panic<T>(
    place: &str,
    operation: &str,
    call: impl FnOnce() -> std::result::Result<T, redb::Error>,
) -> Result<T> {
    let panicked = || StorageError::damaged(place, format!("redb panicked ({operation})"));
    panics::catch(call).ok_or_else(panicked)?.map_err(|error| convert_error(place, operation, error))
}

/// Converts a redb error. Unreadable sectors and files that are not databases count as damage; a failed write is an I/O
/// error.
fn convert_error(place: &str, operation: &str, error: redb::Error) -> StorageError {
    let what = || format!("{operation} in {place}");
    match error {
        redb::Error::Io(source) => {
            if is_damage(&source) {
                return StorageError::damaged(place, source.to_string());
            }
            StorageError::io(what(), source)
        }
        redb::Error::Corrupted(what) => StorageError::damaged(place, what),
        // No release ever wrote an older redb format.
        redb::Error::UpgradeRequired(_) => StorageError::damaged(place, "invalid header"),
        redb::Error::PreviousIo | redb::Error::DatabaseClosed => StorageError::Stopped(what()),
        other => StorageError::io(what(), io::Error::other(other)),
    }
}

//! Point-in-time copies of the database.

use std::{
    io::{self, Read},
    path::Path,
};

use coracle::ExternalError;
use rusqlite::{
    Connection, ErrorCode, OpenFlags,
    backup::{Backup, StepResult},
};
use tempfile::NamedTempFile;

/// Reads the database file as it was when the snapshot began.
///
/// Beginning only opens a read transaction. The first read copies its pages to a temporary file, on the node's snapshot
/// thread, while commands continue.
pub(crate) struct Snapshot {
    /// `None` once the pages have been copied.
    source: Option<Connection>,
    file: NamedTempFile,
}

impl Snapshot {
    pub(crate) fn begin(database: &Path, scratch: &Path) -> Result<Snapshot, ExternalError> {
        let source = Connection::open_with_flags(database, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
        // A transaction fixes its view at the first read.
        source.execute_batch("BEGIN")?;
        source.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()))?;
        Ok(Snapshot { source: Some(source), file: NamedTempFile::new_in(scratch)? })
    }

    fn copy_pages(&self, source: &Connection) -> Result<(), ExternalError> {
        let mut target = Connection::open(self.file.path())?;
        target.execute_batch("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")?;
        copy(&Backup::new(source, &mut target)?)
    }
}

impl Read for Snapshot {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if let Some(source) = self.source.take() {
            self.copy_pages(&source).map_err(|error| {
                // The node retries a snapshot that ran out of space, instead of stopping.
                let code = error.downcast_ref().and_then(rusqlite::Error::sqlite_error_code);
                let is_full = code == Some(ErrorCode::DiskFull);
                io::Error::new(if is_full { io::ErrorKind::StorageFull } else { io::ErrorKind::Other }, error)
            })?;
        }
        self.file.read(out)
    }
}

/// Copies all pages of a backup.
pub(crate) fn copy(backup: &Backup<'_, '_>) -> Result<(), ExternalError> {
    match backup.step(-1)? {
        StepResult::Done => Ok(()),
        _ => Err("cannot copy the database: another process has locked it".into()),
    }
}

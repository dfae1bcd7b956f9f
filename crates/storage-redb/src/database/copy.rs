//! A new database file that is filled while the old one stays in use.
//!
//! Rows are copied in slices, in key order, between commits. Each commit also applies its changes to the rows that were
//! already copied. The copy is therefore complete as soon as the last slice is, without pinning old pages or queueing
//! changes.

use std::sync::Arc;

use coracle_storage::{Result, StorageError};
use redb::{Database as Redb, TableDefinition, WriteTransaction};

use super::{
    GROUPS, catch_panic, create_tables,
    pack::write_rows,
    reader::{Change, Position},
    usage::Usage,
};
use crate::file::device::{Backing, Device};

/// File name suffix for an incomplete copy.
pub(crate) const COPY_SUFFIX: &str = ".copy";
/// Page cache size while a copy is being filled.
const CACHE_BYTES: usize = 8 << 20;

pub(crate) struct FileCopy {
    /// Changes since the last slice. `None` after an error.
    transaction: Option<WriteTransaction>,
    db: Redb,
    place: String,
    usage: Usage,
    /// Marks the rows that were already copied.
    pub(crate) position: Position,
    /// Error from mirroring a change into the copy. It does not fail the database's own commit.
    failure: Option<StorageError>,
    /// Whether a snapshot has replaced a table, so that copying must start over.
    pub(crate) is_outdated: bool,
}

impl FileCopy {
    /// Creates a database in an empty file. Its writes do not wait for space.
    pub(crate) fn create(backing: Arc<Backing>, place: String) -> Result<FileCopy> {
        let (transaction, db) = catch_panic(&place, "create a database", || {
            let db = Redb::builder().set_cache_size(CACHE_BYTES).create_with_backend(Device::new(
                backing,
                &place,
                Arc::default(),
            ))?;
            let transaction = db.begin_write()?;
            create_tables(&transaction)?;
            Ok((Some(transaction), db))
        })?;
        let usage = Usage::empty();
        let position = Position::default();
        Ok(FileCopy { transaction, db, place, usage, position, failure: None, is_outdated: false })
    }

    /// Runs a step, unless an earlier one has failed.
    fn run(&mut self, step: impl FnOnce(&WriteTransaction, &mut Usage) -> std::result::Result<(), redb::Error>) {
        let Some(transaction) = &self.transaction else { return };
        if let Err(error) = catch_panic(&self.place, "copy the data", || step(transaction, &mut self.usage)) {
            (self.transaction, self.failure) = (None, Some(error));
        }
    }

    /// Sets and deletes rows.
    pub(crate) fn change(&mut self, name: &str, rows: &[Change]) {
        if rows.is_empty() {
            return;
        }
        self.run(|transaction, usage| {
            let mut table = transaction.open_table(TableDefinition::new(name))?;
            let rows = rows.iter().map(|(key, row)| (&key[..], row.as_deref()));
            write_rows(&mut table, &mut usage.tally(name), rows, |_, encoded, row| encoded.clone_into(row))
        });
    }

    /// Deletes a table.
    pub(crate) fn clear(&mut self, name: &str) {
        self.run(|transaction, usage| {
            usage.clear(name);
            Ok(transaction.delete_table(TableDefinition::<&[u8], &[u8]>::new(name)).map(drop)?)
        });
    }

    /// Writes the groups' applied indexes.
    pub(crate) fn set_groups(&mut self, groups: &[(u64, Vec<u8>)]) {
        self.run(|transaction, _| {
            let mut table = transaction.open_table(GROUPS)?;
            Ok(groups.iter().try_for_each(|(group, row)| table.insert(group, &row[..]).map(drop))?)
        });
    }

    /// Writes and syncs the changes so far, so that little is left to do at the switch. Returns the first error from
    /// any step.
    pub(crate) fn commit(&mut self) -> Result<()> {
        self.run(|transaction, usage| usage.save(transaction));
        let Some(transaction) = self.transaction.take() else {
            return Err(self.failure.take().unwrap_or_else(|| StorageError::Stopped(self.place.clone())));
        };
        self.transaction = Some(catch_panic(&self.place, "commit the copy", || {
            transaction.commit()?;
            Ok(self.db.begin_write()?)
        })?);
        Ok(())
    }

    /// Completes the file. It is durable when this returns.
    pub(crate) fn close(mut self) -> Result<()> {
        self.commit()?;
        let FileCopy { transaction, db, place, .. } = self;
        catch_panic(&place, "close the copy", || {
            transaction.map(WriteTransaction::abort).transpose()?;
            Ok(db.close()?)
        })
    }
}

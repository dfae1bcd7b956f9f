//! Opens, writes and copies a state's tables, together with its ledger.

use std::{
    mem,
    ops::Bound,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use coracle_core::Index;
use coracle_storage::{KvBatch, KvOp, Page, Result, RowEngine, ScanRange, SnapshotSource, StorageError};
use parking_lot::{MappedMutexGuard, MutexGuard};

use super::{
    Fields,
    fields::{Part, Schema},
    initial,
    layout::{
        CATALOG, CLEARED, Extent, LEDGER, LEDGER_PART, NEXT_NUMBER, damaged, key_of, row_key, rows_with, take_number,
    },
    ledger_rows::LedgerRows,
    reclaim::Reclaim,
    slot::{SharedSpace, Slot},
    space::{Catalog, Fault},
};
use crate::{compare::PinnedTables, internal::probes, ledger::Ledger, link::Link};

/// Number of rows at each end of a table that must pass the row rule before a release may use it.
const CHECKED_ROWS: usize = 100;
const PAGE_ROWS: usize = 1024;
const PAGE_BYTES: usize = 1 << 20;
/// Size of the changes at which a batch of entries is written in parts.
const WRITE_BYTES: usize = 4 << 20;
/// Work after which the state is flushed. The log's size does not bound a replay, because a small command can do much.
const FLUSH_WORK_BYTES: usize = 256 << 20;
/// Number of pages of cleared rows that are deleted about once a second.
const IDLE_RECLAIM_STEPS: usize = 32;

/// Lists a state's fields.
pub(crate) type ListFields<M> = fn(&mut M, &mut Fields<'_>);

/// A state's tables, without its type.
pub(crate) struct StoredTables {
    pub(super) space: SharedSpace,
    link: Arc<Link>,
    /// Each table's key layout and types, by position.
    schemas: Vec<(String, Schema)>,
    /// The catalog as the engine has it.
    written: Catalog,
    ledger_rows: LedgerRows,
    reclaim: Reclaim,
    /// Bytes that the current entry has written.
    pub(super) entry_bytes: usize,
    /// Bytes that earlier entries have written since the last batch.
    unwritten_bytes: usize,
    pub(super) unflushed_work: usize,
}

impl StoredTables {
    /// Takes over a state's tables, and returns the rows that they had.
    ///
    /// # Panics
    /// Panics if two tables have the same name.
    pub(crate) fn new(link: Arc<Link>, list: &mut dyn FnMut(&mut Fields<'_>)) -> (StoredTables, Vec<u8>) {
        let space = SharedSpace::default();
        let mut schemas = Vec::new();
        let mut rows = Vec::new();
        list(&mut Fields(&mut |Part { field, suffix, schema, slot }| {
            let name = [field, suffix].concat();
            let layout = (schema.layout)();
            initial::encode(&name, &layout, slot, &mut rows);
            *slot = Slot { space: space.clone(), position: schemas.len() };
            schemas.push((layout, schema));
            let mut space = space.lock();
            assert!(!space.names.contains(&name), "{} has two tables named {name:?}", link.type_name());
            space.names.push(name);
            space.catalog.extents.push(None);
        }));
        let tables = StoredTables {
            space,
            link,
            schemas,
            written: Catalog::default(),
            ledger_rows: LedgerRows::default(),
            reclaim: Reclaim::default(),
            entry_bytes: 0,
            unwritten_bytes: 0,
            unflushed_work: 0,
        };
        (tables, rows)
    }

    pub(crate) fn attach(&mut self, engine: Box<dyn RowEngine>) {
        self.space.lock().engine = Some(engine);
    }

    pub(crate) fn engine(&self) -> Result<MappedMutexGuard<'_, dyn RowEngine>> {
        let engine = MutexGuard::try_map(self.space.lock(), |space| space.engine.as_deref_mut());
        engine.map_err(|_| {
            let name = self.link.type_name();
            StorageError::Invalid(format!("{name} has tables, but no engine; call TableMachine::attach first"))
        })
    }

    /// Reads the catalog, checks that this release can use the tables, and returns the ledger.
    pub(crate) fn load(&mut self) -> Result<Ledger> {
        let (ledger_rows, rows) = LedgerRows::load(self.read_all(LEDGER)?, self.read_all(LEDGER_PART)?)?;
        let mut ledger = Ledger::load(self.link.clone(), rows, true)?;
        ledger.expect_initial();
        let catalog = self.read_catalog()?;
        for (position, extent) in catalog.extents.iter().enumerate() {
            extent.map_or(Ok(()), |extent| self.check_ends(position, extent))?;
        }
        self.link.publish_table_bytes(catalog.bytes());
        let mut space = self.space.lock();
        space.changes.clear();
        space.catalog.clone_from(&catalog);
        self.written = catalog;
        self.ledger_rows = ledger_rows;
        self.reclaim = Reclaim::default();
        self.entry_bytes = 0;
        self.unwritten_bytes = 0;
        Ok(ledger)
    }

    fn read_all(&self, kind: u8) -> Result<Page> {
        let mut rest = rows_with(&[kind]);
        let mut rows = Page::new();
        loop {
            let mut page = self.engine()?.scan_rows(&rest, PAGE_ROWS, PAGE_BYTES)?;
            let Some((last, _)) = page.last() else { return Ok(rows) };
            rest.from = Bound::Excluded(last.clone());
            rows.append(&mut page);
        }
    }

    fn read_catalog(&self) -> Result<Catalog> {
        let next_number = self.engine()?.get_row(&[NEXT_NUMBER])?;
        let next_number = next_number.map_or(Ok(0), |row| take_number(&mut &row[..]))?;
        let mut catalog = Catalog { extents: vec![None; self.schemas.len()], next_number };
        for (key, value) in self.read_all(CATALOG)? {
            let (extent, layout) = Extent::decode(&value)?;
            match self.position(&key[1..], layout.as_bytes()) {
                Ok(position) => catalog.extents[position] = Some(extent),
                Err(_) if extent.rows == 0 => {}
                Err(error) => return Err(error),
            }
        }
        Ok(catalog)
    }

    /// Finds the field for a stored table.
    fn position(&self, name: &[u8], layout: &[u8]) -> Result<usize> {
        let position = self.space.lock().names.iter().position(|own| own.as_bytes() == name);
        let name = name.escape_ascii();
        match position.map(|position| (position, &self.schemas[position].0)) {
            Some((position, own)) if own.as_bytes() == layout => Ok(position),
            Some((_, own)) => Err(self.refusal(&format!(
                "the table \"{name}\" has keys of ({}), but its field has keys of ({own}); keep the old key, and copy the rows to a new table",
                layout.escape_ascii()
            ))),
            None => Err(self.refusal(&format!(
                "it has no field for the stored table \"{name}\"; if the field was renamed, add #[table(name = \"{name}\")]; to drop a table, clear it in one release and remove it in the next"
            ))),
        }
    }

    fn check_ends(&self, position: usize, extent: Extent) -> Result<()> {
        let prefix = row_key(extent.number, &[]);
        for reverse in [false, true] {
            let page =
                self.engine()?.scan_rows(&ScanRange { reverse, ..rows_with(&prefix) }, CHECKED_ROWS, PAGE_BYTES)?;
            for (key, row) in page {
                self.check_row(position, key.slice(prefix.len()..), &row)?;
            }
        }
        Ok(())
    }

    fn check_row(&self, position: usize, key: Bytes, row: &[u8]) -> Result<()> {
        let checked = (self.schemas[position].1.check)(key, row);
        checked.map_err(|why| self.misread(&format!("{} has {why}", self.space.lock().describe(position))))
    }

    /// Returns the error that suspends a replica which has found a row that breaks the row rule.
    pub(super) fn misread(&self, why: &str) -> StorageError {
        self.refusal(&format!(
            "{why}; a row's type may only gain Option fields and variants, so keep a renamed field's name with #[serde(rename)], and make any other change in a new table; if two releases have written different fields or variants, declare both"
        ))
    }

    fn refusal(&self, why: &str) -> StorageError {
        StorageError::Suspended(format!(
            "this release of {} cannot use its data: {why}; nothing is lost: start the release that wrote the data, or fix this one",
            self.link.type_name()
        ))
    }

    /// Adds the rows with which the application has filled a new state, unless a command has overtaken them.
    pub(crate) fn load_initial(&mut self, mut rows: &[u8]) -> Result<()> {
        if self.space.lock().catalog.next_number > 0 {
            return Ok(());
        }
        while !rows.is_empty() {
            let [name, layout, key, row] =
                initial::decode(&mut rows).ok_or_else(|| self.refusal("the initial state has no tables"))?;
            let position = self.position(&name, &layout)?;
            self.check_row(position, key.clone(), &row)?;
            self.space.lock().replace(position, &key, Some(row)).map_err(|fault| match fault {
                Fault::Storage(error) => error,
                Fault::Schema(why) | Fault::Limit(why) => self.refusal(&why),
            })?;
        }
        Ok(())
    }

    /// Ends the entry at `index`, and writes the changes so far if they are many.
    pub(crate) fn end_entry(&mut self, index: Index, ledger: &mut Ledger) -> Result<()> {
        self.unwritten_bytes += mem::take(&mut self.entry_bytes);
        if self.unwritten_bytes >= WRITE_BYTES { self.write(index, ledger) } else { Ok(()) }
    }

    /// Writes the rows, the catalog and the ledger in one batch, as of `applied`.
    pub(crate) fn write(&mut self, applied: Index, ledger: &mut Ledger) -> Result<()> {
        let mut batch = self.take_changes();
        let rows = batch.len();
        if probes::SESSIONS_WRITTEN_LATE.is_on() {
            self.engine()?.write_rows(mem::take(&mut batch), applied)?;
            self.engine()?.flush()?;
        }
        self.ledger_rows.write(ledger.take_changes(), &mut batch);
        let mut space = self.space.lock();
        let engine = space.engine.as_deref_mut().ok_or_else(damaged)?;
        engine.write_rows(batch, applied)?;
        // Deleting more than the commands have written keeps up with any workload.
        self.reclaim.step(engine, (2 * rows).clamp(1, WRITE_BYTES))?;
        if self.unflushed_work >= FLUSH_WORK_BYTES {
            match engine.flush() {
                // The store is waiting for space, and has lost nothing.
                Ok(_) | Err(StorageError::Full { .. }) => self.unflushed_work = 0,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Writes a converted state's rows, with all of its ledger's.
    pub(crate) fn write_with(&mut self, applied: Index, ledger: Page) -> Result<()> {
        let mut batch = self.take_changes();
        self.ledger_rows.write(ledger.into_iter().map(|(key, value)| KvOp::Put(key, value)).collect(), &mut batch);
        self.engine()?.write_rows(batch, applied)
    }

    fn take_changes(&mut self) -> KvBatch {
        let space = &mut *self.space.lock();
        self.unwritten_bytes = 0;
        self.reclaim.is_done &= space.changes.last_key_value().is_none_or(|(key, _)| key[0] != CLEARED);
        let mut changes = mem::take(&mut space.changes);
        for (position, extent) in space.catalog.extents.iter().enumerate() {
            if *extent != self.written.extents[position] {
                let key = key_of(CATALOG, space.names[position].as_bytes());
                changes.insert(key, extent.map(|extent| extent.encode(&self.schemas[position].0)));
            }
        }
        if space.catalog.next_number != self.written.next_number {
            changes.insert(key_of(NEXT_NUMBER, &[]), Some(space.catalog.next_number.to_be_bytes().to_vec().into()));
        }
        self.written.clone_from(&space.catalog);
        self.link.publish_table_bytes(self.written.bytes());
        let operation = |(key, row): (Bytes, Option<Bytes>)| match row {
            Some(row) => KvOp::Put(key, row),
            None => KvOp::Delete(key),
        };
        changes.into_iter().map(operation).collect()
    }

    /// Deletes cleared rows, between two batches.
    pub(crate) fn reclaim(&mut self) -> Result<()> {
        let mut space = self.space.lock();
        let Some(engine) = space.engine.as_deref_mut() else { return Ok(()) };
        (0..IDLE_RECLAIM_STEPS).try_for_each(|_| self.reclaim.step(engine, PAGE_ROWS))
    }

    /// Records that a flush has begun.
    pub(crate) fn note_flush(&mut self) {
        self.unflushed_work = 0;
    }

    /// Returns each table's name and key prefix.
    fn prefixes(&self) -> Vec<(String, Bytes)> {
        let names = &self.space.lock().names;
        let prefix = |(name, extent): (&String, &Option<Extent>)| Some((name.clone(), row_key((*extent)?.number, &[])));
        names.iter().zip(&self.written.extents).filter_map(prefix).collect()
    }

    pub(crate) fn snapshot(&self) -> Result<Box<dyn SnapshotSource>> {
        let mut prefixes: Vec<Bytes> = self.prefixes().into_iter().map(|(_, prefix)| prefix).collect();
        prefixes.extend([CATALOG, LEDGER, LEDGER_PART, NEXT_NUMBER].map(|kind| key_of(kind, &[])));
        prefixes.sort();
        Ok(self.engine()?.snapshot_rows(prefixes.iter().map(|prefix| rows_with(prefix)).collect()))
    }

    pub(crate) fn pin(&self) -> Result<PinnedTables> {
        let mut tables = self.prefixes();
        tables.sort();
        let tables = tables.into_iter().map(|(name, prefix)| (name, prefix.clone(), rows_with(&prefix)));
        Ok(PinnedTables::new(self.engine()?.pin_rows(), tables))
    }

    /// Returns the total size of all keys and rows.
    pub(crate) fn bytes(&self) -> u64 {
        self.written.bytes()
    }

    /// Reports a call that has no caller to refuse, and has done more work than a command may.
    pub(super) fn report_excess(&self, what: &str) {
        tracing::warn!("{what}");
        if self.link.is_rehearsing.load(Ordering::Relaxed) {
            self.link.fault.get_or_init(|| what.to_owned());
        }
    }
}

impl Drop for StoredTables {
    /// The node's handles may outlive the state, and a comparison's pin must not keep the store open.
    fn drop(&mut self) {
        self.link.comparisons().forget_copy();
    }
}

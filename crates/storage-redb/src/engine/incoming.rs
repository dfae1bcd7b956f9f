//! The rows that will replace a group's data. They are written to a second table, which takes the first one's place.

use std::mem;

use bytes::Bytes;
use coracle_core::Index;
use coracle_storage::{Page, Result, internal::simulator::limit};
use redb::ReadableTable;

use super::{Shared, group::Group, kv::check_size};
use crate::{
    buffer::changes::Changes,
    database::{Part, Table, transaction::Transaction},
    internal::probes,
    row::Stored,
};

/// The row that marks the table as complete.
const LABEL: &[u8] = b"";

/// Rows that are not written to the database yet.
#[derive(Default)]
pub(crate) struct Incoming {
    rows: Page,
    bytes: usize,
}

impl Incoming {
    /// Adds rows. Returns the buffered rows once they fill a transaction.
    pub(super) fn add(&mut self, page: Page) -> Result<Option<Incoming>> {
        page.iter().try_for_each(|(key, value)| check_size(key, value))?;
        self.bytes += page.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
        self.rows.extend(page);
        Ok((self.bytes >= limit(8 << 20, 64 << 10)).then(|| mem::take(self)))
    }
}

impl Shared {
    /// Starts an empty table for rows that total `bytes`, if they fit on the disk.
    pub(crate) fn begin_incoming(&self, group: &Group, bytes: u64) -> Result<()> {
        self.discard_incoming(group)?;
        self.renew_if_small()?;
        // Pages are not quite full, and some rows get an index entry.
        self.check_room(bytes.saturating_add(bytes / 16), self.snapshot_margin()?)
    }

    /// Adds rows while the current data stays in use.
    pub(crate) fn add_incoming(&self, group: &Group, page: Page) -> Result<()> {
        let full = group.lock().incoming.add(page)?;
        full.map_or(Ok(()), |rows| self.write_incoming_if_room(group, &rows))
    }

    /// Writes the remaining rows, and then the label.
    pub(crate) fn seal_incoming(&self, group: &Group, label: &[u8]) -> Result<()> {
        let rows = mem::take(&mut group.lock().incoming);
        self.write_incoming_if_room(group, &rows)?;
        let row = [(LABEL, Some(Stored::Inline(label)))];
        self.transact("complete a snapshot", |transaction| {
            transaction.change(group.id, Part::Incoming, row.into_iter())
        })
    }

    /// A commit that waits for space would block all groups, and only another commit could free any.
    fn write_incoming_if_room(&self, group: &Group, rows: &Incoming) -> Result<()> {
        self.check_room(rows.bytes as u64, self.snapshot_margin()? / 2)?;
        self.write_incoming(group, rows)
    }

    pub(super) fn write_incoming(&self, group: &Group, incoming: &Incoming) -> Result<()> {
        let rows = incoming.rows.iter().map(|(key, value)| (&key[..], Some(Stored::Inline(value))));
        self.transact("write a snapshot", |transaction| {
            if self.prefers_value_log()
                && let Some((rows, _)) = transaction.separate(rows.clone(), self.pacing.segment_bytes)?
            {
                return transaction.change(group.id, Part::Incoming, rows.into_iter());
            }
            transaction.change(group.id, Part::Incoming, rows)
        })?;
        // An idle reader's view would keep every page that these commits replace.
        self.close_tables();
        Ok(())
    }

    /// Returns the label of a group's table, if it is complete.
    pub(crate) fn incoming_label(&self, group: &Group) -> Result<Option<Bytes>> {
        self.incoming_table(group)?.map_or(Ok(None), |table| self.label(&table))
    }

    pub(super) fn label(&self, table: &Table) -> Result<Option<Bytes>> {
        let row = self.read("read the data", || Ok(table.get(LABEL)?.map(|row| row.value().to_vec())))?;
        let stored = row.as_deref().map(|row| self.database.decode(LABEL, row)).transpose();
        Ok(match stored.map_err(|error| self.fail(error))? {
            Some(Stored::Inline(label)) => Some(Bytes::copy_from_slice(label)),
            _ => None,
        })
    }

    fn incoming_table(&self, group: &Group) -> Result<Option<Table>> {
        self.check()?;
        let view = self.database.view().map_err(|error| self.fail(error))?;
        self.read("read the data", move || view.table(group.id, Part::Incoming))
    }

    pub(crate) fn discard_incoming(&self, group: &Group) -> Result<()> {
        group.lock().incoming = Incoming::default();
        if self.incoming_table(group)?.is_some() {
            self.transact("delete an incomplete snapshot", |transaction| transaction.clear(group.id, Part::Incoming))?;
            self.close_tables();
        }
        Ok(())
    }

    /// Switches to the table, after the group's changes were discarded.
    pub(crate) fn switch_to_incoming(&self, group: &Group, applied: Index, has_label: bool) -> Result<()> {
        probes::SNAPSHOT_SWITCH.widen();
        self.transact("install a snapshot", |transaction: &Transaction<'_>| {
            transaction.change(group.id, Part::Incoming, has_label.then_some((LABEL, None)).into_iter())?;
            transaction.swap(group.id)?;
            transaction.set_applied(group.id, applied)
        })?;
        let mut layers = group.lock();
        layers.close_table();
        layers.changed = Changes::after(applied);
        layers.gaps.invalidate();
        (layers.flushed, layers.is_replacing) = (applied, false);
        drop(layers);
        self.close_tables();
        Ok(())
    }
}

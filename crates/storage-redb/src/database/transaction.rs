//! Write transactions, which keep the table sizes, the value log and any database copy in sync with the rows.

use std::{cell::RefCell, mem};

use coracle_core::{GroupId, Index};
use redb::{ReadableTable, TableDefinition, WriteTransaction};

use super::{GROUPS, Part, Writer, pack::write_rows};
use crate::{
    internal::probes,
    row::{self, Changed, Pointer, Stored},
    value_log::{Segments, ValueLog},
};

/// Number of changes that are mirrored into a database copy at once.
const REPEATED_ROWS: usize = 256;

pub(crate) struct Transaction<'a> {
    pub(crate) inner: WriteTransaction,
    pub(crate) writer: RefCell<Writer>,
    pub(crate) values: &'a ValueLog,
}

impl Transaction<'_> {
    /// Sets and deletes rows.
    pub(crate) fn change<'a>(
        &self,
        group: GroupId,
        part: Part,
        rows: impl Iterator<Item = Changed<'a>>,
    ) -> Result<(), redb::Error> {
        self.change_table(&part.name(group), rows)
    }

    fn change_table<'a>(&self, name: &str, rows: impl Iterator<Item = Changed<'a>>) -> Result<(), redb::Error> {
        let Writer { usage, copy, .. } = &mut *self.writer.borrow_mut();
        let mut table = self.inner.open_table(TableDefinition::new(name))?;
        let mut repeated = Vec::new();
        let rows = rows.inspect(|&(key, value)| {
            if let Some(copy) =
                copy.as_mut().filter(|copy| probes::COPIED_ROW_CHANGED.finds(copy.position.covers(name, key)))
            {
                let mut row = Vec::new();
                repeated.push((key.to_vec(), value.inspect(|value| row::encode(key, *value, &mut row)).map(|_| row)));
                if repeated.len() == REPEATED_ROWS {
                    copy.change(name, &mem::take(&mut repeated));
                }
            }
        });
        write_rows(&mut table, &mut usage.tally(name), rows, row::encode)?;
        if let Some(copy) = copy {
            copy.change(name, &repeated);
        }
        Ok(())
    }

    /// Appends the large values among `rows` to the value log, and returns the rows with pointers in their place.
    /// Returns `None` if there are none, or if the value log has no room: the database may have free pages for them.
    pub(crate) fn separate<'a>(
        &self,
        rows: impl Iterator<Item = Changed<'a>>,
        segment_bytes: u64,
    ) -> Result<Option<(Vec<Changed<'a>>, Segments)>, redb::Error> {
        let large = |(key, value): &Changed<'a>| match value {
            Some(Stored::Inline(value)) if value.len() >= self.values.large_bytes => Some((*key, *value)),
            _ => None,
        };
        let mut rows: Vec<_> = rows.collect();
        let values: Vec<_> = rows.iter().filter_map(large).collect();
        if values.is_empty() {
            return Ok(None);
        }
        let Some((pointers, segments)) = self.values.append(&values, segment_bytes)? else { return Ok(None) };
        for ((_, value), pointer) in rows.iter_mut().filter(|row| large(row).is_some()).zip(pointers) {
            *value = Some(Stored::Pointer(pointer));
        }
        Ok(Some((rows, segments)))
    }

    /// Returns the value log pointers in a group's committed rows.
    pub(crate) fn pointers<'a>(
        &self,
        group: GroupId,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Result<Vec<Option<Pointer>>, redb::Error> {
        let table = self.inner.open_table(TableDefinition::<&[u8], &[u8]>::new(&Part::Rows.name(group)))?;
        keys.map(|key| Ok(table.get(key)?.and_then(|row| row::pointer(key, row.value())))).collect()
    }

    /// Re-appends values to the value log, skipping those whose rows have changed. Returns `false` if there was no
    /// room.
    pub(crate) fn move_values(
        &self,
        name: &str,
        values: &[(Vec<u8>, Pointer, Vec<u8>)],
        segment_bytes: u64,
    ) -> Result<bool, redb::Error> {
        // The group may have been deleted, and opening its table would create it again.
        if !self.writer.borrow().usage.references.has_any(name) {
            return Ok(true);
        }
        let table = self.inner.open_table(TableDefinition::<&[u8], &[u8]>::new(name))?;
        let mut unchanged = Vec::new();
        for (key, pointer, value) in values {
            let current = table.get(&key[..])?.and_then(|row| row::pointer(key, row.value()));
            if !probes::MOVED_ROW_CHANGED.finds(current != Some(*pointer)) {
                unchanged.push((&key[..], Some(Stored::Inline(value))));
            }
        }
        drop(table);
        match self.separate(unchanged.iter().copied(), segment_bytes)? {
            Some((rows, _)) => self.change_table(name, rows.into_iter()).map(|()| true),
            None => Ok(unchanged.is_empty()),
        }
    }

    pub(crate) fn set_applied(&self, group: GroupId, applied: Index) -> Result<(), redb::Error> {
        let mut row = Vec::new();
        row::encode(&group.0.to_le_bytes(), Stored::Inline(&applied.0.to_le_bytes()), &mut row);
        self.inner.open_table(GROUPS)?.insert(group.0, &row[..])?;
        Ok(())
    }

    /// Drops one of a group's tables.
    pub(crate) fn clear(&self, group: GroupId, part: Part) -> Result<(), redb::Error> {
        let (name, Writer { usage, copy, .. }) = (part.name(group), &mut *self.writer.borrow_mut());
        self.inner.delete_table(TableDefinition::<&[u8], &[u8]>::new(&name))?;
        usage.clear(&name);
        if let Some(copy) = copy {
            copy.clear(&name);
        }
        Ok(())
    }

    /// Deletes a group's tables and its applied index.
    pub(crate) fn delete_group(&self, group: GroupId) -> Result<(), redb::Error> {
        [Part::Rows, Part::Incoming, Part::Journal].into_iter().try_for_each(|part| self.clear(group, part))?;
        self.inner.open_table(GROUPS)?.remove(group.0)?;
        Ok(())
    }

    /// Replaces a group's rows with the incoming snapshot rows.
    pub(crate) fn swap(&self, group: GroupId) -> Result<(), redb::Error> {
        let incoming = Part::Incoming.name(group);
        let rows = Part::Rows.name(group);
        self.clear(group, Part::Rows)?;
        // Create the table if the snapshot had no rows.
        drop(self.inner.open_table(TableDefinition::<&[u8], &[u8]>::new(&incoming))?);
        self.inner.rename_table(
            TableDefinition::<&[u8], &[u8]>::new(&incoming),
            TableDefinition::<&[u8], &[u8]>::new(&rows),
        )?;
        let Writer { usage, copy, .. } = &mut *self.writer.borrow_mut();
        usage.rename(&incoming, &rows);
        if let Some(copy) = copy {
            copy.is_outdated = true;
        }
        Ok(())
    }
}

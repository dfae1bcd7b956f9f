//! Counts the bytes that each table references in each segment of the [value log](crate::value_log).
//!
//! The counts are exact, and are committed with the rows. A segment without references is deleted.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    mem,
};

use redb::{ReadTransaction, ReadableTable, TableDefinition, TableError, WriteTransaction};

use super::{FORMAT_WITH_VALUE_LOG, METADATA, journal};
use crate::{
    row::{self, Pointer, Stored},
    value_log::Counts,
};

const REFERENCES: TableDefinition<'_, &str, Vec<(u32, u64)>> = TableDefinition::new("references");

#[derive(Debug, Default)]
pub(crate) struct References {
    tables: BTreeMap<String, Counts>,
    /// Last saved counts for each table that may have changed since.
    changed: BTreeMap<String, Counts>,
    /// Saved counts, summed over all tables.
    totals: Counts,
}

impl References {
    pub(crate) fn load(transaction: &ReadTransaction) -> Result<References, redb::Error> {
        let mut references = References::default();
        let table = match transaction.open_table(REFERENCES) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(references),
            table => table?,
        };
        for row in table.iter()? {
            let (name, counts) = row?;
            let counts: Counts = counts.value().into_iter().collect();
            counts.iter().for_each(|(segment, bytes)| add(&mut references.totals, *segment, *bytes));
            references.tables.insert(name.value().to_owned(), counts);
        }
        Ok(references)
    }

    /// Writes the counts that have changed, and marks the database as unreadable for builds without a value log.
    pub(crate) fn save(&mut self, transaction: &WriteTransaction) -> Result<(), redb::Error> {
        if self.changed.is_empty() {
            return Ok(());
        }
        if self.totals.is_empty() {
            transaction.open_table(METADATA)?.insert("format", FORMAT_WITH_VALUE_LOG)?;
        }
        let mut table = transaction.open_table(REFERENCES)?;
        for (name, old) in mem::take(&mut self.changed) {
            let new = self.tables.remove(&name).unwrap_or_default();
            old.into_iter().try_for_each(|(segment, bytes)| subtract(&mut self.totals, segment, bytes))?;
            new.iter().for_each(|(segment, bytes)| add(&mut self.totals, *segment, *bytes));
            if new.is_empty() {
                table.remove(&name[..])?;
            } else {
                table.insert(&name[..], new.clone().into_iter().collect::<Vec<_>>())?;
                self.tables.insert(name, new);
            }
        }
        Ok(())
    }

    /// Counts a pointer that was written to a table.
    pub(crate) fn add(&mut self, name: &str, pointer: Pointer) {
        add(self.table(name), pointer.segment, pointer.len.into());
    }

    /// Stops counting a pointer that was deleted from a table.
    pub(crate) fn remove(&mut self, name: &str, pointer: Pointer) -> Result<(), redb::Error> {
        subtract(self.table(name), pointer.segment, pointer.len.into())
    }

    /// Stops counting a table's pointers, and returns their counts.
    pub(crate) fn take(&mut self, name: &str) -> Counts {
        if self.has_any(name) { mem::take(self.table(name)) } else { Counts::new() }
    }

    /// Moves a table's counts when it replaces an empty table.
    pub(crate) fn rename(&mut self, from: &str, to: &str) {
        let counts = self.take(from);
        if !counts.is_empty() {
            *self.table(to) = counts;
        }
    }

    /// Returns a table's counts for modification.
    fn table(&mut self, name: &str) -> &mut Counts {
        let counts = self.tables.entry(name.to_owned()).or_default();
        if !self.changed.contains_key(name) {
            self.changed.insert(name.to_owned(), counts.clone());
        }
        counts
    }

    /// Returns the size of the values that a table references.
    pub(crate) fn table_bytes(&self, name: &str) -> u64 {
        self.tables.get(name).map_or(0, |counts| counts.values().sum())
    }

    pub(crate) fn has_any(&self, name: &str) -> bool {
        self.tables.contains_key(name)
    }

    /// Returns the committed counts, summed over all tables.
    pub(crate) fn totals(&self) -> &Counts {
        &self.totals
    }

    /// Returns the segments that a journal or an incomplete snapshot references.
    pub(crate) fn unsettled(&self) -> BTreeSet<u32> {
        let others = self.tables.iter().filter(|(name, _)| !name.starts_with("rows/"));
        others.flat_map(|(_, counts)| counts.keys().copied()).collect()
    }

    /// Returns the tables that reference any of `segments`.
    pub(crate) fn tables_using(&self, segments: &BTreeSet<u32>) -> BTreeSet<String> {
        let using = self.tables.iter().filter(|(_, counts)| counts.keys().any(|segment| segments.contains(segment)));
        using.map(|(name, _)| name.clone()).collect()
    }
}

/// Returns the pointers in a row from table `name`, with their keys. A journal chunk can contain many.
pub(crate) fn pointers<'a>(
    name: &str,
    key: &'a [u8],
    row: &'a [u8],
) -> impl Iterator<Item = (&'a [u8], Pointer)> + use<'a> {
    let chunk = name.starts_with("journal/").then(|| journal::decode(key, row)).flatten();
    let journaled = chunk.into_iter().flatten().filter_map(|(key, value)| match value {
        Some(Stored::Pointer(pointer)) => Some((key, pointer)),
        _ => None,
    });
    row::pointer(key, row).map(|pointer| (key, pointer)).into_iter().chain(journaled)
}

fn add(counts: &mut Counts, segment: u32, bytes: u64) {
    *counts.entry(segment).or_default() += bytes;
}

/// Fails rather than let a count reach zero while the segment is still in use.
fn subtract(counts: &mut Counts, segment: u32, bytes: u64) -> Result<(), redb::Error> {
    match counts.entry(segment) {
        Entry::Occupied(count) if *count.get() == bytes => drop(count.remove()),
        Entry::Occupied(mut count) if *count.get() > bytes => *count.get_mut() -= bytes,
        _ => return Err(redb::Error::Corrupted(format!("wrong reference count for value log segment {segment}"))),
    }
    Ok(())
}

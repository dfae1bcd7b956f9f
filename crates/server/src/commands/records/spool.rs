//! Temporary storage for the Redis collections in a dump or backup.
//!
//! Backups and older dumps list a collection's elements far from its key, and include leftovers from deleted
//! collections. Which rows form a collection is known only after the last line, so they are spooled to a temporary
//! database.

use std::{env, io, ops::Bound, time::Duration};

use bytes::Bytes;
use coracle::level::KeyRange;
use coracle_redis::copy::{Collection, Row};
use redb::{
    Database, ReadableTable, TableDefinition, WriteTransaction,
    backends::{FileBackend, InMemoryBackend},
};

use super::Record;
use crate::common::exit::{Failure, Outcome};

/// Head or marker, TTL in milliseconds and line number.
type MarkerRow<'a> = (&'a [u8], Option<u64>, u64);

const MARKERS: TableDefinition<'_, &[u8], MarkerRow<'_>> = TableDefinition::new("markers");
const ELEMENTS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("elements");
/// Memory above which the database spills to its file.
const CACHE_BYTES: usize = 16 << 20;

/// Collections that are held until the input is fully read. The database is created on first use.
#[derive(Default)]
pub(crate) struct Spool(Option<Tables>);

struct Tables {
    /// Never committed, so nothing is synced. Declared first because it must be dropped before the database.
    txn: WriteTransaction,
    _database: Database,
}

/// Collection in the input.
pub(super) struct Marker {
    pub(super) collection: Collection,
    pub(super) ttl: Option<Duration>,
    pub(super) line: u64,
}

impl Tables {
    fn create() -> Result<Tables, redb::Error> {
        let mut builder = Database::builder();
        builder.set_cache_size(CACHE_BYTES);
        let database = match tempfile::tempfile() {
            Ok(file) => builder.create_with_backend(FileBackend::new(file))?,
            // Containers often have no writable temporary directory.
            Err(_) => builder.create_with_backend(InMemoryBackend::new())?,
        };
        Ok(Tables { txn: database.begin_write()?, _database: database })
    }
}

impl Spool {
    /// Keeps a record that belongs to a collection, and drops a transient one. Returns any other to the caller.
    pub(crate) fn add(&mut self, line: u64, record: Record) -> Outcome<Option<Record>> {
        let row = Row::of(&record.key, &record.value);
        if self.0.is_none() && matches!(row, Row::Head(_) | Row::Element(_)) {
            self.0 = Some(Tables::create().map_err(failure)?);
        }
        let key = &record.key[..];
        let value = &record.value[..];
        let ttl = record.ttl.map(|ttl| u64::try_from(ttl.as_millis().max(1)).unwrap_or(u64::MAX));
        self.with(|txn| {
            match row {
                Row::Head(_) => drop(txn.open_table(MARKERS)?.insert(key, (value, ttl, line))?),
                Row::Element(_) => drop(txn.open_table(ELEMENTS)?.insert(key, value)?),
                // The last line for a key wins.
                Row::Plain => drop(txn.open_table(MARKERS)?.remove(key)?),
                _ => {}
            }
            Ok(())
        })?;
        Ok(matches!(row, Row::Plain | Row::Setting).then_some(record))
    }

    /// Returns whether the input had no rows of collections.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the next collection in key order.
    pub(super) fn marker_after(&self, key: Option<&[u8]>) -> Outcome<Option<Marker>> {
        self.with(|txn| {
            let markers = txn.open_table(MARKERS)?;
            let from = key.map_or(Bound::Unbounded, Bound::Excluded);
            let Some((key, entry)) = markers.range((from, Bound::Unbounded))?.next().transpose()? else {
                return Ok(None);
            };
            let (value, ttl, line) = entry.value();
            Ok(match Row::of(&Bytes::copy_from_slice(key.value()), &Bytes::copy_from_slice(value)) {
                Row::Head(collection) => Some(Marker { collection, ttl: ttl.map(Duration::from_millis), line }),
                _ => None,
            })
        })
    }

    /// Returns the first element rows in `range`: at most `count_max`, and about `bytes_max` in total.
    pub(super) fn rows(&self, range: &KeyRange, count_max: usize, bytes_max: usize) -> Outcome<Vec<(Bytes, Bytes)>> {
        self.with(|txn| {
            let mut rows = Vec::new();
            let mut bytes = 0;
            let bounds = (range.from.as_ref().map(|key| &key[..]), range.to.as_ref().map(|key| &key[..]));
            for row in txn.open_table(ELEMENTS)?.range(bounds)?.take(count_max) {
                let (key, value) = row?;
                bytes += key.value().len() + value.value().len();
                rows.push((Bytes::copy_from_slice(key.value()), Bytes::copy_from_slice(value.value())));
                if bytes >= bytes_max {
                    break;
                }
            }
            Ok(rows)
        })
    }

    /// Counts the element rows in `range`.
    pub(super) fn count(&self, range: &KeyRange) -> Outcome<u64> {
        let bounds = (range.from.as_ref().map(|key| &key[..]), range.to.as_ref().map(|key| &key[..]));
        self.with(|txn| {
            Ok(txn.open_table(ELEMENTS)?.range(bounds)?.try_fold(0, |count, row| row.map(|_| count + 1))?)
        })
    }

    /// Counts the collections that have elements in the input, but no key.
    pub(super) fn orphans(&self) -> Outcome<u64> {
        // A renamed collection's rows may be under its former keys.
        let renamed: Vec<Collection> = self.with(|txn| {
            let mut renamed = Vec::new();
            for entry in txn.open_table(MARKERS)?.iter()? {
                let (key, head) = entry?;
                if let Row::Head(it) =
                    Row::of(&Bytes::copy_from_slice(key.value()), &Bytes::copy_from_slice(head.value().0))
                {
                    renamed.extend(Some(it).filter(|it| !it.claims().is_empty()));
                }
            }
            Ok(renamed)
        })?;
        let mut count = 0;
        let mut rest = KeyRange::all();
        while let Some((key, value)) = self.rows(&rest, 1, 0)?.pop()
            && let Row::Element(owner) = Row::of(&key, &value)
        {
            let head = self.with(|txn| {
                Ok(txn.open_table(MARKERS)?.get(&owner.key[..])?.map(|head| Bytes::copy_from_slice(head.value().0)))
            })?;
            let head = head.map(|head| Row::of(&owner.key, &head));
            let is_owned = matches!(head, Some(Row::Head(collection)) if collection.owns(&key));
            count += u64::from(!is_owned && !renamed.iter().any(|collection| collection.owns(&key)));
            let Bound::Excluded(end) = owner.rows.to else { break };
            rest.from = Bound::Included(end);
        }
        Ok(count)
    }

    /// Runs `work` on the database. Without a database, returns the empty result.
    fn with<T: Default>(&self, work: impl FnOnce(&WriteTransaction) -> Result<T, redb::Error>) -> Outcome<T> {
        self.0.as_ref().map_or_else(|| Ok(T::default()), |tables| work(&tables.txn).map_err(failure))
    }
}

fn failure(error: redb::Error) -> Failure {
    let folder = env::temp_dir();
    Failure::io(format_args!("could not buffer Redis collections in {}", folder.display()), &io::Error::other(error))
        .hint("Set TMPDIR to a directory with more free space.")
}

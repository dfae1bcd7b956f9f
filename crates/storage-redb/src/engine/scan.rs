//! Range scans that merge in-memory changes with committed rows.

use std::ops::{self, Bound};

use bytes::Bytes;
use coracle_storage::{Detail, Result, ScanRange, ValueStart, VisitRow};
use redb::{Range, ReadableTable};

use super::group::Frozen;
use crate::{
    buffer::changes::Changes,
    database::{Database, Row, Table, check_bounds},
    row::{Changed, Stored},
};

/// The rows that a scan asks for: at most `count_max`, stopping once `bytes_max` is reached.
#[derive(Clone, Copy)]
pub(crate) struct Request {
    pub(crate) count_max: usize,
    pub(crate) bytes_max: usize,
    pub(crate) values: Detail,
}

/// A copy of the newest changes in a range, so that the group need not stay locked while committed rows are read.
pub(crate) struct Chunk {
    /// The keys and values, one after the other.
    buffer: Vec<u8>,
    /// Each key's range in `buffer`, and the end offset of its value, or `None` for a tombstone.
    rows: Vec<(ops::Range<usize>, Option<usize>)>,
    /// Whether there are more changes in the range after the copied ones.
    is_cut: bool,
    is_reverse: bool,
}

impl Chunk {
    /// Copies the first changes in a range: at most `count_max` values and `tombstones_max` deletions, stopping once
    /// `bytes_max` is reached.
    pub(crate) fn copy(
        changes: &Changes,
        range: &ScanRange,
        Request { count_max, bytes_max, values: needed }: Request,
        tombstones_max: usize,
    ) -> Chunk {
        let from = slice(&range.from);
        let to = slice(&range.to);
        let mut rows = changes.range(from, to);
        let mut next = || if range.reverse { rows.next_back() } else { rows.next() };
        let mut chunk = Chunk { buffer: Vec::new(), rows: Vec::new(), is_cut: false, is_reverse: range.reverse };
        let mut values = 0;
        while let Some((key, value)) = next() {
            let start = chunk.buffer.len();
            let tombstones = chunk.rows.len() - values;
            let is_full = values >= count_max || tombstones >= tombstones_max || start >= bytes_max;
            chunk.is_cut = is_full && !chunk.rows.is_empty();
            if chunk.is_cut {
                break;
            }
            // Only frozen buffers contain pointers.
            let value = value.and_then(|value| if let Stored::Inline(value) = value { Some(value) } else { None });
            values += usize::from(value.is_some());
            chunk.buffer.extend_from_slice(key);
            chunk.buffer.extend_from_slice(value.filter(|_| needed != Detail::Key).unwrap_or_default());
            chunk.rows.push((start..start + key.len(), value.map(|_| chunk.buffer.len())));
        }
        chunk
    }

    fn iter(&self) -> impl Iterator<Item = Changed<'_>> {
        self.rows
            .iter()
            .map(|(key, end)| (&self.buffer[key.clone()], end.map(|end| Stored::Inline(&self.buffer[key.end..end]))))
    }

    /// Returns the subrange whose changes were all copied.
    pub(crate) fn covered(&self, range: &ScanRange) -> ScanRange {
        match self.last() {
            Some(last) if self.is_reverse => ScanRange { from: Bound::Included(last), ..range.clone() },
            Some(last) => ScanRange { to: Bound::Included(last), ..range.clone() },
            None => range.clone(),
        }
    }

    /// Returns the subrange after the copied changes, or `None` if there is none.
    pub(crate) fn rest(&self, range: &ScanRange) -> Option<ScanRange> {
        let last = Bound::Excluded(self.last()?);
        Some(if self.is_reverse {
            ScanRange { to: last, ..range.clone() }
        } else {
            ScanRange { from: last, ..range.clone() }
        })
    }

    /// Returns the last copied key if there are more changes after it.
    fn last(&self) -> Option<Bytes> {
        self.rows.last().filter(|_| self.is_cut).map(|(key, _)| Bytes::copy_from_slice(&self.buffer[key.clone()]))
    }
}

enum Item<'a> {
    Changed(&'a [u8], Option<Stored<'a>>),
    Committed(Row<'a>, Row<'a>),
}

impl Item<'_> {
    fn key(&self) -> &[u8] {
        match self {
            Item::Changed(key, _) => key,
            Item::Committed(key, _) => key.value(),
        }
    }
}

enum Source<'a> {
    Changed(Box<dyn Iterator<Item = Changed<'a>> + 'a>),
    Committed(Box<Range<'a, &'static [u8], &'static [u8]>>),
}

/// A layer and its next row.
struct Layer<'a> {
    source: Source<'a>,
    next: Option<Item<'a>>,
}

impl<'a> Layer<'a> {
    fn advance(&mut self, database: &Database, is_reverse: bool) -> Result<()> {
        self.next = match &mut self.source {
            Source::Changed(rows) => rows.next().map(|(key, value)| Item::Changed(key, value)),
            Source::Committed(rows) => database
                .read("read the data", || {
                    let next = if is_reverse { rows.next_back() } else { rows.next() }.transpose()?;
                    Ok(next.inspect(|(key, row)| [key, row].into_iter().for_each(check_bounds)))
                })?
                .map(|(key, value)| Item::Committed(key, value)),
        };
        Ok(())
    }
}

/// Merges all layers' rows in a range. Newer layers shadow older ones.
struct Merge<'a> {
    database: &'a Database,
    /// Layers, the newest first.
    layers: Vec<Layer<'a>>,
    is_reverse: bool,
}

impl<'a> Merge<'a> {
    fn new(database: &'a Database, sources: Vec<Source<'a>>, is_reverse: bool) -> Result<Merge<'a>> {
        let mut layers: Vec<_> = sources.into_iter().map(|source| Layer { source, next: None }).collect();
        layers.iter_mut().try_for_each(|layer| layer.advance(database, is_reverse))?;
        Ok(Merge { database, layers, is_reverse })
    }

    fn next(&mut self) -> Result<Option<Item<'a>>> {
        let nearest = |layer: &Layer<'_>, other: &Layer<'_>| match (&layer.next, &other.next) {
            (Some(one), Some(other)) if self.is_reverse => one.key() > other.key(),
            (Some(one), Some(other)) => one.key() < other.key(),
            (one, _) => one.is_some(),
        };
        let mut at = 0;
        for other in 1..self.layers.len() {
            if nearest(&self.layers[other], &self.layers[at]) {
                at = other;
            }
        }
        let Some(item) = self.layers[at].next.take() else { return Ok(None) };
        self.layers[at].advance(self.database, self.is_reverse)?;
        for older in &mut self.layers[at + 1..] {
            if older.next.as_ref().is_some_and(|hidden| hidden.key() == item.key()) {
                older.advance(self.database, self.is_reverse)?;
            }
        }
        Ok(Some(item))
    }
}

/// Visits the first rows in a range: at most `count_max`, stopping once `bytes_max` is reached. Returns the first key,
/// and adds the number of tombstones before it to `skipped`.
pub(crate) fn visit(
    database: &Database,
    (chunk, frozen, table): (&Chunk, &Frozen, Option<&Table>),
    range: &ScanRange,
    Request { count_max, bytes_max, values }: Request,
    skipped: &mut usize,
    visit: &mut VisitRow<'_>,
) -> Result<Option<Bytes>> {
    let from = slice(&range.from);
    let to = slice(&range.to);
    let mut sources = Vec::with_capacity(frozen.len() + 2);
    sources.push(Source::Changed(Box::new(chunk.iter())));
    for (changes, _) in frozen.iter().rev() {
        let rows = changes.range(from, to);
        sources.push(Source::Changed(if range.reverse { Box::new(rows.rev()) } else { Box::new(rows) }));
    }
    if let Some(table) = table {
        let rows = database.read("read the data", || Ok(table.range((from, to))?))?;
        sources.push(Source::Committed(Box::new(rows)));
    }
    let mut merge = Merge::new(database, sources, range.reverse)?;
    let mut first = None;
    let mut count = 0;
    let mut bytes = 0;
    let mut buffer = Vec::new();
    while let Some(item) = merge.next()? {
        let stored = match &item {
            Item::Changed(_, None) => {
                *skipped += usize::from(count == 0);
                continue;
            }
            Item::Changed(_, Some(value)) => *value,
            Item::Committed(key, row) => database.decode(key.value(), row.value())?,
        };
        let value = match (values, stored) {
            (Detail::Key, _) => ValueStart::whole(&[]),
            (Detail::Start, Stored::Pointer(pointer)) => database.values.start(item.key(), pointer, &mut buffer)?,
            _ => ValueStart::whole(database.value(item.key(), stored, &mut buffer)?),
        };
        first.get_or_insert_with(|| Bytes::copy_from_slice(item.key()));
        visit(item.key(), value);
        (count, bytes) = (count + 1, bytes + item.key().len() + value.len);
        if count >= count_max || bytes >= bytes_max {
            break;
        }
    }
    Ok(first)
}

fn slice(bound: &Bound<Bytes>) -> Bound<&[u8]> {
    bound.as_ref().map(|key| &key[..])
}

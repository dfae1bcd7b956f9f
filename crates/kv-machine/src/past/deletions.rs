//! Recent deletions, which are needed to tell whether a key range has changed.
//!
//! The rows form a ring buffer with positions 0 to [`KEPT`] - 1, in which each deletion overwrites the oldest.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | start | `g` | version byte, revision after which all deletions were counted |
//! | deletion | `g`, position (u16) | version byte, number of earlier deletions, revision, key |

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use coracle_core::ClusterFormat;
use coracle_kv::KeyRange;
use coracle_storage::{KvStore, Page, Result};

use crate::tables::{Row, SnapshotInfo, Table};
use crate::{
    batch::Batch,
    layout::{self, RowScan, VERSION, after_version, damaged},
};

/// Row kind for the deletion ring.
pub(crate) const DELETION: u8 = b'g';
/// Number of deletions kept: the 10,000 that users can rely on, and the one before, whose revision shows that nothing
/// after it is missing.
const KEPT: usize = 10_001;
/// The entry at which a new cluster leaves format 1, after its first membership and its first leader's no-op. A record
/// that starts no later has missed no deletion.
const FOUNDING_END: u64 = 3;

/// The most recent key deletions, in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Deletions {
    /// Revision after which deletions were counted.
    since: u64,
    /// Number of deletions before those in `last`.
    forgotten: u64,
    /// Revisions and keys.
    last: VecDeque<(u64, Bytes)>,
    /// Number of trailing deletions in `last` that the next batch must write.
    unwritten: usize,
}

impl Deletions {
    /// Starts tracking deletions after `revision`.
    pub(crate) fn begin(&mut self, revision: u64, batch: &mut Batch) {
        self.since = revision;
        batch.put_table(|| first_row(revision));
    }

    /// Records that a key was deleted at `revision`.
    pub(crate) fn add(&mut self, revision: u64, key: Bytes) {
        self.unwritten = KEPT.min(self.unwritten + 1);
        self.last.push_back((revision, key));
        if self.last.len() > KEPT {
            self.last.pop_front();
            self.forgotten += 1;
        }
    }

    /// Returns the number of recorded deletions after `revision`.
    pub(crate) fn count_after(&self, revision: u64) -> usize {
        self.last.len() - self.last.partition_point(|(deleted, _)| *deleted <= revision)
    }

    /// Returns a revision before which the cluster has certainly deleted no key.
    pub(crate) fn none_before(&self) -> u64 {
        let is_complete = self.since <= FOUNDING_END && self.forgotten == 0;
        if is_complete { self.last.front().map_or(u64::MAX, |(first, _)| *first) } else { 0 }
    }

    /// Returns `true` only if it is certain that no key in `range` was deleted after `revision`.
    pub(crate) fn is_none_after(&self, revision: u64, range: &KeyRange) -> bool {
        let oldest = if self.last.len() < KEPT { None } else { self.last.front() };
        let is_complete = revision >= self.since && oldest.is_none_or(|(oldest, _)| revision >= *oldest);
        let mut later = self.last.iter().rev().take_while(|(deleted, _)| *deleted > revision);
        is_complete && !later.any(|(_, key)| range.contains(key))
    }
}

impl Table for Deletions {
    const MIRRORED_KINDS: &[u8] = &[DELETION];

    fn load(&mut self, kv: &dyn KvStore) -> Result<()> {
        let mut deletions = Deletions::default();
        let mut last = Vec::new();
        for row in RowScan::new(kv, layout::all(DELETION)) {
            let (row, bytes) = row?;
            if row.len() == 1 {
                deletions.since = revision_in(&row, &bytes)?;
                continue;
            }
            let (number, revision, key) = parse(&row, &bytes)?;
            if row != row_key(number) {
                return Err(damaged(&row, "its deletion belongs to another position"));
            }
            last.push((number, revision, Bytes::copy_from_slice(key)));
        }
        last.sort_unstable_by_key(|(number, ..)| *number);
        deletions.forgotten = last.first().map_or(0, |(number, ..)| *number);
        let are_in_order = last.windows(2).all(|pair| pair[0].0 + 1 == pair[1].0 && pair[0].1 <= pair[1].1);
        if !are_in_order || (last.len() < KEPT && deletions.forgotten > 0) {
            return Err(damaged(&[DELETION], "the deletions are not in order"));
        }
        deletions.last = last.into_iter().map(|(_, revision, key)| (revision, key)).collect();
        *self = deletions;
        Ok(())
    }

    /// A large range delete wraps around the ring many times, but writes each row once.
    fn write(&mut self, batch: &mut Batch) {
        let first = self.last.len() - std::mem::take(&mut self.unwritten);
        for (number, (revision, key)) in (self.forgotten + first as u64..).zip(self.last.range(first..)) {
            batch.set_table(|| (row_key(number), Some(encode(number, *revision, key))));
        }
    }

    fn rows(&self, _: ClusterFormat) -> impl Iterator<Item = Row> + Send + use<> {
        let beginning = (self.since > 0).then(|| first_row(self.since));
        let deletions = (self.forgotten..).zip(&self.last).map(|(number, (revision, key))| {
            let row = encode(number, *revision, key);
            (row_key(number), row)
        });
        beginning.into_iter().chain(deletions).collect::<Page>().into_iter()
    }

    fn check(row: &[u8], value: &Bytes, snapshot: SnapshotInfo) -> Result<Option<bool>> {
        Ok(Some(match row {
            [DELETION, ..] => revision_in(row, value)? <= snapshot.revision,
            _ => return Ok(None),
        }))
    }
}

/// Returns the initial row for a state that tracks deletions after `revision`.
pub(crate) fn first_row(revision: u64) -> (Bytes, Bytes) {
    (Bytes::from_static(&[DELETION]), number_row(revision))
}

/// Rewrites snapshot rows so that deletions are tracked only after `revision`.
pub(crate) fn restart_at(revision: u64, rows: &mut Page) {
    rows.retain_mut(|(row, value)| match row[..] {
        [DELETION] => {
            *value = number_row(revision);
            true
        }
        [DELETION, ..] => false,
        _ => true,
    });
}

/// Returns the revision in a row of either kind.
pub(crate) fn revision_in(row: &[u8], bytes: &[u8]) -> Result<u64> {
    if row.len() > 1 {
        return parse(row, bytes).map(|(_, revision, _)| revision);
    }
    match after_version(row, bytes, 8)?.try_into().map(u64::from_be_bytes) {
        Ok(revision) => Ok(revision),
        Err(_) => Err(damaged(row, "trailing bytes after the revision")),
    }
}

/// Decodes a deletion row into the number of earlier deletions, the revision and the key.
pub(crate) fn parse<'a>(row: &[u8], bytes: &'a [u8]) -> Result<(u64, u64, &'a [u8])> {
    let mut bytes = after_version(row, bytes, 16)?;
    Ok((bytes.get_u64(), bytes.get_u64(), bytes))
}

fn row_key(number: u64) -> Bytes {
    [&[DELETION][..], &((number % KEPT as u64) as u16).to_be_bytes()].concat().into()
}

fn number_row(number: u64) -> Bytes {
    layout::numbered_key(VERSION, number, &[])
}

pub(crate) fn encode(number: u64, revision: u64, key: &[u8]) -> Bytes {
    [&[VERSION][..], &number.to_be_bytes(), &revision.to_be_bytes(), key].concat().into()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coracle_core::Index;

    use super::*;
    use crate::map_store::MapStore;

    #[test]
    fn rows_keep_their_encoding() {
        let mut batch = Batch::new(true);
        let mut deletions = Deletions::default();
        deletions.begin(2, &mut batch);
        deletions.add(3, Bytes::from_static(b"k"));
        let rows: Page = deletions.rows(ClusterFormat::V0_1_1).collect();
        assert_eq!((&rows[0].0[..], &rows[0].1[..]), (&b"g"[..], &b"\x02\0\0\0\0\0\0\0\x02"[..]));
        assert_eq!((&rows[1].0[..], &rows[1].1[..]), (&b"g\0\0"[..], &b"\x02\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x03k"[..]));
    }

    #[test]
    fn first_deletion_is_known_only_from_a_complete_record() {
        let mut deletions = Deletions::default();
        let mut batch = Batch::new(true);
        deletions.begin(FOUNDING_END + 1, &mut batch);
        assert_eq!(deletions.none_before(), 0);
        deletions.begin(FOUNDING_END, &mut batch);
        assert_eq!(deletions.none_before(), u64::MAX);
        (7..).take(KEPT).for_each(|revision| deletions.add(revision, Bytes::new()));
        assert_eq!(deletions.none_before(), 7);
        deletions.add(20_000, Bytes::new());
        assert_eq!(deletions.none_before(), 0);
    }

    #[test]
    fn range_is_unchanged_only_if_no_deletion_is_forgotten() {
        let store = Arc::new(MapStore::new());
        let mut batch = Batch::new(true);
        let mut deletions = Deletions::default();
        deletions.begin(5, &mut batch);
        let a = KeyRange::key("a");
        let b = KeyRange::key("b");
        assert!(!deletions.is_none_after(4, &b) && deletions.is_none_after(5, &b));
        for revision in 10..10_010 {
            deletions.add(revision, Bytes::from_static(b"a"));
        }
        assert!(deletions.is_none_after(5, &b) && !deletions.is_none_after(10_008, &a));
        assert!(deletions.is_none_after(10_009, &a));
        deletions.add(10_010, Bytes::from_static(b"a"));
        assert!(!deletions.is_none_after(9, &b) && deletions.is_none_after(10, &b));
        deletions.write(&mut batch);
        store.write(batch.take(), Index(10_010)).unwrap();
        let mut loaded = Deletions::default();
        loaded.load(&*store).unwrap();
        assert!(loaded.rows(ClusterFormat::V0_1_1).eq(deletions.rows(ClusterFormat::V0_1_1)) && loaded.forgotten == 0);
        deletions.add(10_011, Bytes::from_static(b"a"));
        deletions.write(&mut batch);
        store.write(batch.take(), Index(10_011)).unwrap();
        loaded.load(&*store).unwrap();
        assert!(loaded.rows(ClusterFormat::V0_1_1).eq(deletions.rows(ClusterFormat::V0_1_1)));
    }
}

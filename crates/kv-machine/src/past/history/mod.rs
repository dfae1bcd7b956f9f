//! MVCC history on disk, from cluster format 9 on.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | extent | `y` | version byte, [`Extent`] |
//! | marks | `y`, `m` | version byte, list of [`Mark`]s |
//! | change | `j`, revision, position (u32) | version byte, [`Kind`], key |
//!
//! While history is enabled, each change adds a `j` row, and keeps the value that it replaces in an `h` row. Compaction
//! only raises the floor. Each replica then deletes the rows below it at its own pace, so no result may depend on them.

mod blocks;
mod events;
mod range;
mod tail;

use std::{collections::VecDeque, ops::Bound, time::Duration};

use bytes::{BufMut, Bytes};
use coracle_core::{
    ClusterFormat::{self, V0_1_2},
    LogTime,
};
use coracle_kv::{
    Error, Revision,
    history::{HISTORY_DISABLED, HistoryCommand, HistoryStatus, Position, Retention},
};
use coracle_storage::{KvStore, Page, Result, ScanRange};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub(crate) use self::{
    blocks::Blocks,
    events::{EventRead, PAGE_BYTES as EVENT_PAGE_BYTES},
    range::RangeRead,
    tail::Tail,
};
use crate::tables::{Row, SnapshotInfo, Table};
use crate::unknown_variant;
use crate::{
    batch::Batch,
    command,
    commit::Cause,
    head::ValueHead,
    layout::{VERSION, after_version, damaged, numbered_key, parse_numbered, user_key},
    past::{KeyChange, Past},
};

/// Row kind for changes.
pub(crate) const CHANGE: u8 = b'j';
/// Row key and kind for the extent.
pub(crate) const EXTENT: u8 = b'y';
const MARKS: &[u8] = &[EXTENT, b'm'];

/// Number of marks per retention window, which is the granularity of automatic compaction.
const MARKS_PER_RETENTION: u32 = 32;
/// A revision's changes stay readable at the floor, unless they take this much. The floor then moves past them.
const FLOOR_BYTES_MAX: u64 = 1 << 20;
/// A longer retention never expires without writes, so that it does not keep an idle group awake.
const IDLE_AGE_MAX: Duration = Duration::from_secs(366 * 86_400);
/// Approximate row overhead per change, excluding its key and replaced value.
const CHANGE_BYTES: usize = 48;

/// A change's effect on its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Created,
    Updated,
    Deleted,
    Expired,
    /// Garbage-collected, which watchers do not see.
    Collected,
}

impl Kind {
    /// Returns the change in the number of keys.
    fn growth(self) -> i64 {
        match self {
            Kind::Created => 1,
            Kind::Updated => 0,
            Kind::Deleted | Kind::Expired | Kind::Collected => -1,
        }
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Extent {
    /// The oldest readable revision.
    floor: u64,
    /// The last revision that changed a key, but at least `floor`.
    last: u64,
    /// Size of all changes since history was enabled.
    bytes: u64,
    /// The part of `bytes` that has been compacted.
    compacted_bytes: u64,
    retention: Retention,
}

impl Extent {
    fn new(floor: u64, retention: Retention) -> Extent {
        Extent { floor, last: floor, bytes: 0, compacted_bytes: 0, retention }
    }
}

/// A revision to which automatic compaction can raise the floor.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Mark {
    revision: u64,
    time: u64,
    /// [`Extent::bytes`] before the revision.
    bytes: u64,
}

/// The history's replicated state, including unwritten changes.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// `None` while history is disabled.
    extent: Option<Extent>,
    marks: VecDeque<Mark>,
    /// Number of changes at the last revision.
    changes: u32,
    is_extent_dirty: bool,
    are_marks_dirty: bool,
}

impl History {
    /// Returns the oldest readable revision and the last changed revision, if history is enabled.
    pub(crate) fn span(&self) -> Option<(u64, u64)> {
        self.extent.map(|extent| (extent.floor, extent.last))
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.extent.is_some()
    }

    pub(crate) fn status(&self) -> Option<HistoryStatus> {
        self.extent.map(|Extent { floor, last, bytes, compacted_bytes, retention }| HistoryStatus {
            oldest: Revision(floor),
            latest: Revision(last),
            bytes: bytes.saturating_sub(compacted_bytes),
            retention,
        })
    }

    /// Returns the last revision that changed a key, given the current revision.
    pub(crate) fn latest(&self, current: u64) -> Revision {
        Revision(self.extent.map_or(current, |extent| extent.last))
    }

    /// Checks that a revision is within the history. Without history, only the `current` one is.
    pub(crate) fn check(&self, revision: Revision, current: u64) -> coracle_kv::Result<()> {
        let (floor, last) = self.span().unwrap_or((current, current));
        match revision.0 {
            requested if requested < floor => Err(Error::Compacted { after: revision, oldest: Revision(floor) }),
            requested if requested > last => Err(Error::SnapshotGone(revision)),
            _ => Ok(()),
        }
    }

    fn compact(&mut self, floor: u64) {
        let Some(extent) = &mut self.extent else { return };
        (extent.floor, self.is_extent_dirty) = (extent.floor.max(floor), true);
        while let Some(mark) = self.marks.front().filter(|mark| mark.revision <= floor) {
            (extent.compacted_bytes, self.are_marks_dirty) = (mark.bytes, true);
            self.marks.pop_front();
        }
    }

    /// Compacts all changes, in the entry at `index`. With `drops_last`, also those at the last revision.
    fn compact_all(&mut self, index: u64, drops_last: bool) {
        let Some(extent) = &mut self.extent else { return };
        if drops_last && extent.last < index {
            (extent.last, self.changes) = (extent.last + 1, 0);
        }
        (extent.floor, extent.compacted_bytes) = (extent.last, extent.bytes);
        self.marks.clear();
        (self.is_extent_dirty, self.are_marks_dirty) = (true, true);
    }

    /// Adds one mark for all remaining changes, after a compaction has taken the last mark.
    fn mark_rest(&mut self, time: LogTime) {
        let Some(Extent { last, compacted_bytes, .. }) = self.extent else { return };
        self.marks.push_back(Mark { revision: last, time: time.as_millis(), bytes: compacted_bytes });
        self.are_marks_dirty = true;
    }

    fn bytes(&self) -> u64 {
        self.status().map_or(0, |status| status.bytes)
    }

    /// Returns the time at which the oldest changes expire. The last mark also stands for the changes that follow it.
    /// Changes without a mark are due at once, and the next time entry gives them one.
    fn next_expiry(&self) -> Option<LogTime> {
        let age = Some(self.extent?.retention.age).filter(|age| *age <= IDLE_AGE_MAX)?;
        let Some(oldest) = self.marks.front() else { return (self.bytes() > 0).then_some(LogTime::ZERO) };
        let delay = if self.marks.len() == 1 { age + age / MARKS_PER_RETENTION } else { age };
        Some(LogTime::from_millis(oldest.time).after(delay))
    }

    /// Makes `revision` the last one with changes, and returns how many it has so far.
    pub(super) fn changes_at(&mut self, revision: u64, time: LogTime) -> u32 {
        if self.span().is_some_and(|(_, last)| last != revision) {
            self.begin_revision(revision, time);
        }
        self.changes
    }

    /// Starts a revision with changes, and compacts what exceeds the retention.
    fn begin_revision(&mut self, revision: u64, time: LogTime) {
        let Some(extent) = &mut self.extent else { return };
        (extent.last, self.changes, self.is_extent_dirty) = (revision, 0, true);
        let Extent { bytes, retention, .. } = *extent;
        let age = |mark: &Mark| time.since(LogTime::from_millis(mark.time));
        let is_recent = |mark: &Mark| {
            age(mark) < (retention.age / MARKS_PER_RETENTION).max(Duration::from_millis(1))
                && bytes.saturating_sub(mark.bytes) < retention.bytes / u64::from(MARKS_PER_RETENTION)
        };
        if !self.marks.back().is_some_and(is_recent) {
            self.marks.push_back(Mark { revision, time: time.as_millis(), bytes });
            self.are_marks_dirty = true;
        }
        while let Some(mark) = self.marks.front()
            && (age(mark) >= retention.age || self.status().is_some_and(|status| status.bytes > retention.bytes))
        {
            self.compact(mark.revision);
        }
    }

    fn extent_row(&self) -> (Bytes, Option<Bytes>) {
        (Bytes::from_static(&[EXTENT]), self.extent.as_ref().map(encode))
    }

    fn marks_row(&self) -> (Bytes, Option<Bytes>) {
        (Bytes::from_static(MARKS), (!self.marks.is_empty()).then(|| encode(&self.marks)))
    }
}

impl Table for History {
    const MIRRORED_KINDS: &[u8] = &[EXTENT];

    fn load(&mut self, kv: &dyn KvStore) -> Result<()> {
        let extent = kv.get(&[EXTENT])?.map(|value| decode(&[EXTENT], &value)).transpose()?;
        let marks = kv.get(MARKS)?.map(|value| decode(MARKS, &value)).transpose()?;
        *self = History { extent, marks: marks.unwrap_or_default(), ..History::default() };
        Ok(())
    }

    fn write(&mut self, batch: &mut Batch) {
        if std::mem::take(&mut self.is_extent_dirty) {
            batch.set_table(|| self.extent_row());
        }
        if std::mem::take(&mut self.are_marks_dirty) {
            batch.set_table(|| self.marks_row());
        }
    }

    fn next_work(&self, _: LogTime, format: ClusterFormat) -> Option<LogTime> {
        self.next_expiry().filter(|_| format >= ClusterFormat::V0_1_3)
    }

    fn rows(&self, _: ClusterFormat) -> impl Iterator<Item = Row> + Send + use<> {
        [self.extent_row(), self.marks_row()].into_iter().filter_map(|(row, value)| Some((row, value?)))
    }

    fn check(row: &[u8], value: &Bytes, snapshot: SnapshotInfo) -> Result<Option<bool>> {
        Ok(Some(match row {
            [CHANGE, ..] => parse_change(row, value)?.0.revision.0 <= snapshot.revision,
            [EXTENT] => {
                let Extent { floor, last, .. } = decode(row, value)?;
                snapshot.since(V0_1_2, row, 0 < floor && floor <= last && last <= snapshot.revision)?
            }
            MARKS => {
                let is_consistent =
                    decode::<Vec<Mark>>(row, value)?.iter().all(|mark| mark.revision <= snapshot.revision);
                snapshot.since(V0_1_2, row, is_consistent)?
            }
            _ => return Ok(None),
        }))
    }
}

impl Past {
    /// Compacts the changes that are older than the retention, at the end of the time entry at `index`. Needs cluster
    /// format 15.
    pub(crate) fn expire_history(&mut self, index: u64, time: LogTime, batch: &mut Batch) {
        let history = &mut self.history;
        while history.next_expiry().is_some_and(|at| at <= time) {
            match history.marks.len() {
                0 => history.mark_rest(time),
                1 => history.compact_all(index, history.bytes() >= FLOOR_BYTES_MAX),
                _ => history.compact(history.marks[0].revision),
            }
            history.write(batch);
            self.pins.set_history(history.span());
        }
    }

    /// Executes the command in the entry at `index`.
    pub(crate) fn change_history(
        &mut self,
        index: u64,
        command: HistoryCommand,
        batch: &mut Batch,
    ) -> coracle_kv::Result<()> {
        let history = &mut self.history;
        match (command, &mut history.extent) {
            (HistoryCommand::Enable(retention), Some(extent)) => extent.retention = retention,
            (HistoryCommand::Enable(retention), extent @ None) => {
                *extent = Some(Extent::new(index, retention));
                self.blocks.start();
                self.is_any_pinned = true;
            }
            (HistoryCommand::Disable, None) => {}
            (HistoryCommand::Disable, Some(_)) => {
                *history = History { are_marks_dirty: true, ..History::default() };
                self.blocks.stop();
                self.sweep.recount();
            }
            (HistoryCommand::Compact(_), None) => return Err(Error::Rejected(HISTORY_DISABLED.to_owned())),
            (HistoryCommand::Compact(revision), Some(Extent { floor, .. })) => {
                if revision.0 == *floor {
                    return Err(Error::Compacted { after: revision, oldest: revision });
                }
                history.check(revision, index)?;
                history.compact(revision.0);
            }
            (HistoryCommand::Shrink { bytes_max }, _) => {
                while let Some(mark) = history.marks.front().filter(|_| history.bytes() > bytes_max) {
                    history.compact(mark.revision);
                }
                if history.marks.is_empty() && history.bytes() > 0 {
                    history.compact_all(index, true);
                }
            }
            _ => unknown_variant(),
        }
        history.is_extent_dirty = true;
        history.write(batch);
        self.pins.set_history(history.span());
        Ok(())
    }

    /// Adds a change by the entry at `index` to the history, which must be enabled.
    pub(super) fn journal(&mut self, index: u64, time: LogTime, change: &KeyChange<'_>, batch: &mut Batch) {
        let key = user_key(change.row);
        let before = change.before;
        let kind = match (before, change.after.is_some(), change.cause) {
            (None, ..) => Kind::Created,
            (_, true, _) => Kind::Updated,
            (.., Cause::Garbage) => Kind::Collected,
            (.., Cause::Expiry) => Kind::Expired,
            _ => Kind::Deleted,
        };
        let position = Position { revision: Revision(index), index: self.history.changes_at(index, time) };
        self.append(position, kind, key, before, batch);
        self.history.changes += 1;
        self.blocks.record(key, kind.growth());
    }

    /// Adds a change row, and counts its size.
    pub(super) fn append(
        &mut self,
        at: Position,
        kind: Kind,
        key: &[u8],
        before: Option<ValueHead>,
        batch: &mut Batch,
    ) {
        let history = &mut self.history;
        let Some(extent) = &mut history.extent else { return };
        let bytes = CHANGE_BYTES + key.len() + before.map_or(0, |before| key.len() + before.value_len);
        (extent.bytes, history.is_extent_dirty) = (extent.bytes.saturating_add(bytes as u64), true);
        let mut value = Vec::with_capacity(2 + key.len());
        value.put_slice(&[VERSION, kind as u8]);
        value.put_slice(key);
        batch.set(change_key(at), Some(value.into()));
        self.trim.row_added(at.revision.0);
    }
}

fn encode(value: &impl Serialize) -> Bytes {
    command::encode(VERSION, value, 64)
}

fn decode<T: DeserializeOwned>(row: &[u8], value: &[u8]) -> Result<T> {
    command::decode(VERSION, "history", value).map_err(|error| damaged(row, &error.to_string()))
}

fn change_key(position: Position) -> Bytes {
    numbered_key(CHANGE, position.revision.0, &position.index.to_be_bytes())
}

/// Returns the row range for the changes from a position through revision `last`.
pub(crate) fn changes(from: Position, last: u64) -> ScanRange {
    let to = change_key(Position::after(Revision(last)));
    ScanRange { from: Bound::Included(change_key(from)), to: Bound::Excluded(to), reverse: false }
}

/// Decodes a change row into its position, kind and key.
pub(crate) fn parse_change<'a>(row: &[u8], value: &'a [u8]) -> Result<(Position, Kind, &'a [u8])> {
    const KINDS: [Kind; 5] = [Kind::Created, Kind::Updated, Kind::Deleted, Kind::Expired, Kind::Collected];
    let ((revision, index), value) = (parse_numbered(row)?, after_version(row, value, 1)?);
    match (index.try_into().map(u32::from_be_bytes), KINDS.get(usize::from(value[0]))) {
        (Ok(index), Some(kind)) => Ok((Position { revision: Revision(revision), index }, *kind, &value[1..])),
        _ => Err(damaged(row, "it is not a change")),
    }
}

/// Returns the initial row for a history that starts at `revision`.
pub(crate) fn first_row(revision: u64) -> (Bytes, Bytes) {
    (Bytes::from_static(&[EXTENT]), encode(&Extent::new(revision, Retention::default())))
}

/// Rewrites snapshot rows so that the history, if there is one, starts at `revision`.
pub(crate) fn restart_at(revision: u64, rows: &mut Page) -> Result<()> {
    rows.retain(|(row, _)| row.first() != Some(&CHANGE) && row != MARKS);
    for (row, value) in rows.iter_mut().filter(|(row, _)| row[..] == [EXTENT]) {
        let Extent { retention, .. } = decode(row, value)?;
        *value = encode(&Extent::new(revision, retention));
    }
    Ok(())
}

/// Returns the row range for the changes in `floor..=last`.
pub(crate) fn rows_from(floor: u64, last: u64) -> ScanRange {
    changes(Position::before(Revision(floor)), last)
}

//! Translates between wall-clock times and log indexes, by the notes in segments.

use std::{
    fmt,
    ops::RangeInclusive,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use coracle::core::{EntryBatch, EntryKind, Index};

use crate::{Archive, ArchiveError, catalog::History, internal::probes, object::Note};

/// The end of the year 9999, beyond which times have no RFC 3339 form.
const TIME_MAX: u64 = 253_402_300_799_999;
/// Time in milliseconds by which a restored state may be older than its target.
const PRECISION: u64 = 2000;

/// The target of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Until {
    /// The last archived entry.
    Latest,
    /// This log index, which for the key-value store is a revision.
    Index(Index),
    /// This time, by the archiving leader's clock. The state includes no later write, and may lack the last second's.
    Time(SystemTime),
}

impl fmt::Display for Until {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Until::Latest => f.write_str("the latest state"),
            Until::Index(index) => write!(f, "index {index}"),
            Until::Time(time) => humantime::format_rfc3339_millis(from_millis(to_millis(*time))).fmt(f),
        }
    }
}

/// A state in a timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Point {
    /// The last entry in the state.
    pub index: Index,
    /// A time within about a second of that entry, by the archiving leader's clock, if the archive has one.
    pub time: Option<SystemTime>,
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.time {
            Some(time) => write!(f, "{} (index {})", Until::Time(time), self.index),
            None => write!(f, "index {}", self.index),
        }
    }
}

/// A target's place in a history.
pub(crate) struct Found {
    pub(crate) point: Point,
    /// Whether the target is later than the last archived write.
    pub(crate) is_beyond: bool,
}

pub(crate) fn to_millis(time: SystemTime) -> u64 {
    let millis = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    u64::try_from(millis).unwrap_or(u64::MAX).min(TIME_MAX)
}

pub(crate) fn from_millis(millis: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(millis.min(TIME_MAX))
}

impl Archive {
    /// Returns the state for a target, or `None` if the history cannot restore it.
    pub(crate) fn find(&self, history: &History, target: Until) -> Result<Option<Found>, ArchiveError> {
        let index = match target {
            Until::Time(time) => return self.find_time(history, to_millis(time)),
            Until::Index(index) => index,
            Until::Latest => history.end(),
        };
        if history.range_with(index).is_none() {
            return Ok(None);
        }
        let time = self.note_at_or_before(history, index)?.map(|note| from_millis(note.time));
        Ok(Some(Found { point: Point { index, time }, is_beyond: false }))
    }

    /// Stops at the last note before the first one past `time`, so a clock that jumped back adds no later writes.
    fn find_time(&self, history: &History, time: u64) -> Result<Option<Found>, ArchiveError> {
        let mut later = history.segments.iter().skip_while(|span| span.time <= time);
        let mut past = None;
        if let Some(span) = later.next() {
            past = self.read_segment(&span.name)?.notes.into_iter().find(|note| note.time > time);
        }
        let before = past.map_or(history.end(), |note| note.index.prev());
        let before = if probes::RESTORE_OVERSHOOTS.is_on() { before.next() } else { before };
        let Some(note) = self.note_at_or_before(history, before)? else { return Ok(None) };
        let Some(range) = history.range_with(note.index) else { return Ok(None) };
        if note.time < time && !range.contains(&past.map_or(history.end(), |note| note.index)) {
            // The time falls into a gap.
            return Ok(None);
        }
        if let Some(past) = past.filter(|_| note.time.saturating_add(PRECISION) < time) {
            let jumped = later.filter(|span| span.time > 0 && span.time.saturating_add(PRECISION) < time).last();
            if jumped.is_some() || self.has_command(history, note.index.next()..=past.since.min(past.index))? {
                let indexes = note.index..=jumped.map_or(past.index, |span| span.last);
                return Err(ArchiveError::UnknownTime { target: Until::Time(from_millis(time)), indexes });
            }
        }
        let point = Point { index: note.index, time: Some(from_millis(note.time)) };
        Ok(Some(Found { point, is_beyond: past.is_none() && note.time < time }))
    }

    fn has_command(&self, history: &History, indexes: RangeInclusive<Index>) -> Result<bool, ArchiveError> {
        for span in history.segments_in(indexes.clone()) {
            let segment = self.read_segment(&span.name)?;
            let mut entries = segment.entries.iter().flat_map(EntryBatch::iter);
            if entries.any(|(index, entry)| entry.kind == EntryKind::Command && indexes.contains(&index)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn note_at_or_before(&self, history: &History, index: Index) -> Result<Option<Note>, ArchiveError> {
        for span in history.segments_in(Index::ZERO..=index).rev().filter(|span| span.time > 0) {
            if let Some(note) = self.read_segment(&span.name)?.notes.into_iter().rfind(|note| note.index <= index) {
                return Ok(Some(note));
            }
        }
        Ok(None)
    }

    /// Returns the ends of a restorable range. Their times are those of its first and last note.
    pub(crate) fn points(
        &self,
        history: &History,
        range: RangeInclusive<Index>,
    ) -> Result<RangeInclusive<Point>, ArchiveError> {
        let noted = || history.segments_in(range.clone()).filter(|span| span.time > 0);
        let mut first = None;
        for span in noted() {
            first = match self.read_segment(&span.name) {
                Ok(segment) => segment.notes.iter().find(|note| range.contains(&note.index)).map(|note| note.time),
                // The rest of the listing is still useful.
                Err(error) if error.is_unreadable() => Some(span.time),
                Err(error) => return Err(error),
            };
            if first.is_some() {
                break;
            }
        }
        let last = noted().next_back().filter(|_| first.is_some()).map(|span| span.time);
        let point = |index: &Index, time: Option<u64>| Point { index: *index, time: time.map(from_millis) };
        Ok(point(range.start(), first)..=point(range.end(), last))
    }
}

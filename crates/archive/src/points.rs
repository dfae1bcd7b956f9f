//! Translates between wall-clock times and log indexes, by the notes in segments.

use std::{
    fmt,
    ops::RangeInclusive,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use coracle::core::{EntryBatch, EntryKind, Index};

use crate::{
    Archive, ArchiveError,
    catalog::{History, Span},
    internal::probes,
    object::Note,
};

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
    /// This time, by the cluster's clock. The state includes no later write, and may lack the last two seconds'.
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
    /// A time within about a second of that entry, by the cluster's clock, if the archive has one.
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
    /// Whether the target is later than the history's last note.
    pub(crate) is_beyond: bool,
}

/// A place in the log at which the clock has passed a target.
#[derive(Clone, Copy)]
struct Passage {
    /// An entry shortly before the target.
    after: Index,
    /// The first note past the target, unless the history ends earlier.
    past: Option<Note>,
    /// Whether the clock has skipped the target rather than shown it.
    is_jump: bool,
}

/// Returns the passage in each stretch of steady time that has one.
///
/// A clock that is wrong for a while also passes the target when it jumps ahead. That step is recognized by its size:
/// it exceeds the step back, which comes before or after it, by at most 1%. A larger one may be idle time.
fn passages(notes: &[Note], time: u64) -> Vec<Passage> {
    let stretches = Vec::from_iter(notes.chunk_by(|one, next| one.time <= next.time.saturating_add(PRECISION)));
    let step_back_before = |number: usize| {
        let from = stretches.get(number.checked_sub(1)?)?.last()?.time;
        let to = stretches.get(number)?.first()?.time;
        (to..from).contains(&time).then(|| from - to)
    };
    let passage = |(number, notes): (usize, &&[Note])| match notes.iter().position(|note| note.time > time) {
        Some(at) => {
            let before = notes[at.checked_sub(1)?];
            let step = notes[at].time - before.time;
            let mut steps_back = [number, number + 1].into_iter().filter_map(step_back_before);
            let is_jump = steps_back.any(|back| (step - step / 100..=step).contains(&back));
            Some(Passage { after: before.index, past: Some(notes[at]), is_jump })
        }
        None if number + 1 == stretches.len() => {
            Some(Passage { after: notes.last()?.index, past: None, is_jump: false })
        }
        None => None,
    };
    stretches.iter().enumerate().filter_map(passage).collect()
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

    /// Stops at the last note before the clock passes `time`, which it must have shown exactly once.
    fn find_time(&self, history: &History, time: u64) -> Result<Option<Found>, ArchiveError> {
        let unknown =
            |indexes, times| ArchiveError::UnknownTime { target: Until::Time(from_millis(time)), indexes, times };
        let passages = passages(&self.notes_around(history, time)?, time);
        let (Some(first), Some(last)) = (passages.first(), passages.last()) else { return Ok(None) };
        let [&Passage { past, .. }] = Vec::from_iter(passages.iter().filter(|passage| !passage.is_jump))[..] else {
            return Err(unknown(first.after..=last.past.map_or(history.end(), |note| note.index), None));
        };
        let before = past.map_or(history.end(), |note| note.index.prev());
        let before = if probes::RESTORE_OVERSHOOTS.is_on() { before.next() } else { before };
        let Some(note) = self.note_at_or_before(history, before)? else { return Ok(None) };
        let Some(range) = history.range_with(note.index) else { return Ok(None) };
        if note.time < time && !range.contains(&past.map_or(history.end(), |note| note.index)) {
            // The time falls into a gap.
            return Ok(None);
        }
        // Version 0.1.4 notes when it has applied entries, so those after a recent note are recent too.
        let may_be_old = |past: &Note| past.since >= past.index || note.time.saturating_add(PRECISION) < time;
        if let Some(past) = past.filter(may_be_old)
            && self.has_command(history, note.index.next()..=past.since.min(past.index))?
        {
            return Err(unknown(note.index..=past.index, Some(from_millis(note.time)..from_millis(past.time))));
        }
        let point = Point { index: note.index, time: Some(from_millis(note.time)) };
        Ok(Some(Found { point, is_beyond: past.is_none() && note.time < time }))
    }

    /// Returns enough notes to tell where the clock passes `time`, in either direction. Segments are read only there,
    /// and where their names show or could hide a step back.
    fn notes_around(&self, history: &History, time: u64) -> Result<Vec<Note>, ArchiveError> {
        let spans = Vec::from_iter(history.segments.iter().filter(|span| span.time > 0));
        let mut notes: Vec<Note> = Vec::new();
        for (at, span) in spans.iter().enumerate() {
            let is_late = span.time > time;
            let follows_late = notes.last().is_some_and(|note| note.time > time);
            let is_steady = || spans.get(at - 1..at + 2).is_some_and(|spans| spans.is_sorted_by_key(|span| span.time));
            match (follows_late, is_late) {
                (false, false) => notes.push(Note { time: span.time, index: span.last, since: span.last }),
                (true, true) if is_steady() => {}
                _ => match self.read_segment(&span.name) {
                    Ok(segment) => notes.extend(segment.notes),
                    // Damage must not block the times before it.
                    Err(error) if error.is_unreadable() && follows_late && is_late => {}
                    Err(error) => return Err(error),
                },
            }
        }
        Ok(notes)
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
        let mut first = None;
        for span in history.segments_in(range.clone()).filter(|span| span.time > 0) {
            first = self.noted_time(span, |notes| notes.iter().find(|note| range.contains(&note.index)))?;
            if first.is_some() {
                break;
            }
        }
        let end = self.last_point(history, range.clone())?;
        Ok(Point { index: *range.start(), time: first }..=Point { time: first.and(end.time), ..end })
    }

    /// Returns the end of a range of whole segments, with the time of their last note.
    pub(crate) fn last_point(&self, history: &History, range: RangeInclusive<Index>) -> Result<Point, ArchiveError> {
        let span = history.segments_in(range.clone()).rfind(|span| span.time > 0);
        let time = span.map(|span| self.noted_time(span, <[Note]>::last)).transpose()?.flatten();
        Ok(Point { index: *range.end(), time })
    }

    /// Returns the time of one of a segment's notes. If the segment is unreadable, the time in its name is close enough
    /// for a description.
    fn noted_time(
        &self,
        span: &Span,
        choose: impl Fn(&[Note]) -> Option<&Note>,
    ) -> Result<Option<SystemTime>, ArchiveError> {
        match self.read_segment(&span.name) {
            Ok(segment) => Ok(choose(&segment.notes).map(|note| from_millis(note.time))),
            Err(error) if error.is_unreadable() => Ok(Some(from_millis(span.time))),
            Err(error) => Err(error),
        }
    }
}

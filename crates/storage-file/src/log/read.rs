//! Reads entries from the segments without blocking writes.

use bytes::Bytes;
use coracle_core::{Entry, EntryBatch, GroupId, Index, Term};
use coracle_storage::{Result, StorageError, files::is_unreadable};

use super::FileLog;
use crate::{
    format::record::{self, ENTRY_HEADER},
    group::EntryLocation,
    segment::Segment,
};

/// Maximum gap between two entries that are read at once.
const GAP_MAX: u64 = 4096;
/// Maximum number of bytes that are read at once. A single entry may exceed it.
const SPAN_BYTES_MAX: u64 = 4 * 1024 * 1024;

impl FileLog {
    /// Reads consecutive entries up to the first damaged entry, which it marks as damaged and whose index it also
    /// returns.
    pub(super) fn read_entries(
        &self,
        group: GroupId,
        mut locations: &[EntryLocation],
    ) -> Result<(Vec<EntryBatch>, Option<Index>)> {
        let mut runs = RunBuilder::default();
        let mut reads_single = false;
        while let Some(first) = locations.first() {
            let mut len = if reads_single { 1 } else { span_len(locations) };
            let mut read = self.read_span(&locations[..len])?;
            if read.is_none() && len > 1 {
                // A bad sector damages only the entries in it: read the others one by one.
                (len, reads_single) = (1, true);
                read = self.read_span(&locations[..len])?;
            }
            let Some(bytes) = read else {
                self.mark_damaged(group, first);
                return Ok((runs.finish(), Some(first.index)));
            };
            let (span, rest) = locations.split_at(len);
            for location in span {
                let at = (location.offset - first.offset) as usize;
                let stored = bytes.slice(at..at + location.size as usize);
                let Some(kind) = record::check_entry(group, location.index, location.term, &stored) else {
                    self.mark_damaged(group, location);
                    return Ok((runs.finish(), Some(location.index)));
                };
                runs.push(location, Entry { kind, data: stored.slice(ENTRY_HEADER..) });
            }
            locations = rest;
        }
        Ok((runs.finish(), None))
    }

    /// Reads all bytes from the first location to the last. Returns `None` if the device cannot read them.
    fn read_span(&self, span: &[EntryLocation]) -> Result<Option<Bytes>> {
        let Some(first) = span.first() else { return Ok(Some(Bytes::new())) };
        let end = span.iter().map(|location| location.offset + u64::from(location.size)).max().unwrap_or(first.offset);
        let mut bytes = vec![0; (end - first.offset) as usize];
        match first.segment.file.read_at(&mut bytes, first.offset) {
            Ok(()) => Ok(Some(bytes.into())),
            Err(error) => {
                let place = format!("{}/{}", self.place, Segment::name(first.segment.header.number));
                if !is_unreadable(&error) {
                    return Err(StorageError::io(format!("read {place}"), error));
                }
                tracing::warn!(place, offset = first.offset, bytes = bytes.len(), %error, "part of the log is unreadable");
                Ok(None)
            }
        }
    }

    /// Marks an entry as damaged, unless it was stored at a new location in the meantime.
    fn mark_damaged(&self, group: GroupId, location: &EntryLocation) {
        let segment = Segment::name(location.segment.header.number);
        tracing::error!(place = %self.place, %segment, %group, index = %location.index, "found a damaged log entry");
        let mut groups = self.groups.write();
        let Some(log) = groups.get_mut(&group) else { return };
        let found = log.locations(location.index, location.index, 0);
        if found
            .first()
            .is_some_and(|found| found.offset == location.offset && found.segment.header == location.segment.header)
        {
            log.damaged.insert(location.index);
        }
    }
}

/// Evicts these entries' pages from the OS cache. Other pages stay cached, because an append to an uncached page would
/// have to read it first.
pub(super) fn evict(mut locations: &[EntryLocation]) {
    while let Some(first) = locations.first() {
        let (span, rest) = locations.split_at(span_len(locations));
        let end = span.last().map_or(first.offset, |last| last.offset + u64::from(last.size));
        first.segment.file.evict(first.offset, end - first.offset);
        locations = rest;
    }
}

/// Returns how many leading locations are close enough together for a single read.
fn span_len(locations: &[EntryLocation]) -> usize {
    let begin = locations.first().map_or(0, |first| first.offset);
    let is_next = |pair: &[EntryLocation]| {
        let before = &pair[0];
        let next = &pair[1];
        let end = before.offset + u64::from(before.size);
        before.segment.header.number == next.segment.header.number
            && (end..=end + GAP_MAX).contains(&next.offset)
            && next.offset + u64::from(next.size) - begin <= SPAN_BYTES_MAX
    };
    1 + locations.windows(2).take_while(|pair| is_next(pair)).count()
}

/// Groups consecutive entries into runs of one term.
#[derive(Default)]
struct RunBuilder {
    runs: Vec<EntryBatch>,
    first: Index,
    term: Term,
    entries: Vec<Entry>,
}

impl RunBuilder {
    fn push(&mut self, location: &EntryLocation, entry: Entry) {
        if self.entries.is_empty() || location.term != self.term {
            self.seal();
            (self.first, self.term) = (location.index, location.term);
        }
        self.entries.push(entry);
    }

    fn seal(&mut self) {
        if !self.entries.is_empty() {
            self.runs.push(EntryBatch::new(self.first, self.term, std::mem::take(&mut self.entries)));
        }
    }

    fn finish(mut self) -> Vec<EntryBatch> {
        self.seal();
        self.runs
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coracle_core::{LogRead, Term};
    use coracle_storage::{LogBatch, LogStore};

    use super::*;
    use crate::{log::LogOptions, sim_disk::SimDisk};

    const GROUP: GroupId = GroupId(1);

    #[test]
    fn slow_read_of_a_damaged_copy_does_not_undo_its_repair() {
        let disk = SimDisk::default();
        let options = LogOptions { segment_bytes: 64 << 10, has_thread: false, salt: None };
        let log = FileLog::open(Arc::new(disk.clone()), options, false).unwrap();
        let entry = EntryBatch::new(Index(1), Term(1), [Entry::command("data")]);
        log.write(&[LogBatch::append(GROUP, vec![entry.clone()])]).unwrap();
        let located = log.groups.read()[&GROUP].locations(Index(1), Index(1), 0);
        let segment = Segment::name(located[0].segment.header.number);
        disk.edit(&segment, |content| content[located[0].offset as usize + ENTRY_HEADER] ^= 1);

        log.write(&[LogBatch { repaired: entry.into(), ..LogBatch::append(GROUP, Vec::new()) }]).unwrap();
        assert_eq!(log.read_entries(GROUP, &located).unwrap().1, Some(Index(1)));
        assert!(matches!(log.read(GROUP, Index(1), Index(1), 0), Ok(LogRead::Entries(_))));
        assert_eq!(log.recover(GROUP, 0).unwrap().damaged, []);
    }
}

//! A replica-local buffer of recent state changes, including the replies that the log lacks.

use std::collections::VecDeque;

use coracle_core::{Index, LogTime};

use crate::{ApplyContext, codec::Encoding};

/// Limits for a single read.
const READ_CHANGES_MAX: usize = 256;
const READ_BYTES_MAX: usize = 256 << 10;
/// Capacity up to which a buffer is kept for the next batch.
const SPARE_BYTES_MAX: usize = 64 << 10;

/// The call that changed a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A command, whose reply has the same encoding.
    Command(Encoding),
    /// A wake-up.
    Wake,
    /// A migration.
    Migration,
}

/// A change, without its command and response.
#[derive(Clone, Copy, Debug)]
pub struct Record {
    /// The entry's index.
    pub index: Index,
    /// The log time at the entry.
    pub time: LogTime,
    /// The command's version, or else the state's.
    pub version: u32,
    /// The call.
    pub cause: Cause,
    command_len: usize,
    response_len: usize,
}

/// A change, with its encoded command and [`Response`](crate::wire::Response).
pub type RawChange = (Record, Vec<u8>, Vec<u8>);

/// The changes from an uncommitted batch.
#[derive(Default)]
pub(crate) struct Staged {
    records: Vec<Record>,
    bytes: Vec<u8>,
}

impl Staged {
    #[inline]
    pub(crate) fn push(&mut self, context: &ApplyContext, cause: Cause, command: &[u8], response: &[u8]) {
        let index = context.index();
        let time = context.time();
        let version = context.version();
        self.records.push(Record {
            index,
            time,
            version,
            cause,
            command_len: command.len(),
            response_len: response.len(),
        });
        self.bytes.extend_from_slice(command);
        self.bytes.extend_from_slice(response);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }
}

#[derive(Default)]
pub(crate) struct History {
    /// Each record is paired with its byte offset, counted from the first record ever.
    records: VecDeque<(u64, Record)>,
    bytes: VecDeque<u8>,
    end: u64,
    /// First index from which no change is missing.
    known_from: Index,
}

impl History {
    /// Creates an empty buffer for a state whose last change was at index `changed`.
    pub(crate) fn after(changed: Index) -> History {
        History { known_from: if changed == Index::ZERO { changed } else { changed.next() }, ..History::default() }
    }

    /// Appends a batch. Older changes are first evicted down to `bytes_max`, so the latest batch is always complete.
    pub(crate) fn append(&mut self, staged: &mut Staged, bytes_max: usize) {
        self.evict(bytes_max);
        self.records.extend(staged.records.drain(..).map(|record| {
            let offset = self.end;
            self.end += (record.command_len + record.response_len) as u64;
            (offset, record)
        }));
        self.bytes.extend(&staged.bytes);
        staged.bytes.clear();
        staged.bytes.shrink_to(SPARE_BYTES_MAX);
        if self.bytes.capacity() / 4 > self.bytes.len().max(bytes_max) {
            self.bytes.shrink_to_fit();
        }
    }

    fn evict(&mut self, bytes_max: usize) {
        let mut evicted = 0;
        while self.bytes.len() - evicted + self.records.len() * size_of::<(u64, Record)>() > bytes_max
            && let Some((_, oldest)) = self.records.pop_front()
        {
            evicted += oldest.command_len + oldest.response_len;
            self.known_from = oldest.index.next();
        }
        self.bytes.drain(..evicted);
    }

    /// Returns a prefix of the changes in `from..below`, never splitting an entry. Fails with the first available
    /// index.
    pub(crate) fn read(&self, from: Index, below: Index) -> Result<Vec<RawChange>, Index> {
        if from < self.known_from {
            return Err(self.known_from);
        }
        let mut changes = Vec::<RawChange>::new();
        let mut size = 0;
        let first = self.records.partition_point(|(_, record)| record.index < from);
        for &(offset, record) in self.records.range(first..).take_while(|(_, record)| record.index < below) {
            let is_full = changes.len() >= READ_CHANGES_MAX || size >= READ_BYTES_MAX;
            if is_full && changes.last().is_some_and(|(last, ..)| last.index < record.index) {
                break;
            }
            let start = self.bytes.len() - (self.end - offset) as usize;
            let copy = |start, len| self.bytes.range(start..start + len).copied().collect();
            changes.push((
                record,
                copy(start, record.command_len),
                copy(start + record.command_len, record.response_len),
            ));
            size += record.command_len + record.response_len;
        }
        Ok(changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_keeps_as_many_changes_as_fit_and_the_whole_latest_batch() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut history = History::default();
        let mut staged = Staged::default();
        let mut expected = VecDeque::<(Index, Vec<u8>)>::new();
        let mut index = Index::ZERO;
        for _ in 0..500 {
            let bytes_max = rng.usize(..8000);
            while expected.iter().map(|(_, it)| it.len() + size_of::<(u64, Record)>()).sum::<usize>() > bytes_max {
                expected.pop_front();
            }
            for _ in 0..rng.usize(1..40) {
                index = index.next();
                let command = vec![rng.u8(..); rng.usize(..100)];
                staged.push(&ApplyContext::new(index, LogTime::ZERO, 1), Cause::Wake, &command, &[]);
                expected.push_back((index, command));
            }
            history.append(&mut staged, bytes_max);
            let first = expected[0].0;
            let changes = history.read(first, Index::MAX).unwrap().into_iter();
            assert!(changes.map(|(record, command, _)| (record.index, command)).eq(expected.iter().cloned()));
            assert!(first == Index(1) || history.read(first.prev(), Index::MAX).unwrap_err() == first);
        }
    }
}

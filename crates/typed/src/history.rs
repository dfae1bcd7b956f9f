//! A replica-local buffer of recent state changes, including the replies that the log lacks.

use std::{collections::VecDeque, num::NonZeroU16};

use coracle_core::{Index, LogTime};

use crate::{
    codec::Encoding,
    wire::{Items, REPLY_BYTES_MAX, Response, run_start},
};

/// Limits for a single read.
const READ_CHANGES_MAX: usize = 256;
const READ_BYTES_MAX: usize = 256 << 10;
/// Capacity up to which a buffer is kept for the next batch.
const SPARE_BYTES_MAX: usize = 256 << 10;
/// Size by which a batch may exceed the history's budget. It fits the largest command with the largest reply.
const BATCH_BYTES_MAX: usize = REPLY_BYTES_MAX + (16 << 20);

/// The call that changed a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A command, whose reply has the same encoding.
    Command(Encoding),
    /// This many commands, up to the record's index. A reader gets them one by one.
    Run(NonZeroU16),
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
    /// The position of the command, which the response follows. It counts from the start of the staged bytes, and
    /// later from the history's first change ever.
    offset: u64,
    command_len: u32,
    response_len: u32,
}

impl Record {
    /// Returns the size of the command and the response.
    fn len(&self) -> usize {
        self.command_len as usize + self.response_len as usize
    }

    /// Returns the first index that the record covers.
    fn first(&self) -> Index {
        if let Cause::Run(count) = self.cause { run_start(self.index, count) } else { self.index }
    }

    /// Returns the commands in a run that have taken effect.
    fn split(self, commands: &[u8], response: &[u8]) -> impl Iterator<Item = RawChange> {
        let responses = if let Some(Response::Done(responses)) = Response::decode(response) { responses } else { &[] };
        let all = (self.first().0..).zip(Items(commands)).zip(Items(responses));
        all.filter(|(_, response)| {
            matches!(Response::decode(response), Some(Response::Done(_) | Response::Unencodable(_)))
        })
        .map(move |((index, command), response)| {
            let record = Record { index: Index(index), cause: Cause::Command(Encoding::Lossless), ..self };
            (record, command.to_vec(), response.to_vec())
        })
    }
}

/// A change, with its encoded command and [`Response`](crate::wire::Response).
pub type RawChange = (Record, Vec<u8>, Vec<u8>);

/// The changes from an uncommitted batch.
#[derive(Default)]
pub(crate) struct Staged {
    records: Vec<Record>,
    bytes: Vec<u8>,
    /// The last index whose change was dropped for lack of room.
    dropped: Option<Index>,
}

impl Staged {
    /// Adds a change, with its index, time and version. `bytes_max` is the history's budget.
    #[inline]
    pub(crate) fn push(
        &mut self,
        (index, time, version): (Index, LogTime, u32),
        cause: Cause,
        command: &[u8],
        response: &[u8],
        bytes_max: usize,
    ) {
        let command_len = command.len() as u32;
        let response_len = response.len() as u32;
        let record = Record { index, time, version, cause, offset: 0, command_len, response_len };
        if self.bytes.len() + record.len() > bytes_max.saturating_add(BATCH_BYTES_MAX) {
            if record.len() > bytes_max.max(BATCH_BYTES_MAX) {
                *self = Staged { dropped: Some(index), ..Staged::default() };
                return;
            }
            self.drop_oldest(bytes_max.saturating_sub(record.len()));
        }
        self.records.push(Record { offset: self.bytes.len() as u64, ..record });
        self.bytes.extend_from_slice(command);
        self.bytes.extend_from_slice(response);
    }

    /// Keeps only the last changes that fit into `bytes_max`. A migration shares its command's offset and fate.
    #[cold]
    fn drop_oldest(&mut self, bytes_max: usize) {
        let excess = self.bytes.len().saturating_sub(bytes_max) as u64;
        let count = self.records.partition_point(|record| record.offset < excess);
        self.dropped = self.records.drain(..count).next_back().map(|last| last.index).or(self.dropped);
        let start = self.records.first().map_or(self.bytes.len() as u64, |first| first.offset);
        self.bytes.drain(..start as usize);
        self.records.iter_mut().for_each(|record| record.offset -= start);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty() && self.dropped.is_none()
    }
}

#[derive(Default)]
pub(crate) struct History {
    records: VecDeque<Record>,
    bytes: VecDeque<u8>,
    end: u64,
    /// First index from which no change is missing.
    known_from: Index,
}

impl History {
    /// Creates an empty buffer for a state whose last change was at index `changed`.
    pub(crate) fn after(changed: Index) -> History {
        History {
            known_from: if changed == Index::ZERO { changed } else { Index(changed.0.saturating_add(1)) },
            ..History::default()
        }
    }

    /// Appends a batch. Older changes are first evicted down to `bytes_max`, so that a reader can see the whole batch.
    pub(crate) fn append(&mut self, staged: &mut Staged, bytes_max: usize) {
        if let Some(dropped) = staged.dropped.take() {
            self.evict(0);
            self.known_from = dropped.next();
        }
        self.evict(bytes_max);
        staged.records.iter_mut().for_each(|record| record.offset += self.end);
        self.end += staged.bytes.len() as u64;
        self.records.extend(&staged.records);
        staged.records.clear();
        self.bytes.extend(&staged.bytes);
        staged.bytes.clear();
        staged.bytes.shrink_to(SPARE_BYTES_MAX);
        if self.bytes.capacity() / 4 > self.bytes.len().max(bytes_max) {
            self.bytes.shrink_to_fit();
        }
    }

    fn evict(&mut self, bytes_max: usize) {
        let excess = (self.bytes.len() + self.records.len() * size_of::<Record>()).saturating_sub(bytes_max);
        let mut count = 0;
        let mut bytes = 0;
        for record in &self.records {
            if bytes + count * size_of::<Record>() >= excess {
                break;
            }
            count += 1;
            bytes += record.len();
        }
        if let Some(last) = self.records.drain(..count).next_back() {
            self.known_from = last.index.next();
        }
        self.bytes.drain(..bytes);
    }

    /// Returns a prefix of the changes in `from..below`, never splitting an index. Fails with the first available one.
    pub(crate) fn read(&self, from: Index, below: Index) -> Result<Vec<RawChange>, Index> {
        if from < self.known_from {
            return Err(self.known_from);
        }
        let mut changes = Vec::<RawChange>::new();
        let mut size = 0;
        let first = self.records.partition_point(|record| record.index < from);
        for &record in self.records.range(first..).take_while(|record| record.first() < below) {
            let is_full = changes.len() >= READ_CHANGES_MAX || size >= READ_BYTES_MAX;
            if is_full && changes.last().is_some_and(|(last, ..)| last.index < record.first()) {
                break;
            }
            let start = self.bytes.len() - (self.end - record.offset) as usize;
            let middle = start + record.command_len as usize;
            let copy = |range| self.bytes.range(range).copied().collect::<Vec<u8>>();
            let command = copy(start..middle);
            let response = copy(middle..start + record.len());
            match record.cause {
                Cause::Run(_) => {
                    changes.extend(record.split(&command, &response).filter(|it| (from..below).contains(&it.0.index)))
                }
                _ => changes.push((record, command, response)),
            }
            size += record.len();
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
            while expected.iter().map(|(_, it)| it.len() + size_of::<Record>()).sum::<usize>() > bytes_max {
                expected.pop_front();
            }
            for _ in 0..rng.usize(1..40) {
                index = index.next();
                let command = vec![rng.u8(..); rng.usize(..100)];
                staged.push((index, LogTime::ZERO, 1), Cause::Wake, &command, &[], usize::MAX);
                expected.push_back((index, command));
            }
            history.append(&mut staged, bytes_max);
            let first = expected[0].0;
            let changes = history.read(first, Index::MAX).unwrap().into_iter();
            assert!(changes.map(|(record, command, _)| (record.index, command)).eq(expected.iter().cloned()));
            assert!(first == Index(1) || history.read(first.prev(), Index::MAX).unwrap_err() == first);
        }
    }

    #[test]
    fn batch_beyond_its_limit_keeps_its_last_changes_and_a_migration_with_its_command() {
        const BUDGET: usize = 10;
        let mut history = History::default();
        let mut staged = Staged::default();
        let mut append = |changes: &[(u64, usize)]| {
            for &(index, len) in changes {
                let cause = if len == 0 { Cause::Migration } else { Cause::Command(Encoding::Lossless) };
                staged.push((Index(index), LogTime::ZERO, 1), cause, &vec![index as u8; len], &[], BUDGET);
            }
            assert!(!staged.is_empty());
            history.append(&mut staged, 1000);
            let first = history.read(Index::ZERO, Index::MAX).err().unwrap_or_default();
            let changes = history.read(first, Index::MAX).unwrap();
            (first.0, changes.into_iter().map(|(_, command, _)| command).collect::<Vec<_>>())
        };
        assert_eq!(append(&[(1, 4), (2, 6)]), (0, vec![vec![1; 4], vec![2; 6]]));
        let overflowing = [(3, BATCH_BYTES_MAX), (4, 3), (5, 0), (5, 5), (6, 4)];
        assert_eq!(append(&overflowing), (5, vec![vec![], vec![5; 5], vec![6; 4]]));
        assert_eq!(append(&[(7, 0), (7, BATCH_BYTES_MAX + BUDGET + 1)]), (8, vec![]));
    }
}

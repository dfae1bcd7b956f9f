//! Log entries, and the runs that group them.

use alloc::{sync::Arc, vec::Vec};
use core::{
    fmt,
    hash::{Hash, Hasher},
};

use bytes::{Buf, BufMut, Bytes};

use crate::{Index, Membership, Term};

/// The kind of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum EntryKind {
    /// First entry of a new leader (Raft §8), a time entry ([`Entry::log_time`]), or a [filler](Entry::filler).
    Noop = 0,
    /// Command for the state machine.
    Command = 1,
    /// Encoded [`Membership`](crate::Membership).
    Membership = 2,
}

/// A log entry. Its index and term are stored in the enclosing [`EntryBatch`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    /// Entry kind.
    pub kind: EntryKind,
    /// The command, encoded membership or time. Empty for a leader's initial no-op.
    pub data: Bytes,
}

impl Entry {
    /// Creates the no-op that a leader appends at the start of its term.
    pub fn noop() -> Entry {
        Entry { kind: EntryKind::Noop, data: Bytes::new() }
    }

    /// Creates a command entry.
    pub fn command(data: impl Into<Bytes>) -> Entry {
        Entry { kind: EntryKind::Command, data: data.into() }
    }

    /// Returns the encoded size in bytes, including the header. Size limits are based on this value.
    pub fn size(&self) -> usize {
        ENTRY_HEADER + self.data.len()
    }
}

/// An immutable batch of consecutive entries from one term. Clones and slices share the underlying entries.
///
/// A batch is a 16-byte handle, so it is cheap to pass from the proposal to the log, each message, the disk and the
/// state machine.
#[derive(Clone)]
pub struct EntryBatch {
    sealed: Arc<Sealed>,
    part: Part,
}

/// Range within the shared entries: the start in the upper half, the exclusive end in the lower half. One number
/// instead of two keeps a [`EntryBatch`] in two registers.
#[derive(Clone, Copy)]
struct Part(u64);

impl Part {
    #[inline]
    fn new(start: u32, end: u32) -> Part {
        Part(u64::from(start) << 32 | u64::from(end))
    }

    #[inline]
    fn start(self) -> u32 {
        (self.0 >> 32) as u32
    }

    #[inline]
    fn end(self) -> u32 {
        self.0 as u32
    }
}

/// Entries that are shared by several runs.
struct Sealed {
    first: Index,
    term: Term,
    /// Sum of the entries' sizes, in bytes.
    size: usize,
    count: u32,
    has_membership: bool,
    entries: Entries,
}

/// Storage for the entries. A single entry, the most common case, is stored inline, which saves an allocation.
enum Entries {
    One([Entry; 1]),
    Many(Vec<Entry>),
    /// List of runs instead of entries. It makes a [`EntryBatches`](crate::EntryBatches) as small as a single run.
    Runs(Vec<EntryBatch>),
}

impl Entries {
    fn new(mut entries: impl Iterator<Item = Entry>) -> Entries {
        if entries.size_hint() == (1, Some(1))
            && let Some(entry) = entries.next()
        {
            return Entries::One([entry]);
        }
        Entries::Many(entries.collect())
    }

    fn as_slice(&self) -> &[Entry] {
        match self {
            Entries::One(entry) => entry,
            Entries::Many(entries) => entries,
            Entries::Runs(_) => &[],
        }
    }
}

impl EntryBatch {
    /// Creates a batch of `entries` starting at index `first`.
    ///
    /// # Panics
    /// Panics if `entries` is empty or has more than 2^32 - 1 elements.
    pub fn new(first: Index, term: Term, entries: impl IntoIterator<Item = Entry>) -> EntryBatch {
        let entries = Entries::new(entries.into_iter());
        let all = entries.as_slice();
        assert!(!all.is_empty(), "a run has at least one entry");
        assert!(all.len() <= u32::MAX as usize, "a run has no more entries than can be encoded");
        let count = all.len() as u32;
        let size = size_of(all);
        let has_membership = all.iter().any(|entry| entry.kind == EntryKind::Membership);
        let sealed = Sealed { first, term, size, count, has_membership, entries };
        EntryBatch { sealed: Arc::new(sealed), part: Part::new(0, count) }
    }

    /// Wraps several runs in the handle of one.
    pub(crate) fn list(runs: Vec<EntryBatch>) -> EntryBatch {
        let entries = Entries::Runs(runs);
        let sealed = Sealed { first: Index::ZERO, term: Term(0), size: 0, count: 0, has_membership: false, entries };
        EntryBatch { sealed: Arc::new(sealed), part: Part::new(0, 0) }
    }

    /// Returns the wrapped runs if this is the result of [`EntryBatch::list`].
    #[inline]
    pub(crate) fn listed(&self) -> Option<&[EntryBatch]> {
        match &self.sealed.entries {
            Entries::Runs(runs) => Some(runs),
            _ => None,
        }
    }

    /// Returns the index of the first entry.
    #[inline]
    pub fn first(&self) -> Index {
        self.sealed.first.plus(u64::from(self.part.start()))
    }

    /// Returns the index of the last entry.
    #[inline]
    pub fn last(&self) -> Index {
        self.sealed.first.plus(u64::from(self.part.end()) - 1)
    }

    /// Returns the term that all entries share.
    #[inline]
    pub fn term(&self) -> Term {
        self.sealed.term
    }

    /// Returns the number of entries, which is at least one.
    #[allow(clippy::len_without_is_empty, reason = "a run is never empty")]
    #[inline]
    pub fn len(&self) -> usize {
        (self.part.end() - self.part.start()) as usize
    }

    /// Returns the entries.
    #[inline]
    pub fn entries(&self) -> &[Entry] {
        &self.sealed.entries.as_slice()[self.part.start() as usize..self.part.end() as usize]
    }

    /// Returns the entries with their indexes.
    pub fn iter(&self) -> impl Iterator<Item = (Index, &Entry)> {
        let first = self.first();
        self.entries().iter().enumerate().map(move |(i, entry)| (first.plus(i as u64), entry))
    }

    /// Returns the entries in `from..=to`, or `None` if the batch contains none of them.
    pub fn slice(&self, from: Index, to: Index) -> Option<EntryBatch> {
        let part = self.part(from, to)?;
        Some(EntryBatch { sealed: self.sealed.clone(), part })
    }

    /// Does the same as [`slice`](Run::slice), and saves the atomic reference count of a clone.
    #[inline]
    pub(crate) fn into_slice(mut self, from: Index, to: Index) -> Option<EntryBatch> {
        // Most callers want the whole run, which saves the computation.
        if from <= self.first() && self.last() <= to {
            return Some(self);
        }
        self.part = self.part(from, to)?;
        Some(self)
    }

    /// Returns the range from `from` to `to` within the shared entries.
    #[inline]
    fn part(&self, from: Index, to: Index) -> Option<Part> {
        let from = from.max(self.first());
        let to = to.min(self.last());
        let place = |index: Index| (index.0 - self.sealed.first.0) as u32;
        (from <= to).then(|| Part::new(place(from), place(to) + 1))
    }

    /// Returns the total size of the entries, in bytes.
    #[inline]
    pub fn size(&self) -> usize {
        if self.len() == self.sealed.count as usize { self.sealed.size } else { size_of(self.entries()) }
    }

    /// Returns whether the shared entries contain a membership. This saves a search through most runs.
    #[inline]
    pub(crate) fn may_hold_membership(&self) -> bool {
        self.sealed.has_membership
    }

    /// Returns the highest cluster format that any membership in the batch switches to, or 1 if there is none.
    pub fn format(&self) -> u32 {
        if !self.may_hold_membership() {
            return 1;
        }
        let memberships = self.entries().iter().filter(|entry| entry.kind == EntryKind::Membership);
        let decoded = memberships.filter_map(|entry| Membership::decode(entry.data.clone()).ok());
        decoded.map(|membership| membership.format).max().unwrap_or(1)
    }

    /// Returns whether `self` can directly follow `earlier` in a log, with no gap and no decrease in term.
    pub fn follows(&self, earlier: &EntryBatch) -> bool {
        self.first() == earlier.last().next() && self.term() >= earlier.term()
    }
}

impl PartialEq for EntryBatch {
    fn eq(&self, other: &EntryBatch) -> bool {
        self.first() == other.first() && self.term() == other.term() && self.entries() == other.entries()
    }
}

impl Eq for EntryBatch {}

impl Hash for EntryBatch {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.first(), self.term(), self.entries()).hash(state);
    }
}

fn size_of(entries: &[Entry]) -> usize {
    entries.iter().map(Entry::size).sum()
}

impl fmt::Debug for EntryBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..={}@{}", self.first(), self.last(), self.term())
    }
}

/// Version of the encoding, which is its first byte.
const VERSION: u8 = 1;
/// Size of the version and the number of runs.
const BLOCK_HEADER: usize = 1 + 4;
/// Size of the first index, the term and the number of entries.
const RUN_HEADER: usize = 8 + 8 + 4;
/// Size of the checksum, the type and the length of the data.
const ENTRY_HEADER: usize = 4 + 1 + 4;

/// Error returned when decoding entry batches or a membership fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The encoding version is not supported.
    #[error("unsupported entry encoding version {found}, expected version 1")]
    Version {
        /// Version found.
        found: u8,
    },
    /// The input is truncated.
    #[error("the encoded entries are truncated")]
    Truncated,
    /// The input has trailing bytes after the last entry.
    #[error("{bytes} trailing bytes after the last entry")]
    Trailing {
        /// Number of trailing bytes.
        bytes: usize,
    },
    /// An entry has an unknown kind.
    #[error("unknown entry kind {kind}")]
    Kind {
        /// The unknown kind.
        kind: u8,
    },
    /// An entry does not match its checksum.
    #[error("checksum mismatch in entry {index}")]
    Checksum {
        /// Index of the entry.
        index: Index,
    },
    /// Indexes or terms are out of order.
    #[error("entries out of order at index {index}")]
    Order {
        /// First index that is out of order.
        index: Index,
    },
    /// A membership is invalid.
    #[error("invalid membership encoding")]
    Membership,
}

/// Returns the number of bytes that [`encode_runs`] writes for `runs`.
pub fn encoded_len(runs: &[EntryBatch]) -> usize {
    BLOCK_HEADER + runs.iter().map(|run| RUN_HEADER + run.size()).sum::<usize>()
}

/// Appends the encoding of `runs` to `out`. The same encoding is used on the wire and on disk; integers are
/// little-endian.
///
/// The layout is `version u8, batches u32`, then for each batch `first u64, term u64, entries u32`, then for each entry
/// `checksum u32, kind u8, length u32, data`. The checksum (CRC-32, IEEE) covers the index, term, kind, length and
/// data, so it also detects misplaced entries.
pub fn encode_runs(runs: &[EntryBatch], out: &mut impl BufMut) {
    out.put_u8(VERSION);
    out.put_u32_le(runs.len() as u32);
    for run in runs {
        out.put_u64_le(run.first().0);
        out.put_u64_le(run.term().0);
        out.put_u32_le(run.len() as u32);
        for (index, entry) in run.iter() {
            out.put_u32_le(checksum(index, run.term(), entry.kind as u8, &entry.data));
            out.put_u8(entry.kind as u8);
            out.put_u32_le(entry.data.len() as u32);
            out.put_slice(&entry.data);
        }
    }
}

/// Decodes the output of [`encode_runs`]. Entry data is sliced from `bytes` without copying.
///
/// # Errors
/// Returns an error if `bytes` is not exactly one encoded list, or if an entry does not match its checksum.
pub fn decode_runs(mut bytes: Bytes) -> Result<Vec<EntryBatch>, DecodeError> {
    need(&bytes, BLOCK_HEADER)?;
    let version = bytes.get_u8();
    if version != VERSION {
        return Err(DecodeError::Version { found: version });
    }
    let count = bytes.get_u32_le() as usize;
    // A run has at least its headers. This check keeps a forged count from reserving more memory than the size of
    // `bytes`.
    if count > bytes.len() / (RUN_HEADER + ENTRY_HEADER) {
        return Err(DecodeError::Truncated);
    }
    let mut runs: Vec<EntryBatch> = Vec::with_capacity(count);
    for _ in 0..count {
        let run = decode_run(&mut bytes)?;
        if runs.last().is_some_and(|earlier| !run.follows(earlier)) {
            return Err(DecodeError::Order { index: run.first() });
        }
        runs.push(run);
    }
    if !bytes.is_empty() {
        return Err(DecodeError::Trailing { bytes: bytes.len() });
    }
    Ok(runs)
}

/// Recovers the intact entries from a damaged encoding of one entry batch, grouping consecutive entries into batches.
/// Their indexes and terms can be trusted because each checksum covers them.
pub fn salvage_run(mut bytes: Bytes) -> Vec<EntryBatch> {
    if bytes.len() < BLOCK_HEADER + RUN_HEADER || bytes[0] != VERSION {
        return Vec::new();
    }
    bytes.advance(BLOCK_HEADER);
    let first = Index(bytes.get_u64_le());
    let term = Term(bytes.get_u64_le());
    let count = (bytes.get_u32_le() as usize).min(bytes.len() / ENTRY_HEADER);
    if first == Index::ZERO || first > Index::MAX || term.0 == 0 || term > Term::MAX {
        return Vec::new();
    }
    let mut stretches: Vec<(Index, Vec<Entry>)> = Vec::new();
    for index in (0..count as u64).map(|i| first.plus(i)) {
        match decode_entry(&mut bytes, index, term) {
            Ok(entry) => match stretches.last_mut() {
                Some((start, entries)) if start.plus(entries.len() as u64) == index => entries.push(entry),
                _ => stretches.push((index, [entry].into())),
            },
            Err(DecodeError::Truncated) => break,
            Err(_) => {}
        }
    }
    stretches.into_iter().map(|(start, entries)| EntryBatch::new(start, term, entries)).collect()
}

fn decode_run(bytes: &mut Bytes) -> Result<EntryBatch, DecodeError> {
    need(bytes, RUN_HEADER)?;
    let first = Index(bytes.get_u64_le());
    let term = Term(bytes.get_u64_le());
    let count = bytes.get_u32_le() as usize;
    if count > bytes.len() / ENTRY_HEADER {
        return Err(DecodeError::Truncated);
    }
    if count == 0 || first == Index::ZERO || first > Index::MAX || term.0 == 0 || term > Term::MAX {
        return Err(DecodeError::Order { index: first });
    }
    let mut entries = Vec::with_capacity(count);
    for i in 0..count {
        entries.push(decode_entry(bytes, first.plus(i as u64), term)?);
    }
    Ok(EntryBatch::new(first, term, entries))
}

fn decode_entry(bytes: &mut Bytes, index: Index, term: Term) -> Result<Entry, DecodeError> {
    need(bytes, ENTRY_HEADER)?;
    let expected = bytes.get_u32_le();
    let kind = bytes.get_u8();
    let len = bytes.get_u32_le() as usize;
    need(bytes, len)?;
    let data = bytes.split_to(len);
    if checksum(index, term, kind, &data) != expected {
        return Err(DecodeError::Checksum { index });
    }
    let kind = match kind {
        0 => EntryKind::Noop,
        1 => EntryKind::Command,
        2 => EntryKind::Membership,
        kind => return Err(DecodeError::Kind { kind }),
    };
    Ok(Entry { kind, data })
}

fn need(bytes: &Bytes, len: usize) -> Result<(), DecodeError> {
    if bytes.len() < len { Err(DecodeError::Truncated) } else { Ok(()) }
}

fn checksum(index: Index, term: Term, kind: u8, data: &[u8]) -> u32 {
    let mut head = [0; 21];
    head[..8].copy_from_slice(&index.0.to_le_bytes());
    head[8..16].copy_from_slice(&term.0.to_le_bytes());
    head[16] = kind;
    head[17..].copy_from_slice(&(data.len() as u32).to_le_bytes());
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&head);
    hasher.update(data);
    hasher.finalize()
}

/// Encodes runs as a single field of bytes within other encodings.
#[cfg(feature = "serde")]
pub(crate) mod as_bytes {
    use alloc::vec::Vec;

    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    use super::{EntryBatch, decode_runs, encode_runs, encoded_len};

    pub(crate) fn serialize<S: Serializer>(runs: &[EntryBatch], serializer: S) -> Result<S::Ok, S::Error> {
        let mut out = Vec::with_capacity(encoded_len(runs));
        encode_runs(runs, &mut out);
        serializer.serialize_bytes(&out)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, T: From<Vec<EntryBatch>>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        decode_runs(Bytes::deserialize(deserializer)?).map(T::from).map_err(D::Error::custom)
    }
}

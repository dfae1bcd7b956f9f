//! Block records: the header body, which describes the entries but does not contain their data.

use coracle_core::{
    Base, ClusterId, Entry, EntryBatch, EntryKind, GroupId, HardState, Index, Membership, NodeId, Term,
};
use coracle_storage::LogBatch;

use super::Fields;

#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;

/// Per-entry header size: checksum, kind, length.
pub(crate) const ENTRY_HEADER: usize = 4 + 1 + 4;
/// Bit offset for the entry kind in [`EntryMeta`], above the length.
const KIND_SHIFT: u32 = 30;
/// Exclusive upper bound on an entry's data length.
pub(crate) const ENTRY_BYTES_END: usize = 1 << KIND_SHIFT;

const TRUNCATE: u8 = 1;
const HARD_STATE: u8 = 2;
const BASE: u8 = 4;
const OUTLINE: u8 = 8;
const DELETE: u8 = 16;

/// A change to one group's log, decoded from a block. Its parts apply in this order: truncate, replace entries, append
/// entries, set the log start, set the hard state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) group: GroupId,
    /// Whether the record deletes the whole log. It then has no other parts.
    pub(crate) deletes: bool,
    pub(crate) truncate_from: Option<Index>,
    pub(crate) hard_state: Option<HardState>,
    pub(crate) base: Option<Base>,
    /// The log without its entries. Only records in a segment's first block have an outline, and they describe the log
    /// rather than change it.
    pub(crate) outline: Option<Outline>,
    pub(crate) runs: Vec<RunRecord>,
}

impl Record {
    /// Returns the space that the entries take in the block's data.
    pub(crate) fn data_len(&self) -> usize {
        self.runs.iter().flat_map(|run| &run.entries).map(EntryMeta::size).sum()
    }

    /// Returns whether the outline is valid: its terms increase, and all indexes lie between the log start and the last
    /// index. True if there is no outline.
    pub(crate) fn has_valid_outline(&self) -> bool {
        let Some(Outline { last_index, terms, memberships }) = &self.outline else { return true };
        let base = self.base.as_ref().map_or(Index::ZERO, |base| base.index);
        let begins = match terms.first() {
            Some((first, _)) => *first == base.next() && first <= last_index,
            None => *last_index == base,
        };
        let rises = terms.windows(2).all(|pair| pair[0].0 < pair[1].0 && pair[0].1 < pair[1].1);
        let ends = terms.last().is_none_or(|(index, _)| index <= last_index);
        begins && rises && ends && memberships.iter().all(|index| base < *index && index <= last_index)
    }
}

/// A record for encoding. It borrows its content, so that entries are copied only once, into the block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordRef<'a> {
    pub(crate) group: GroupId,
    pub(crate) deletes: bool,
    pub(crate) truncate_from: Option<Index>,
    pub(crate) hard_state: Option<HardState>,
    pub(crate) base: Option<&'a Base>,
    pub(crate) outline: Option<&'a Outline>,
    /// Entries that replace existing ones.
    pub(crate) replaced: &'a [EntryBatch],
    /// Entries that follow the last one.
    pub(crate) appended: &'a [EntryBatch],
}

impl<'a> RecordRef<'a> {
    /// Creates a record that changes nothing.
    pub(crate) fn new(group: GroupId) -> RecordRef<'a> {
        let truncate_from = None;
        let hard_state = None;
        let base = None;
        let outline = None;
        RecordRef { group, deletes: false, truncate_from, hard_state, base, outline, replaced: &[], appended: &[] }
    }

    /// Creates the record for a batch.
    pub(crate) fn from_batch(batch: &'a LogBatch) -> RecordRef<'a> {
        let LogBatch { group, truncate_from, repaired, entries, hard_state, base } = batch;
        let group = *group;
        let truncate_from = *truncate_from;
        let hard_state = *hard_state;
        RecordRef {
            group,
            deletes: false,
            truncate_from,
            hard_state,
            base: base.as_ref(),
            outline: None,
            replaced: repaired,
            appended: entries,
        }
    }

    /// Returns all entry runs, in the order in which the block stores them.
    pub(crate) fn runs(&self) -> impl Iterator<Item = &'a EntryBatch> + Clone + use<'a> {
        self.replaced.iter().chain(self.appended)
    }

    /// Returns the runs of entries without their data.
    pub(crate) fn run_metas(&self) -> impl Iterator<Item = RunMeta<impl ExactSizeIterator<Item = EntryMeta>>> {
        let meta = |run: &'a EntryBatch, replaces| RunMeta {
            replaces,
            first: run.first(),
            term: run.term(),
            entries: run.entries().iter().map(EntryMeta::new),
        };
        let replaced = self.replaced.iter().map(move |run| (run, true));
        replaced.chain(self.appended.iter().map(|run| (run, false))).map(move |(run, replaces)| meta(run, replaces))
    }

    /// Returns the space that the entries take in the block's data.
    pub(crate) fn data_len(&self) -> usize {
        self.runs().flat_map(EntryBatch::entries).map(|entry| EntryMeta::new(entry).size()).sum()
    }
}

/// Consecutive entries of one term, without their data.
#[derive(Clone, Debug)]
pub(crate) struct RunMeta<I> {
    /// Whether they replace existing entries. Otherwise they follow the last one.
    pub(crate) replaces: bool,
    pub(crate) first: Index,
    pub(crate) term: Term,
    pub(crate) entries: I,
}

/// A log's terms, last index and membership entries.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(crate) struct Outline {
    pub(crate) last_index: Index,
    pub(crate) terms: Vec<(Index, Term)>,
    pub(crate) memberships: Vec<Index>,
}

/// Consecutive entries of one term without their data, decoded from a block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RunRecord {
    /// Whether they replace existing entries. Otherwise they follow the last one.
    pub(crate) replaces: bool,
    pub(crate) first: Index,
    pub(crate) term: Term,
    pub(crate) entries: Vec<EntryMeta>,
}

impl RunRecord {
    pub(crate) fn last(&self) -> Index {
        self.first.plus(self.entries.len() as u64 - 1)
    }

    pub(crate) fn meta(&self) -> RunMeta<impl ExactSizeIterator<Item = EntryMeta>> {
        let RunRecord { replaces, first, term, entries } = self;
        RunMeta { replaces: *replaces, first: *first, term: *term, entries: entries.iter().copied() }
    }
}

/// An entry's kind (upper two bits) and data length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryMeta(u32);

impl EntryMeta {
    /// Describes an entry, which must have fewer than [`ENTRY_BYTES_END`] bytes of data.
    pub(crate) fn new(entry: &Entry) -> EntryMeta {
        debug_assert!(entry.data.len() < ENTRY_BYTES_END);
        EntryMeta((entry.kind as u32) << KIND_SHIFT | entry.data.len() as u32)
    }

    fn decode(bits: u32) -> Option<EntryMeta> {
        kind_of((bits >> KIND_SHIFT) as u8).map(|_| EntryMeta(bits))
    }

    pub(crate) fn is_membership(&self) -> bool {
        self.0 >> KIND_SHIFT == EntryKind::Membership as u32
    }

    pub(crate) fn len(&self) -> usize {
        self.0 as usize & (ENTRY_BYTES_END - 1)
    }

    /// Returns the entry's stored size, including its header.
    pub(crate) fn size(&self) -> usize {
        ENTRY_HEADER + self.len()
    }
}

pub(crate) fn kind_of(kind: u8) -> Option<EntryKind> {
    [EntryKind::Noop, EntryKind::Command, EntryKind::Membership].into_iter().find(|known| *known as u8 == kind)
}

/// Encodes a block's records and appends them to `out`.
pub(crate) fn encode<'a>(records: impl Iterator<Item = RecordRef<'a>> + Clone, out: &mut Vec<u8>) {
    put_count(out, records.clone().count());
    records.for_each(|record| encode_record(&record, out));
}

fn encode_record(record: &RecordRef<'_>, out: &mut Vec<u8>) {
    encode_head(record, out);
    put_count(out, record.runs().count());
    record.run_metas().for_each(|run| encode_run(run, out));
}

/// Encodes everything in a record except its entry runs.
fn encode_head(record: &RecordRef<'_>, out: &mut Vec<u8>) {
    let RecordRef { group, deletes, truncate_from, hard_state, base, outline, .. } = record;
    put(out, group.0);
    let flag = |is_there: bool, flag: u8| if is_there { flag } else { 0 };
    out.push(
        flag(truncate_from.is_some(), TRUNCATE)
            | flag(hard_state.is_some(), HARD_STATE)
            | flag(base.is_some(), BASE)
            | flag(outline.is_some(), OUTLINE)
            | flag(*deletes, DELETE),
    );
    if let Some(from) = truncate_from {
        put(out, from.0);
    }
    if let Some(state) = hard_state {
        put(out, state.term.0);
        out.push(u8::from(state.voted_for.is_some()) | u8::from(state.is_repairing) << 1);
        put(out, state.voted_for.unwrap_or_default().0);
        put(out, state.commit_index.0);
    }
    if let Some(base) = base {
        encode_base(base, out);
    }
    if let Some(Outline { last_index, terms, memberships }) = outline {
        put(out, last_index.0);
        put_count(out, terms.len());
        terms.iter().for_each(|(index, term)| [index.0, term.0].into_iter().for_each(|field| put(out, field)));
        put_count(out, memberships.len());
        memberships.iter().for_each(|index| put(out, index.0));
    }
}

fn encode_run(run: RunMeta<impl ExactSizeIterator<Item = EntryMeta>>, out: &mut Vec<u8>) {
    out.push(u8::from(run.replaces));
    put(out, run.first.0);
    put(out, run.term.0);
    put_count(out, run.entries.len());
    run.entries.for_each(|entry| out.extend_from_slice(&entry.0.to_le_bytes()));
}

fn encode_base(base: &Base, out: &mut Vec<u8>) {
    [base.index.0, base.term.0, base.membership_index.0].into_iter().for_each(|field| put(out, field));
    // A length of 0 stands for no membership: an encoded membership is never empty.
    let membership = base.membership.as_ref().map(Membership::encode).unwrap_or_default();
    put_count(out, membership.len());
    out.extend_from_slice(&membership);
}

fn put(out: &mut Vec<u8>, field: u64) {
    out.extend_from_slice(&field.to_le_bytes());
}

fn put_count(out: &mut Vec<u8>, count: usize) {
    out.extend_from_slice(&(count as u32).to_le_bytes());
}

/// Decodes what [`encode`] wrote and leaves the bytes after it. Returns `None` if the bytes are invalid.
pub(crate) fn decode(fields: &mut Fields<'_>) -> Option<Vec<Record>> {
    let count = fields.count(8 + 1 + 4)?;
    (0..count).map(|_| decode_record(fields)).collect()
}

fn decode_record(fields: &mut Fields<'_>) -> Option<Record> {
    let group = GroupId(fields.u64()?);
    let flags = fields.u8()?;
    if flags != DELETE && flags & !(TRUNCATE | HARD_STATE | BASE | OUTLINE) != 0 {
        return None;
    }
    let has = |flag: u8| flags & flag != 0;
    let truncate_from = if has(TRUNCATE) { Some(index(fields)?) } else { None };
    let hard_state = if has(HARD_STATE) { Some(decode_hard_state(fields)?) } else { None };
    let base = if has(BASE) { Some(decode_base(fields)?) } else { None };
    let outline = if has(OUTLINE) { Some(decode_outline(fields)?) } else { None };
    let count = fields.count(1 + 8 + 8 + 4).filter(|count| *count == 0 || !has(DELETE))?;
    let runs = (0..count).map(|_| decode_run(fields)).collect::<Option<_>>()?;
    Some(Record { group, deletes: has(DELETE), truncate_from, hard_state, base, outline, runs })
}

/// Decodes an index. Values above `Index::MAX` are invalid, because adding to them could overflow.
fn index(fields: &mut Fields<'_>) -> Option<Index> {
    fields.u64().map(Index).filter(|index| *index <= Index::MAX)
}

fn decode_hard_state(fields: &mut Fields<'_>) -> Option<HardState> {
    let term = Term(fields.u64()?);
    let bits = fields.u8().filter(|bits| *bits < 4)?;
    let voted_for = NodeId(fields.u64()?);
    let voted_for = (bits & 1 != 0).then_some(voted_for);
    Some(HardState { term, voted_for, commit_index: index(fields)?, is_repairing: bits & 2 != 0 })
}

fn decode_base(fields: &mut Fields<'_>) -> Option<Base> {
    let (index, term, membership_index) = (index(fields)?, Term(fields.u64()?), self::index(fields)?);
    let len = fields.count(1)?;
    let bytes = fields.bytes(len)?;
    let membership = match bytes {
        [] => None,
        bytes => Some(decode_membership(bytes)?),
    };
    Some(Base { index, term, membership_index, membership })
}

/// Decodes the membership at a log start. Unlike a membership entry, it may be empty, as it is on a node that has not
/// joined its cluster yet.
fn decode_membership(bytes: &[u8]) -> Option<Membership> {
    let known = Membership::decode(bytes.to_vec().into()).ok();
    let empty = || {
        let mut fields = Fields(bytes.get(1..)?);
        let empty = Membership::new(ClusterId(fields.u64()?), Vec::new());
        (empty.encode() == bytes).then_some(empty)
    };
    known.or_else(empty)
}

/// Returns whether the log start survives an encoding round trip.
pub(crate) fn is_sound(base: &Base) -> bool {
    let membership = base.membership.as_ref();
    membership.is_none_or(|membership| decode_membership(&membership.encode()).as_ref() == Some(membership))
}

fn decode_outline(fields: &mut Fields<'_>) -> Option<Outline> {
    let last_index = index(fields)?;
    let count = fields.count(16)?;
    let terms = (0..count).map(|_| Some((index(fields)?, Term(fields.u64()?)))).collect::<Option<_>>()?;
    let count = fields.count(8)?;
    let memberships = (0..count).map(|_| index(fields)).collect::<Option<_>>()?;
    Some(Outline { last_index, terms, memberships })
}

fn decode_run(fields: &mut Fields<'_>) -> Option<RunRecord> {
    let replaces = fields.u8().filter(|bits| *bits < 2)? == 1;
    let first = index(fields)?;
    let term = Term(fields.u64()?);
    let count = fields.count(4).filter(|count| *count > 0)?;
    let entries = (0..count).map(|_| EntryMeta::decode(fields.u32()?)).collect::<Option<_>>()?;
    Some(RunRecord { replaces, first, term, entries })
}

/// Computes the checksum of an entry. It covers group, index and term, so that an entry in the wrong place is invalid.
pub(crate) fn entry_checksum(group: GroupId, index: Index, term: Term, kind: u8, data: &[u8]) -> u32 {
    let mut head = [0; 29];
    head[..8].copy_from_slice(&group.0.to_le_bytes());
    head[8..16].copy_from_slice(&index.0.to_le_bytes());
    head[16..24].copy_from_slice(&term.0.to_le_bytes());
    head[24] = kind;
    head[25..].copy_from_slice(&(data.len() as u32).to_le_bytes());
    coracle_storage::internal::crc32(&head, data)
}

/// Appends a run's entries to a block's data, each as `checksum u32, kind u8, length u32, data`.
pub(crate) fn encode_entries(group: GroupId, run: &EntryBatch, out: &mut Vec<u8>) {
    for (index, entry) in run.iter() {
        let kind = entry.kind as u8;
        out.extend_from_slice(&entry_checksum(group, index, run.term(), kind, &entry.data).to_le_bytes());
        out.push(kind);
        out.extend_from_slice(&(entry.data.len() as u32).to_le_bytes());
        out.extend_from_slice(&entry.data);
    }
}

/// Returns a stored entry's kind, or `None` if its bytes are damaged.
pub(crate) fn check_entry(group: GroupId, index: Index, term: Term, bytes: &[u8]) -> Option<EntryKind> {
    let mut fields = Fields(bytes);
    let checksum = fields.u32()?;
    let kind = fields.u8()?;
    let len = fields.u32()?;
    let data = fields.0;
    let is_whole = len as usize == data.len() && checksum == entry_checksum(group, index, term, kind, data);
    if is_whole { kind_of(kind) } else { None }
}

//! The replies that a session keeps for retried writes, and their rows in the store.
//!
//! A row per reply would triple the rows that a put touches: the value, the new reply, and the reply that the floor releases.
//! From cluster format 4 on, the small replies of one batch therefore share a row, whose key has their highest sequence number.
//! Replicas batch entries differently, so shared rows stay in the local store: snapshots and the state hash have one row per reply.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes};
use coracle_storage::Result;

use super::{
    batch::Batch,
    layout::{self, ReplyRow},
};

/// Kind of the shared rows. Commit 62e287fd loads all `r` rows before it checks the cluster format, and would report
/// damage instead of a newer format if it found a shared row among them.
pub(super) const SHARED_ROW: u8 = b'q';
/// Version byte of a row with several replies. Each is a sequence number (u64), an index (u64), a length (u8) and the reply.
const SHARED: u8 = 3;
/// Length of the fields in front of a reply in a shared row.
const HEAD_BYTES: usize = 8 + 8 + 1;

/// Replies to all executed writes above a session's floor. The exact set tells a retried write from a late one.
#[derive(Clone, Debug, Default)]
pub(super) struct Replies {
    by_sequence: BTreeMap<u64, ReplyRow>,
    /// Total size of the replies.
    bytes: usize,
    /// Sequence number and kind of each row, including those in the current batch.
    rows: BTreeSet<(u64, u8)>,
    /// Sequence numbers of the replies that wait for a shared row.
    unwritten: Vec<u64>,
}

impl Replies {
    pub(super) fn get(&self, sequence: u64) -> Option<&Bytes> {
        self.by_sequence.get(&sequence).map(|row| &row.reply)
    }

    pub(super) fn len(&self) -> usize {
        self.by_sequence.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds the replies of a stored row. A shared row may still contain replies at or below `floor`.
    pub(super) fn load(&mut self, row: &[u8], sequence: u64, value: Bytes, floor: u64) -> Result<()> {
        let replies = if value.first() == Some(&SHARED) {
            decode_shared(row, value)?.into_iter().filter(|(sequence, _)| *sequence > floor).collect()
        } else {
            vec![(sequence, ReplyRow::decode(row, value)?)]
        };
        for (sequence, ReplyRow { index, reply }) in replies {
            self.bytes += reply.len();
            // The copy releases the memory of the page, which the reply would otherwise keep alive.
            let reply = Bytes::copy_from_slice(&reply);
            if self.by_sequence.insert(sequence, ReplyRow { index, reply }).is_some() {
                return Err(layout::damaged(row, "another row contains one of its replies"));
            }
        }
        self.rows.insert((sequence, row[0]));
        Ok(())
    }

    /// Adds a reply of session `id`. With `may_share`, a small reply reaches the batch in [`Replies::write`].
    pub(super) fn insert(&mut self, id: u64, sequence: u64, reply: ReplyRow, may_share: bool, batch: &mut Batch) {
        if batch.keeps_tables() {
            if may_share && reply.reply.len() <= usize::from(u8::MAX) {
                self.unwritten.push(sequence);
            } else {
                self.rows.insert((sequence, layout::REPLY));
                batch.set(layout::reply_key(id, sequence), Some(reply.encode()));
            }
        }
        self.bytes += reply.reply.len();
        let earlier = self.by_sequence.insert(sequence, reply);
        assert!(earlier.is_none(), "write {sequence} of session {id} was executed twice");
    }

    /// Deletes the replies up to `floor`.
    pub(super) fn release(&mut self, id: u64, floor: u64, batch: &mut Batch) {
        while let Some(first) = self.by_sequence.first_entry().filter(|first| *first.key() <= floor) {
            self.bytes -= first.remove().reply.len();
        }
        while let Some((sequence, kind)) = self.rows.first().copied().filter(|(sequence, _)| *sequence <= floor) {
            self.rows.pop_first();
            batch.set_table(|| (row_key(kind, id, sequence), None));
        }
    }

    /// Adds the shared row for the replies since the last call to the batch.
    pub(super) fn write(&mut self, id: u64, batch: &mut Batch) {
        let kept = self.unwritten.drain(..).filter_map(|sequence| Some((sequence, self.by_sequence.get(&sequence)?)));
        let kept: Vec<(u64, &ReplyRow)> = kept.collect();
        if let Some(last) = kept.iter().map(|(sequence, _)| *sequence).max() {
            self.rows.insert((last, SHARED_ROW));
            batch.set(row_key(SHARED_ROW, id, last), Some(encode_shared(&kept)));
        }
    }

    /// Returns one row per reply, which is the same on all replicas.
    pub(super) fn rows(&self, id: u64) -> impl Iterator<Item = (Bytes, Bytes)> {
        self.by_sequence.iter().map(move |(&sequence, reply)| (layout::reply_key(id, sequence), reply.encode()))
    }
}

fn row_key(kind: u8, id: u64, sequence: u64) -> Bytes {
    layout::numbered_key(kind, id, &sequence.to_be_bytes())
}

/// Decodes the key of a row of either kind: the session's ID and the sequence number.
pub(super) fn parse_key(row: &[u8]) -> Result<(u64, u64)> {
    let (id, sequence) = layout::parse_numbered(row)?;
    let sequence = sequence.try_into().map_err(|_| layout::damaged(row, "its key has no sequence number"))?;
    Ok((id, u64::from_be_bytes(sequence)))
}

pub(super) fn encode_shared(replies: &[(u64, &ReplyRow)]) -> Bytes {
    let bytes: usize = replies.iter().map(|(_, row)| HEAD_BYTES + row.reply.len()).sum();
    let mut out = Vec::with_capacity(1 + bytes);
    out.push(SHARED);
    for (sequence, ReplyRow { index, reply }) in replies {
        out.put_u64(*sequence);
        out.put_u64(*index);
        out.put_u8(reply.len() as u8);
        out.put_slice(reply);
    }
    out.into()
}

pub(super) fn decode_shared(row: &[u8], mut value: Bytes) -> Result<Vec<(u64, ReplyRow)>> {
    if value.try_get_u8() != Ok(SHARED) {
        return Err(layout::damaged(row, "it is not a shared row of replies"));
    }
    let mut replies = Vec::new();
    while !value.is_empty() {
        if value.get(HEAD_BYTES - 1).is_none_or(|len| value.len() < HEAD_BYTES + usize::from(*len)) {
            return Err(layout::damaged(row, "its last reply is truncated"));
        }
        let (sequence, index, len) = (value.get_u64(), value.get_u64(), value.get_u8());
        replies.push((sequence, ReplyRow { index, reply: value.split_to(len.into()) }));
    }
    Ok(replies)
}

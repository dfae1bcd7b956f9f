//! Reads the intact frames of a damaged [snapshot](crate::snapshot).

use std::{io::Read, sync::Arc};

use bytes::{Buf, Bytes};
use coracle_core::Index;
use coracle_storage::{KvStore, Page, Result, StorageError};

use super::{
    Accuracy, PartialState,
    ranges::{END, after, kind, kinds},
};
use crate::{
    collections::garbage::ENDED,
    format,
    layout::DATA,
    past::hidden,
    snapshot::{MAGIC, PAYLOAD_BYTES_MAX},
};

const ROWS: u8 = 1;

enum Frame {
    Rows(Page),
    Last,
    Damaged,
}

impl PartialState {
    /// Loads the snapshot at `index` into the empty store `kv`.
    ///
    /// # Errors
    /// Fails if no frame is intact, or if `kv` cannot be written.
    pub fn from_snapshot(kv: Arc<dyn KvStore>, index: Index, from: &mut dyn Read) -> Result<PartialState> {
        kv.write(Vec::new(), index)?;
        let mut state = PartialState::new(kv, &[], &[])?;
        let version = take(from, MAGIC.len() + 1 + 8).map_or(0, |head| head[MAGIC.len()]);
        let mut checksum = crc32fast::hash(&[&MAGIC[..], &[version], &index.0.to_be_bytes()].concat());
        // Current values come first and in order, so the lost ones lie between the intact frames.
        let mut unread = kind(DATA);
        let mut is_after_gap = false;
        let mut has_tables = true;
        let mut has_rows = false;
        loop {
            let frame = next_frame(from, &mut checksum);
            if matches!(frame, None | Some(Frame::Damaged)) {
                (is_after_gap, has_tables, state.accuracy) = (true, false, Accuracy::Approximate);
            }
            let mut rows = match frame {
                Some(Frame::Rows(rows)) if !rows.is_empty() => rows,
                Some(Frame::Rows(_) | Frame::Damaged) => continue,
                Some(Frame::Last) | None => break,
            };
            let value = |row: Option<&(Bytes, Bytes)>| row.map(|(row, _)| row.clone()).filter(|row| row[0] == DATA);
            if std::mem::take(&mut is_after_gap) {
                let first = value(rows.first());
                if first.is_none() {
                    state.forget(kind(ENDED));
                }
                state.forget(unread.start.clone()..first.unwrap_or(unread.end.clone()));
            }
            unread.start = value(rows.last()).map_or(unread.end.clone(), |last| after(&last));
            // The format's row precedes all other tables.
            has_tables |= rows.iter().any(|(row, _)| row[..] == [format::ROW]);
            has_rows = true;
            hidden::snapshot::restore(&mut rows)?;
            state.put(rows)?;
        }
        if is_after_gap && !has_rows {
            return Err(StorageError::damaged("the snapshot", "no frame is intact"));
        }
        if is_after_gap {
            state.forget(unread);
        }
        if !has_tables {
            [0..DATA, DATA + 1..END].into_iter().for_each(|tables| state.forget(kinds(tables)));
        }
        Ok(state)
    }
}

/// Reads a frame, or returns `None` if the rest is unreadable. `checksum` covers the stream so far. It continues from
/// each frame's stored checksum, so damage to one payload does not affect the next frame.
fn next_frame(from: &mut dyn Read, checksum: &mut u32) -> Option<Frame> {
    let head = take(from, 5)?;
    let len = Some((&head[1..]).get_u32()).filter(|len| *len <= PAYLOAD_BYTES_MAX as u32)?;
    let payload = take(from, len as usize)?;
    let stored = take(from, 4)?;
    let extend = |checksum: u32, bytes: &[u8]| {
        let mut hasher = crc32fast::Hasher::new_with_initial(checksum);
        hasher.update(bytes);
        hasher.finalize()
    };
    let expected = (&stored[..]).get_u32();
    let is_intact = extend(extend(*checksum, &head), &payload) == expected;
    *checksum = extend(expected, &stored);
    Some(match head[0] {
        _ if !is_intact => Frame::Damaged,
        ROWS => decode_rows(payload).map_or(Frame::Damaged, Frame::Rows),
        _ => Frame::Last,
    })
}

fn decode_rows(mut payload: Bytes) -> Option<Page> {
    let field = |payload: &mut Bytes| {
        let len = payload.try_get_u32().ok()? as usize;
        (len <= payload.len()).then(|| payload.split_to(len))
    };
    let mut rows = Page::new();
    while !payload.is_empty() {
        rows.push((field(&mut payload).filter(|row| !row.is_empty())?, field(&mut payload)?));
    }
    Some(rows)
}

fn take(from: &mut dyn Read, len: usize) -> Option<Bytes> {
    let mut bytes = Vec::new();
    from.take(len as u64).read_to_end(&mut bytes).ok().filter(|read| *read == len).map(|_| bytes.into())
}

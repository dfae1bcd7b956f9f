//! Snapshots: the state serialized as a byte stream.
//!
//! The format is `magic "CLVL", version u8, revision u64`, then frames `kind u8, length u32, payload, checksum u32`.
//! Integers are big-endian.
//!
//! - Frames of kind 1 hold store rows, each as `key length u32, key, value length u32, value`. Current values come
//!   first, then hidden values, replaced values, the changes in the history, the garbage queue, the cluster format if
//!   it is above 1, and the other tables.
//! - The last frame has kind 2, and holds the number of rows (u64).
//!
//! The version is 2 in cluster format 1, and 3 in later formats. Version 2 contains only current values, sessions and
//! replies.
//!
//! Each checksum (CRC-32, IEEE) covers the whole stream before it, so that it also detects missing and misplaced
//! frames.

use std::{
    collections::VecDeque,
    io::Read,
    ops::Bound,
    sync::{Arc, LazyLock},
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_core::ClusterFormat::{self, V0_1_0, V0_1_1};
use coracle_kv::KeyRange;
use coracle_storage::{KvStore, Page, Result, ScanRange, SnapshotSource, StorageError, internal::panics};
use xxhash_rust::xxh3::Xxh3Default;

use super::{
    LevelMachine,
    backup::restart_at,
    collections::garbage::QueuedRows,
    format,
    head::{EXPIRING, StoredValue, ValueHead},
    layout::{self, SCAN_BYTES, SCAN_ROWS},
    past::{hidden::snapshot::HiddenRows, history, pins::SnapshotPin},
    read::{self, PageLimits, PinnedRevision, View},
    tables::{self, SnapshotInfo},
};
use crate::internal::probes;

/// Half of the revisions that a restore skips at least. A snapshot that is behind by less is damaged.
const SKIPPED_MIN: u64 = 500_000_000;
pub(super) const MAGIC: &[u8; 4] = b"CLVL";
/// Snapshot version in cluster format 1.
pub(super) const FIRST_VERSION: u8 = 2;
/// Snapshot version in later cluster formats.
pub(super) const VERSION: u8 = 3;
/// Size of the magic, the version and the revision.
pub(super) const HEADER_BYTES: usize = MAGIC.len() + 1 + 8;
const ROWS: u8 = 1;
const END: u8 = 2;
/// Framing overhead: kind, length and checksum.
const FRAME_BYTES: usize = 1 + 4 + 4;
/// Maximum payload length: one piece plus one maximum-size row. In cluster format 15, only the read limit of 256 MiB
/// bounds a stored reply.
pub(super) const PAYLOAD_BYTES_MAX: usize = 288 << 20;
/// Maximum memory reserved for a frame before its bytes have arrived.
const RESERVED_BYTES_MAX: usize = 2 << 20;
/// Maximum piece size, regardless of how much the reader requests.
const PIECE_BYTES_MAX: usize = 8 << 20;
/// Maximum number of values that are read at once.
const PIECE_ROWS_MAX: usize = 16_384;

/// Rows from the machine's in-memory tables, which the first reader encodes.
type TableRows = Arc<LazyLock<Page, Box<dyn FnOnce() -> Page + Send>>>;

/// Writes a snapshot at the pinned revision, while the machine applies further entries.
///
/// Frames end at positions that depend on the rows alone, so that every clone yields the same bytes.
#[derive(Clone)]
pub(super) struct Source {
    kv: Arc<dyn KvStore>,
    pin: Arc<SnapshotPin>,
    version: u8,
    /// Part that comes next, or `None` after the last frame.
    rest: Option<Rest>,
    /// Key ranges whose current values follow those in `rest`.
    later_keys: VecDeque<KeyRange>,
    /// A copy of the tables, because they are not versioned.
    tables: TableRows,
    /// Number of table rows that were written.
    table_rows: usize,
    /// The garbage queue's rows, held until they are written.
    garbage: Option<QueuedRows>,
    hidden: HiddenRows,
    writer: Writer,
    has_begun: bool,
}

/// The rows still to be written. The parts are written in this order.
#[derive(Clone)]
enum Rest {
    /// Current values in a key range.
    Values(KeyRange),
    Hidden,
    /// Replaced values in a row range.
    History(ScanRange),
    /// History changes in a row range.
    Changes(ScanRange),
    Garbage(QueuedRows),
    Tables,
}

impl Source {
    /// Starts a snapshot of the machine's current state, which must be in the store.
    pub(super) fn new(machine: &LevelMachine, pin: SnapshotPin) -> Source {
        let tables = machine.table_rows();
        Source {
            kv: machine.kv.clone(),
            pin: Arc::new(pin),
            version: if machine.format < V0_1_1 { FIRST_VERSION } else { VERSION },
            rest: Some(Rest::Values(KeyRange::ALL)),
            later_keys: VecDeque::new(),
            tables: Arc::new(LazyLock::new(Box::new(|| tables.collect()))),
            table_rows: 0,
            garbage: machine.garbage.queued_rows(),
            hidden: machine.past.hidden.snapshot(),
            writer: Writer::default(),
            has_begun: false,
        }
    }

    /// Omits the current values outside these ascending ranges.
    pub(super) fn only(self, ranges: impl Iterator<Item = KeyRange>) -> Source {
        Source { rest: Some(Rest::Values(KeyRange::NONE)), later_keys: ranges.collect(), ..self }
    }

    /// Makes the source hash the rows that it reads.
    pub(super) fn with_digest(mut self) -> Source {
        self.writer.digest = Some(Box::default());
        self
    }

    /// Returns the hash over the rows so far. It excludes the framing, which depends on the store's page sizes.
    pub(super) fn digest(&self) -> Option<u128> {
        self.writer.digest.as_ref().map(|digest| digest.digest128())
    }

    /// Adds the next current values. Returns the remaining key range.
    fn write_values(&mut self, rest: &KeyRange, bytes_max: usize, out: &mut BytesMut) -> Result<KeyRange> {
        let pinned = PinnedRevision { revision: self.pin.revision, pins: &self.pin.pins };
        let limits = PageLimits { entries: PIECE_ROWS_MAX, bytes: bytes_max, values: true };
        let view = View { kv: &*self.kv, pinned: Some(pinned), expired_at: None, hidden: &self.hidden.clears };
        let (entries, more) = read::page(view, rest, limits)?;
        self.pin.check()?;
        let left = match entries.last() {
            Some((last, _)) if more => rest.split(last, false).1,
            _ => KeyRange::NONE,
        };
        for (key, StoredValue { head, value }) in &entries {
            self.writer.push_row(out, |row| {
                row.put_u32(1 + key.len() as u32);
                row.put_u8(layout::DATA);
                row.put_slice(key);
                row.put_u32((head.len() + value.len()) as u32);
                head.put(value, row);
            });
        }
        Ok(left)
    }

    /// Adds the next hidden values. Returns the next part.
    fn write_hidden(&mut self, out: &mut BytesMut) -> Result<Rest> {
        let page = self.hidden.next_page(&*self.kv, &self.pin.pins);
        self.pin.check()?;
        let page = page?;
        self.writer.push_rows(page.as_deref().unwrap_or_default(), out);
        Ok(if page.is_some() { Rest::Hidden } else { self.after_hidden() })
    }

    fn after_hidden(&mut self) -> Rest {
        if self.pin.has_history() { Rest::History(layout::all(layout::HISTORY)) } else { self.after_history() }
    }

    /// Adds the next replaced values. Returns the remaining row range.
    fn write_history(&mut self, rest: ScanRange, out: &mut BytesMut) -> Result<Option<ScanRange>> {
        let rows = layout::scan(&*self.kv, &rest, SCAN_ROWS, SCAN_BYTES)?;
        self.pin.check()?;
        let left = rows.last().map(|(last, _)| ScanRange { from: Bound::Excluded(last.clone()), ..rest });
        let mut page = Page::new();
        drop(self.pin.pins.lock_write());
        for (row, bytes) in rows {
            let (key, replaced) = layout::parse_history(&row)?;
            if self.pin.contains(ValueHead::decode(&row, &bytes)?.0.modified.0, replaced)
                && !self.hidden.contains(&*self.kv, &key, replaced)?
            {
                page.push((row, bytes));
            }
        }
        self.pin.check()?;
        self.writer.push_rows(&page, out);
        Ok(left)
    }

    /// Adds the next rows in a range. Returns the remaining row range.
    fn write_range(&mut self, rest: &ScanRange, out: &mut BytesMut) -> Result<Option<ScanRange>> {
        let mut rows = layout::scan(&*self.kv, rest, SCAN_ROWS, SCAN_BYTES)?;
        self.pin.check()?;
        let left = rows.last().map(|(last, _)| ScanRange { from: Bound::Excluded(last.clone()), ..rest.clone() });
        rows.retain(|(row, value)| {
            row[0] != history::CHANGE
                || !history::parse_change(row, value).is_ok_and(|(at, ..)| self.hidden.is_later(at))
        });
        self.writer.push_rows(&rows, out);
        Ok(left)
    }

    /// Returns the part that follows the history.
    fn after_history(&mut self) -> Rest {
        self.garbage.take().map_or(Rest::Tables, Rest::Garbage)
    }

    /// Adds the next garbage queue rows. Returns the next part.
    fn write_garbage(&mut self, mut rest: QueuedRows, out: &mut BytesMut) -> Result<Rest> {
        let Some(range) = self.write_range(&rest.range, out)? else { return Ok(Rest::Tables) };
        rest.range = range;
        Ok(Rest::Garbage(rest))
    }

    /// Adds the next table rows.
    fn write_tables(&mut self, out: &mut BytesMut) {
        while let Some(row) = self.tables.get(self.table_rows).filter(|_| out.is_empty()) {
            self.writer.push_rows(std::slice::from_ref(row), out);
            self.table_rows += 1;
        }
    }

    /// Reads the next rows, and appends the frames that they complete. Returns the next part, if there is one.
    fn advance(&mut self, rest: Rest, out: &mut BytesMut) -> Result<Option<Rest>> {
        Ok(Some(match rest {
            Rest::Values(keys) => match self.write_values(&keys, self.writer.frame_bytes, out)? {
                left if !left.is_empty() => Rest::Values(left),
                _ if let Some(keys) = self.later_keys.pop_front() => Rest::Values(keys),
                _ if self.hidden.clears.is_empty() => self.after_hidden(),
                _ => Rest::Hidden,
            },
            Rest::Hidden => self.write_hidden(out)?,
            Rest::History(rows) => match (self.write_history(rows, out)?, self.pin.retained) {
                (Some(rest), _) => Rest::History(rest),
                (None, Some(floor)) => Rest::Changes(history::rows_from(floor, self.pin.revision)),
                (None, None) => self.after_history(),
            },
            Rest::Changes(rows) => self.write_range(&rows, out)?.map_or_else(|| self.after_history(), Rest::Changes),
            Rest::Garbage(rows) => self.write_garbage(rows, out)?,
            Rest::Tables if self.table_rows == self.tables.len() => return Ok(None),
            Rest::Tables => {
                self.write_tables(out);
                Rest::Tables
            }
        }))
    }
}

/// Encodes a snapshot's header and frames.
#[derive(Clone, Default)]
pub(super) struct Writer {
    /// Rows that do not fill a frame yet.
    pending: BytesMut,
    /// Size at which the pending rows become a frame.
    frame_bytes: usize,
    checksum: crc32fast::Hasher,
    rows: u64,
    digest: Option<Box<Xxh3Default>>,
}

impl Writer {
    pub(super) fn write_header(&mut self, version: u8, revision: u64, out: &mut BytesMut) {
        let start = out.len();
        out.put_slice(MAGIC);
        out.put_u8(version);
        out.put_u64(revision);
        self.checksum.update(&out[start..]);
    }

    pub(super) fn write_end(&mut self, out: &mut BytesMut) {
        self.flush(out);
        let count = self.rows;
        self.frame(END, 8, out, |out| out.put_u64(count));
    }

    /// Appends one frame with these rows.
    pub(super) fn write_rows(&mut self, page: &Page, out: &mut BytesMut) {
        self.frame_bytes = usize::MAX;
        self.push_rows(page, out);
        self.flush(out);
    }

    fn push_rows(&mut self, rows: &[(Bytes, Bytes)], out: &mut BytesMut) {
        for (key, value) in rows {
            self.push_row(out, |row| {
                row.put_u32(key.len() as u32);
                row.put_slice(key);
                row.put_u32(value.len() as u32);
                row.put_slice(value);
            });
        }
    }

    fn push_row(&mut self, out: &mut BytesMut, encode: impl FnOnce(&mut BytesMut)) {
        encode(&mut self.pending);
        self.rows += 1;
        if self.pending.len() >= self.frame_bytes {
            self.flush(out);
        }
    }

    fn flush(&mut self, out: &mut BytesMut) {
        let mut pending = std::mem::take(&mut self.pending);
        if !pending.is_empty() {
            self.frame(ROWS, pending.len(), out, |out| out.put_slice(&pending));
        }
        pending.clear();
        self.pending = pending;
    }

    /// Appends a frame. `payload` has to write exactly `bytes`.
    fn frame(&mut self, kind: u8, bytes: usize, out: &mut BytesMut, payload: impl FnOnce(&mut BytesMut)) {
        // The last frame may follow, and also needs room.
        out.reserve(bytes + 2 * FRAME_BYTES + 8);
        let start = out.len();
        out.put_u8(kind);
        out.put_u32(bytes as u32);
        payload(out);
        if let Some(digest) = &mut self.digest {
            digest.update(&out[out.len() - bytes..]);
        }
        self.checksum.update(&out[start..]);
        let sum = self.checksum.clone().finalize();
        out.put_u32(sum);
        self.checksum.update(&sum.to_be_bytes());
    }
}

impl SnapshotSource for Source {
    fn read(&mut self, bytes_max: usize) -> Result<Option<Bytes>> {
        let mut header = BytesMut::new();
        let mut out = BytesMut::new();
        if !std::mem::replace(&mut self.has_begun, true) {
            self.writer.write_header(self.version, self.pin.revision, &mut header);
        }
        self.writer.frame_bytes = bytes_max.clamp(1, PIECE_BYTES_MAX);
        while let Some(rest) = self.rest.take_if(|_| out.is_empty()) {
            probes::SNAPSHOT_PIECE.widen();
            self.rest = panics::redact(|| self.advance(rest, &mut out))?;
            if self.rest.is_none() {
                self.writer.write_end(&mut out);
            }
        }
        header.unsplit(out);
        Ok((!header.is_empty()).then(|| header.freeze()))
    }

    fn duplicate(&self) -> Option<Box<dyn SnapshotSource>> {
        (!self.has_begun).then(|| Box::new(self.clone()) as _)
    }
}

/// Reads and validates a snapshot frame by frame.
pub(super) struct Reader<R> {
    pub(super) from: R,
    checksum: crc32fast::Hasher,
    pub(super) version: u8,
    pub(super) revision: u64,
    /// The later revision at which a restored cluster starts with these rows.
    moved_to: Option<u64>,
    rows: u64,
    /// Last key with a current value.
    last_key: Option<Bytes>,
    /// The state's cluster format. Its row precedes the other tables.
    format: ClusterFormat,
}

/// Returns whether a [`Reader`] can decode or refuse the frame that starts with these bytes.
pub(super) fn has_frame(bytes: &[u8]) -> bool {
    let len = bytes.get(1..5).map(|mut len| len.get_u32() as usize);
    len.is_some_and(|len| len > PAYLOAD_BYTES_MAX || bytes.len() >= FRAME_BYTES + len)
}

impl<R: Read> Reader<R> {
    pub(super) fn open(from: R) -> Result<Reader<R>> {
        let checksum = crc32fast::Hasher::new();
        let mut reader = Reader {
            from,
            checksum,
            version: VERSION,
            revision: 0,
            moved_to: None,
            rows: 0,
            last_key: None,
            format: V0_1_0,
        };
        let mut head = reader.take(HEADER_BYTES)?;
        let magic = head.split_to(MAGIC.len());
        if magic[..] != MAGIC[..] {
            return Err(damaged(format!("invalid magic \"{}\", expected \"CLVL\"", magic.escape_ascii())));
        }
        reader.version = head.get_u8();
        if !(FIRST_VERSION..=VERSION).contains(&reader.version) {
            let version = reader.version;
            return Err(damaged(format!("unsupported version {version}, expected {FIRST_VERSION} or {VERSION}")));
        }
        reader.revision = head.get_u64();
        Ok(reader)
    }

    /// Checks that the snapshot was taken at this revision, or moves it there if a restore has skipped ahead. A restore
    /// cannot rewrite the snapshot itself if a wrapper may have changed its bytes.
    pub(super) fn move_to(&mut self, revision: u64) -> Result<()> {
        match revision.checked_sub(self.revision) {
            Some(0) => {}
            Some(SKIPPED_MIN..) => self.moved_to = Some(revision),
            _ => return Err(damaged(format!("wrong revision {}, expected {revision}", self.revision))),
        }
        Ok(())
    }

    /// Returns the next frame's rows, or `None` after the last frame.
    pub(super) fn rows(&mut self) -> Result<Option<Page>> {
        let mut head = self.take(5)?;
        let kind = head.get_u8();
        let len = head.get_u32() as usize;
        if len > PAYLOAD_BYTES_MAX {
            return Err(damaged(format!("frame too large: {len} bytes, maximum {PAYLOAD_BYTES_MAX}")));
        }
        let payload = self.take(len)?;
        let expected = self.checksum.clone().finalize();
        if self.take(4)?.get_u32() != expected {
            return Err(damaged("frame checksum mismatch".to_owned()));
        }
        match kind {
            ROWS => self.decode_rows(payload).map(Some),
            END => self.check_end(&payload).map(|()| None),
            other => Err(damaged(format!("unknown frame kind {other}"))),
        }
    }

    fn decode_rows(&mut self, mut payload: Bytes) -> Result<Page> {
        let mut page = Page::new();
        while !payload.is_empty() {
            let key = take_field(&mut payload)?;
            let value = take_field(&mut payload)?;
            if self.version == FIRST_VERSION && !is_in_first_version(&key, &value) {
                return Err(layout::damaged(&key, "row type not allowed in a version 2 snapshot"));
            }
            check_row(&key, &value, self.revision, self.format)?;
            self.check_order(&key)?;
            if key[..] == [format::ROW] {
                self.format = format::decode(&value)?.0;
            }
            page.push((key, value));
        }
        self.rows += page.len() as u64;
        if let Some(revision) = self.moved_to {
            restart_at(revision, &mut page)?;
        }
        Ok(page)
    }

    /// Checks that each key has a single current value. Otherwise a key could expire at another value's deadline.
    fn check_order(&mut self, row: &Bytes) -> Result<()> {
        if self.version == FIRST_VERSION || row.first() != Some(&layout::DATA) {
            return Ok(());
        }
        match self.last_key.replace(row.clone()) {
            Some(last) if last >= *row => Err(layout::damaged(row, "snapshot keys are out of order")),
            _ => Ok(()),
        }
    }

    /// Checks the last frame's payload, and that nothing follows it.
    fn check_end(&mut self, payload: &[u8]) -> Result<()> {
        if payload != self.rows.to_be_bytes() {
            return Err(damaged(format!("row count mismatch: read {} rows, but the last frame disagrees", self.rows)));
        }
        let mut after = Vec::new();
        self.from.by_ref().take(1).read_to_end(&mut after).map_err(read_error)?;
        if after.is_empty() { Ok(()) } else { Err(damaged("trailing bytes".to_owned())) }
    }

    /// Reads exactly `len` bytes.
    fn take(&mut self, len: usize) -> Result<Bytes> {
        // A forged length must not reserve much memory. The buffer grows with the bytes that arrive.
        let mut bytes = Vec::with_capacity(len.min(RESERVED_BYTES_MAX));
        self.from.by_ref().take(len as u64).read_to_end(&mut bytes).map_err(read_error)?;
        if bytes.len() < len {
            return Err(damaged("unexpected end of data".to_owned()));
        }
        self.checksum.update(&bytes);
        Ok(bytes.into())
    }
}

/// Removes the next key or value from a payload.
fn take_field(payload: &mut Bytes) -> Result<Bytes> {
    match payload.try_get_u32() {
        Ok(len) if len as usize <= payload.len() => Ok(payload.split_to(len as usize)),
        _ => Err(damaged("truncated row".to_owned())),
    }
}

/// Returns whether the first snapshot version allows this row.
fn is_in_first_version(key: &[u8], value: &[u8]) -> bool {
    match key.first() {
        Some(&layout::DATA) => value.first() != Some(&EXPIRING),
        Some(kind) => [layout::SESSION, layout::REPLY].contains(kind),
        None => false,
    }
}

/// Checks that the state at `revision` can contain a row.
fn check_row(row: &[u8], value: &Bytes, revision: u64, format: ClusterFormat) -> Result<()> {
    let is_value = |replaced: u64| {
        ValueHead::decode(row, value).map(|(head, _)| head.created <= head.modified && head.modified.0 < replaced)
    };
    let is_consistent = match row {
        [layout::DATA, ..] => is_value(revision.saturating_add(1))?,
        [layout::HISTORY, ..] => {
            let (_, replaced) = layout::parse_history(row)?;
            is_value(replaced)? && replaced <= revision
        }
        [format::ROW] => format::decode(value).map(|_| true)?,
        _ => tables::check(row, value, SnapshotInfo { revision, format })?
            .ok_or_else(|| layout::damaged(row, "row type not allowed in a snapshot"))?,
    };
    if is_consistent { Ok(()) } else { Err(layout::damaged(row, "its revisions are inconsistent with the snapshot")) }
}

fn read_error(error: std::io::Error) -> StorageError {
    StorageError::io("read the snapshot", error)
}

fn damaged(what: String) -> StorageError {
    StorageError::damaged("the snapshot", what)
}

#[cfg(test)]
mod tests {
    use super::{super::head::KeyExpiry, *};
    use coracle_kv::Revision;

    #[test]
    fn rows_with_impossible_revisions_are_rejected() {
        let value = |created, modified| {
            let created = Revision(created);
            let modified = Revision(modified);
            let expiry = KeyExpiry::Never;
            (
                layout::data_key(b"k"),
                ValueHead { created, modified, version: 1, expiry, value_len: 0, collection: None }.encode(b""),
            )
        };
        let session = |id, last_used| {
            (layout::session_key(id), layout::SessionRow { floor: 0, last_used, pending_max: 1 }.encode())
        };
        let reply = |index| (layout::reply_key(1, 2), layout::ReplyRow { index, reply: Bytes::new() }.encode());
        for (key, row) in [value(1, 7), value(7, 7), session(1, 7), session(7, 7), reply(7)] {
            assert!(check_row(&key, &row, 7, ClusterFormat::V0_1_2).is_ok(), "{key:?}");
            assert!(check_row(&key, &row, 6, ClusterFormat::V0_1_2).is_err(), "{key:?}");
        }
        assert!(check_row(&value(7, 6).0, &value(7, 6).1, 7, ClusterFormat::V0_1_2).is_err());
        assert!(check_row(&session(7, 6).0, &session(7, 6).1, 7, ClusterFormat::V0_1_2).is_err());
    }
}

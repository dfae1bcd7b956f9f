//! Receives a snapshot into the store, beside the current state and without a snapshot file (C8).

use std::sync::{
    Arc, Weak,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use bytes::{Buf, Bytes, BytesMut};
use coracle_core::{ClusterFormat::V0_1_3, Index, Membership, SnapshotMeta, Term};
use coracle_storage::{IncomingData, KvStore, Page, Result, SnapshotReceiver, SnapshotWriter, StorageError};
use coracle_tables::comparison::{ComparisonFeed, Shortage};
use parking_lot::Mutex;

use super::{
    command, expiry, kept_users, layout,
    past::hidden,
    snapshot::{self, Reader},
};

/// Number of expiry index rows that are buffered before they are written.
const INDEX_ROWS: usize = 65_536;

/// Turns a snapshot's rows into the store's.
pub(super) struct Converter {
    /// Local rows that are not written yet.
    local: Page,
}

impl Converter {
    /// Prepares for the snapshot at `index`, while `kv` still holds the old state.
    pub(super) fn new(kv: &dyn KvStore, index: Index) -> Result<Converter> {
        Ok(Converter { local: kept_users::rows_beyond(kv, index)? })
    }

    pub(super) fn convert(&mut self, mut page: Page, add: impl Fn(Page) -> Result<()>) -> Result<()> {
        hidden::snapshot::restore(&mut page)?;
        expiry::index_rows(&page, &mut self.local)?;
        add(page)?;
        // Stores insert fastest in key order, so these rows are written in a few large pages.
        if self.local.len() >= INDEX_ROWS { add(self.finish()) } else { Ok(()) }
    }

    /// Returns the remaining rows.
    pub(super) fn finish(&mut self) -> Page {
        std::mem::take(&mut self.local)
    }
}

/// The store's one incoming snapshot, shared between the machine and the thread that receives it.
pub(super) struct Incoming {
    this: Weak<Incoming>,
    kv: Arc<dyn KvStore>,
    feed: ComparisonFeed,
    /// Locked during every call to the store's incoming data.
    slot: Mutex<Slot>,
    /// The snapshot's index, or `u64::MAX` if there is none.
    index: AtomicU64,
    /// Whether a transfer has run out of space although it seemed to fit.
    has_underestimated: AtomicBool,
}

#[derive(Default)]
struct Slot {
    /// Incremented whenever the rows are discarded, which ends their writer.
    generation: u64,
    /// Set once the rows are complete and durable.
    received: Option<SnapshotMeta>,
}

impl Incoming {
    pub(super) fn open(kv: &Arc<dyn KvStore>, feed: ComparisonFeed) -> Result<Arc<Incoming>> {
        let label = kv.roles().incoming.map(IncomingData::label).transpose()?.flatten();
        let received = label.map(|label| decode_label(&label)).transpose()?;
        Ok(Arc::new_cyclic(|this| Incoming {
            this: this.clone(),
            kv: kv.clone(),
            feed,
            index: received.as_ref().map_or(u64::MAX, |meta| meta.last_included_index.0).into(),
            slot: Mutex::new(Slot { generation: 0, received }),
            has_underestimated: AtomicBool::new(false),
        }))
    }

    fn data(&self) -> Result<&dyn IncomingData> {
        self.kv.roles().incoming.ok_or_else(|| StorageError::Invalid("the store cannot receive snapshots".to_owned()))
    }

    fn empty(&self, slot: &mut Slot) {
        (slot.generation, slot.received) = (slot.generation + 1, None);
        self.index.store(u64::MAX, Relaxed);
    }

    /// Runs `replace`, which replaces the store's data and with it any incoming rows. It receives the complete
    /// snapshot's metadata, if there is one.
    pub(super) fn replace<T>(&self, replace: impl FnOnce(Option<SnapshotMeta>) -> T) -> T {
        let mut slot = self.slot.lock();
        let received = slot.received.take();
        self.empty(&mut slot);
        self.end_shortage();
        replace(received)
    }

    /// Switches the store to the complete snapshot at `index`.
    pub(super) fn switch(&self, index: Index) -> Result<()> {
        self.replace(|received| match received {
            Some(meta) if meta.last_included_index == index => self.data()?.switch(index),
            _ => Err(StorageError::Invalid(format!("no snapshot was received at index {index}"))),
        })
    }

    pub(super) fn end_shortage(&self) {
        self.has_underestimated.store(false, Relaxed);
        self.feed.set_shortage(None);
    }

    /// Returns whether the store holds a snapshot that the state has overtaken.
    pub(super) fn is_obsolete(&self, applied: Index) -> bool {
        self.index.load(Relaxed) <= applied.0
    }

    pub(super) fn discard_if_obsolete(&self, applied: Index) -> Result<()> {
        match self.slot.try_lock().filter(|_| self.is_obsolete(applied)) {
            Some(mut slot) => {
                self.empty(&mut slot);
                self.data()?.abort()
            }
            None => Ok(()),
        }
    }

    /// Publishes a lack of space, so that the node asks to give up its state. Other errors pass through.
    fn note_shortage(&self, error: StorageError, extra_bytes: u64, stored_bytes: u64) -> StorageError {
        let StorageError::Full { place, needed } = error else { return error };
        let missing_bytes = needed.saturating_add(extra_bytes);
        let disposable = self.data().and_then(IncomingData::disposable_bytes).unwrap_or(0);
        let is_state_enough = disposable.saturating_add(stored_bytes) >= missing_bytes;
        self.feed.set_shortage(Some(Shortage { missing_bytes, is_state_enough }));
        StorageError::Full { place, needed: missing_bytes }
    }
}

impl SnapshotReceiver for Incoming {
    /// An older version would discard the rows, so its node must not have acknowledged them.
    fn accepts(&self, meta: &SnapshotMeta) -> bool {
        meta.membership.format >= V0_1_3.number()
    }

    fn begin(&self, meta: &SnapshotMeta, stored_bytes: u64) -> Result<Box<dyn SnapshotWriter>> {
        let incoming = self.this.upgrade().ok_or_else(|| StorageError::Stopped("the state was closed".to_owned()))?;
        let mut slot = self.slot.lock();
        self.empty(&mut slot);
        // A snapshot's format is committed.
        self.kv.enable_checksums();
        self.data()?.begin(meta.size).map_err(|error| self.note_shortage(error, 0, stored_bytes))?;
        if !self.has_underestimated.load(Relaxed) {
            self.end_shortage();
        }
        self.index.store(meta.last_included_index.0, Relaxed);
        Ok(Box::new(Transfer {
            incoming,
            generation: slot.generation,
            meta: meta.clone(),
            stored_bytes,
            offset: 0,
            checksum: crc32fast::Hasher::new(),
            stage: Stage::Header(BytesMut::new()),
            converter: Converter::new(&*self.kv, meta.last_included_index)?,
        }))
    }

    fn received(&self) -> Option<SnapshotMeta> {
        self.slot.lock().received.clone()
    }
}

/// Decodes a snapshot's chunks as they arrive.
struct Transfer {
    incoming: Arc<Incoming>,
    generation: u64,
    meta: SnapshotMeta,
    stored_bytes: u64,
    offset: u64,
    checksum: crc32fast::Hasher,
    stage: Stage,
    converter: Converter,
}

/// The next part of the stream, with the bytes that are not decoded yet.
enum Stage {
    Header(BytesMut),
    Frames(Reader<bytes::buf::Reader<BytesMut>>),
    End,
}

impl Transfer {
    /// Runs a step on the store's incoming data. An error discards that data.
    fn step(&mut self, step: impl FnOnce(&mut Transfer, &dyn IncomingData, &mut Slot) -> Result<()>) -> Result<()> {
        let incoming = self.incoming.clone();
        let mut slot = incoming.slot.lock();
        let data = incoming.data()?;
        if slot.generation != self.generation {
            return Err(StorageError::Stopped("the state was replaced during the transfer".to_owned()));
        }
        let Err(error) = step(self, data, &mut slot) else { return Ok(()) };
        incoming.empty(&mut slot);
        data.abort()?;
        incoming.has_underestimated.fetch_or(matches!(error, StorageError::Full { .. }), Relaxed);
        Err(incoming.note_shortage(error, self.meta.size.saturating_sub(self.offset), self.stored_bytes))
    }

    fn decode(&mut self, chunk: &[u8], data: &dyn IncomingData) -> Result<()> {
        match &mut self.stage {
            Stage::Header(buffer) => {
                buffer.extend_from_slice(chunk);
                if buffer.len() >= snapshot::HEADER_BYTES {
                    let mut reader = Reader::open(buffer.split().reader())?;
                    reader.move_to(self.meta.last_included_index.0)?;
                    self.stage = Stage::Frames(reader);
                }
            }
            Stage::Frames(reader) => reader.from.get_mut().extend_from_slice(chunk),
            Stage::End => return Err(damaged("trailing bytes")),
        }
        while let Stage::Frames(reader) = &mut self.stage
            && snapshot::has_frame(reader.from.get_ref())
        {
            match reader.rows()? {
                Some(page) => self.converter.convert(page, |page| data.add(page))?,
                None => self.stage = Stage::End,
            }
        }
        Ok(())
    }
}

impl SnapshotWriter for Transfer {
    fn offset(&self) -> u64 {
        self.offset
    }

    fn write(&mut self, chunk: &[u8]) -> Result<()> {
        self.checksum.update(chunk);
        self.offset += chunk.len() as u64;
        self.step(|transfer, data, _| transfer.decode(chunk, data))
    }

    fn commit(mut self: Box<Self>, meta: &SnapshotMeta) -> Result<()> {
        self.step(|transfer, data, slot| {
            let is_intact = (transfer.offset, transfer.checksum.clone().finalize()) == (meta.size, meta.checksum);
            if !is_intact || !matches!(transfer.stage, Stage::End) {
                return Err(damaged("wrong size or checksum"));
            }
            data.add(transfer.converter.finish())?;
            data.seal(encode_label(meta))?;
            slot.received = Some(meta.clone());
            transfer.incoming.end_shortage();
            Ok(())
        })
    }
}

/// Content ID, last index and term, membership index, size, checksum and membership.
type Label = (u64, u64, u64, u64, u64, u32, Bytes);

fn encode_label(meta: &SnapshotMeta) -> Bytes {
    let index = meta.last_included_index.0;
    let term = meta.last_included_term.0;
    let label: Label =
        (meta.content, index, term, meta.membership_index.0, meta.size, meta.checksum, meta.membership.encode());
    command::encode(layout::VERSION, &label, 512)
}

fn decode_label(label: &[u8]) -> Result<SnapshotMeta> {
    let (content, index, term, membership_index, size, checksum, membership): Label =
        command::decode(layout::VERSION, "snapshot label", label).map_err(|error| damaged(&error.to_string()))?;
    Ok(SnapshotMeta {
        content,
        last_included_index: Index(index),
        last_included_term: Term(term),
        membership_index: Index(membership_index),
        membership: Membership::decode(membership).map_err(|_| damaged("invalid membership"))?,
        size,
        checksum,
    })
}

fn damaged(what: &str) -> StorageError {
    StorageError::damaged("the received snapshot", what)
}

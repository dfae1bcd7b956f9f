//! Lends the engine to state machines with tables.
//!
//! Such a machine passes no entry on, so the state stays in cluster format 1, which has only current and old values.

use std::sync::Arc;

use bytes::Bytes;
use coracle_core::Index;
use coracle_kv::{KeyRange, Revision};
use coracle_storage::{KvBatch, KvOp, KvStore, Page, PinnedRows, Result, RowEngine, ScanRange, SnapshotSource};

use super::{
    LevelMachine,
    head::{KeyExpiry, StoredValue, ValueHead},
    internal::probes,
    layout::{self, RangeRows, SCAN_BYTES, SCAN_ROWS},
    past::pins::SnapshotPin,
    read::{self, PageLimits, PinnedRevision, View},
};

fn keys_in(range: &ScanRange) -> KeyRange {
    KeyRange { from: range.from.clone(), to: range.to.clone() }
}

impl RowEngine for LevelMachine {
    fn get_row(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let view = View { kv: &*self.kv, pinned: None, expired_at: None, hidden: &[] };
        Ok(view.get(key)?.map(|stored| stored.value))
    }

    fn scan_rows(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        let page = layout::scan(&*self.kv, &keys_in(range).data(range.reverse), count_max, bytes_max)?;
        page.into_iter().map(|(row, bytes)| Ok((row.slice(1..), StoredValue::decode(&row, bytes)?.value))).collect()
    }

    fn write_rows(&mut self, batch: KvBatch, applied: Index) -> Result<()> {
        // Every version that knows tables can read checksums. A rebuild starts a store without them.
        self.kv.enable_checksums();
        self.past.is_any_pinned = self.past.pins.is_any_pinned() && !probes::TABLE_PINS_IGNORED.is_on();
        // Pins are taken between batches, so a batch needs only one revision.
        let head = ValueHead {
            created: Revision(0),
            modified: Revision(applied.0),
            version: 1,
            expiry: KeyExpiry::Never,
            value_len: 0,
            collection: None,
        };
        for change in batch {
            let (row, value) = match change {
                KvOp::Put(key, value) => (layout::data_key(&key), Some(head.encode(&value))),
                KvOp::Delete(key) => (layout::data_key(&key), None),
            };
            self.past.keep_stored(&*self.kv, &row, applied.0, &mut self.batch)?;
            self.batch.set(row, value);
        }
        let written = std::mem::replace(&mut self.applied, applied);
        self.past.collect_garbage(&*self.kv, written.0, &mut self.batch)?;
        self.write()?;
        self.publish_if_rebuilt();
        Ok(())
    }

    fn pin_rows(&self) -> Box<dyn PinnedRows> {
        Box::new(Pinned { kv: self.kv.clone(), pin: self.past.pins.pin_for_read(self.applied.0) })
    }

    fn snapshot_rows(&self, ranges: Vec<ScanRange>) -> Box<dyn SnapshotSource> {
        Box::new(self.source().only(ranges.iter().map(keys_in)))
    }
}

struct Pinned {
    kv: Arc<dyn KvStore>,
    pin: SnapshotPin,
}

impl PinnedRows for Pinned {
    fn page(&self, range: &ScanRange) -> Result<Page> {
        let pinned = PinnedRevision { revision: self.pin.revision, pins: &self.pin.pins };
        let view = View { kv: &*self.kv, pinned: Some(pinned), expired_at: None, hidden: &[] };
        let page =
            read::page(view, &keys_in(range), PageLimits { entries: SCAN_ROWS, bytes: SCAN_BYTES, values: true });
        self.pin.check()?;
        Ok(page?.0.into_iter().map(|(key, stored)| (key, stored.value)).collect())
    }
}

//! Stores the ledger's rows beside the tables. A stored reply may be larger than any row that a store has to accept, so
//! a long value is split into parts.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_storage::{KvBatch, KvOp, Page, Result};

use super::layout::{LEDGER, LEDGER_PART, damaged, key_of};
use crate::ledger::Rows;

const PART_BYTES: usize = if cfg!(test) { 64 } else { 8 << 20 };

/// The number of further parts for each row that has any.
#[derive(Default)]
pub(super) struct LedgerRows(BTreeMap<Bytes, u32>);

impl LedgerRows {
    /// Joins the stored first parts and the further ones, which come in key order.
    pub(super) fn load(first: Page, further: Page) -> Result<(LedgerRows, Rows)> {
        // A copy frees the page that a store's rows share.
        let own = |(key, value): (Bytes, Bytes)| (Bytes::copy_from_slice(&key[1..]), value.to_vec());
        let mut rows: BTreeMap<Bytes, Vec<u8>> = first.into_iter().map(own).collect();
        let mut counts = BTreeMap::<Bytes, u32>::new();
        for (stored_key, part) in further {
            let (key, _) = stored_key[1..].split_last_chunk::<4>().ok_or_else(damaged)?;
            rows.get_mut(key).ok_or_else(damaged)?.extend_from_slice(&part);
            *counts.entry(Bytes::copy_from_slice(key)).or_default() += 1;
        }
        Ok((LedgerRows(counts), rows.into_iter().map(|(key, value)| (key, value.into())).collect()))
    }

    /// Adds the ledger's changes to a batch.
    pub(super) fn write(&mut self, changes: KvBatch, batch: &mut KvBatch) {
        let part_key = |key: &[u8], number: u32| Bytes::from([&[LEDGER_PART], key, &number.to_be_bytes()].concat());
        for change in changes {
            let (KvOp::Put(key, _) | KvOp::Delete(key)) = &change;
            let stored = self.0.remove(key).unwrap_or(0);
            batch.extend((0..stored).map(|number| KvOp::Delete(part_key(key, number))));
            match change {
                KvOp::Delete(key) => batch.push(KvOp::Delete(key_of(LEDGER, &key))),
                KvOp::Put(key, mut value) => {
                    batch.push(KvOp::Put(key_of(LEDGER, &key), value.split_to(value.len().min(PART_BYTES))));
                    for (number, part) in (0..).zip(value.chunks(PART_BYTES)) {
                        batch.push(KvOp::Put(part_key(&key, number), value.slice_ref(part)));
                        self.0.insert(key.clone(), number + 1);
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_values_read_back_after_any_changes_and_reloads() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut stored = BTreeMap::new();
        let mut expected = Rows::new();
        let mut writer = LedgerRows::default();
        for _ in 0..300 {
            let key = Bytes::from(vec![b'r'; rng.usize(1..4)]);
            let value: Bytes = std::iter::repeat_with(|| rng.u8(..)).take(PART_BYTES * 4).collect();
            let value = (rng.u8(..4) > 0).then(|| value.slice(..rng.usize(..value.len())));
            match &value {
                Some(value) => expected.insert(key.clone(), value.clone()),
                None => expected.remove(&key),
            };
            let mut batch = KvBatch::new();
            writer.write(vec![value.map_or(KvOp::Delete(key.clone()), |value| KvOp::Put(key, value))], &mut batch);
            for change in batch {
                match change {
                    KvOp::Put(key, value) => stored.insert(key, value),
                    KvOp::Delete(key) => stored.remove(&key),
                };
            }
            assert!(stored.values().all(|part| part.len() <= PART_BYTES));
            let (first, further) = stored.clone().into_iter().partition(|(key, _)| key[0] == LEDGER);
            let (loaded, rows) = LedgerRows::load(first, further).unwrap();
            assert_eq!(rows, expected);
            if rng.bool() {
                writer = loaded;
            }
        }
    }
}

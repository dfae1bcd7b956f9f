//! In-memory key-value data.

use std::ops::Bound;

use bytes::Bytes;
use coracle_core::Index;
use parking_lot::RwLock;

use crate::{
    Detail, KvBatch, KvOp, KvRepair, KvRoles, KvStore, MakeValue, Page, Result, Rows, ScanRange, StorageError,
    ValueStart, VisitValue,
};

/// Maximum capacity that the value buffer keeps after an update.
const VALUE_BUFFER_BYTES_MAX: usize = 64 << 10;

/// A [`KvStore`] in memory.
#[derive(Debug, Default)]
pub struct MemoryKvStore {
    data: RwLock<Data>,
}

#[derive(Debug, Default)]
struct Data {
    rows: Rows,
    applied: Index,
    /// Whether all data is being replaced, in which case `rows` holds the new data received so far.
    is_replacing: bool,
    /// Buffer in which an update computes its value.
    value_buffer: Vec<u8>,
}

impl KvStore for MemoryKvStore {
    fn applied(&self) -> Result<Option<Index>> {
        let data = self.data.read();
        Ok((!data.is_replacing).then_some(data.applied))
    }

    fn write(&self, batch: KvBatch, applied: Index) -> Result<()> {
        let mut data = self.data.write();
        data.check_not_replacing()?;
        for op in &batch {
            if let KvOp::Put(key, value) = op {
                check_size(key, value)?;
            }
        }
        for op in batch {
            match op {
                KvOp::Put(key, value) => data.rows.put(&key, &value),
                KvOp::Delete(key) => data.rows.remove(&key),
            }
        }
        data.applied = applied;
        Ok(())
    }

    fn update(&self, key: &[u8], applied: Index, make: &mut MakeValue<'_>) -> Result<bool> {
        let mut data = self.data.write();
        data.check_not_replacing()?;
        let Data { rows, value_buffer, .. } = &mut *data;
        value_buffer.clear();
        let mut fits = Ok(());
        let is_written = rows.change(key, |old| {
            if !make(old, value_buffer) {
                return None;
            }
            fits = check_size(key, value_buffer);
            fits.is_ok().then_some(&value_buffer[..])
        });
        value_buffer.clear();
        value_buffer.shrink_to(VALUE_BUFFER_BYTES_MAX);
        fits?;
        if is_written {
            data.applied = applied;
        }
        Ok(is_written)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.data.read().rows.get(key).map(Bytes::copy_from_slice))
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        if range.is_empty() {
            return Ok(Page::new());
        }
        let data = self.data.read();
        let rows = data.rows.range(bound(&range.from), bound(&range.to));
        Ok(if range.reverse { page(rows.rev(), count_max, bytes_max) } else { page(rows, count_max, bytes_max) })
    }

    fn flush(&self) -> Result<Index> {
        let data = self.data.read();
        data.check_not_replacing()?;
        Ok(data.applied)
    }

    fn replace_begin(&self) -> Result<()> {
        *self.data.write() = Data { is_replacing: true, ..Data::default() };
        Ok(())
    }

    fn replace_add(&self, page: Page) -> Result<()> {
        let mut data = self.data.write();
        data.check_replacing()?;
        page.iter().try_for_each(|(key, value)| check_size(key, value))?;
        page.iter().for_each(|(key, value)| data.rows.push(key, value));
        Ok(())
    }

    fn replace_end(&self, applied: Index) -> Result<()> {
        let mut data = self.data.write();
        data.check_replacing()?;
        (data.is_replacing, data.applied) = (false, applied);
        Ok(())
    }

    fn roles(&self) -> KvRoles<'_> {
        KvRoles { repair: Some(self), ..KvRoles::default() }
    }

    fn inspect(&self, key: &[u8], _: Detail, visit: &mut VisitValue<'_>) -> Result<()> {
        visit(self.data.read().rows.get(key).map(ValueStart::whole));
        Ok(())
    }

    fn is_quick(&self, _: usize) -> bool {
        true
    }
}

impl KvRepair for MemoryKvStore {
    fn check_health(&self) -> Result<()> {
        Ok(())
    }

    /// Keeps no copy: nothing could read it, and it would hold its memory until the process exits.
    fn set_aside(&self, _: &str) -> Result<()> {
        *self.data.write() = Data::default();
        Ok(())
    }
}

impl Data {
    fn check_not_replacing(&self) -> Result<()> {
        if self.is_replacing { Err(StorageError::Invalid("the data is being replaced".into())) } else { Ok(()) }
    }

    fn check_replacing(&self) -> Result<()> {
        if self.is_replacing { Ok(()) } else { Err(StorageError::Invalid("no replacement is in progress".into())) }
    }
}

fn check_size(key: &[u8], value: &[u8]) -> Result<()> {
    let bytes = key.len() + value.len();
    let max = Rows::ROW_BYTES_MAX;
    if bytes <= max {
        Ok(())
    } else {
        Err(StorageError::Invalid(format!("row too large: {bytes} bytes, maximum {max}")))
    }
}

fn bound(bound: &Bound<Bytes>) -> Bound<&[u8]> {
    bound.as_ref().map(|key| &key[..])
}

/// Copies the first rows into one buffer that all keys and values share.
fn page<'a>(rows: impl Iterator<Item = (&'a [u8], &'a [u8])>, count_max: usize, bytes_max: usize) -> Page {
    let mut found = Vec::new();
    let mut bytes = 0;
    for (key, value) in rows {
        bytes += key.len() + value.len();
        found.push((key, value));
        if found.len() >= count_max || bytes >= bytes_max {
            break;
        }
    }
    let mut buffer = Vec::with_capacity(bytes);
    for (key, value) in &found {
        buffer.extend_from_slice(key);
        buffer.extend_from_slice(value);
    }
    let mut buffer = Bytes::from(buffer);
    found.into_iter().map(|(key, value)| (buffer.split_to(key.len()), buffer.split_to(value.len()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_value_is_unchanged_by_later_writes() {
        let kv = MemoryKvStore::default();
        for len in [0, 1, 4095, 4096] {
            for key_len in [0, 24, 25] {
                let key = Bytes::from(vec![b'k'; key_len]);
                let values = [vec![1; len], vec![2; len], vec![3; len + 1], vec![4; 2 * len]].map(Bytes::from);
                let mut read = Vec::new();
                for value in &values {
                    kv.write(vec![KvOp::Put(key.clone(), value.clone())], Index(1)).unwrap();
                    let page = kv.scan(&ScanRange::all(), 1, 1).unwrap();
                    assert_eq!(page, [(key.clone(), value.clone())]);
                    read.push(kv.get(&key).unwrap().unwrap());
                    let mut seen = None;
                    kv.inspect(&key, Detail::Value, &mut |value| {
                        seen = value.map(|it| Bytes::copy_from_slice(it.bytes))
                    })
                    .unwrap();
                    assert_eq!(seen.as_ref(), Some(value));
                }
                assert_eq!(read, values);
                kv.write(vec![KvOp::Delete(key.clone())], Index(2)).unwrap();
                assert_eq!(kv.get(&key).unwrap(), None);
            }
        }
    }
}

//! Stops a capped read before it loads a value above its cap (C34).
//!
//! A user can queue thousands of reads with small caps. If each loaded a large value only to reject it, they would
//! occupy the machine's thread for seconds.

use std::sync::OnceLock;

use bytes::Bytes;
use coracle_core::Index;
use coracle_storage::{
    Detail, KvBatch, KvRoles, KvStore, Page, Result, ScanRange, StorageError, ValueStart, VisitRow, VisitValue,
};

use super::{LevelMachine, command::cap_exceeded, transaction::Fallible};

impl LevelMachine {
    /// Runs `read` on the store, and rejects it as soon as it needs a value above `cap`.
    pub(super) fn with_cap<T>(&self, cap: usize, read: impl FnOnce(&dyn KvStore) -> Result<T>) -> Fallible<T> {
        if cap >= self.options.limits.answer_bytes_max {
            return Ok(read(&*self.kv)?);
        }
        let store = CappedStore { kv: &*self.kv, cap, rejected_len: OnceLock::new() };
        let result = read(&store);
        match store.rejected_len.into_inner() {
            Some(len) => Err(cap_exceeded(cap, len).into()),
            None => Ok(result?),
        }
    }
}

/// A read-only view of a store that checks each value's length before loading it.
struct CappedStore<'a> {
    kv: &'a dyn KvStore,
    cap: usize,
    /// The length of the value that stopped the read.
    rejected_len: OnceLock<usize>,
}

impl CappedStore<'_> {
    fn check(&self, len: usize) -> Result<()> {
        if len <= self.cap {
            return Ok(());
        }
        self.rejected_len.get_or_init(|| len);
        Err(StorageError::Invalid("value exceeds the read's cap".to_owned()))
    }

    /// Returns whether the store has passed a whole value within the cap, which then needs no second read.
    fn is_complete(&self, start: ValueStart<'_>) -> bool {
        start.bytes.len() == start.len && start.len <= self.cap
    }
}

impl KvStore for CappedStore<'_> {
    fn applied(&self) -> Result<Option<Index>> {
        self.kv.applied()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let mut found = None;
        self.inspect(key, Detail::Value, &mut |value| found = value.map(|it| Bytes::copy_from_slice(it.bytes)))?;
        Ok(found)
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        let mut buffer = Vec::new();
        let mut lengths = Vec::new();
        let mut longest_unread = None;
        self.kv.visit(range, Detail::Start, count_max, bytes_max, &mut |key, start| {
            if self.is_complete(start) {
                buffer.extend_from_slice(key);
                buffer.extend_from_slice(start.bytes);
                lengths.push((key.len(), start.len));
            } else {
                longest_unread = longest_unread.max(Some(start.len));
            }
        })?;
        if let Some(len) = longest_unread {
            self.check(len)?;
            return self.kv.scan(range, count_max, bytes_max);
        }
        let mut buffer = Bytes::from(buffer);
        Ok(lengths.into_iter().map(|(key, value)| (buffer.split_to(key), buffer.split_to(value))).collect())
    }

    fn write(&self, _: KvBatch, _: Index) -> Result<()> {
        read_only()
    }

    fn flush(&self) -> Result<Index> {
        read_only()
    }

    fn replace_begin(&self) -> Result<()> {
        read_only()
    }

    fn replace_add(&self, _: Page) -> Result<()> {
        read_only()
    }

    fn replace_end(&self, _: Index) -> Result<()> {
        read_only()
    }

    fn roles(&self) -> KvRoles<'_> {
        KvRoles::default()
    }

    fn inspect(&self, key: &[u8], detail: Detail, visit: &mut VisitValue<'_>) -> Result<()> {
        if detail != Detail::Value {
            return self.kv.inspect(key, detail, visit);
        }
        let mut unread = None;
        self.kv.inspect(key, Detail::Start, &mut |start| match start {
            Some(start) if !self.is_complete(start) => unread = Some(start.len),
            _ => visit(start),
        })?;
        let Some(len) = unread else { return Ok(()) };
        self.check(len)?;
        self.kv.inspect(key, Detail::Value, visit)
    }

    fn visit(
        &self,
        range: &ScanRange,
        detail: Detail,
        count_max: usize,
        bytes_max: usize,
        visit: &mut VisitRow<'_>,
    ) -> Result<()> {
        if detail != Detail::Value {
            return self.kv.visit(range, detail, count_max, bytes_max, visit);
        }
        self.scan(range, count_max, bytes_max)?.iter().for_each(|(key, value)| visit(key, ValueStart::whole(value)));
        Ok(())
    }
}

fn read_only<T>() -> Result<T> {
    Err(StorageError::Invalid("a read cannot change the store".to_owned()))
}

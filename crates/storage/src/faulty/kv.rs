//! Fault injection for key-value data.

use std::sync::Arc;

use bytes::Bytes;
use coracle_core::Index;

use super::faults::{Fault, Faults, Op, error};
use crate::{
    BackgroundWrites, Detail, FlushJob, IncomingData, KvBatch, KvOp, KvRoles, KvStore, MakeValue, Page, Result,
    ScanRange, StorageError, VisitRow, VisitValue,
};

/// Key-value data with the injected faults of a [`FaultyStore`](super::FaultyStore).
pub(super) struct FaultyKv {
    inner: Arc<dyn KvStore>,
    faults: Faults,
}

impl FaultyKv {
    pub(super) fn new(inner: Arc<dyn KvStore>, faults: Faults) -> FaultyKv {
        FaultyKv { inner, faults }
    }

    fn incoming(&self) -> Result<&dyn IncomingData> {
        self.inner.roles().incoming.ok_or_else(lost_role)
    }
}

#[deny(clippy::missing_trait_methods)]
impl KvStore for FaultyKv {
    fn applied(&self) -> Result<Option<Index>> {
        self.faults.operate(Op::KvRead, 0, || self.inner.applied())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.faults.operate(Op::KvRead, 0, || self.inner.get(key))
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        self.faults.operate(Op::KvRead, 0, || self.inner.scan(range, count_max, bytes_max))
    }

    fn flush(&self) -> Result<Index> {
        self.faults.operate(Op::KvFlush, 0, || self.inner.flush())
    }

    fn replace_begin(&self) -> Result<()> {
        self.faults.operate(Op::KvWrite, 0, || self.inner.replace_begin())
    }

    fn replace_add(&self, page: Page) -> Result<()> {
        self.faults.operate(Op::KvWrite, page_size(&page), || self.inner.replace_add(page))
    }

    fn replace_end(&self, applied: Index) -> Result<()> {
        self.faults.operate(Op::KvWrite, 0, || self.inner.replace_end(applied))
    }

    fn write(&self, batch: KvBatch, applied: Index) -> Result<()> {
        self.write_with_copies(batch, Vec::new(), applied)
    }

    fn write_with_copies(&self, mut batch: KvBatch, copies: Vec<(Bytes, Bytes)>, applied: Index) -> Result<()> {
        let bytes = batch.iter().map(size).sum();
        match self.faults.begin(Op::KvWrite) {
            None => self.inner.write_with_copies(batch, copies, applied),
            Some(fault) => {
                if fault == Fault::TornWithin {
                    batch.truncate(batch.len() / 2);
                }
                if matches!(fault, Fault::TornWithin | Fault::ErrorAfter) {
                    self.inner.write(batch, applied)?;
                }
                Err(error(Op::KvWrite, fault, bytes))
            }
        }
    }

    /// Declines, so that each write counts as one operation and can be torn.
    fn update(&self, _: &[u8], _: Index, _: &mut MakeValue<'_>) -> Result<bool> {
        Ok(false)
    }

    fn stage(&self, _: &[u8], _: &mut MakeValue<'_>) -> Result<bool> {
        Ok(false)
    }

    fn inspect(&self, key: &[u8], detail: Detail, visit: &mut VisitValue<'_>) -> Result<()> {
        self.faults.operate(Op::KvRead, 0, || self.inner.inspect(key, detail, visit))
    }

    fn visit(
        &self,
        range: &ScanRange,
        detail: Detail,
        count_max: usize,
        bytes_max: usize,
        visit: &mut VisitRow<'_>,
    ) -> Result<()> {
        self.faults.operate(Op::KvRead, 0, || self.inner.visit(range, detail, count_max, bytes_max, visit))
    }

    /// Any call may be delayed.
    fn is_quick(&self, _: usize) -> bool {
        false
    }

    fn roles(&self) -> KvRoles<'_> {
        let inner = self.inner.roles();
        KvRoles { background: inner.background.and(Some(self)), incoming: inner.incoming.and(Some(self)), ..inner }
    }
}

impl BackgroundWrites for FaultyKv {
    fn begin_flush(&self) -> Result<FlushJob> {
        let job = self.inner.roles().background.ok_or_else(lost_role)?.begin_flush()?;
        let faults = self.faults.clone();
        Ok(Box::new(move || faults.operate(Op::KvFlush, 0, job)))
    }

    fn is_congested(&self) -> bool {
        self.inner.is_congested()
    }
}

impl IncomingData for FaultyKv {
    fn begin(&self, bytes: u64) -> Result<()> {
        self.faults.operate(Op::KvWrite, bytes, || self.incoming()?.begin(bytes))
    }

    fn add(&self, page: Page) -> Result<()> {
        self.faults.operate(Op::KvWrite, page_size(&page), || self.incoming()?.add(page))
    }

    fn seal(&self, label: Bytes) -> Result<()> {
        self.faults.operate(Op::KvFlush, 0, || self.incoming()?.seal(label))
    }

    fn label(&self) -> Result<Option<Bytes>> {
        self.faults.operate(Op::KvRead, 0, || self.incoming()?.label())
    }

    fn switch(&self, applied: Index) -> Result<()> {
        self.faults.operate(Op::KvWrite, 0, || self.incoming()?.switch(applied))
    }

    fn abort(&self) -> Result<()> {
        self.incoming()?.abort()
    }

    fn disposable_bytes(&self) -> Result<u64> {
        self.incoming()?.disposable_bytes()
    }

    fn delete_damaged(&self) -> Result<()> {
        self.incoming()?.delete_damaged()
    }
}

fn lost_role() -> StorageError {
    StorageError::Invalid("the inner store no longer has this role".to_owned())
}

fn page_size(page: &Page) -> u64 {
    page.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
}

/// Returns the size of a change in bytes.
fn size(op: &KvOp) -> u64 {
    match op {
        KvOp::Put(key, value) => (key.len() + value.len()) as u64,
        KvOp::Delete(key) => key.len() as u64,
    }
}

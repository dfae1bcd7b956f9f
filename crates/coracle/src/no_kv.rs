//! The key-value store of a node that has none.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{
    ChangeStream, Committed, Error, IdempotencyKey, Kv, ReadAt, ReadRequest, ReadResponse, Result, Revision, ScanPage,
    ScanSpec, SessionId, Txn, Value, Versioned, WatchSpec, WriteRequest, WriteResponse, ended_watch,
};

/// Store on a node with a custom state machine, whose state it must not touch. Every operation fails.
pub(crate) struct NoKv;

fn unsupported() -> Error {
    Error::Unsupported(
        "the node has a custom state machine and no key-value store: use Node::propose and Node::query".to_owned(),
    )
}

#[async_trait]
impl Kv for NoKv {
    async fn get_many(&self, _: ReadAt, _: Vec<Bytes>) -> Result<Versioned<Vec<Option<Value>>>> {
        Err(unsupported())
    }

    async fn contains_many(&self, _: ReadAt, _: Vec<Bytes>) -> Result<Versioned<Vec<bool>>> {
        Err(unsupported())
    }

    async fn page(&self, _: ReadAt, _: ScanSpec) -> Result<Versioned<ScanPage>> {
        Err(unsupported())
    }

    async fn commit(&self, _: Txn, _: Option<IdempotencyKey>) -> Result<Committed> {
        Err(unsupported())
    }

    async fn snapshot(&self, _: Duration) -> Result<Revision> {
        Err(unsupported())
    }

    async fn release(&self, _: Revision) -> Result<()> {
        Err(unsupported())
    }

    async fn open_session(&self) -> Result<SessionId> {
        Err(unsupported())
    }

    async fn close_session(&self, _: SessionId) -> Result<()> {
        Err(unsupported())
    }

    async fn update(&self, _: WriteRequest, _: Option<IdempotencyKey>) -> Result<WriteResponse> {
        Err(unsupported())
    }

    async fn lookup(&self, _: ReadAt, _: ReadRequest) -> Result<Versioned<ReadResponse>> {
        Err(unsupported())
    }

    fn watch(&self, _: WatchSpec) -> ChangeStream {
        ended_watch(unsupported())
    }
}

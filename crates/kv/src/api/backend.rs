//! A store's single request path, and the typed [`Kv`] methods derived from it.

use std::{future::Future, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_storage::SnapshotSource;

use crate::api::{
    Answer, Call, ChangeStream, Committed, Error, IdempotencyKey, Kv, LocalReplica, Pipeline, ReadAt, ReadRequest,
    ReadResponse, Result, Revision, ScanPage, ScanSpec, SessionId, Txn, Users, Value, Versioned, WatchSpec,
    WriteRequest, WriteResponse, ended_watch,
};

/// The trait to implement for a new store or a wrapper around one. Every `Backend` is a [`Kv`].
///
/// Only [`call`](Backend::call) is required. Callers use [`Kv`], whose typed methods all go through `call`.
/// The two traits share method names, so refer to this one by its path, and hold a wrapped store as `Arc<dyn Kv>`.
///
/// ```
/// use std::sync::Arc;
///
/// use coracle_level::{Error, Result, store::{self, Answer, Call, Kv}};
///
/// struct ReadOnly(Arc<dyn Kv>);
///
/// impl store::Backend for ReadOnly {
///     async fn call(&self, call: Call) -> Result<Answer> {
///         if call.read_at().is_none() {
///             return Err(Error::PermissionDenied("the store is read-only".to_owned()));
///         }
///         self.0.call(call).await
///     }
/// }
/// ```
pub trait Backend: Send + Sync {
    /// Executes a call. Implementations need not retry: [`Error`] tells the caller whether a retry is safe.
    fn call(&self, call: Call) -> impl Future<Output = Result<Answer>> + Send;

    /// Implements [`Kv::pipeline`]. The default is `None`.
    fn pipeline(&self) -> Option<Box<dyn Pipeline>> {
        None
    }

    /// Implements [`Kv::watch`]. The default fails with [`Error::Unsupported`].
    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        let _ = spec;
        ended_watch(Error::not_implemented("watches"))
    }

    /// Implements [`Kv::backup`]. The default fails with [`Error::Unsupported`].
    fn backup(&self) -> impl Future<Output = Result<Box<dyn SnapshotSource>>> + Send {
        async { Err(Error::not_implemented("backups")) }
    }

    /// Implements [`Kv::users`]. The default is `None`.
    fn users(&self) -> Option<Arc<dyn Users>> {
        None
    }

    /// Implements [`Kv::replica`]. The default is `None`.
    #[doc(hidden)]
    fn replica(&self) -> Option<Arc<dyn LocalReplica>> {
        None
    }
}

// `Backend::call` returns its future unboxed, so each of these methods allocates only once.
#[async_trait]
impl<B: Backend> Kv for B {
    async fn call(&self, call: Call) -> Result<Answer> {
        Backend::call(self, call).await
    }

    async fn get_many(&self, at: ReadAt, keys: Vec<Bytes>) -> Result<Versioned<Vec<Option<Value>>>> {
        Backend::call(self, Call::GetMany { at, keys }).await?.try_into()
    }

    async fn contains_many(&self, at: ReadAt, keys: Vec<Bytes>) -> Result<Versioned<Vec<bool>>> {
        Backend::call(self, Call::ContainsMany { at, keys }).await?.try_into()
    }

    async fn page(&self, at: ReadAt, scan: ScanSpec) -> Result<Versioned<ScanPage>> {
        Backend::call(self, Call::Page { at, scan }).await?.try_into()
    }

    async fn commit(&self, txn: Txn, once: Option<IdempotencyKey>) -> Result<Committed> {
        Backend::call(self, Call::Commit { txn, once }).await?.try_into()
    }

    async fn snapshot(&self, hold: Duration) -> Result<Revision> {
        Backend::call(self, Call::Snapshot { hold }).await?.try_into()
    }

    async fn release(&self, revision: Revision) -> Result<()> {
        Backend::call(self, Call::Release(revision)).await.map(drop)
    }

    async fn open_session(&self) -> Result<SessionId> {
        Backend::call(self, Call::OpenSession).await?.try_into()
    }

    async fn close_session(&self, session: SessionId) -> Result<()> {
        Backend::call(self, Call::CloseSession(session)).await.map(drop)
    }

    async fn update(&self, update: WriteRequest, once: Option<IdempotencyKey>) -> Result<WriteResponse> {
        Backend::call(self, Call::Update { update, once }).await?.try_into()
    }

    async fn lookup(&self, at: ReadAt, lookup: ReadRequest) -> Result<Versioned<ReadResponse>> {
        Backend::call(self, Call::Lookup { at, lookup }).await?.try_into()
    }

    fn pipeline(&self) -> Option<Box<dyn Pipeline>> {
        Backend::pipeline(self)
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        Backend::watch(self, spec)
    }

    async fn backup(&self) -> Result<Box<dyn SnapshotSource>> {
        Backend::backup(self).await
    }

    fn users(&self) -> Option<Arc<dyn Users>> {
        Backend::users(self)
    }

    fn replica(&self) -> Option<Arc<dyn LocalReplica>> {
        Backend::replica(self)
    }
}

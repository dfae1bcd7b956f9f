//! The object-safe key-value store interface, and its request and response types.

use std::{ops::Bound, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_storage::SnapshotSource;
use serde::{Deserialize, Serialize};

use crate::{
    Answer, Call, ChangeStream, Committed, Error, IdempotencyKey, LocalReplica, Pipeline, ReadRequest, ReadResponse,
    Result, Revision, SessionId, Txn, Users, WatchSpec, WriteRequest, WriteResponse, ended_watch,
};

/// Read consistency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ReadAt {
    /// Sees every write that any node acknowledged before the read started.
    #[default]
    Linearizable,
    /// Like `Linearizable`, but a leader that holds a leader lease responds without contacting its followers.
    ///
    /// This is linearizable only while clock drift stays within the configured bound and no machine is suspended.
    /// Falls back to `Linearizable` if the leader has no lease or lease reads are disabled.
    Lease,
    /// Bounded staleness: sees every write acknowledged at least this long before the read started.
    /// A node that cannot guarantee the bound asks the leader, and fails if there is none.
    Bounded(Duration),
    /// Reads the serving node's local state, which may be stale.
    Stale,
    /// Reads at a revision returned by [`Call::Snapshot`] or [`WriteRequest::Pin`], or at any revision in the
    /// [history](crate::history). A lagging node catches up first.
    Revision(Revision),
}

impl ReadAt {
    /// Returns the pinned revision to read at, or `None` for the latest.
    pub fn revision(self) -> Option<Revision> {
        match self {
            ReadAt::Revision(revision) => Some(revision),
            ReadAt::Linearizable | ReadAt::Lease | ReadAt::Bounded(_) | ReadAt::Stale => None,
        }
    }
}

/// A read result and the revision it was read at.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned<T> {
    /// The result.
    pub value: T,
    /// The store's revision at the time of the read.
    pub revision: Revision,
}

/// A stored value with its MVCC metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Value {
    /// The value's bytes.
    pub value: Bytes,
    /// The revision that created the key.
    pub created: Revision,
    /// The revision that last modified the key.
    pub modified: Revision,
    /// Number of writes since the key was created, starting at 1.
    pub version: u64,
}

/// The range, direction and size of one scan page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanSpec {
    /// Lower bound.
    pub from: Bound<Bytes>,
    /// Upper bound.
    pub to: Bound<Bytes>,
    /// Whether to scan in descending order, starting at the upper bound.
    pub reverse: bool,
    /// Maximum number of keys in the page. The server's own limit also applies.
    pub limit: u32,
    /// Whether to return values as well as keys.
    pub values: bool,
}

/// One page of a scan.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ScanPage {
    /// Key-value pairs in scan order. Values are empty unless the scan requested them.
    pub entries: Vec<(Bytes, Bytes)>,
    /// Whether more entries may follow. Request the next page starting after this page's last key.
    pub more: bool,
}

/// An ordered key-value store, as a trait object. Most applications use it through `Level`.
///
/// Every read and write goes through [`call`](Kv::call), which is all that a store or a wrapper has to implement.
/// [`KvExt`] has typed shorthands for it.
///
/// ```
/// use std::sync::Arc;
///
/// use coracle_kv::{Answer, Call, Error, Kv, Result};
///
/// struct ReadOnly(Arc<dyn Kv>);
///
/// #[async_trait::async_trait]
/// impl Kv for ReadOnly {
///     async fn call(&self, call: Call) -> Result<Answer> {
///         if call.read_at().is_none() {
///             return Err(Error::PermissionDenied("the store is read-only".to_owned()));
///         }
///         self.0.call(call).await
///     }
/// }
/// ```
#[async_trait]
pub trait Kv: Send + Sync {
    /// Executes a call. Implementations need not retry: [`Error`] tells the caller whether a retry is safe.
    async fn call(&self, call: Call) -> Result<Answer>;

    /// Returns a pipeline, which keeps many calls in flight more cheaply than one future per call.
    /// Returns `None` if the store does not support pipelining.
    fn pipeline(&self) -> Option<Box<dyn Pipeline>> {
        None
    }

    /// Watches a key range for changes.
    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        let _ = spec;
        ended_watch(Error::not_implemented("watches"))
    }

    /// Returns a backup of all keys, leases and users, in the format that `read_backup`
    /// reads. It includes every write acknowledged before the call. The store retains old versions until the result is
    /// dropped.
    async fn backup(&self) -> Result<Box<dyn SnapshotSource>> {
        Err(Error::not_implemented("backups"))
    }

    /// Returns the store's users, or `None` if the store is remote or does not support users.
    fn users(&self) -> Option<Arc<dyn Users>> {
        None
    }

    /// Returns the replica behind the store, or `None` if it does not run in this process. Its state can be read
    /// without calling the store, so a wrapper that restricts reads should keep the default.
    fn replica(&self) -> Option<Arc<dyn LocalReplica>> {
        None
    }
}

/// Typed shorthands for [`Kv::call`], which every store has.
pub trait KvExt: Kv {
    /// Reads several keys at one revision. Results are in the same order as `keys`.
    fn get_many(
        &self,
        at: ReadAt,
        keys: Vec<Bytes>,
    ) -> impl Future<Output = Result<Versioned<Vec<Option<Value>>>>> + Send {
        async move { self.call(Call::GetMany { at, keys }).await?.try_into() }
    }

    /// Checks whether several keys exist at one revision. Results are in the same order as `keys`.
    fn contains_many(&self, at: ReadAt, keys: Vec<Bytes>) -> impl Future<Output = Result<Versioned<Vec<bool>>>> + Send {
        async move { self.call(Call::ContainsMany { at, keys }).await?.try_into() }
    }

    /// Returns one page of a scan.
    fn page(&self, at: ReadAt, scan: ScanSpec) -> impl Future<Output = Result<Versioned<ScanPage>>> + Send {
        async move { self.call(Call::Page { at, scan }).await?.try_into() }
    }

    /// Applies an unconditional write. With `once`, a retry returns the first attempt's result.
    fn commit(&self, txn: Txn, once: Option<IdempotencyKey>) -> impl Future<Output = Result<Committed>> + Send {
        async move { self.call(Call::Commit { txn, once }).await?.try_into() }
    }

    /// Executes a transaction, or changes a lease or a pin. With `once`, a retry returns the first attempt's result.
    fn update(
        &self,
        update: WriteRequest,
        once: Option<IdempotencyKey>,
    ) -> impl Future<Output = Result<WriteResponse>> + Send {
        async move { self.call(Call::Update { update, once }).await?.try_into() }
    }

    /// Reads key or lease metadata, or opens a scan.
    fn lookup(&self, at: ReadAt, lookup: ReadRequest) -> impl Future<Output = Result<Versioned<ReadResponse>>> + Send {
        async move { self.call(Call::Lookup { at, lookup }).await?.try_into() }
    }

    /// Takes a snapshot of the latest revision, for reads with [`ReadAt::Revision`].
    /// The snapshot expires once it has been idle for `hold`.
    fn snapshot(&self, hold: Duration) -> impl Future<Output = Result<Revision>> + Send {
        async move { self.call(Call::Snapshot { hold }).await?.try_into() }
    }

    /// Releases a snapshot. Release each snapshot only once. Only an admin can release another user's snapshot.
    fn release(&self, revision: Revision) -> impl Future<Output = Result<()>> + Send {
        async move { self.call(Call::Release(revision)).await.map(drop) }
    }

    /// Opens a session, for writes with an [`IdempotencyKey`].
    fn open_session(&self) -> impl Future<Output = Result<SessionId>> + Send {
        async move { self.call(Call::OpenSession).await?.try_into() }
    }

    /// Closes a session.
    fn close_session(&self, session: SessionId) -> impl Future<Output = Result<()>> + Send {
        async move { self.call(Call::CloseSession(session)).await.map(drop) }
    }
}

impl<K: Kv + ?Sized> KvExt for K {}

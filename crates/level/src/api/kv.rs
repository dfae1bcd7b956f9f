//! The object-safe interface of a key-value store, and the types of its operations.

use std::{fmt, ops::Bound, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_storage::SnapshotSource;
use serde::{Deserialize, Serialize};

use crate::{
    Answer, Call, ChangeStream, Committed, Error, Pipeline, ReadRequest, ReadResponse, Result, Txn, Users, WatchSpec,
    WriteRequest, WriteResponse, watch::ended_watch,
};

/// Version of the store's state: the log index of the entry that wrote it. Revisions rise with every transaction, with gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Revision(pub u64);

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// ID of a client's session, in which repeated writes take effect once: the log index of the entry that registered it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SessionId(pub u64);

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Consistency of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ReadAt {
    /// Sees every write that was acknowledged before the read began, on any node.
    #[default]
    Linearizable,
    /// Like `Linearizable`, but a leader that holds a lease answers without asking its peers.
    ///
    /// The read is linearizable only while clocks drift no further than the nodes are configured for, and no machine is suspended.
    /// Without a lease, and on nodes that do not allow lease reads, `Lease` is the same as `Linearizable`.
    Lease,
    /// Sees every write that was acknowledged at least this long before the read began.
    /// A node that cannot guarantee the bound asks the leader. Without a leader, the read fails.
    Bounded(Duration),
    /// Sees the state of the node that answers, which may be old.
    Stale,
    /// Sees the state at a revision that [`Kv::snapshot`] or [`WriteRequest::Pin`] returned. A node that has not applied the revision yet catches up first.
    Revision(Revision),
}

/// Result of a read, with the revision that it shows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned<T> {
    /// The result.
    pub value: T,
    /// Revision of the state that was read.
    pub revision: Revision,
}

/// Value of a key, with its revisions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Value {
    /// The bytes.
    pub value: Bytes,
    /// Revision that created the key.
    pub created: Revision,
    /// Revision that last wrote the key.
    pub modified: Revision,
    /// Number of writes to the key since it was created: 1 after the first.
    pub version: u64,
}

/// Range, order and size of one page of a scan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanSpec {
    /// Lower bound.
    pub from: Bound<Bytes>,
    /// Upper bound.
    pub to: Bound<Bytes>,
    /// Whether to visit the keys in descending order, from the upper bound.
    pub reverse: bool,
    /// Maximum number of keys in the page. The server has a limit of its own, too.
    pub limit: u32,
    /// Whether to return the values.
    pub values: bool,
}

/// One page of a scan.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ScanPage {
    /// Keys and values in the order of the scan. The values are empty if the scan did not ask for them.
    pub entries: Vec<(Bytes, Bytes)>,
    /// Whether more entries may follow. The next page begins after the last key of this one.
    pub more: bool,
}

/// Idempotency key of a transaction: however often it is committed with the same key, it takes effect once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyKey {
    /// The session, from [`Kv::open_session`].
    pub session: SessionId,
    /// Sequence number of the transaction in its session, from 1. Each number belongs to one transaction.
    pub sequence: u64,
    /// Sequence number up to which the client has received all results, and will not repeat a transaction.
    /// Replicas delete the results up to the floor, so the floor must be below `sequence`.
    pub floor: u64,
}

/// Object-safe interface of an ordered key-value store of bytes. [`Level`](crate::Level) makes it convenient.
///
/// Implementations need not retry failed calls. [`Error`](crate::Error) shows whether a retry is safe.
#[async_trait]
pub trait Kv: Send + Sync {
    /// Executes any call. The typed methods below are shorthands for it.
    async fn call(&self, call: Call) -> Result<Answer> {
        // This default serves stores that implement the typed methods directly instead of `Backend`.
        match call {
            Call::GetMany { at, keys } => self.get_many(at, keys).await.map(Answer::Values),
            Call::ContainsMany { at, keys } => self.contains_many(at, keys).await.map(Answer::Contained),
            Call::Page { at, scan } => self.page(at, scan).await.map(Answer::Page),
            Call::Commit { txn, once } => self.commit(txn, once).await.map(Answer::Committed),
            Call::Update { update, once } => self.update(update, once).await.map(Answer::Updated),
            Call::Lookup { at, lookup } => self.lookup(at, lookup).await.map(Answer::Found),
            Call::Snapshot { hold } => self.snapshot(hold).await.map(Answer::Snapshot),
            Call::Release(revision) => self.release(revision).await.map(|()| Answer::Done),
            Call::OpenSession => self.open_session().await.map(Answer::Session),
            Call::CloseSession(session) => self.close_session(session).await.map(|()| Answer::Done),
            Call::After { .. } => Err(Error::not_implemented("ordered writes")),
        }
    }

    /// Returns the values of keys in the order of `keys`, all at one revision.
    async fn get_many(&self, at: ReadAt, keys: Vec<Bytes>) -> Result<Versioned<Vec<Option<Value>>>>;

    /// Returns whether each key exists, in the order of `keys`, all at one revision.
    async fn contains_many(&self, at: ReadAt, keys: Vec<Bytes>) -> Result<Versioned<Vec<bool>>>;

    /// Returns one page of a scan.
    async fn page(&self, at: ReadAt, scan: ScanSpec) -> Result<Versioned<ScanPage>>;

    /// Commits a transaction. With `once`, a repeated transaction returns the result of the first attempt.
    async fn commit(&self, txn: Txn, once: Option<IdempotencyKey>) -> Result<Committed>;

    /// Takes a snapshot: pins the newest revision, and returns the revision for reads with [`ReadAt::Revision`].
    /// The pin expires `hold` after the last read at the revision.
    async fn snapshot(&self, hold: Duration) -> Result<Revision>;

    /// Releases a revision that [`Kv::snapshot`] returned. Each snapshot is released once.
    /// Only an admin can release the snapshot of another user.
    async fn release(&self, revision: Revision) -> Result<()>;

    /// Opens a session, for transactions with a [`IdempotencyKey`] key.
    async fn open_session(&self) -> Result<SessionId>;

    /// Closes a session.
    async fn close_session(&self, session: SessionId) -> Result<()>;

    /// Returns a pipeline, which keeps many calls in flight from one task at a lower cost than a future for each.
    /// Returns `None` if the store has none.
    fn pipeline(&self) -> Option<Box<dyn Pipeline>> {
        None
    }

    /// Executes a conditional transaction, or changes a lease or a pin. With `once`, a repeated update returns the result of the first attempt.
    async fn update(&self, update: WriteRequest, once: Option<IdempotencyKey>) -> Result<WriteResponse> {
        let _ = (update, once);
        Err(Error::not_implemented("transactions"))
    }

    /// Returns facts about keys and leases, or opens a scan.
    async fn lookup(&self, at: ReadAt, lookup: ReadRequest) -> Result<Versioned<ReadResponse>> {
        let _ = (at, lookup);
        Err(Error::not_implemented("lookups"))
    }

    /// Watches the changes of keys.
    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        let _ = spec;
        ended_watch(Error::not_implemented("watches"))
    }

    /// Returns a snapshot of all data, with leases and users. [`read_backup`](crate::read_backup) reads its format.
    /// The snapshot has every write that was acknowledged before the call. The store keeps old values until the result is dropped.
    async fn backup(&self) -> Result<Box<dyn SnapshotSource>> {
        Err(Error::not_implemented("backups"))
    }

    /// Returns the users of the store. Returns `None` if the store has none, or is a remote one.
    fn users(&self) -> Option<Arc<dyn Users>> {
        None
    }
}

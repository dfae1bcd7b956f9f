//! One client's access to the store, with retries across elections.

use std::sync::Arc;

use coracle_level::{
    Error, HandleOptions, KeyRange, ReadAt, Revision, Step,
    handle::Sessions,
    history::{EventPage, EventQuery, Position, RangePage, RangeQuery},
    internal::retry,
    store::{ChangeStream, Kv, KvExt, ReadRequest, ReadResponse, WatchSpec, WriteRequest, WriteResponse},
};
use coracle_listener::Account;

use crate::{
    Cluster, Identity,
    convert::signed,
    error::{Result, status},
    internal::probes,
    origin::Origin,
    pb,
};

#[derive(Clone)]
pub(crate) struct Store {
    /// The store, with the client's permissions.
    pub(crate) kv: Arc<dyn Kv>,
    /// The store without permission checks or reservations, if `kv` only adds those and its account to it.
    pub(crate) root: Option<Arc<dyn Kv>>,
    pub(crate) account: Account,
    /// The user's session pool.
    pub(crate) sessions: Sessions,
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) origin: Arc<Origin>,
}

/// Returns a query that reads only the latest change's revision.
pub(crate) fn latest_query() -> RangeQuery {
    RangeQuery::new(KeyRange::new(""..""))
}

impl Store {
    pub(crate) fn header(&self, revision: Revision) -> Option<pb::ResponseHeader> {
        let Identity { cluster, member, term, .. } = self.cluster.identity();
        Some(pb::ResponseHeader {
            cluster_id: cluster,
            member_id: member,
            revision: signed(revision.0),
            raft_term: term,
        })
    }

    /// Returns the latest revision at which this node applied a change.
    pub(crate) async fn latest(&self) -> Result<Revision> {
        Ok(self.range(ReadAt::Stale, latest_query()).await.map_err(status)?.latest)
    }

    pub(crate) async fn current_header(&self) -> Result<Option<pb::ResponseHeader>> {
        Ok(self.header(self.latest().await?))
    }

    pub(crate) async fn read<T>(&self, at: ReadAt, request: ReadRequest) -> coracle_level::Result<T>
    where
        T: TryFrom<ReadResponse, Error = Error>,
    {
        retry(&HandleOptions::default(), || self.kv.lookup(at, request.clone())).await?.value.try_into()
    }

    pub(crate) async fn range(&self, at: ReadAt, query: RangeQuery) -> coracle_level::Result<RangePage> {
        let past = query.revision.map(|revision| (revision, query.clone()));
        let page = self.read(at, ReadRequest::Range(Box::new(query))).await;
        if let (Err(Error::Compacted { .. }), Some((revision, query))) = (&page, past)
            && let revision @ Some(_) = Box::pin(self.origin.replacement(revision)).await
        {
            return self.read(at, ReadRequest::Range(Box::new(RangeQuery { revision, ..query }))).await;
        }
        page
    }

    /// Like [`Store::range`], for a client's query. If that asks for the current keys, it waits until none of them has
    /// expired. Only a leader can delete those, so a serializable read without one gets the last revision as it is.
    pub(crate) async fn client_range(&self, at: ReadAt, mut query: RangeQuery) -> coracle_level::Result<RangePage> {
        if at == ReadAt::Stale && query.revision.is_none() {
            match self.kv.lookup(at, ReadRequest::Range(Box::new(query.clone()))).await {
                Ok(found) => return found.value.try_into(),
                Err(Error::Busy { .. }) if self.cluster.state().await.leader.is_none() => {
                    query.revision = Some(self.probe(&query.range).await?);
                }
                Err(error) if !error.is_retryable() => return Err(error),
                Err(_) => {}
            }
        }
        self.range(at, query).await
    }

    /// Checks that the client may read a range. Returns the latest revision at which this node applied a change.
    pub(crate) async fn probe(&self, range: &KeyRange) -> coracle_level::Result<Revision> {
        let from = Position::before(Revision(u64::MAX));
        let query = EventQuery { range: range.clone(), from, values: false, previous: false };
        Ok(self.read::<EventPage>(ReadAt::Stale, ReadRequest::Events(query)).await?.latest)
    }

    /// Returns the store for a caller that has checked the client's permissions, and reserves its own memory.
    pub(crate) fn unmetered(&self) -> Store {
        Store { kv: self.root.as_ref().unwrap_or(&self.kv).clone(), ..self.clone() }
    }

    /// Reports each revision that changes a range, and may fail with `Compacted` if it is not read promptly. The caller
    /// must check the client's permissions.
    pub(crate) fn signals(&self, range: &KeyRange) -> ChangeStream {
        let spec = WatchSpec { range: range.clone(), after: None, values: false };
        let live = self.root.as_ref().and_then(|root| root.replica()?.live_watch(spec.clone()));
        live.unwrap_or_else(|| self.kv.watch(spec))
    }

    /// Applies a write exactly once, and waits until this node has applied it too.
    pub(crate) async fn write<T: TryFrom<WriteResponse, Error = Error>>(&self, request: WriteRequest) -> Result<T> {
        let is_delete = |step: &Step| matches!(step, Step::Delete(_) | Step::Clear { .. });
        let is_blind = probes::DELETE_NOT_DEDUPLICATED.is_on()
            && matches!(&request, WriteRequest::Transaction(transaction) if transaction.then.iter().any(is_delete));
        let attempt = |once| self.kv.update(request.clone(), (!is_blind).then_some(once));
        let options = HandleOptions::default();
        let before = self.cluster.identity();
        let response = self.sessions.send(&*self.kv, &options, attempt).await.map_err(status)?;
        // A follower gets the response from the leader. With etcd, a client's serializable reads and new watches see
        // its own writes. The write stands even if this read fails.
        if !before.is_leader || self.cluster.identity() != before {
            let _ = self.kv.lookup(ReadAt::Linearizable, ReadRequest::History).await;
        }
        response.try_into().map_err(status)
    }

    /// Applies an idempotent request. It needs no session, which a read-only user could not open.
    pub(crate) async fn retry<T: TryFrom<WriteResponse, Error = Error>>(&self, request: WriteRequest) -> Result<T> {
        let options = HandleOptions::default();
        let attempt = || self.kv.update(request.clone(), None);
        retry(&options, attempt).await.and_then(T::try_from).map_err(status)
    }
}

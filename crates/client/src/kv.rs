//! Implementation of [`Kv`] for the client.

use std::{
    future::Future,
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{
    ChangeStream, Committed, Error, IdempotencyKey, Kv, Op, ReadAt, ReadRequest, ReadResponse, Result, Revision,
    ScanPage, ScanSpec, SessionId, Txn, Value, Versioned, WatchSpec, WriteRequest, WriteResponse,
};
use prost::Message;
use tokio::time;

use crate::{
    Client,
    endpoint::Endpoint,
    failure::Failure,
    pb,
    routing::{AttemptResult, RequestKind, Target, backoff},
    watch::Watch,
    wire,
};

/// Number of attempts to read from the node that pins a snapshot.
const SNAPSHOT_ATTEMPTS: usize = 10;

/// Number of keys above which a read may take long. Nodes answer smaller reads at once.
const SMALL_READ_KEYS: usize = 256;

/// Maximum length of an encoded integer in a response.
const INTEGER_BYTES_MAX: usize = 10;

#[async_trait]
impl Kv for Client {
    async fn get_many(&self, at: ReadAt, keys: Vec<Bytes>) -> Result<Versioned<Vec<Option<Value>>>> {
        let expected = keys.len();
        let request = pb::GetManyRequest { at: Some(wire::read_at_to_wire(at)?), keys };
        self.check_size(request.encoded_len())?;
        let response = self.read(at, expected > SMALL_READ_KEYS, |node| {
            let request = &request;
            async move { node.get_many(request).await }
        });
        let read = wire::values_from_wire(response.await?);
        check_count(expected, read.value.len())?;
        Ok(read)
    }

    async fn contains_many(&self, at: ReadAt, keys: Vec<Bytes>) -> Result<Versioned<Vec<bool>>> {
        let expected = keys.len();
        let request = pb::ContainsManyRequest { at: Some(wire::read_at_to_wire(at)?), keys };
        self.check_size(request.encoded_len())?;
        let response = self.read(at, expected > SMALL_READ_KEYS, |node| {
            let request = &request;
            async move { node.contains_many(request).await }
        });
        let response = response.await?;
        check_count(expected, response.present.len())?;
        Ok(Versioned { value: response.present, revision: Revision(response.revision) })
    }

    async fn page(&self, at: ReadAt, scan: ScanSpec) -> Result<Versioned<ScanPage>> {
        // In a request, 0 stands for the limit of the node. A page without entries only says whether there are any, which a single entry shows as well.
        let is_empty = scan.limit == 0;
        let request = wire::scan_to_wire(at, ScanSpec { limit: scan.limit.max(1), ..scan })?;
        let response = self.read(at, true, |node| {
            let request = request.clone();
            async move { Ok(node.kv().page(request).await?.into_inner()) }
        });
        let mut page = wire::page_from_wire(response.await?);
        if is_empty {
            page.value = ScanPage { more: !page.value.entries.is_empty(), entries: Vec::new() };
        }
        Ok(page)
    }

    async fn commit(&self, txn: Txn, once: Option<IdempotencyKey>) -> Result<Committed> {
        // If the sums did not fit into the response, the client could not read that the transaction took effect.
        let sums = txn.ops.iter().filter(|op| matches!(op, Op::Increment { .. })).count();
        let request = wire::commit_to_wire(txn, once);
        self.check_size(request.encoded_len().max(sums * INTEGER_BYTES_MAX))?;
        // With an idempotency key, a repeated commit is safe (C22).
        let kind = if once.is_some() { RequestKind::Idempotent } else { RequestKind::NonIdempotent };
        let response = self.inner.call(kind, Target::Leader, |node| {
            let request = &request;
            async move { node.commit(request).await }
        });
        Ok(wire::committed_from_wire(response.await?))
    }

    async fn snapshot(&self, hold: Duration) -> Result<Revision> {
        self.inner.leases().check_room(Instant::now())?;
        let hold_ms = wire::whole_ms(hold);
        // A snapshot counts as a read, because a pin whose response is lost expires.
        let response = self.inner.call(RequestKind::Read, Target::Leader, |node| async move {
            let response = node.kv().snapshot(pb::SnapshotRequest { hold_ms }).await?;
            Ok((node, Revision(response.into_inner().revision)))
        });
        let (endpoint, revision) = response.await?;
        self.inner.leases().add(revision, endpoint, hold, Instant::now());
        Ok(revision)
    }

    async fn release(&self, revision: Revision) -> Result<()> {
        let Some(endpoint) = self.inner.leases().remove(revision) else { return Ok(()) };
        let mut kv = endpoint.kv();
        let release = kv.release(pb::ReleaseRequest { revision: revision.0 });
        // There is no retry, because nodes count releases. If this one is lost, the pin expires.
        match time::timeout(self.inner.options.attempt, release).await {
            Ok(Err(status)) => match Failure::from_status(&status) {
                Failure::Error(error) => Err(error),
                Failure::NotSent(_) | Failure::NoResponse(_) => Ok(()),
            },
            Ok(Ok(_)) | Err(_) => Ok(()),
        }
    }

    async fn open_session(&self) -> Result<SessionId> {
        // A session whose response is lost stays unused, and replicas close it some time.
        let response = self.inner.call(RequestKind::Idempotent, Target::Leader, |node| async move {
            Ok(node.kv().open_session(pb::OpenSessionRequest {}).await?.into_inner())
        });
        Ok(SessionId(response.await?.session))
    }

    async fn close_session(&self, session: SessionId) -> Result<()> {
        let request = pb::CloseSessionRequest { session: session.0 };
        let response = self.inner.call(RequestKind::Idempotent, Target::Leader, |node| async move {
            Ok(node.kv().close_session(request).await?.into_inner())
        });
        response.await.map(drop)
    }

    async fn update(&self, update: WriteRequest, once: Option<IdempotencyKey>) -> Result<WriteResponse> {
        // Without an idempotency key, only these have the same effect twice as once.
        let is_idempotent = once.is_some() || matches!(update, WriteRequest::KeepAlive(_) | WriteRequest::Unpin(_));
        let kind = if is_idempotent { RequestKind::Idempotent } else { RequestKind::NonIdempotent };
        let request = wire::update_to_wire(update, once);
        self.check_size(request.encoded_len())?;
        let response = self.inner.call(kind, Target::Leader, |node| {
            let request = &request;
            async move { node.update(request).await }
        });
        wire::updated_from_wire(response.await?)
    }

    async fn lookup(&self, at: ReadAt, lookup: ReadRequest) -> Result<Versioned<ReadResponse>> {
        let hold = if let ReadRequest::Open { hold, .. } = &lookup { Some(*hold) } else { None };
        if hold.is_some() {
            self.inner.leases().check_room(Instant::now())?;
        }
        let is_large = match &lookup {
            ReadRequest::TimesToLive(keys) | ReadRequest::Deadlines(keys) => keys.len() > SMALL_READ_KEYS,
            _ => true,
        };
        let request = wire::lookup_to_wire(at, lookup)?;
        self.check_size(request.encoded_len())?;
        let response = self.read(at, is_large, |node| {
            let request = &request;
            async move {
                let response = node.lookup(request).await?;
                Ok((node, response))
            }
        });
        let (node, response) = response.await?;
        let read = wire::found_from_wire(response)?;
        if let (Some(hold), ReadResponse::Opened(ScanPage { more: true, .. })) = (hold, &read.value) {
            self.inner.leases().add(read.revision, node, hold, Instant::now());
        }
        Ok(read)
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        Box::pin(Watch::new(self.inner.clone(), wire::watch_to_wire(spec)))
    }
}

impl Client {
    /// Sends a read to a node that can serve its consistency. A large read is not retried while its node is responsive.
    async fn read<T, A, F>(&self, at: ReadAt, is_large: bool, attempt: A) -> Result<T>
    where
        A: Fn(Arc<Endpoint>) -> F + Send + Sync,
        F: Future<Output = AttemptResult<T>> + Send,
    {
        let kind = if is_large { RequestKind::SlowRead } else { RequestKind::Read };
        let attempt = |node: Arc<Endpoint>| {
            let attempt = &attempt;
            async move {
                if is_large {
                    self.inner.while_responsive(&node, at, attempt(Arc::clone(&node))).await
                } else {
                    attempt(node).await
                }
            }
        };
        let target = match at {
            // A node that cannot guarantee the bound returns an error, and the next one gets the read.
            ReadAt::Stale | ReadAt::Bounded(_) => Target::Any,
            ReadAt::Revision(revision) => {
                let node = self.inner.leases().renew(revision, Instant::now());
                match node {
                    Some(node) => return self.read_snapshot(kind, revision, &node, attempt).await,
                    None => Target::Leader,
                }
            }
            _ => Target::Leader,
        };
        self.inner.call(kind, target, attempt).await
    }

    /// Reads at a revision from the node that pins it. Without a response for some time, the snapshot is gone, because no other node has it.
    async fn read_snapshot<T, A, F>(
        &self,
        kind: RequestKind,
        revision: Revision,
        node: &Arc<Endpoint>,
        attempt: A,
    ) -> Result<T>
    where
        A: Fn(Arc<Endpoint>) -> F + Send + Sync,
        F: Future<Output = AttemptResult<T>> + Send,
    {
        let (begun, mut backoff) = (Instant::now(), backoff());
        for _ in 0..SNAPSHOT_ATTEMPTS {
            let left = self.inner.options.deadline.saturating_sub(begun.elapsed());
            if left.is_zero() {
                break;
            }
            let timeout = if kind == RequestKind::SlowRead { left } else { self.inner.options.attempt.min(left) };
            match time::timeout(timeout, attempt(Arc::clone(node))).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(Failure::Error(Error::Closed))) => break,
                Ok(Err(Failure::Error(error))) => return Err(error),
                Ok(Err(Failure::NotSent(_) | Failure::NoResponse(_))) | Err(_) => {}
            }
            time::sleep(backoff.next_pause().min(left)).await;
        }
        Err(Error::SnapshotGone(revision))
    }

    /// Checks the size of a request or response against the client's limit.
    fn check_size(&self, bytes: usize) -> Result<()> {
        let max = self.inner.options.message_bytes_max;
        if bytes <= max {
            return Ok(());
        }
        Err(Error::LimitExceeded { limit: "the gRPC message".to_owned(), max: max as u64, got: bytes as u64 })
    }
}

fn check_count(expected: usize, got: usize) -> Result<()> {
    if expected == got {
        return Ok(());
    }
    Err(Error::Protocol(format!("a read of {expected} keys returned {got} results")))
}

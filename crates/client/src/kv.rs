//! The client's key-value calls: where each one goes, and whether it may be retried.

use std::{sync::Arc, time::Instant};

use coracle_level::{
    Error, ReadAt, Result, Revision, Versioned,
    internal::within,
    store::{self, Answer, Call, ChangeStream, ReadRequest, ScanPage, ScanSpec, WatchSpec, WriteRequest},
};
use tokio::time;

use crate::{
    Client,
    connection::{
        Endpoint, Request,
        failure::{AttemptResult, Failure, RequestKind},
    },
    pb,
    routing::{Target, backoff},
    watch::Watch,
    wire,
};

/// Number of attempts to read from the node that holds a snapshot.
const SNAPSHOT_ATTEMPTS: usize = 10;

/// Reads of more keys than this may be slow. Nodes answer smaller ones immediately.
const SMALL_READ_KEYS: usize = 256;

/// Maximum encoded size of an increment's result.
const INTEGER_BYTES_MAX: usize = 13;

#[async_trait::async_trait]
impl store::Kv for Client {
    async fn call(&self, call: Call) -> Result<Answer> {
        match call {
            Call::Release(revision) => self.release_snapshot(revision).await,
            // On the wire, 0 means a full page. An empty page only reports whether keys exist, and so does one key.
            Call::Page { at, scan } if scan.limit == 0 => {
                let page: Versioned<ScanPage> =
                    self.send(Call::Page { at, scan: ScanSpec { limit: 1, ..scan } }).await?.try_into()?;
                let value = ScanPage { entries: Vec::new(), more: !page.value.entries.is_empty() };
                Ok(Answer::Page(Versioned { value, revision: page.revision }))
            }
            call => self.send(call).await,
        }
    }

    fn watch(&self, spec: WatchSpec) -> ChangeStream {
        Box::pin(Watch::new(self.inner.clone(), wire::watch_to_wire(spec)))
    }
}

impl Client {
    /// Sends a call to a node that can serve it, with retries.
    async fn send(&self, call: Call) -> Result<Answer> {
        let kind = request_kind(&call);
        let at = call.read_at();
        let hold = call.hold();
        if hold.is_some() {
            self.inner.leases.lock().check_room(Instant::now())?;
        }
        let keys = match &call {
            Call::GetMany { keys, .. } | Call::ContainsMany { keys, .. } => Some(keys.len()),
            _ => None,
        };
        let request = &self.prepare(call)?;
        let attempt = |node: Arc<Endpoint>| async move {
            let answer = match at.filter(|_| kind == RequestKind::SlowRead) {
                Some(at) => self.inner.while_responsive(&node, at, node.call(request)).await?,
                None => node.call(request).await?,
            };
            if let (Some(hold), Some(revision)) = (hold, answer.held_revision()) {
                self.inner.leases.lock().add(revision, node, hold, Instant::now());
            }
            Ok(answer)
        };
        let answer = match at {
            // A node that cannot guarantee the bound returns an error, and the next one gets the read.
            Some(ReadAt::Stale | ReadAt::Bounded(_)) => self.inner.call(kind, Target::Any, attempt).await?,
            Some(ReadAt::Revision(revision)) => self.read_snapshot(kind, revision, attempt).await?,
            _ => self.inner.call(kind, Target::Leader, attempt).await?,
        };
        let results = match &answer {
            Answer::Values(values) => Some(values.value.len()),
            Answer::Contained(present) => Some(present.value.len()),
            _ => None,
        };
        match keys.zip(results) {
            Some((keys, results)) if keys != results => {
                Err(Error::Protocol(format!("a read of {keys} keys returned {results} results")))
            }
            _ => Ok(answer),
        }
    }

    /// Decides how a call travels, and checks its size.
    fn prepare(&self, call: Call) -> Result<Request> {
        let request = match call {
            // Pipelined calls cannot be cancelled, and a scan or count must not outlive its caller.
            Call::Page { .. } | Call::Lookup { lookup: ReadRequest::Count(_) | ReadRequest::Range(_), .. } => {
                return Ok(Request::Unary(call));
            }
            Call::Snapshot { .. } | Call::OpenSession | Call::CloseSession(_) => return Ok(Request::Unary(call)),
            call => wire::request_to_wire(call)?,
        };
        self.check_size(request.encoded_len())?;
        if let pb::pipeline_call::Request::Transact(pb::TransactRequest {
            transaction: Some(transaction),
            blind: true,
            ..
        }) = &request
        {
            // If the results did not fit in the response, the client could not tell that the write was applied.
            let increments =
                transaction.then.iter().filter(|step| matches!(step.step, Some(pb::step::Step::Increment(_))));
            self.check_size(increments.count() * INTEGER_BYTES_MAX)?;
        }
        Ok(Request::Pipelined(request))
    }

    /// Reads at a revision from the node that holds its snapshot. If that node stops responding, the snapshot is lost.
    async fn read_snapshot<A, F>(&self, kind: RequestKind, revision: Revision, attempt: A) -> Result<Answer>
    where
        A: Fn(Arc<Endpoint>) -> F + Send + Sync,
        F: Future<Output = AttemptResult<Answer>> + Send,
    {
        let node = self.inner.leases.lock().renew(revision, Instant::now());
        // Not one of this client's snapshots, so it can only be a pin, which every node has.
        let Some(node) = node else { return self.inner.call(kind, Target::Leader, attempt).await };
        let begun = Instant::now();
        let mut backoff = backoff();
        for _ in 0..SNAPSHOT_ATTEMPTS {
            let left = self.inner.options.deadline.saturating_sub(begun.elapsed());
            if left.is_zero() {
                break;
            }
            let timeout = if kind == RequestKind::SlowRead { left } else { self.inner.options.attempt.min(left) };
            match time::timeout(timeout, attempt(Arc::clone(&node))).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(Failure::Error(Error::Closed))) => break,
                Ok(Err(Failure::Error(error))) => return Err(error),
                Ok(Err(Failure::NotSent(_) | Failure::NoResponse(_) | Failure::Refused(_))) | Err(_) => {}
            }
            time::sleep(backoff.next_pause().min(left)).await;
        }
        Err(Error::SnapshotGone(revision))
    }

    async fn release_snapshot(&self, revision: Revision) -> Result<Answer> {
        let Some(node) = self.inner.leases.lock().remove(revision) else { return Ok(Answer::Done) };
        let request = Request::Unary(Call::Release(revision));
        // Never retried, because nodes count releases. If this one is lost, the snapshot expires.
        match time::timeout(self.inner.options.attempt, node.call(&request)).await {
            Ok(Err(Failure::Error(error))) => Err(error),
            _ => Ok(Answer::Done),
        }
    }

    /// Checks a request or response size against the client's limit.
    fn check_size(&self, bytes: usize) -> Result<()> {
        within("gRPC message size", self.inner.options.message_bytes_max, bytes)
    }
}

/// Classifies a call by what a retry would do.
fn request_kind(call: &Call) -> RequestKind {
    match call {
        Call::GetMany { keys, .. }
        | Call::ContainsMany { keys, .. }
        | Call::Lookup { lookup: ReadRequest::TimesToLive(keys), .. }
            if keys.len() <= SMALL_READ_KEYS =>
        {
            RequestKind::Read
        }
        call if call.read_at().is_some() => RequestKind::SlowRead,
        // A snapshot whose response is lost simply expires.
        Call::Snapshot { .. } => RequestKind::Read,
        // An idempotency key makes any write safe to retry (C22), and an unused session is closed eventually.
        Call::Commit { once: Some(_), .. }
        | Call::Update { once: Some(_), .. }
        | Call::Update { update: WriteRequest::KeepAlive(_) | WriteRequest::Unpin(_), .. }
        | Call::OpenSession
        | Call::CloseSession(_) => RequestKind::Idempotent,
        _ => RequestKind::NonIdempotent,
    }
}

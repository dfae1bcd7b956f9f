//! gRPC service for any [`Kv`].

use std::{sync::Arc, time::Duration};

use coracle::client::{
    pb::{self, kv_server},
    status, wire,
};
use coracle::level::{Error, Kv, Revision, ScanSpec, SessionId};
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use super::{
    ApiLimits,
    exchange::{Exchange, KvCalls},
    grpc::is_old_client,
    watch::Watches,
};

/// Maximum time for which a snapshot is kept without a read. Longer requests are shortened to this.
const SNAPSHOT_LEASE_MAX: Duration = Duration::from_secs(600);

/// Returns the time for which a snapshot is kept without a read. Without a requested time, a client can pause for as long as possible.
pub(super) fn snapshot_lease(requested: Duration) -> Duration {
    if requested.is_zero() { SNAPSHOT_LEASE_MAX } else { requested.min(SNAPSHOT_LEASE_MAX) }
}

/// Sets the limit of a page if the request has none. For an old client, a limit of 0 means a page without entries.
pub(super) fn complete_scan(scan: &mut ScanSpec, is_old_client: bool) {
    if scan.limit == 0 && !is_old_client {
        scan.limit = u32::MAX;
    }
}

/// gRPC service for a [`Kv`].
#[derive(Clone)]
pub(crate) struct KvService {
    pub(crate) kv: Arc<dyn Kv>,
    pub(crate) limits: ApiLimits,
    /// Becomes true when the server stops. Streams end then.
    pub(crate) stopping: watch::Receiver<bool>,
    pub(crate) watches: Watches,
}

pub(super) type Answer<T> = Result<Response<T>, Status>;

/// Converts the error of the store to a status.
pub(super) fn to_status(error: Error) -> Status {
    status::from_error(&after_login(error))
}

/// Returns the error for a client that has logged in.
///
/// If the store does not accept the login any more, the users have changed since then. The client repeats its call, and logs in again with it.
pub(super) fn after_login(error: Error) -> Error {
    match error {
        Error::Unauthenticated(_) => Error::Unavailable("the users have changed since the client's login".to_owned()),
        error => error,
    }
}

/// The most frequent calls. The methods of the trait would allocate another future for each call.
impl KvService {
    /// Reads values.
    pub(super) async fn read(&self, request: Request<pb::GetManyRequest>) -> Answer<pb::GetManyResponse> {
        let request = request.into_inner();
        let at = wire::read_at_from_wire(request.at).map_err(to_status)?;
        let read = self.kv.get_many(at, request.keys).await.map_err(to_status)?;
        Ok(Response::new(wire::values_to_wire(read)))
    }

    /// Commits a transaction.
    pub(super) async fn execute(&self, request: Request<pb::CommitRequest>) -> Answer<pb::CommitResponse> {
        let (txn, once) = wire::commit_from_wire(request.into_inner()).map_err(to_status)?;
        let committed = self.kv.commit(txn, once).await.map_err(to_status)?;
        Ok(Response::new(wire::committed_to_wire(committed)))
    }
}

#[tonic::async_trait]
impl kv_server::Kv for KvService {
    async fn get_many(&self, request: Request<pb::GetManyRequest>) -> Answer<pb::GetManyResponse> {
        self.read(request).await
    }

    async fn contains_many(&self, request: Request<pb::ContainsManyRequest>) -> Answer<pb::ContainsManyResponse> {
        let request = request.into_inner();
        let at = wire::read_at_from_wire(request.at).map_err(to_status)?;
        let read = self.kv.contains_many(at, request.keys).await.map_err(to_status)?;
        Ok(Response::new(wire::contained_to_wire(read)))
    }

    async fn page(&self, request: Request<pb::PageRequest>) -> Answer<pb::PageResponse> {
        let is_old_client = is_old_client(request.metadata().as_ref());
        let request = request.into_inner();
        let at = wire::read_at_from_wire(request.at).map_err(to_status)?;
        let mut scan = wire::scan_from_wire(request);
        complete_scan(&mut scan, is_old_client);
        let page = self.kv.page(at, scan).await.map_err(to_status)?;
        Ok(Response::new(wire::page_to_wire(page)))
    }

    async fn commit(&self, request: Request<pb::CommitRequest>) -> Answer<pb::CommitResponse> {
        self.execute(request).await
    }

    async fn snapshot(&self, request: Request<pb::SnapshotRequest>) -> Answer<pb::SnapshotResponse> {
        let lease = snapshot_lease(Duration::from_millis(request.into_inner().hold_ms));
        let revision = self.kv.snapshot(lease).await.map_err(to_status)?;
        Ok(Response::new(pb::SnapshotResponse { revision: revision.0 }))
    }

    async fn release(&self, request: Request<pb::ReleaseRequest>) -> Answer<pb::ReleaseResponse> {
        self.kv.release(Revision(request.into_inner().revision)).await.map_err(to_status)?;
        Ok(Response::new(pb::ReleaseResponse {}))
    }

    async fn open_session(&self, _: Request<pb::OpenSessionRequest>) -> Answer<pb::OpenSessionResponse> {
        let session = self.kv.open_session().await.map_err(to_status)?;
        Ok(Response::new(pb::OpenSessionResponse { session: session.0 }))
    }

    async fn close_session(&self, request: Request<pb::CloseSessionRequest>) -> Answer<pb::CloseSessionResponse> {
        self.kv.close_session(SessionId(request.into_inner().session)).await.map_err(to_status)?;
        Ok(Response::new(pb::CloseSessionResponse {}))
    }

    type ExchangeStream = Exchange<KvCalls>;

    async fn exchange(&self, request: Request<Streaming<pb::ExchangeRequest>>) -> Answer<Exchange<KvCalls>> {
        Exchange::new(request, &self.kv, self.limits, self.stopping.clone()).map(Response::new)
    }
}

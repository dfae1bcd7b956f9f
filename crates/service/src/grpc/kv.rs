//! The `KeyValueStore` service. Every request becomes a [`Call`] to the store.

use std::{sync::Arc, time::Duration};

use coracle::{
    client::{
        pb::{self, key_value_store_server::KeyValueStore, pipeline_call, pipeline_reply},
        status, wire,
    },
    level::{
        Error, Result, Revision,
        store::{Answer, Call, Kv, ReadRequest, SessionId},
    },
};
use futures_util::TryStreamExt;
use prost::Message;
use tokio::sync::watch;
use tonic::{
    Code, Request, Response, Status, Streaming,
    codegen::{BoxStream, http::HeaderMap},
};

use super::{
    ApiLimits, pipeline::PipelineStream, protocol::answer_bytes_max, watch::WatchStream, watch_many::WatchManyStream,
};

/// Default and maximum snapshot idle timeout.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) type RpcResult<T> = std::result::Result<Response<T>, Status>;

/// Serves one user's key-value calls.
#[derive(Clone)]
pub(super) struct KvService {
    pub(super) kv: Arc<dyn Kv>,
    pub(super) limits: ApiLimits,
    /// Becomes true when the server shuts down, which closes all streams.
    pub(super) stopping: watch::Receiver<bool>,
}

/// A unary key-value RPC's request message.
pub(super) trait Rpc: Message + Default + 'static {
    type Response: Message + 'static;

    fn into_call(self) -> Result<Call>;

    fn response(answer: Answer) -> Result<Self::Response>;
}

impl KvService {
    /// Executes a unary call, and checks that its response can be sent.
    pub(super) async fn execute<R: Rpc>(
        &self,
        request: R,
        headers: &HeaderMap,
    ) -> std::result::Result<R::Response, Status> {
        let call = with_defaults(request.into_call().map_err(to_status)?);
        let is_write = call.read_at().is_none();
        let response = self.kv.call(call).await.and_then(R::response).map_err(to_status)?;
        let len = response.encoded_len();
        let max = answer_bytes_max(headers, self.limits.message_bytes_max);
        if len > max {
            let code = if is_write { Code::Unknown } else { Code::ResourceExhausted };
            return Err(status::with_code(code, &too_large(len, max, is_write)));
        }
        Ok(response)
    }

    pub(super) async fn unary<R: Rpc>(&self, request: Request<R>) -> RpcResult<R::Response> {
        let (metadata, _, request) = request.into_parts();
        self.execute(request, metadata.as_ref()).await.map(Response::new)
    }
}

/// Fills in the page size and the snapshot timeout.
pub(super) fn with_defaults(mut call: Call) -> Call {
    let (scan, hold) = match &mut call {
        Call::Page { scan, .. } => (Some(scan), None),
        Call::Lookup { lookup: ReadRequest::Open { scan, hold }, .. } => (Some(scan), Some(hold)),
        Call::Snapshot { hold } => (None, Some(hold)),
        _ => (None, None),
    };
    if let Some(scan) = scan.filter(|scan| scan.limit == 0) {
        scan.limit = u32::MAX;
    }
    if let Some(hold) = hold.filter(|hold| hold.is_zero() || **hold > SNAPSHOT_TIMEOUT) {
        *hold = SNAPSHOT_TIMEOUT;
    }
    call
}

/// Returns the error for a `len`-byte response that exceeds the client's limit.
pub(super) fn too_large(len: usize, max: usize, is_write: bool) -> Error {
    if is_write {
        return Error::Unknown(format!(
            "the write was applied, but its result is too large: {len} bytes, maximum {max}"
        ));
    }
    Error::LimitExceeded { limit: "gRPC message size".to_owned(), max: max as u64, got: len as u64 }
}

pub(super) fn to_status(error: Error) -> Status {
    status::from_error(&after_login(error))
}

/// Adapts an error for an authenticated client.
///
/// If the store no longer accepts the client, the users have changed since it authenticated. Its retry reauthenticates
/// it.
pub(super) fn after_login(error: Error) -> Error {
    match error {
        Error::Unauthenticated(_) => {
            Error::Unavailable("the users have changed since the client authenticated".to_owned())
        }
        error => error,
    }
}

/// Implements a generated service trait. The listed unary RPCs all go to [`KvService::unary`], and the items after them
/// implement the streams.
macro_rules! implement {
    ($service:ident { $($method:ident($request:ident) -> $response:ident;)* } $($streams:tt)*) => {
        #[tonic::async_trait]
        impl $service for KvService {
            $(async fn $method(&self, request: Request<pb::$request>) -> RpcResult<pb::$response> {
                self.unary(request).await
            })*

            $($streams)*
        }
    };
}

implement! {
    KeyValueStore {
        get(GetRequest) -> GetResponse;
        get_many(GetManyRequest) -> GetManyResponse;
        contains_many(ContainsManyRequest) -> ContainsManyResponse;
        scan(ScanRequest) -> ScanResponse;
        count(CountRequest) -> CountResponse;
        get_ttl(GetTtlRequest) -> GetTtlResponse;
        put(PutRequest) -> PutResponse;
        delete(DeleteRequest) -> DeleteResponse;
        transact(TransactRequest) -> TransactResponse;
        grant_lease(GrantLeaseRequest) -> GrantLeaseResponse;
        renew_leases(RenewLeasesRequest) -> RenewLeasesResponse;
        revoke_lease(RevokeLeaseRequest) -> RevokeLeaseResponse;
        get_lease(GetLeaseRequest) -> GetLeaseResponse;
        query(QueryRequest) -> QueryResponse;
        list_leases(ListLeasesRequest) -> ListLeasesResponse;
        get_history(GetHistoryRequest) -> GetHistoryResponse;
        change_history(ChangeHistoryRequest) -> ChangeHistoryResponse;
        list_events(ListEventsRequest) -> ListEventsResponse;
        open_session(OpenSessionRequest) -> OpenSessionResponse;
        close_session(CloseSessionRequest) -> CloseSessionResponse;
        open_snapshot(SnapshotRequest) -> SnapshotResponse;
        release_snapshot(ReleaseRequest) -> ReleaseResponse;
        pin_revision(PinRevisionRequest) -> PinRevisionResponse;
        unpin_revision(UnpinRevisionRequest) -> UnpinRevisionResponse;
    }

    type WatchStream = WatchStream;

    async fn watch(&self, request: Request<pb::WatchRequest>) -> RpcResult<WatchStream> {
        let stream = WatchStream::open(&*self.kv, request, self.stopping.clone());
        stream.map(Response::new).map_err(to_status)
    }

    type WatchManyStream = WatchManyStream;

    async fn watch_many(&self, request: Request<Streaming<pb::WatchManyRequest>>) -> RpcResult<WatchManyStream> {
        let stream = WatchManyStream::open(request, &self.kv, self.stopping.clone());
        stream.map(Response::new).map_err(to_status)
    }

    type PipelineStream = BoxStream<pb::PipelineResponse>;

    async fn pipeline(&self, request: Request<Streaming<pb::PipelineRequest>>) -> RpcResult<Self::PipelineStream> {
        let calls = request.map(|messages| messages.map_ok(|message| message.calls));
        let replies = PipelineStream::open(self, calls)?;
        Ok(Response::new(Box::pin(replies.map_ok(|replies| pb::PipelineResponse { replies }))))
    }
}

/// Implements [`Rpc`] for the requests that can also be pipelined, using the pipeline's conversions.
macro_rules! pipelined {
    ($($variant:ident($request:ident) -> $response:ident,)*) => {$(
        impl Rpc for pb::$request {
            type Response = pb::$response;

            fn into_call(self) -> Result<Call> {
                wire::request_from_wire(pipeline_call::Request::$variant(self))
            }

            fn response(answer: Answer) -> Result<pb::$response> {
                match wire::response_to_wire(answer)? {
                    pipeline_reply::Response::$variant(response) => Ok(response),
                    _ => Err(Error::Unknown("unexpected response type".to_owned())),
                }
            }
        }
    )*};
}

pipelined! {
    GetMany(GetManyRequest) -> GetManyResponse,
    ContainsMany(ContainsManyRequest) -> ContainsManyResponse,
    Scan(ScanRequest) -> ScanResponse,
    Count(CountRequest) -> CountResponse,
    GetTtl(GetTtlRequest) -> GetTtlResponse,
    Transact(TransactRequest) -> TransactResponse,
    GrantLease(GrantLeaseRequest) -> GrantLeaseResponse,
    RenewLeases(RenewLeasesRequest) -> RenewLeasesResponse,
    RevokeLease(RevokeLeaseRequest) -> RevokeLeaseResponse,
    GetLease(GetLeaseRequest) -> GetLeaseResponse,
    PinRevision(PinRevisionRequest) -> PinRevisionResponse,
    UnpinRevision(UnpinRevisionRequest) -> UnpinRevisionResponse,
    Query(QueryRequest) -> QueryResponse,
    ListLeases(ListLeasesRequest) -> ListLeasesResponse,
    GetHistory(GetHistoryRequest) -> GetHistoryResponse,
    ChangeHistory(ChangeHistoryRequest) -> ChangeHistoryResponse,
    ListEvents(ListEventsRequest) -> ListEventsResponse,
}

impl Rpc for pb::GetRequest {
    type Response = pb::GetResponse;

    fn into_call(self) -> Result<Call> {
        pb::GetManyRequest { at: self.at, keys: vec![self.key] }.into_call()
    }

    fn response(answer: Answer) -> Result<pb::GetResponse> {
        let pb::GetManyResponse { mut values, revision } = pb::GetManyRequest::response(answer)?;
        Ok(pb::GetResponse { value: values.pop().and_then(|found| found.value), revision })
    }
}

impl Rpc for pb::PutRequest {
    type Response = pb::PutResponse;

    fn into_call(self) -> Result<Call> {
        let expiry = match self.expiry {
            None => None,
            Some(pb::put_request::Expiry::TtlMs(ttl)) => Some(pb::put_step::Expiry::TtlMs(ttl)),
            Some(pb::put_request::Expiry::Lease(lease)) => Some(pb::put_step::Expiry::Lease(lease)),
            Some(_) => return Err(Error::Unsupported("unknown expiry type".to_owned())),
        };
        let put = pb::step::Step::Put(pb::PutStep { key: self.key, value: self.value, expiry });
        single_step(put, self.idempotency_key, expiry.is_none())
    }

    fn response(answer: Answer) -> Result<pb::PutResponse> {
        Ok(pb::PutResponse { revision: pb::TransactRequest::response(answer)?.revision })
    }
}

impl Rpc for pb::DeleteRequest {
    type Response = pb::DeleteResponse;

    fn into_call(self) -> Result<Call> {
        single_step(pb::step::Step::Delete(self.key), self.idempotency_key, true)
    }

    fn response(answer: Answer) -> Result<pb::DeleteResponse> {
        Ok(pb::DeleteResponse { revision: pb::TransactRequest::response(answer)?.revision })
    }
}

fn single_step(step: pb::step::Step, idempotency_key: Option<pb::IdempotencyKey>, blind: bool) -> Result<Call> {
    let transaction = pb::Transaction { then: vec![pb::Step { step: Some(step) }], ..pb::Transaction::default() };
    pb::TransactRequest { transaction: Some(transaction), idempotency_key, blind }.into_call()
}

impl Rpc for pb::OpenSessionRequest {
    type Response = pb::OpenSessionResponse;

    fn into_call(self) -> Result<Call> {
        Ok(Call::OpenSession)
    }

    fn response(answer: Answer) -> Result<pb::OpenSessionResponse> {
        Ok(pb::OpenSessionResponse { session: SessionId::try_from(answer)?.0 })
    }
}

impl Rpc for pb::CloseSessionRequest {
    type Response = pb::CloseSessionResponse;

    fn into_call(self) -> Result<Call> {
        Ok(Call::CloseSession(SessionId(self.session)))
    }

    fn response(_: Answer) -> Result<pb::CloseSessionResponse> {
        Ok(pb::CloseSessionResponse {})
    }
}

impl Rpc for pb::SnapshotRequest {
    type Response = pb::SnapshotResponse;

    fn into_call(self) -> Result<Call> {
        Ok(Call::Snapshot { hold: Duration::from_millis(self.hold_ms) })
    }

    fn response(answer: Answer) -> Result<pb::SnapshotResponse> {
        Ok(pb::SnapshotResponse { revision: Revision::try_from(answer)?.0 })
    }
}

impl Rpc for pb::ReleaseRequest {
    type Response = pb::ReleaseResponse;

    fn into_call(self) -> Result<Call> {
        Ok(Call::Release(Revision(self.revision)))
    }

    fn response(_: Answer) -> Result<pb::ReleaseResponse> {
        Ok(pb::ReleaseResponse {})
    }
}

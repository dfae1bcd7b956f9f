//! The gRPC service for an application's typed state machine (C39).

mod stream;
mod waits;

use std::sync::Arc;

use coracle::{
    client::{
        ANSWER_BYTES_HEADER,
        pb::{self, typed_call, typed_machine_server::TypedMachine},
        typed::internal::key_from_wire,
    },
    level::{Error, Result},
};
use futures_util::TryStreamExt;
use tokio::sync::watch;
use tonic::{Request, Response, Streaming, codegen::BoxStream};

use self::{stream::TypedExecutor, waits::WaitStream};
use super::{
    ApiLimits,
    kv::{RpcResult, to_status},
    pipeline::PipelineStream,
};
use crate::{
    auth::Caller,
    listener::Peer,
    typed::{
        ServedMachine,
        calls::{Answered, Calls, RESPONSE_BYTES_DEFAULT},
    },
};

/// Room in a response for everything except the value.
const ENVELOPE_BYTES: usize = 64;

/// The state machine, and the limits that all its clients share.
pub(super) struct TypedApi {
    pub(super) machine: Arc<ServedMachine>,
    pub(super) limits: ApiLimits,
    /// Becomes true when the server shuts down, which closes all streams.
    pub(super) stopping: watch::Receiver<bool>,
}

/// The service for one client.
#[derive(Clone)]
pub(super) struct TypedService {
    /// `None` unless the application serves its state machine.
    pub(super) api: Option<Arc<TypedApi>>,
    /// `None` until the client has authenticated.
    pub(super) client: Option<(Caller, Peer)>,
}

impl TypedService {
    fn api(&self) -> Result<&TypedApi> {
        let disabled = "this node does not serve a typed state machine; enable that with Server::builder().typed()";
        self.api.as_deref().ok_or_else(|| Error::Unsupported(disabled.to_owned()))
    }

    fn calls(&self) -> Result<Calls<'_>> {
        let machine = &self.api()?.machine;
        let (caller, peer) =
            self.client.as_ref().ok_or_else(|| Error::PermissionDenied("the request was not authorized".to_owned()))?;
        Ok(Calls { machine, caller, peer })
    }

    /// Executes a call whose value may have up to `bytes_max`.
    async fn call(&self, request: Option<typed_call::Request>, bytes_max: usize) -> Result<Answered> {
        match request {
            Some(typed_call::Request::Propose(request)) => self.calls()?.execute(request, bytes_max).await,
            Some(typed_call::Request::Query(request)) => Box::pin(self.calls()?.answer(request, bytes_max)).await,
            _ => Err(Error::Unsupported("missing or unknown call type; it may require a newer version".to_owned())),
        }
    }
}

#[tonic::async_trait]
impl TypedMachine for TypedService {
    async fn open_session(&self, request: Request<pb::TypedSessionRequest>) -> RpcResult<pb::TypedSessionResponse> {
        let opened = self.calls().map_err(to_status)?.open_session(&request.get_ref().state_machine).await;
        Ok(Response::new(pb::TypedSessionResponse { session: opened.map_err(to_status)?.0 }))
    }

    async fn touch(&self, request: Request<pb::TypedTouchRequest>) -> RpcResult<pb::TypedTouchResponse> {
        let pb::TypedTouchRequest { state_machine, idempotency_key } = request.into_inner();
        let key = key_from_wire(idempotency_key).map_err(to_status)?;
        self.calls().map_err(to_status)?.touch(&state_machine, key).await.map_err(to_status)?;
        Ok(Response::new(pb::TypedTouchResponse {}))
    }

    async fn propose(&self, request: Request<pb::TypedProposeRequest>) -> RpcResult<pb::TypedResponse> {
        let bytes_max = value_bytes_max(&request);
        let call = typed_call::Request::Propose(request.into_inner());
        Ok(Response::new(self.call(Some(call), bytes_max).await.map_err(to_status)?.response))
    }

    async fn query(&self, request: Request<pb::TypedQueryRequest>) -> RpcResult<pb::TypedResponse> {
        let bytes_max = value_bytes_max(&request);
        let call = typed_call::Request::Query(request.into_inner());
        Ok(Response::new(self.call(Some(call), bytes_max).await.map_err(to_status)?.response))
    }

    type PipelineStream = BoxStream<pb::TypedPipelineResponse>;

    async fn pipeline(&self, request: Request<Streaming<pb::TypedPipelineRequest>>) -> RpcResult<Self::PipelineStream> {
        let api = self.api().map_err(to_status)?;
        let account = self.calls().map_err(to_status)?.peer.account.clone();
        let executor = TypedExecutor::spawn(self.clone(), account, value_bytes_max(&request));
        let calls = request.map(|messages| messages.map_ok(|message| message.calls));
        let replies = PipelineStream::new(executor, api.limits, api.stopping.clone(), calls)?;
        Ok(Response::new(Box::pin(replies.map_ok(|replies| pb::TypedPipelineResponse { replies }))))
    }

    type WaitStream = BoxStream<pb::TypedWaitResponse>;

    async fn wait(&self, request: Request<Streaming<pb::TypedWaitRequest>>) -> RpcResult<Self::WaitStream> {
        Ok(Response::new(Box::pin(WaitStream::open(self.clone(), request).map_err(to_status)?)))
    }
}

/// Returns the size of the largest value that the client can receive.
fn value_bytes_max<T>(request: &Request<T>) -> usize {
    let named = request.metadata().get(ANSWER_BYTES_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
    named.unwrap_or(RESPONSE_BYTES_DEFAULT).saturating_sub(ENVELOPE_BYTES)
}

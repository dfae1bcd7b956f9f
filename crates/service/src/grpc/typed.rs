//! The gRPC service for an application's typed state machine (C39).

mod stream;

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle::{
    client::{
        ANSWER_BYTES_HEADER,
        pb::{self, typed_call, typed_machine_server::TypedMachine},
        typed::internal::{consistency_from_wire, key_from_wire, outcome_to_wire},
    },
    internal::{Author, ResponseMemory},
    level::{Error, Result, auth::UserId},
    typed::TypedError,
};
use coracle_listener::{Purpose, Reservation, cpu};
use futures_util::TryStreamExt;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};
use tonic::{Request, Response, Streaming, codegen::BoxStream};

use self::stream::TypedExecutor;
use super::{
    ApiLimits,
    kv::{RpcResult, to_status},
    pipeline::PipelineStream,
};
use crate::{auth::Caller, listener::Peer, typed::ServedMachine};

/// Maximum number of sessions that a user may open on one node in each [`OPENING_INTERVAL`].
const OPENINGS_MAX: u32 = 200;
const OPENING_INTERVAL: Duration = Duration::from_secs(1);
/// The largest response that a gRPC client accepts unless it names its own limit.
const RESPONSE_BYTES_DEFAULT: usize = 4 << 20;
/// Room in a response for everything except the value.
const ENVELOPE_BYTES: usize = 64;
/// A request's share of the node's queue besides its bytes, which limits the number of requests too.
const REQUEST_BYTES: usize = 1 << 10;
/// The memory with which a query starts. The replica extends it for a larger answer.
const FIRST_ANSWER_BYTES: usize = 16 << 10;
/// The scheduler's cost for decoding and encoding one byte of a request.
const CHECK_COST: usize = 20;

/// The state machine, and the limits that all its clients share.
pub(crate) struct TypedApi {
    machine: ServedMachine,
    limits: ApiLimits,
    /// Becomes true when the server shuts down, which closes all streams.
    stopping: watch::Receiver<bool>,
    /// The start of the current interval, and each user's sessions in it.
    openings: Mutex<(Instant, HashMap<UserId, u32>)>,
}

impl TypedApi {
    pub(crate) fn new(machine: ServedMachine, limits: ApiLimits, stopping: watch::Receiver<bool>) -> TypedApi {
        TypedApi { machine, limits, stopping, openings: Mutex::new((Instant::now(), HashMap::new())) }
    }

    /// Counts a new session. Without a limit, one client could quickly evict those that share its bound.
    fn count_opening(&self, user: UserId) -> Result<()> {
        let (start, counts) = &mut *self.openings.lock();
        if start.elapsed() >= OPENING_INTERVAL {
            *start = Instant::now();
            counts.clear();
        }
        let count = counts.entry(user).or_default();
        if *count >= OPENINGS_MAX {
            return Err(Error::Busy { retry_after: OPENING_INTERVAL.saturating_sub(start.elapsed()) });
        }
        *count += 1;
        Ok(())
    }
}

/// The service for one client.
#[derive(Clone)]
pub(super) struct TypedService {
    /// `None` unless the application serves its state machine.
    pub(super) api: Option<Arc<TypedApi>>,
    /// `None` until the client has authenticated.
    pub(super) client: Option<(Caller, Peer)>,
}

/// An authorized request.
struct Admitted<'a> {
    api: &'a TypedApi,
    caller: &'a Caller,
    user: UserId,
    author: Author,
    /// The request's place in the node's queue.
    place: Reservation,
}

/// A request's result.
struct Answered {
    response: pb::TypedResponse,
    /// Covers the response until the transport charges for it.
    memory: Memory,
}

struct Memory(Reservation);

impl ResponseMemory for Memory {
    fn bytes(&self) -> usize {
        self.0.bytes()
    }

    fn empty(&self) -> Memory {
        Memory(self.0.account().reservation(Purpose::Read))
    }

    fn try_cover(&mut self, bytes: usize) -> bool {
        // The budget's rules depend on the whole response's size.
        self.0.resize(0);
        self.0.try_add(bytes)
    }

    async fn reserve(&mut self, bytes: usize) -> Result<()> {
        self.0.resize(0);
        // The response may grow in the meantime.
        self.0 = match self.0.account().reserve(Purpose::Read, bytes.saturating_add(bytes / 4)).await {
            Err(Error::LimitExceeded { .. }) => self.0.account().reserve(Purpose::Read, bytes).await?,
            reserved => reserved?,
        };
        Ok(())
    }
}

impl Admitted<'_> {
    /// Runs the application's checks, which receive the name of a user who is not an admin.
    fn check<T>(&self, check: impl FnOnce(Option<&str>) -> Result<T>) -> Result<T> {
        let checked = check(self.caller.name().filter(|_| matches!(self.author, Author::User(_))));
        self.caller.audit().check("typed request", &checked);
        checked
    }

    /// Like [`Admitted::check`], for checks that decode `request`.
    async fn decode<T>(&self, request: &[u8], check: impl FnOnce(Option<&str>) -> Result<T>) -> Result<T> {
        cpu::spend(cpu::ITEM + request.len() * CHECK_COST).await;
        let checked = self.check(check);
        cpu::settle();
        checked
    }

    fn empty_memory(&self) -> Memory {
        Memory(self.place.account().reservation(Purpose::Read))
    }

    /// Checks that the client may use sessions, which write to the log.
    fn check_session_use(&self) -> Result<()> {
        self.check(|user| match user.filter(|_| !self.api.machine.checks.has_commands()) {
            Some(user) => Err(Error::PermissionDenied(format!("user {user:?} cannot send commands"))),
            None => Ok(()),
        })
    }
}

impl TypedService {
    fn parts(&self) -> Result<(&TypedApi, &Caller, &Peer)> {
        let disabled = "this node does not serve a typed state machine; enable that with Server::builder().typed()";
        let api = self.api.as_deref().ok_or_else(|| Error::Unsupported(disabled.to_owned()))?;
        let (caller, peer) =
            self.client.as_ref().ok_or_else(|| Error::PermissionDenied("the request was not authorized".to_owned()))?;
        Ok((api, caller, peer))
    }

    async fn admit(&self, name: &str, bytes: usize) -> Result<Admitted<'_>> {
        let (api, caller, peer) = self.parts()?;
        // The connection may have authenticated before the cluster had a store for users.
        caller.check_users_known().await?;
        let user = caller.data_user()?;
        let author = match user.id {
            UserId::ANYONE => peer.check_local_or_certified().map(|()| Author::Anyone)?,
            id if user.is_admin() => Author::Admin(id),
            id => Author::User(id),
        };
        if name != api.machine.name {
            let own = &api.machine.name;
            return Err(Error::Unsupported(format!("this node serves the state machine {own:?}, not {name:?}")));
        }
        let (purpose, bytes) = Purpose::of_call(REQUEST_BYTES + bytes);
        let place = peer.account.reserve(purpose, bytes).await?;
        Ok(Admitted { api, caller, user: user.id, author, place })
    }

    /// Executes a call whose value may have up to `bytes_max`.
    async fn call(&self, request: Option<typed_call::Request>, bytes_max: usize) -> Result<Answered> {
        match request {
            Some(typed_call::Request::Propose(request)) => self.execute(request, bytes_max).await,
            Some(typed_call::Request::Query(request)) => Box::pin(self.answer(request, bytes_max)).await,
            _ => Err(Error::Unsupported("missing or unknown call type; it may require a newer version".to_owned())),
        }
    }

    async fn execute(&self, request: pb::TypedProposeRequest, bytes_max: usize) -> Result<Answered> {
        let pb::TypedProposeRequest { state_machine, idempotency_key, version, command } = request;
        let admitted = self.admit(&state_machine, command.len()).await?;
        let machine = &admitted.api.machine;
        let key = key_from_wire(idempotency_key)?;
        let command = admitted.decode(&command, |user| machine.checks.command(user, &command, version)).await?;
        let mut memory = admitted.empty_memory();
        let outcome = machine.gateway.propose(admitted.author, key, command, &mut memory).await?;
        let outcome = outcome.and_then(|reply| within(reply, "reply", bytes_max).map_err(TypedError::Reply));
        Answered::new(outcome, memory)
    }

    async fn answer(&self, request: pb::TypedQueryRequest, bytes_max: usize) -> Result<Answered> {
        let admitted = self.admit(&request.state_machine, request.query.len()).await?;
        let machine = &admitted.api.machine;
        let consistency = consistency_from_wire(request.at)?;
        let query = admitted.decode(&request.query, |user| machine.checks.query(user, &request.query)).await?;
        let mut memory = admitted.empty_memory();
        memory.reserve(FIRST_ANSWER_BYTES).await?;
        let outcome = machine.gateway.query(query, consistency, &mut memory).await?;
        // The answer may be newer than the first check.
        admitted.caller.user()?;
        let outcome = outcome.and_then(|answer| within(answer, "answer", bytes_max).map_err(TypedError::Codec));
        Answered::new(outcome, memory)
    }
}

impl Answered {
    fn new(outcome: std::result::Result<Bytes, TypedError>, mut memory: Memory) -> Result<Answered> {
        memory.0.resize(outcome.as_ref().map_or(0, Bytes::len));
        Ok(Answered { response: outcome_to_wire(outcome)?, memory })
    }
}

#[tonic::async_trait]
impl TypedMachine for TypedService {
    async fn open_session(&self, request: Request<pb::TypedSessionRequest>) -> RpcResult<pb::TypedSessionResponse> {
        let admitted = self.admit(&request.get_ref().state_machine, 0).await.map_err(to_status)?;
        admitted.check_session_use().map_err(to_status)?;
        admitted.api.count_opening(admitted.user).map_err(to_status)?;
        let session = admitted.api.machine.gateway.open_session(admitted.author).await.map_err(to_status)?;
        Ok(Response::new(pb::TypedSessionResponse { session: session.0 }))
    }

    async fn touch(&self, request: Request<pb::TypedTouchRequest>) -> RpcResult<pb::TypedTouchResponse> {
        let pb::TypedTouchRequest { state_machine, idempotency_key } = request.into_inner();
        let admitted = self.admit(&state_machine, 0).await.map_err(to_status)?;
        admitted.check_session_use().map_err(to_status)?;
        let key = key_from_wire(idempotency_key).map_err(to_status)?;
        admitted.api.machine.gateway.touch(admitted.author, key).await.map_err(to_status)?;
        Ok(Response::new(pb::TypedTouchResponse {}))
    }

    async fn propose(&self, request: Request<pb::TypedProposeRequest>) -> RpcResult<pb::TypedResponse> {
        let bytes_max = value_bytes_max(&request);
        Ok(Response::new(self.execute(request.into_inner(), bytes_max).await.map_err(to_status)?.response))
    }

    async fn query(&self, request: Request<pb::TypedQueryRequest>) -> RpcResult<pb::TypedResponse> {
        let bytes_max = value_bytes_max(&request);
        Ok(Response::new(self.answer(request.into_inner(), bytes_max).await.map_err(to_status)?.response))
    }

    type PipelineStream = BoxStream<pb::TypedPipelineResponse>;

    async fn pipeline(&self, request: Request<Streaming<pb::TypedPipelineRequest>>) -> RpcResult<Self::PipelineStream> {
        let (api, _, peer) = self.parts().map_err(to_status)?;
        let executor = TypedExecutor::spawn(self.clone(), peer.account.clone(), value_bytes_max(&request));
        let calls = request.map(|messages| messages.map_ok(|message| message.calls));
        let replies = PipelineStream::new(executor, api.limits, api.stopping.clone(), calls)?;
        Ok(Response::new(Box::pin(replies.map_ok(|replies| pb::TypedPipelineResponse { replies }))))
    }
}

/// Returns the size of the largest value that the client can receive.
fn value_bytes_max<T>(request: &Request<T>) -> usize {
    let named = request.metadata().get(ANSWER_BYTES_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
    named.unwrap_or(RESPONSE_BYTES_DEFAULT).saturating_sub(ENVELOPE_BYTES)
}

fn within(value: Bytes, what: &str, bytes_max: usize) -> std::result::Result<Bytes, String> {
    match value.len() {
        len if len <= bytes_max => Ok(value),
        len => Err(format!("{what} too large: {len} bytes, maximum {bytes_max}; raise the client's message_bytes_max")),
    }
}

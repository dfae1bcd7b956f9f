//! The gRPC service for an application's typed state machine (C39).

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle::{
    client::{
        ANSWER_BYTES_HEADER,
        pb::{self, typed_machine_server::TypedMachine},
        typed::internal::{consistency_from_wire, key_from_wire, outcome_to_wire},
    },
    internal::Author,
    level::{Error, Result, auth::UserId},
    typed::TypedError,
};
use coracle_listener::{Purpose, Reservation};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::{Request, Response};

use super::kv::{RpcResult, to_status};
use crate::{auth::Caller, listener::Peer, typed::ServedMachine};

/// Maximum number of sessions that a user may open on one node in each [`OPENING_INTERVAL`].
const OPENINGS_MAX: u32 = 200;
const OPENING_INTERVAL: Duration = Duration::from_secs(1);
/// The largest response that a gRPC client accepts unless it names its own limit.
const RESPONSE_BYTES_DEFAULT: usize = 4 << 20;
/// Room in a response for everything except the value.
const ENVELOPE_BYTES: usize = 16;

/// The state machine, and the limits that all its clients share.
pub(crate) struct TypedApi {
    machine: ServedMachine,
    /// The start of the current interval, and each user's sessions in it.
    openings: Mutex<(Instant, HashMap<UserId, u32>)>,
}

impl TypedApi {
    pub(crate) fn new(machine: ServedMachine) -> TypedApi {
        TypedApi { machine, openings: Mutex::new((Instant::now(), HashMap::new())) }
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
    _memory: Reservation,
}

impl Admitted<'_> {
    /// Runs the application's checks, which receive the name of a user who is not an admin.
    fn check<T>(&self, check: impl FnOnce(Option<&str>) -> Result<T>) -> Result<T> {
        let checked = check(self.caller.name().filter(|_| matches!(self.author, Author::User(_))));
        self.caller.audit().check("typed request", &checked);
        checked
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
    async fn admit(&self, name: &str, bytes: usize) -> Result<Admitted<'_>> {
        let disabled = "this node does not serve a typed state machine; enable that with Server::builder().typed()";
        let api = self.api.as_deref().ok_or_else(|| Error::Unsupported(disabled.to_owned()))?;
        let (caller, peer) =
            self.client.as_ref().ok_or_else(|| Error::PermissionDenied("the request was not authorized".to_owned()))?;
        // The connection may have authenticated before the cluster had a store for users.
        caller.check_users_known().await?;
        let user = caller.user()?;
        let author = match user.id {
            UserId::ANYONE => peer.check_local_or_certified().map(|()| Author::Anyone)?,
            id if user.is_admin() => Author::Admin(id),
            id => Author::User(id),
        };
        if name != api.machine.name {
            let own = &api.machine.name;
            return Err(Error::Unsupported(format!("this node serves the state machine {own:?}, not {name:?}")));
        }
        let (purpose, bytes) = Purpose::of_call(bytes);
        let memory = peer.account.reserve(purpose, bytes).await?;
        Ok(Admitted { api, caller, user: user.id, author, _memory: memory })
    }

    async fn execute(&self, request: pb::TypedProposeRequest, bytes_max: usize) -> Result<pb::TypedResponse> {
        let admitted = self.admit(&request.state_machine, request.command.len()).await?;
        let machine = &admitted.api.machine;
        let key = key_from_wire(request.idempotency_key)?;
        let command = admitted.check(|user| machine.checks.command(user, &request.command, request.version))?;
        let outcome = machine.gateway.propose(admitted.author, key, command).await?;
        outcome_to_wire(outcome.and_then(|reply| within(reply, "reply", bytes_max).map_err(TypedError::Reply)))
    }

    async fn answer(&self, request: pb::TypedQueryRequest, bytes_max: usize) -> Result<pb::TypedResponse> {
        let admitted = self.admit(&request.state_machine, request.query.len()).await?;
        let machine = &admitted.api.machine;
        let consistency = consistency_from_wire(request.at)?;
        let query = admitted.check(|user| machine.checks.query(user, &request.query))?;
        let outcome = machine.gateway.query(query, consistency).await?;
        // The answer may be newer than the first check.
        admitted.caller.user()?;
        outcome_to_wire(outcome.and_then(|answer| within(answer, "answer", bytes_max).map_err(TypedError::Codec)))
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
        self.execute(request.into_inner(), bytes_max).await.map(Response::new).map_err(to_status)
    }

    async fn query(&self, request: Request<pb::TypedQueryRequest>) -> RpcResult<pb::TypedResponse> {
        let bytes_max = value_bytes_max(&request);
        self.answer(request.into_inner(), bytes_max).await.map(Response::new).map_err(to_status)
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

//! Calls an application's typed state machine from a process outside its cluster.

mod replaced;
mod waiting;
mod wire;

use std::{fmt, marker::PhantomData, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{
    Error, HandleOptions,
    internal::{SESSION_PENDING, SessionHost, SessionPool, retry},
    store::{IdempotencyKey, SessionId},
};
pub use coracle_macros::{ClientTableKey as TableKey, ClientTables as Tables};
use coracle_typed::internal::{Encoding, decode_answer, encode_command, encode_query};
pub use coracle_typed::{
    ApplyContext, Argument, Caller, CommandCall, Connection, Method, Permit, Protocol, QueryCall, State, StateLayout,
    Timers, TypedError, TypedMachine, Watch, internal::Consistency, tables,
};
use tonic::Response;

use self::wire::{consistency_to_wire, final_error, key_to_wire, outcome_from_wire};
use crate::{
    Client,
    connection::{
        Endpoint,
        failure::{AttemptResult, Failure, RequestKind, RpcResult, is_unsupported},
    },
    pb::{self, typed_call},
    routing::Target,
};

/// Support for Coracle's server. Not covered by the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub use super::wire::{
        consistency_from_wire, final_error, key_from_wire, key_to_wire, outcome_from_wire, outcome_to_wire,
    };
}

/// Room in a message for everything except the command or query.
const ENVELOPE_BYTES: usize = 256;

/// A handle to a typed state machine in another process, with the same guarantees as a member's own handle. Cloning is
/// cheap, and clones share their sessions, so keep one handle per process.
///
/// The nodes must serve the state machine with `Server::builder().typed::<M>()`. Here, `M` can be that type, or any
/// [`Protocol`] with the same messages and versions, also from an earlier release.
///
/// A handle stays with its client's cluster. After a restore or recovery, it fails with [`TypedError::ClusterChanged`].
///
/// ```no_run
/// use coracle_client::{Client, ClientOptions, typed::{Protocol, RemoteHandle}};
///
/// struct Counter;
///
/// impl Protocol for Counter {
///     type Command = u64;
///     type Reply = u64;
///     type Query = ();
///     type Answer = u64;
///
///     fn required_version(_: &u64) -> u32 {
///         1
///     }
/// }
///
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// let client = Client::connect(["127.0.0.1:9590"], ClientOptions::default()).await?;
/// let counter = RemoteHandle::<Counter>::new(client, "counter");
/// counter.propose(2).await?;
/// println!("the total is {}", counter.query(()).await?);
/// counter.close().await?;
/// # Ok(())
/// # }
/// ```
pub struct RemoteHandle<M> {
    machine: Arc<Machine>,
    options: HandleOptions,
    consistency: Consistency,
    protocol: PhantomData<fn() -> M>,
}

/// State that a handle's clones share.
struct Machine {
    client: Client,
    name: String,
    sessions: SessionPool,
}

impl<M: Protocol> RemoteHandle<M> {
    /// Creates a handle to the state machine that the nodes' builders name `name`. Its timeout is the client's
    /// [deadline](crate::ClientOptions::deadline). The first command opens a session.
    pub fn new(client: Client, name: impl Into<String>) -> RemoteHandle<M> {
        let options = HandleOptions { deadline: client.inner.options.deadline, ..HandleOptions::default() };
        let machine = Arc::new(Machine { client, name: name.into(), sessions: SessionPool::default() });
        RemoteHandle { machine, options, consistency: Consistency::Linearizable, protocol: PhantomData }
    }

    /// Returns a handle whose queries have this consistency. The default is [`Consistency::Linearizable`].
    #[must_use]
    pub fn with_consistency(&self, consistency: Consistency) -> RemoteHandle<M> {
        RemoteHandle { consistency, ..self.clone() }
    }

    /// Returns a handle whose commands and queries time out after `timeout`, including all retries.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> RemoteHandle<M> {
        RemoteHandle { options: HandleOptions { deadline: timeout, ..self.options.clone() }, ..self.clone() }
    }

    /// Replicates a command and returns its reply. The command takes effect exactly once, however often the handle has
    /// to retry it, and on whichever nodes.
    ///
    /// That covers one call. A worker that restarts and repeats its work needs a request ID in the command.
    ///
    /// # Errors
    /// Fails with [`TypedError::Unknown`] if an attempt may have succeeded, and with [`TypedError::Reply`] if the reply
    /// exceeds the client's [message size](crate::ClientOptions::message_bytes_max). After any other error, the command
    /// had no effect.
    pub fn propose(&self, command: M::Command) -> impl Future<Output = Result<M::Reply, TypedError>> + Send {
        let version = M::required_version(&command);
        let encoded = encode_command::<M>(&command);
        async move {
            let command = encoded?;
            let reply =
                self.machine.explain(self.machine.propose(version, command.into(), &self.options).await).await?;
            Encoding::Lossless.decode(&outcome_from_wire(reply)?).map_err(TypedError::Reply)
        }
    }

    /// Answers a query. By default, the answer reflects every command that completed before the call.
    ///
    /// # Errors
    /// Fails with [`TypedError::Unavailable`] if no node provides the handle's consistency before the timeout. Each
    /// node has the client's [attempt timeout](crate::ClientOptions::attempt) to answer.
    pub fn query(&self, query: M::Query) -> impl Future<Output = Result<M::Answer, TypedError>> + Send {
        let payload = encode_query(&query);
        async move {
            let response = self.machine.query(payload?.into(), self.consistency, &self.options).await;
            let response = self.machine.explain(response).await?;
            Ok(decode_answer(&outcome_from_wire(response)?)?.1)
        }
    }

    /// Lets the replicas discard the replies that they keep for retries. Call it before the process exits; otherwise,
    /// they stay for up to an hour.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub async fn close(self) -> Result<(), TypedError> {
        self.machine.explain(self.machine.sessions.acknowledge(&*self.machine, &self.options).await).await
    }
}

impl Machine {
    async fn propose(&self, version: u32, command: Bytes, options: &HandleOptions) -> Result<pb::TypedResponse, Error> {
        self.check_size(&command)?;
        let attempt = |key| {
            let request = typed_call::Request::Propose(pb::TypedProposeRequest {
                state_machine: self.name.clone(),
                idempotency_key: Some(key_to_wire(key)),
                version,
                command: command.clone(),
            });
            async move { self.call(RequestKind::Idempotent, Target::Leader, |node| send_command(node, key, &request)).await }
        };
        self.sessions.send(self, options, attempt).await
    }

    async fn query(
        &self,
        query: Bytes,
        consistency: Consistency,
        options: &HandleOptions,
    ) -> Result<pb::TypedResponse, Error> {
        self.check_size(&query)?;
        let at = Some(consistency_to_wire(consistency)?);
        let request = typed_call::Request::Query(pb::TypedQueryRequest { state_machine: self.name.clone(), at, query });
        let target = match consistency {
            Consistency::Linearizable | Consistency::Lease => Target::Leader,
            Consistency::Bounded { .. } | Consistency::Stale => Target::Any,
        };
        retry(options, || self.call(RequestKind::Read, target.clone(), |node| send(node, &request))).await
    }

    /// Converts the result with which the retries have ended, and checks whether an outage is a change of cluster.
    async fn explain<T>(&self, result: Result<T, Error>) -> Result<T, TypedError> {
        let error = match result {
            Ok(value) => return Ok(value),
            Err(error) => final_error(error),
        };
        if error.is_retryable()
            && let Some(change) = Box::pin(replaced::describe_change(&self.client.inner)).await
        {
            return Err(TypedError::ClusterChanged(change));
        }
        Err(error)
    }

    fn check_size(&self, request: &[u8]) -> Result<(), Error> {
        let max = self.client.inner.options.message_bytes_max.saturating_sub(ENVELOPE_BYTES) as u64;
        let got = request.len() as u64;
        if got <= max { Ok(()) } else { Err(Error::LimitExceeded { limit: "message_bytes_max".to_owned(), max, got }) }
    }

    /// Sends a request. During an upgrade, one node may accept what another refuses, so each gets a turn.
    async fn call<T, F: Future<Output = AttemptResult<T>> + Send>(
        &self,
        kind: RequestKind,
        target: Target,
        send: impl Fn(Arc<Endpoint>) -> F + Send + Sync,
    ) -> Result<T, Error> {
        let inner = &self.client.inner;
        let send = &send;
        let attempt = |node: Arc<Endpoint>| async move {
            replaced::check_node(inner, &node)?;
            match send(node.clone()).await {
                Err(Failure::Error(Error::Unsupported(why))) => Err(Failure::Refused(why)),
                // A node in another cluster responds like this too, and only its status tells.
                result @ Err(Failure::Error(Error::Unavailable(_))) => {
                    node.contact.request_check();
                    result
                }
                result => result,
            }
        };
        inner.call(kind, target, attempt).await
    }
}

/// Makes one attempt at a command. A node that is busy has no room for the reply in the session, and repeating the same
/// floor would not free any, so the command returns to its session's queue.
async fn send_command(
    node: Arc<Endpoint>,
    key: IdempotencyKey,
    request: &typed_call::Request,
) -> AttemptResult<pb::TypedResponse> {
    let got = key.sequence - key.floor;
    send(node, request).await.map_err(|failure| match failure {
        Failure::Error(Error::Busy { .. }) if got > 1 => {
            Error::LimitExceeded { limit: SESSION_PENDING.to_owned(), max: got - 1, got }.into()
        }
        failure => failure,
    })
}

/// Makes one attempt at a command or query, on the node's shared stream if possible.
async fn send(node: Arc<Endpoint>, request: &typed_call::Request) -> AttemptResult<pb::TypedResponse> {
    if let Some(response) = node.typed_pipeline.call(request).await? {
        return Ok(response);
    }
    // Boxed, so that the unary request's state does not enlarge every call's future.
    Box::pin(async {
        let mut stub = node.typed_machine();
        unary_result(match request.clone() {
            typed_call::Request::Propose(request) => stub.propose(request).await,
            typed_call::Request::Query(request) => stub.query(request).await,
            _ => unreachable!("a handle sends only commands and queries"),
        })
    })
    .await
}

fn unary_result<T>(result: RpcResult<Response<T>>) -> AttemptResult<T> {
    match result {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if is_unsupported(&status) => {
            Err(Error::Unsupported("the node's Coracle version has no remote handles".to_owned()).into())
        }
        Err(status) => Err(status.into()),
    }
}

#[async_trait]
impl SessionHost<Error> for Machine {
    async fn open(&self) -> Result<SessionId, Error> {
        let request = &pb::TypedSessionRequest { state_machine: self.name.clone() };
        let send =
            |node: Arc<Endpoint>| async move { unary_result(node.typed_machine().open_session(request.clone()).await) };
        // A surplus session does no harm, so an unknown outcome does not matter.
        Ok(SessionId(self.call(RequestKind::Read, Target::Leader, send).await?.session))
    }

    async fn touch(&self, key: IdempotencyKey) -> Result<(), Error> {
        let request =
            &pb::TypedTouchRequest { state_machine: self.name.clone(), idempotency_key: Some(key_to_wire(key)) };
        let send = |node: Arc<Endpoint>| async move { unary_result(node.typed_machine().touch(request.clone()).await) };
        self.call(RequestKind::Read, Target::Leader, send).await.map(drop)
    }
}

impl<M> Clone for RemoteHandle<M> {
    fn clone(&self) -> RemoteHandle<M> {
        RemoteHandle { machine: self.machine.clone(), options: self.options.clone(), ..*self }
    }
}

impl<M> fmt::Debug for RemoteHandle<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Machine { name, client, .. } = &*self.machine;
        f.debug_struct("RemoteHandle").field("name", name).field("client", client).finish_non_exhaustive()
    }
}

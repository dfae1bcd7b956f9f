//! A connection for clients that keep no sessions, such as those on the HTTP port. It sends what a `RemoteHandle`
//! would, through the same checks.

use std::{collections::HashMap, marker::PhantomData, sync::Arc};

use bytes::Bytes;
use coracle::{
    client::{
        pb::{self, typed_wait},
        typed::internal::{final_error, key_to_wire, outcome_from_wire},
    },
    internal::typed::{Encoding, Seen, decode_answer, encode_command, encode_query, encode_waiting_query, watch_with},
    level::{
        Error, HandleOptions, Result,
        auth::UserId,
        internal::{SessionHost, SessionPool, retry},
        store::{IdempotencyKey, SessionId},
    },
    typed::{Connection, Permit, Protocol, TypedError, Watch},
};
use parking_lot::Mutex;

use super::{
    ServedMachine,
    calls::{Calls, RESPONSE_BYTES_DEFAULT, Waited, reserve_wait},
};
use crate::{auth::Caller, listener::Peer};

/// Maximum number of users whose sessions a node remembers.
const USERS_MAX: usize = 1024;

type TypedResult<T> = std::result::Result<T, TypedError>;

/// The sessions that this node keeps for each user. The user owns them, so its replies count against its own budget.
#[derive(Default)]
pub(super) struct UserSessions(Mutex<HashMap<UserId, Arc<SessionPool>>>);

impl UserSessions {
    fn of(&self, user: UserId) -> Arc<SessionPool> {
        let mut pools = self.0.lock();
        if pools.len() >= USERS_MAX && !pools.contains_key(&user) {
            pools.clear();
        }
        Arc::clone(pools.entry(user).or_default())
    }
}

/// An authenticated client.
#[derive(Clone)]
pub(crate) struct InProcessClient {
    pub(crate) machine: Arc<ServedMachine>,
    pub(crate) caller: Caller,
    pub(crate) peer: Peer,
}

impl InProcessClient {
    pub(crate) fn calls(&self) -> Calls<'_> {
        Calls { machine: &self.machine, caller: &self.caller, peer: &self.peer }
    }

    async fn propose(&self, version: u32, command: Bytes) -> Result<pb::TypedResponse> {
        let attempt = |key| {
            let state_machine = self.machine.name.clone();
            let idempotency_key = Some(key_to_wire(key));
            let request = pb::TypedProposeRequest { state_machine, idempotency_key, version, command: command.clone() };
            self.calls().execute(request, RESPONSE_BYTES_DEFAULT)
        };
        let sessions = self.machine.sessions.of(self.caller.user()?.id);
        Ok(sessions.send(self, &HandleOptions::default(), attempt).await?.response)
    }

    async fn query(&self, query: Bytes) -> Result<pb::TypedResponse> {
        let request = pb::TypedQueryRequest { state_machine: self.machine.name.clone(), at: None, query };
        let attempt = || self.calls().answer(request.clone(), RESPONSE_BYTES_DEFAULT);
        Ok(retry(&HandleOptions::default(), attempt).await?.response)
    }

    /// Waits until the goal is reached, or until the node has had no leader for the default timeout.
    async fn wait(&self, query: Bytes, goal: Option<typed_wait::Goal>) -> Result<Waited> {
        let wait = &pb::TypedWait { id: 0, state_machine: self.machine.name.clone(), query, goal };
        let _place = reserve_wait(&self.peer.account, wait)?;
        let start = || async {
            let (started, on_start) = tokio::sync::oneshot::channel();
            let mut waiting = Box::pin(self.calls().wait(wait, RESPONSE_BYTES_DEFAULT, || _ = started.send(())));
            tokio::select! {
                biased;
                waited = &mut waiting => waited.map(Err),
                _ = on_start => Ok(Ok(waiting)),
            }
        };
        loop {
            let waited = match retry(&HandleOptions::default(), start).await? {
                Ok(waiting) => tokio::select! {
                    biased;
                    waited = waiting => waited,
                    error = self.caller.clone().revoked() => Err(error),
                },
                Err(waited) => Ok(waited),
            };
            if !waited.as_ref().is_err_and(Error::is_retryable) {
                return waited;
            }
        }
    }
}

#[tonic::async_trait]
impl SessionHost<Error> for InProcessClient {
    async fn open(&self) -> Result<SessionId> {
        self.calls().open_session(&self.machine.name).await
    }

    async fn touch(&self, key: IdempotencyKey) -> Result<()> {
        self.calls().touch(&self.machine.name, key).await
    }
}

/// An [`InProcessClient`] with the state machine's type.
pub(super) struct InProcess<M>(InProcessClient, PhantomData<fn() -> M>);

impl<M> InProcess<M> {
    pub(super) fn new(client: InProcessClient) -> InProcess<M> {
        InProcess(client, PhantomData)
    }
}

impl<M> Clone for InProcess<M> {
    fn clone(&self) -> InProcess<M> {
        InProcess::new(self.0.clone())
    }
}

impl<M: Protocol> Connection for InProcess<M> {
    type Machine = M;

    fn propose(&self, command: M::Command) -> impl Future<Output = TypedResult<M::Reply>> + Send {
        let version = M::required_version(&command);
        let command = encode_command::<M>(&command);
        async move {
            let response = self.0.propose(version, command?.into()).await.map_err(final_error)?;
            Encoding::Lossless.decode(&outcome_from_wire(response)?).map_err(TypedError::Reply)
        }
    }

    fn query(&self, query: M::Query) -> impl Future<Output = TypedResult<M::Answer>> + Send {
        let query = encode_query(&query);
        async move {
            let response = self.0.query(query?.into()).await.map_err(final_error)?;
            Ok(decode_answer(&outcome_from_wire(response)?)?.1)
        }
    }

    fn watch(&self, query: M::Query) -> Watch<M::Answer> {
        let client = self.0.clone();
        watch_with(&query, move |query, known| {
            let client = client.clone();
            let goal = known.map(|Seen { index, hash }| typed_wait::Goal::After(typed_wait::Seen { index, hash }));
            async move {
                let Waited::Answered(answered) = client.wait(query, goal).await.map_err(final_error)? else {
                    unreachable!("a watch receives no permits")
                };
                outcome_from_wire(answered.response)
            }
        })
    }

    fn permit(&self, query: M::Query) -> impl Future<Output = TypedResult<Permit>> + Send {
        let query = encode_waiting_query(&query);
        async move {
            let goal = Some(typed_wait::Goal::Permit(typed_wait::Permit {}));
            match self.0.wait(query?, goal).await.map_err(final_error)? {
                Waited::Granted(permit) => Ok(permit),
                Waited::Answered(failure) => {
                    outcome_from_wire(failure.response).map(|_| unreachable!("only a watch receives answers"))
                }
            }
        }
    }
}

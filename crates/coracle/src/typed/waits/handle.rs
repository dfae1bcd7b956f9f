//! A member's own watches and permits.

use bytes::Bytes;
use coracle_level::{HandleOptions, internal::AttemptError};
use coracle_node::Consistency;
use coracle_typed::{
    Connection, Permit, Protocol, Watch,
    internal::{encode_waiting_query, watch_with},
    wire::Query,
};

use super::{Goal, Reached, Woken};
use crate::typed::{TypedClient, TypedError, TypedHandle, attempt::FailedAttempt};

impl<M: Protocol> Connection for TypedHandle<M> {
    type Machine = M;

    fn propose(&self, command: M::Command) -> impl Future<Output = Result<M::Reply, TypedError>> + Send {
        TypedHandle::propose(self, command)
    }

    fn query(&self, query: M::Query) -> impl Future<Output = Result<M::Answer, TypedError>> + Send {
        TypedHandle::query(self, query)
    }

    fn watch(&self, query: M::Query) -> Watch<M::Answer> {
        let handle = self.clone();
        watch_with(&query, move |query, known| {
            let handle = handle.clone();
            async move { handle.wait(&query, Goal::Change(known)).await.map(Reached::into_answer) }
        })
    }

    fn permit(&self, query: M::Query) -> impl Future<Output = Result<Permit, TypedError>> + Send {
        let query = encode_waiting_query(&query);
        async move { self.wait(&query?, Goal::Permit).await.map(Reached::into_permit) }
    }
}

impl<M> TypedHandle<M> {
    async fn wait(&self, query: &Bytes, goal: Goal) -> Result<Reached, TypedError> {
        loop {
            self.client.start_wait(&self.options).await?;
            if let Some(reached) = self.client.continue_wait(query, goal, &self.options).await? {
                return Ok(reached);
            }
        }
    }
}

impl TypedClient {
    /// Waits until the replica reflects every completed command, so that a wait's answers cannot go back.
    pub(in crate::typed) async fn start_wait(&self, options: &HandleOptions) -> Result<(), TypedError> {
        if self.is_too_early_for(Consistency::Linearizable) {
            let unavailable = |error| FailedAttempt::from(error).ignoring_effect().error;
            Box::pin(self.prepare(options)).await.map_err(unavailable)?;
        }
        Box::pin(self.query(Query::Version.encode(), Consistency::Linearizable, options)).await.map(drop)
    }

    /// Waits until `goal` is reached. Returns `None` if the wait has to start again.
    pub(in crate::typed) async fn continue_wait(
        &self,
        query: &Bytes,
        goal: Goal,
        options: &HandleOptions,
    ) -> Result<Option<Reached>, TypedError> {
        match self.wait(None, query, goal).await {
            Woken::Reached(reached) => Ok(Some(reached)),
            Woken::Unread => {
                goal.check(&Box::pin(self.query(Query::Ask(query).encode(), Consistency::Stale, options)).await?)
            }
            Woken::Interrupted => Ok(None),
        }
    }
}

impl Reached {
    /// Returns the result for [`Goal::Change`].
    pub fn into_answer(self) -> Bytes {
        let Reached::Answer(value) = self else { unreachable!("a watch receives no permits") };
        value
    }

    /// Returns the result for [`Goal::Permit`].
    pub fn into_permit(self) -> Permit {
        let Reached::Permit(permit) = self else { unreachable!("only a watch receives answers") };
        permit
    }
}

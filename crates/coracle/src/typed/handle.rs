//! The handle through which applications send typed commands and queries.

use std::{fmt, marker::PhantomData, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::Index;
use coracle_level::{HandleOptions, internal::AttemptError};
use coracle_node::Consistency;
use coracle_typed::{
    Protocol,
    internal::{Encoding, encode_command, encode_query},
    wire::{Command, Query, Response},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::{Instant, timeout};

use super::{
    TypedClient, TypedError,
    attempt::{FailedAttempt, UNCONFIRMED},
    runs::Caller,
};

/// Time that a rejected command waits for the members' versions to reach the log. A node announces its version only
/// after it has started, so a command that directly follows an upgrade would otherwise fail.
pub(super) const ANNOUNCEMENT_WAIT: Duration = Duration::from_secs(2);

/// A handle to a typed state machine, from [`Node::typed`](crate::Node::typed). Cloning is cheap, and the node keeps
/// running while a handle exists.
///
/// Commands and queries work on any node. They are retried during elections and overload, until a timeout of 10 s by
/// default.
pub struct TypedHandle<M> {
    pub(super) client: Arc<TypedClient>,
    pub(super) options: HandleOptions,
    consistency: Consistency,
    machine: PhantomData<fn() -> M>,
}

impl<M: Protocol> TypedHandle<M> {
    pub(crate) fn new(client: Arc<TypedClient>, options: HandleOptions) -> TypedHandle<M> {
        TypedHandle { client, options, consistency: Consistency::Linearizable, machine: PhantomData }
    }

    /// Returns a handle whose queries have this consistency. The default is [`Consistency::Linearizable`].
    #[must_use]
    pub fn with_consistency(&self, consistency: Consistency) -> TypedHandle<M> {
        TypedHandle { consistency, ..self.clone() }
    }

    /// Returns a handle whose commands and queries time out after `timeout`, including all retries.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> TypedHandle<M> {
        TypedHandle { options: HandleOptions { deadline: timeout, ..self.options.clone() }, ..self.clone() }
    }

    /// Replicates a command and returns its reply. The command takes effect exactly once, however often the handle has
    /// to retry it.
    ///
    /// Concurrent commands may be applied in any order. If the future is dropped, the command takes effect at most
    /// once. Commands that wait together are sent by a task on the current tokio runtime, which must keep running.
    ///
    /// # Errors
    /// Fails with [`TypedError::Unknown`] if the timeout expires after an attempt that may have succeeded. A command
    /// that does not deserialize again is not proposed, and fails with [`TypedError::Codec`]. See [`TypedError`] for
    /// the other cases.
    pub fn propose(&self, command: M::Command) -> impl Future<Output = Result<M::Reply, TypedError>> + Send {
        let version = M::required_version(&command);
        let payload = encode_command::<M>(&command);
        async move {
            let mut payload = payload?;
            // Boxing the other paths keeps the future small, because every call moves it.
            let response = if self.client.is_prepared() && self.client.link.has_reached(version) {
                let mut caller = Caller::new(&self.client);
                if let Some(response) = caller.share(version, &mut payload, &self.options).await {
                    return decode_reply(Encoding::Lossless, version, &response.map_err(|error| *error)?);
                }
                let response = Box::pin(self.client.propose(version, &payload, &self.options)).await;
                response.inspect(|response| caller.end_alone(response.len()))
            } else {
                Box::pin(self.propose_during_upgrade(version, &payload)).await?
            };
            decode_reply(Encoding::Lossless, version, &response.map_err(|error| self.client.error(error))?)
        }
    }

    /// Proposes the node's first command, or one whose version the cluster may not accept yet.
    async fn propose_during_upgrade(
        &self,
        version: u32,
        payload: &[u8],
    ) -> Result<Result<Bytes, FailedAttempt>, TypedError> {
        let start = Instant::now();
        self.client.prepare(&self.options).await?;
        let mut response = self.client.propose(version, payload, &self.options_since(start)).await;
        if response.as_ref().is_ok_and(|it| matches!(Response::decode(it), Some(Response::Unsupported { .. })))
            && let Some(options) = self.wait_for_version(version, start).await
        {
            response = self.client.propose(version, payload, &options).await;
        }
        Ok(response)
    }

    /// Replicates a command in a single attempt and without a session. It suits commands that are idempotent, or that
    /// are better lost than late, such as samples. Under load, [`propose`](TypedHandle::propose) is faster.
    ///
    /// The command is not retried, so the handle's timeout does not apply to it, but the node's
    /// [command timeout](crate::Builder::command_timeout) does. The reply is limited to 1 MiB.
    ///
    /// # Errors
    /// Fails with [`TypedError::Unknown`] or [`TypedError::Unavailable`] when the leader changes. See [`TypedError`]
    /// for the other cases.
    pub fn propose_at_most_once(
        &self,
        command: M::Command,
    ) -> impl Future<Output = Result<M::Reply, TypedError>> + Send {
        let version = M::required_version(&command);
        let payload = encode_command::<M>(&command);
        async move {
            let payload = payload?;
            let encoding = Encoding::Lossless;
            if !self.client.is_prepared() && self.client.has_preparations() {
                Box::pin(self.client.prepare(&self.options)).await?;
            }
            let command = Command::Apply { once: None, version, encoding, payload: &payload }.encode();
            match self.client.propose_entry(command).await {
                Ok(response) => decode_reply(encoding, version, &response),
                Err(error) => Err(self.client.error(error.into())),
            }
        }
    }

    /// Returns the options with the remaining timeout.
    fn options_since(&self, start: Instant) -> HandleOptions {
        HandleOptions { deadline: self.options.deadline.saturating_sub(start.elapsed()), ..self.options.clone() }
    }

    /// Waits briefly for the cluster to accept `version`. If it does, returns the options with the remaining timeout.
    async fn wait_for_version(&self, version: u32, start: Instant) -> Option<HandleOptions> {
        let mut status = self.client.link.status();
        let accepted = status.wait_for(|status| status.versions.accepted().0 >= version);
        timeout(ANNOUNCEMENT_WAIT.min(self.options_since(start).deadline / 2), accepted).await.ok()?.ok()?;
        Some(self.options_since(start))
    }

    /// Answers a query from this node's replica. By default, the answer reflects every command that completed before
    /// the call.
    ///
    /// # Errors
    /// Fails with [`TypedError::Unavailable`] if the node cannot provide the handle's consistency before the timeout.
    pub fn query(&self, query: M::Query) -> impl Future<Output = Result<M::Answer, TypedError>> + Send {
        let indexed = self.query_with_index(query);
        async move { indexed.await.map(|(_, answer)| answer) }
    }

    /// Like [`query`](TypedHandle::query), but also returns the index of the last entry that the answer reflects.
    ///
    /// # Errors
    /// See [`query`](TypedHandle::query).
    pub fn query_with_index(
        &self,
        query: M::Query,
    ) -> impl Future<Output = Result<(Index, M::Answer), TypedError>> + Send {
        let payload = encode_query(&query);
        async move {
            let (index, answer) = self.ask_when_started(Query::Ask(&payload?)).await?;
            Ok((Index(index), answer))
        }
    }

    /// Answers a query once the group has settled on its initial state and version.
    async fn ask_when_started<T: Serialize + DeserializeOwned>(&self, query: Query<'_>) -> Result<T, TypedError> {
        if !self.client.is_too_early_for(self.consistency) {
            return self.ask(query, self.consistency).await;
        }
        // Boxing keeps every query's future small.
        Box::pin(async {
            let start = Instant::now();
            // The caller's query changes nothing, whatever has happened to these entries.
            let unavailable = |error| FailedAttempt::from(error).ignoring_effect().error;
            self.client.prepare(&self.options).await.map_err(unavailable)?;
            self.with_timeout(self.options_since(start).deadline).ask(query, self.consistency).await
        })
        .await
    }

    /// Returns the highest command version that the cluster accepts. It rises when the last member has been upgraded.
    /// With [`migrate_early`](super::Typed::migrate_early), it rises once the state has been migrated.
    ///
    /// # Errors
    /// See [`query`](TypedHandle::query).
    pub async fn cluster_version(&self) -> Result<u32, TypedError> {
        self.ask_when_started(Query::Version).await
    }

    pub(super) async fn ask<T: Serialize + DeserializeOwned>(
        &self,
        query: Query<'_>,
        consistency: Consistency,
    ) -> Result<T, TypedError> {
        let response = self.client.query(query.encode(), consistency, &self.options).await?;
        let answer = Encoding::Lossless.decode(encoded_answer(&response)?);
        answer.map_err(|why| TypedError::Codec(format!("cannot deserialize the answer: {why}")))
    }
}

pub(super) fn encoded_answer(response: &[u8]) -> Result<&[u8], TypedError> {
    match Response::decode(response) {
        Some(Response::Done(answer)) => Ok(answer),
        Some(Response::Unencodable(why)) => Err(TypedError::Codec(format!("cannot serialize the answer: {why}"))),
        Some(Response::Invalid(why)) => Err(TypedError::Codec(format!("cannot deserialize the query: {why}"))),
        Some(Response::Limit(what)) => Err(TypedError::Limit(what.to_owned())),
        Some(Response::Panicked(what)) => Err(TypedError::Query(what.to_owned())),
        _ => Err(TypedError::Codec("the state machine sent an invalid response".to_owned())),
    }
}

pub(super) fn decode_reply<T: Serialize + DeserializeOwned>(
    encoding: Encoding,
    version: u32,
    response: &[u8],
) -> Result<T, TypedError> {
    encoding.decode(encoded_reply(version, response)?).map_err(TypedError::Reply)
}

#[inline]
pub(super) fn encoded_reply(version: u32, response: &[u8]) -> Result<&[u8], TypedError> {
    match Response::decode(response) {
        Some(Response::Done(reply)) => Ok(reply),
        Some(Response::Unencodable(why)) => Err(TypedError::Reply(why.to_owned())),
        Some(Response::Unsupported { node, supported }) => {
            Err(TypedError::UnsupportedVersion { version, supported, node })
        }
        Some(Response::Undecodable) => Err(TypedError::Codec(
            "the leader cannot deserialize the command; check that all nodes run the same release".to_owned(),
        )),
        Some(Response::Limit(what)) => Err(TypedError::Limit(what.to_owned())),
        Some(Response::QuotaExceeded { quota, size }) => Err(TypedError::QuotaExceeded { quota, size }),
        Some(Response::LowSpace) => Err(TypedError::LowSpace),
        Some(Response::Skipped) => Err(TypedError::Skipped),
        Some(Response::Unconfirmed) => Err(TypedError::Unknown(UNCONFIRMED.to_owned())),
        _ => Err(TypedError::Unknown("the leader sent an invalid response".to_owned())),
    }
}

impl<M> Clone for TypedHandle<M> {
    fn clone(&self) -> TypedHandle<M> {
        TypedHandle { client: self.client.clone(), options: self.options.clone(), ..*self }
    }
}

impl<M> fmt::Debug for TypedHandle<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("TypedHandle");
        fields.field("machine", &self.client.link.type_name()).field("node", self.client.node()).finish_non_exhaustive()
    }
}

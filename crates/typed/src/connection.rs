//! The interface that members, remote workers and tests share.

use std::{
    any::Any,
    fmt,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use coracle_core::Index;
use futures_util::{Stream, StreamExt, stream};
use serde::{Serialize, de::DeserializeOwned};

use crate::{Protocol, TypedError, codec::Encoding, poll::Seen};

/// Maximum size of an encoded query for a watch or a permit, which a node keeps and repeats.
pub const WAITING_QUERY_BYTES_MAX: usize = 64 << 10;

/// A way to call a typed state machine: a member's `TypedHandle`, a worker's `RemoteHandle`, or a test cluster's
/// handle. The client that `#[coracle::machine]` generates wraps any of them.
pub trait Connection: Clone + Send + Sync + 'static {
    /// The state machine.
    type Machine: Protocol;

    /// Replicates a command exactly once, and returns its reply.
    fn propose(
        &self,
        command: <Self::Machine as Protocol>::Command,
    ) -> impl Future<Output = Result<<Self::Machine as Protocol>::Reply, TypedError>> + Send;

    /// Answers a query.
    fn query(
        &self,
        query: <Self::Machine as Protocol>::Query,
    ) -> impl Future<Output = Result<<Self::Machine as Protocol>::Answer, TypedError>> + Send;

    /// Streams a query's current answer, and then each different one, without polling.
    ///
    /// Answers never go back, even across failovers, but intermediate ones may be skipped. They are compared as
    /// serialized, so a `HashMap` may differ only in its order. The handle's timeout limits only the time without a
    /// leader. The encoded query may have up to 64 KiB.
    fn watch(&self, query: <Self::Machine as Protocol>::Query) -> Watch<<Self::Machine as Protocol>::Answer>;

    /// Waits for a turn to send a command that takes something, such as a job, which `query` counts. The answer must be
    /// an integer, on its own or in an enum variant.
    ///
    /// Each node grants as many permits as are counted, so one job wakes one worker. Users take turns, each with its
    /// oldest waiter. Drop the permit once the command has returned; it also expires after a second. It reserves
    /// nothing, so the command must still handle the case that there is nothing to take.
    fn permit(
        &self,
        query: <Self::Machine as Protocol>::Query,
    ) -> impl Future<Output = Result<Permit, TypedError>> + Send;
}

/// A turn to send a command, from [`Connection::permit`]. Dropping it lets the node count again.
#[must_use = "drop the permit after the command has returned"]
pub struct Permit {
    _guard: Box<dyn Any + Send + Sync>,
}

impl Permit {
    /// Creates a permit that drops `guard` when it is dropped, for implementing [`Connection`].
    pub fn new(guard: impl Send + Sync + 'static) -> Permit {
        Permit { _guard: Box::new(guard) }
    }
}

impl fmt::Debug for Permit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Permit").finish_non_exhaustive()
    }
}

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, TypedError>> + Send>>;

/// A stream of answers, from [`Connection::watch`]. It ends after its first error, and never without one.
#[must_use = "a watch does nothing until it is polled"]
pub struct Watch<T> {
    /// `None` after an error.
    answers: Option<Answers<T>>,
}

impl<T> Watch<T> {
    /// Creates a watch from a stream, for implementing [`Connection`].
    pub fn new(answers: impl Stream<Item = Result<T, TypedError>> + Send + 'static) -> Watch<T> {
        Watch { answers: Some(Box::pin(answers)) }
    }

    /// Waits for the next answer. Returns `None` only after an error. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<T, TypedError>> {
        StreamExt::next(self).await
    }
}

impl<T> Stream for Watch<T> {
    type Item = Result<T, TypedError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(answers) = &mut self.answers else { return Poll::Ready(None) };
        let next = ready!(answers.poll_next_unpin(context));
        if !matches!(next, Some(Ok(_))) {
            self.answers = None;
        }
        Poll::Ready(next)
    }
}

impl<T> fmt::Debug for Watch<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

/// Creates a watch. `next` receives the encoded query and the previous answer, and waits for the encoded pair of a
/// later index and another answer.
pub fn watch_with<A, F>(query: &impl Serialize, next: impl Fn(Bytes, Option<Seen>) -> F + Send + 'static) -> Watch<A>
where
    A: Serialize + DeserializeOwned + 'static,
    F: Future<Output = Result<Bytes, TypedError>> + Send + 'static,
{
    let query = encode_waiting_query(query);
    let values = stream::try_unfold(None, move |known| {
        let waiting = query.clone().map(|query| next(query, known));
        async move {
            let value = waiting?.await?;
            let seen = Seen::of(&value);
            Ok(Some((value, Some(seen))))
        }
    });
    Watch::new(values.map(|value: Result<Bytes, TypedError>| Ok(decode_answer(&value?)?.1)))
}

/// Encodes a command that is about to be proposed.
///
/// # Errors
/// Fails if it is retired, or would not decode again.
#[inline]
pub fn encode_command<M: Protocol>(command: &M::Command) -> Result<Vec<u8>, TypedError> {
    if M::refuses(command) {
        return Err(TypedError::Refused("the command is retired".to_owned()));
    }
    let encoded = Encoding::Lossless.encode_checked(command);
    encoded.map_err(|why| TypedError::Codec(format!("cannot serialize the command: {why}")))
}

/// Encodes a query.
///
/// # Errors
/// Fails if the serializer does.
#[inline]
pub fn encode_query(query: &impl Serialize) -> Result<Vec<u8>, TypedError> {
    let mut payload = Vec::new();
    let encoded = Encoding::Lossless.encode(query, &mut payload);
    encoded.map(|()| payload).map_err(|why| TypedError::Codec(format!("cannot serialize the query: {why}")))
}

/// Encodes a query for a watch or a permit.
///
/// # Errors
/// Also fails if it exceeds [`WAITING_QUERY_BYTES_MAX`].
pub fn encode_waiting_query(query: &impl Serialize) -> Result<Bytes, TypedError> {
    let query = encode_query(query)?;
    match query.len() {
        ..=WAITING_QUERY_BYTES_MAX => Ok(query.into()),
        len => Err(TypedError::Codec(format!(
            "query too large to wait for: {len} bytes, maximum {WAITING_QUERY_BYTES_MAX}"
        ))),
    }
}

/// Decodes the pair of an index and an answer.
///
/// # Errors
/// Fails if the answer has another type.
#[inline]
pub fn decode_answer<A: Serialize + DeserializeOwned>(value: &[u8]) -> Result<(Index, A), TypedError> {
    let decoded = Encoding::Lossless.decode(value).map(|(index, answer)| (Index(index), answer));
    decoded.map_err(|why| TypedError::Codec(format!("cannot deserialize the answer: {why}")))
}

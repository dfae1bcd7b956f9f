//! The values that a generated client returns: calls that can be awaited, or turned into waits.

use std::{fmt, pin::Pin, time::Duration};

use futures_util::StreamExt;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::sleep;

use crate::{
    Connection, Protocol, TypedError, Watch,
    codec::Encoding,
    connection::{encode_command, encode_query},
};

/// Initial and maximum backoff after a command has found nothing despite its permit.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_secs(1);

type Command<C> = <<C as Connection>::Machine as Protocol>::Command;
type Reply<C> = <<C as Connection>::Machine as Protocol>::Reply;
type Query<C> = <<C as Connection>::Machine as Protocol>::Query;
type Answer<C> = <<C as Connection>::Machine as Protocol>::Answer;
type Pending<'a, T> = Pin<Box<dyn Future<Output = Result<T, TypedError>> + Send + 'a>>;

/// A query that has not been sent. Await it for the current answer, or [watch](QueryCall::watch) it.
#[must_use = "a call does nothing until it is awaited"]
pub struct QueryCall<'a, C: Connection, T> {
    connection: &'a C,
    query: Query<C>,
    select: fn(Answer<C>) -> Result<T, TypedError>,
}

impl<'a, C: Connection, T: 'static> QueryCall<'a, C, T> {
    /// Creates a call. `select` extracts the result from the answer.
    pub fn new(connection: &'a C, query: Query<C>, select: fn(Answer<C>) -> Result<T, TypedError>) -> Self {
        QueryCall { connection, query, select }
    }

    /// Streams the current answer, and then each different one. See [`Connection::watch`].
    pub fn watch(self) -> Watch<T> {
        let select = self.select;
        Watch::new(self.connection.watch(self.query).map(move |answer| answer.and_then(select)))
    }
}

impl<C: Connection, T: 'static> QueryCall<'_, C, Option<T>> {
    /// Waits until the answer is `Some`. An answer that lasts only briefly may be missed.
    ///
    /// # Errors
    /// Fails like a query, and if there is no leader for the handle's timeout.
    pub fn wait(self) -> impl Future<Output = Result<T, TypedError>> + Send + use<C, T> {
        let mut answers = self.watch();
        async move {
            loop {
                if let Some(found) = answers.next().await.unwrap_or(Err(TypedError::Stopped))? {
                    return Ok(found);
                }
            }
        }
    }
}

impl<'a, C: Connection, T: 'static> IntoFuture for QueryCall<'a, C, T> {
    type Output = Result<T, TypedError>;
    type IntoFuture = Pending<'a, T>;

    fn into_future(self) -> Pending<'a, T> {
        Box::pin(futures_util::FutureExt::map(self.connection.query(self.query), move |it| it.and_then(self.select)))
    }
}

/// A command with a `#[wait]` attribute that has not been sent. Await it to send it once, or
/// [wait](CommandCall::wait) until it finds something.
#[must_use = "a call does nothing until it is awaited"]
pub struct CommandCall<'a, C: Connection, T> {
    connection: &'a C,
    command: Command<C>,
    select: fn(Reply<C>) -> Result<Option<T>, TypedError>,
    count: fn(Command<C>) -> Query<C>,
}

impl<'a, C: Connection, T: 'static> CommandCall<'a, C, T> {
    /// Creates a call. `select` extracts the result from the reply, and `count` returns the query for its permits.
    pub fn new(
        connection: &'a C,
        command: Command<C>,
        select: fn(Reply<C>) -> Result<Option<T>, TypedError>,
        count: fn(Command<C>) -> Query<C>,
    ) -> Self {
        CommandCall { connection, command, select, count }
    }

    /// Repeats the command until it returns `Some`, but only with a [permit](Connection::permit), so that an idle
    /// caller writes nothing. If the future is dropped, the command may have taken something that nobody receives.
    ///
    /// # Errors
    /// Fails like a command, and if there is no leader for the handle's timeout.
    pub fn wait(self) -> impl Future<Output = Result<T, TypedError>> + Send + use<'a, C, T> {
        let CommandCall { connection, command, select, count } = self;
        let encoded = encode_command::<C::Machine>(&command).and_then(|it| Ok((it, encode_query(&count(command))?)));
        async move {
            let (command, query) = encoded?;
            repeat_with_permits(connection, &command, &query, select).await
        }
    }
}

impl<'a, C: Connection, T: 'static> IntoFuture for CommandCall<'a, C, T> {
    type Output = Result<Option<T>, TypedError>;
    type IntoFuture = Pending<'a, Option<T>>;

    fn into_future(self) -> Pending<'a, Option<T>> {
        Box::pin(futures_util::FutureExt::map(self.connection.propose(self.command), move |it| {
            it.and_then(self.select)
        }))
    }
}

/// Repeats an encoded command until `select` finds a result in its reply, each time with a permit for `query`.
///
/// # Errors
/// Returns the first error.
pub async fn repeat_with_permits<C: Connection, T>(
    connection: &C,
    command: &[u8],
    query: &[u8],
    select: impl Fn(Reply<C>) -> Result<Option<T>, TypedError>,
) -> Result<T, TypedError> {
    let mut pause = PAUSE_MIN;
    loop {
        let permit = connection.permit(copy(query)?);
        let permit = permit.await?;
        let reply = connection.propose(copy(command)?);
        if let Some(found) = select(reply.await?)? {
            return Ok(found);
        }
        drop(permit);
        sleep(pause).await;
        pause = PAUSE_MAX.min(2 * pause);
    }
}

/// Decodes a request again, so that arguments need to be neither `Clone` nor `Send`.
fn copy<T: Serialize + DeserializeOwned>(request: &[u8]) -> Result<T, TypedError> {
    Encoding::Lossless
        .decode(request)
        .map_err(|why| TypedError::Codec(format!("cannot deserialize the request: {why}")))
}

impl<C: Connection, T> fmt::Debug for QueryCall<'_, C, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueryCall").finish_non_exhaustive()
    }
}

impl<C: Connection, T> fmt::Debug for CommandCall<'_, C, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CommandCall").finish_non_exhaustive()
    }
}

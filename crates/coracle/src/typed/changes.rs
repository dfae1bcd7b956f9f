//! The change feed with replies, times and wake-ups.

use std::{
    fmt,
    marker::PhantomData,
    pin::Pin,
    task::{Context, Poll},
};

use coracle_core::{Index, LogTime};
use coracle_typed::{
    Protocol,
    internal::{Cause, RawChange, Record},
};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};

use super::{TypedError, TypedHandle, handle::decode_reply};

/// A call that has changed the state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change<C, R> {
    /// The call's index. A migration shares it with the command that requires it.
    pub index: Index,
    /// The log time that the state machine saw.
    pub time: LogTime,
    /// The version that the state machine saw.
    pub version: u32,
    /// The call.
    pub kind: ChangeKind<C, R>,
}

/// The call behind a [`Change`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChangeKind<C, R> {
    /// The state machine has applied a command.
    Command {
        /// The command.
        command: C,
        /// Its reply, which shows whether the state machine has refused it.
        reply: R,
    },
    /// The state machine was woken for the deadlines up to the change's time.
    WakeUp,
    /// The state was migrated to the change's version.
    Migration,
}

type Item<M> = Result<Change<<M as Protocol>::Command, <M as Protocol>::Reply>, TypedError>;
type RawChanges = Pin<Box<dyn Stream<Item = Result<RawChange, TypedError>> + Send>>;

/// A stream of changes, from [`TypedHandle::changes`]. It ends after its first error, and never without one.
#[must_use = "a stream does nothing until it is polled"]
pub struct TypedChanges<M> {
    /// `None` after an error.
    changes: Option<RawChanges>,
    machine: PhantomData<fn() -> M>,
}

impl<M: Protocol> TypedHandle<M> {
    /// Streams every change at index `from` and later: commands with their replies, wake-ups and migrations.
    ///
    /// Changes come once and in log order, and are the same on every node. Replies are not in the log, so each replica
    /// keeps its [latest changes](super::Typed::change_history) in memory. The stream fails with
    /// [`TypedError::Compacted`] if it needs an older one, or one from before the snapshot or external state with
    /// which the node started. Resume on another node then, or start again from
    /// [`query_with_index`](TypedHandle::query_with_index).
    ///
    /// A command whose reply could not be serialized ends the stream with [`TypedError::Codec`].
    /// [`subscribe`](TypedHandle::subscribe) yields that command and its index, after which you can resume.
    pub fn changes(&self, from: Index) -> TypedChanges<M> {
        let start = (self.client.clone(), self.client.link.history_changed(), from);
        let batches = stream::try_unfold(start, |(client, mut changed, next)| async move {
            loop {
                changed.mark_unchanged();
                let compacted = |first_available| TypedError::Compacted { requested: next, first_available };
                let batch = client.link.changes(next).map_err(compacted)?;
                if let Some(next) = batch.last().map(|(last, ..)| last.index.next()) {
                    tokio::task::coop::consume_budget().await;
                    return Ok(Some((stream::iter(batch).map(Ok), (client, changed, next))));
                }
                tokio::select! {
                    biased;
                    _ = changed.changed() => {}
                    _ = client.node().suspended() => return Err(client.stopped()),
                }
            }
        });
        TypedChanges { changes: Some(Box::pin(batches.try_flatten())), machine: PhantomData }
    }
}

fn decode<M: Protocol>((record, command, response): RawChange) -> Item<M> {
    let Record { index, time, version, cause, .. } = record;
    let kind = match cause {
        Cause::Run(_) => unreachable!("the history splits runs"),
        Cause::Wake => ChangeKind::WakeUp,
        Cause::Migration => ChangeKind::Migration,
        Cause::Command(encoding) => {
            let undecodable = |why: &dyn fmt::Display| {
                TypedError::Codec(format!("cannot deserialize the change at index {index}: {why}"))
            };
            let command = encoding.decode(&command).map_err(|why| undecodable(&why))?;
            let reply = decode_reply(encoding, version, &response).map_err(|why| undecodable(&why))?;
            ChangeKind::Command { command, reply }
        }
    };
    Ok(Change { index, time, version, kind })
}

impl<M: Protocol> TypedChanges<M> {
    /// Waits for the next change. Returns `None` only after an error. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Item<M>> {
        StreamExt::next(self).await
    }
}

impl<M: Protocol> Stream for TypedChanges<M> {
    type Item = Result<Change<M::Command, M::Reply>, TypedError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(changes) = &mut self.changes else { return Poll::Ready(None) };
        let next = std::task::ready!(changes.poll_next_unpin(context)).map(|change| change.and_then(decode::<M>));
        if !matches!(next, Some(Ok(_))) {
            self.changes = None;
        }
        Poll::Ready(next)
    }
}

impl<M> fmt::Debug for TypedChanges<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TypedChanges").finish_non_exhaustive()
    }
}

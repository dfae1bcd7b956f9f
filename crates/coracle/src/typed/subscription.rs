//! Change data capture for typed state machines.

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use coracle_core::Index;
use coracle_node::{CommittedCommand, Consistency, SubscriptionError};
use coracle_typed::{
    Caller, Protocol,
    internal::Encoding,
    wire::{Command, Ineffective, Query, caller_of, run_start},
};
use futures_util::{Stream, StreamExt, stream};

use super::{TypedClient, TypedError, TypedHandle};

/// Maximum number of entries per lookup for commands that had no effect.
const BATCH_MAX: usize = 256;

/// A command that took effect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AppliedCommand<C> {
    /// The command's index, as in its [`ApplyContext`](super::ApplyContext).
    pub index: Index,
    /// The version that the command was proposed with.
    pub version: u32,
    /// The user who has sent the command, as in its context.
    pub caller: Option<Caller>,
    /// The command.
    pub command: C,
}

/// An application's command in the log.
struct Encoded {
    index: Index,
    version: u32,
    caller: Option<Caller>,
    encoding: Encoding,
    payload: Bytes,
}

/// A command that took effect.
type Effective = Result<Encoded, TypedError>;

/// A stream of the commands that took effect, from [`TypedHandle::subscribe`]. It ends after its first error, and never
/// without one.
#[must_use = "a subscription does nothing until it is polled"]
pub struct TypedSubscription<M> {
    /// `None` after an error.
    commands: Option<Pin<Box<dyn Stream<Item = Effective> + Send>>>,
    machine: std::marker::PhantomData<fn() -> M>,
}

impl<M: Protocol> TypedHandle<M> {
    /// Subscribes to the commands that took effect at index `from` and later, for change data capture.
    ///
    /// The stream yields each command once and in log order, after this node has applied it. It omits retries and
    /// commands that never reached the state machine. It reads the log, so it reaches further back than
    /// [`changes`](TypedHandle::changes), but has no replies, times or wake-ups. Indexes are the same on every
    /// node, so a consumer can resume anywhere after the last index that it has processed. To start from a copy of the
    /// state, take it with [`query_with_index`](TypedHandle::query_with_index).
    ///
    /// A subscription does not prevent log compaction: a consumer that falls too far behind receives
    /// [`TypedError::Compacted`].
    pub fn subscribe(&self, from: Index) -> TypedSubscription<M> {
        let handle = self.clone();
        let batches = self.client.node().subscribe(from).ready_chunks(BATCH_MAX);
        let commands = batches.then(move |batch| handle.clone().effective(batch, from)).flat_map(stream::iter);
        TypedSubscription { commands: Some(Box::pin(commands)), machine: std::marker::PhantomData }
    }

    /// Returns the commands from index `from` on that took effect, in a batch that this node has applied.
    async fn effective(self, entries: Vec<Result<CommittedCommand, SubscriptionError>>, from: Index) -> Vec<Effective> {
        let mut batch = Vec::new();
        for entry in entries {
            match entry {
                Ok(entry) => batch.extend(commands_in(&entry).into_iter().filter(|it| it.index >= from).map(Ok)),
                Err(error) => batch.push(Err(ended(&self.client, error))),
            }
        }
        let indexes = batch.iter().flatten().map(|command| command.index);
        let (Some(first), Some(last)) = (indexes.clone().min(), indexes.max()) else { return batch };
        match self.ask::<Ineffective>(Query::Ineffective(first, last), Consistency::Stale).await {
            Ok((known_from, _)) if first.0 < known_from => {
                vec![Err(TypedError::Compacted { requested: first, first_available: Index(known_from) })]
            }
            Ok((_, skipped)) => {
                batch.retain(|command| !command.as_ref().is_ok_and(|it| skipped.binary_search(&it.index.0).is_ok()));
                batch
            }
            Err(error) => vec![Err(error)],
        }
    }
}

/// Returns the application's commands in an entry.
fn commands_in(entry: &CommittedCommand) -> Vec<Encoded> {
    let encoded = |index, version, encoding, payload| Encoded {
        index,
        version,
        caller: caller_of(&entry.data),
        encoding,
        payload: entry.data.slice_ref(payload),
    };
    match Command::decode(&entry.data) {
        Some(Command::Apply { version, encoding, payload, .. }) => {
            vec![encoded(entry.index, version, encoding, payload)]
        }
        Some(Command::Run { count, version, commands, .. }) => {
            let numbered = (run_start(entry.index, count).0..).zip(commands);
            numbered.map(|(index, payload)| encoded(Index(index), version, Encoding::Lossless, payload)).collect()
        }
        _ => Vec::new(),
    }
}

fn ended(client: &TypedClient, error: SubscriptionError) -> TypedError {
    match error {
        SubscriptionError::Compacted { requested, first_available } => {
            TypedError::Compacted { requested, first_available }
        }
        SubscriptionError::Stopped | SubscriptionError::Suspended(_) => client.stopped(),
        error => TypedError::Unavailable(error.to_string()),
    }
}

impl<M: Protocol> TypedSubscription<M> {
    /// Waits for the next command. Returns `None` only after an error. This method is cancel safe.
    pub async fn next(&mut self) -> Option<Result<AppliedCommand<M::Command>, TypedError>> {
        StreamExt::next(self).await
    }
}

impl<M: Protocol> Stream for TypedSubscription<M> {
    type Item = Result<AppliedCommand<M::Command>, TypedError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(commands) = &mut self.commands else { return Poll::Ready(None) };
        let next = std::task::ready!(commands.poll_next_unpin(context)).map(|committed| {
            let Encoded { index, version, caller, encoding, payload } = committed?;
            let undecodable =
                |why| TypedError::Codec(format!("cannot deserialize the command at index {index}: {why}"));
            Ok(AppliedCommand { index, version, caller, command: encoding.decode(&payload).map_err(undecodable)? })
        });
        if !matches!(next, Some(Ok(_))) {
            self.commands = None;
        }
        Poll::Ready(next)
    }
}

impl<M> fmt::Debug for TypedSubscription<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TypedSubscription").finish_non_exhaustive()
    }
}

//! Blocking commands, which run again whenever one of their keys may have something for them.
//!
//! A command first looks at this node's replica. If there is nothing, it takes its place in the leader's queue outside
//! the log, so an idle client writes nothing.

use std::{
    future::pending,
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use coracle_level::{Error, ReadAt};
use futures_util::{FutureExt, future::BoxFuture};
use tokio::{
    sync::oneshot,
    time::{Instant, Sleep, sleep_until},
};

use super::{Caller, Invocation, Outcome, router::Router};
use crate::{command, internal::probes, resp::Reply};

/// Approximate memory that a blocked command uses per request word.
const WORD_BYTES: usize = 2 << 10;

/// Grace period in which a command may still take an element after its client has closed the connection. A client such
/// as `nc` half-closes the socket, and still reads the reply.
const GRACE: Duration = Duration::from_millis(100);

/// Blocking command in progress.
pub(crate) struct Wait {
    reply: BoxFuture<'static, Option<Result<Reply, Error>>>,
    /// Stops the wait when dropped.
    stop: Option<oneshot::Sender<()>>,
    started: Instant,
    /// Cancels a disconnected client's command, including a pop that waits for a leader.
    cancellation: Option<Pin<Box<Sleep>>>,
    bytes: usize,
}

impl Wait {
    pub(crate) fn new(caller: Arc<Caller>, at: ReadAt, invocation: Invocation) -> Wait {
        let bytes = invocation.requests.iter().map(|request| WORD_BYTES * request.len() + command::size(request)).sum();
        let (stop, stopped) = oneshot::channel();
        Wait {
            reply: run(caller, at, invocation, stopped).boxed(),
            stop: Some(stop),
            started: Instant::now(),
            cancellation: None,
            bytes,
        }
    }

    /// Stops the wait. If a pop is already in progress, its reply still follows, unless the client has `disconnected`.
    pub(crate) fn stop(&mut self, disconnected: Option<Instant>) {
        self.stop = None;
        if let Some(disconnected) = disconnected {
            self.cancellation.get_or_insert_with(|| Box::pin(sleep_until(disconnected.min(self.started) + GRACE)));
        }
    }

    /// Returns the wait's approximate memory use.
    pub(crate) fn bytes(&self) -> usize {
        mem::size_of::<Wait>() + self.bytes
    }

    /// Returns the reply, or `None` if the wait was stopped.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Reply, Error>>> {
        // A timer reports an elapsed deadline only after the runtime's next tick.
        if let Some(timer) = &mut self.cancellation
            && (timer.deadline() <= Instant::now() || timer.poll_unpin(cx).is_ready())
        {
            return Poll::Ready(None);
        }
        self.reply.poll_unpin(cx)
    }
}

/// Releases a client's place in the leader's queues when dropped, unless its command has finished.
struct Departure<'a> {
    router: Option<&'a Router>,
    waiter: u64,
    /// Whether an executor may have received the command.
    is_ordered: bool,
}

impl Drop for Departure<'_> {
    fn drop(&mut self) {
        self.router.inspect(|router| router.leave(self.waiter, self.is_ordered));
    }
}

async fn run(
    caller: Arc<Caller>,
    at: ReadAt,
    mut invocation: Invocation,
    mut stopped: oneshot::Receiver<()>,
) -> Option<Result<Reply, Error>> {
    let group = invocation.requests.first().and_then(|request| command::consumer_group(request)).cloned();
    let is_consumer = group.is_some();
    let waiter = caller.procedures.waiting.join(group);
    let started = Instant::now();
    invocation.waiter = Some(waiter.id);
    let router = caller.procedures.router.as_deref();
    let mut departure = Departure { router, waiter: waiter.id, is_ordered: false };
    let mut may_look = !invocation.is_read && router.is_some_and(|router| is_consumer || router.can_enqueue());
    let reply = loop {
        let nothing = if may_look { caller.try_block_locally(&invocation).await } else { None };
        // The leader wakes a client for a list or sorted set before the element commits, so another look would miss it.
        may_look &= is_consumer;
        let needs_place = nothing.is_some() && !is_consumer;
        departure.is_ordered |= nothing.is_none() && !invocation.is_read;
        let outcome = match nothing {
            Some(blocked) => Ok(blocked),
            None => caller.invoke(at, invocation.clone()).await,
        };
        let (mut block, reply) = match outcome {
            Ok(Outcome::Blocked(block, reply)) => (block, reply),
            outcome => break outcome.map(Outcome::into_reply),
        };
        if let Some(request) = block.request.take() {
            invocation.requests = vec![request];
        }
        if block.keys.is_empty() {
            continue;
        }
        probes::CLIENT_BLOCKS.widen();
        let deadline = block.timeout.and_then(|timeout| started.checked_add(timeout));
        let timeout = async {
            match deadline {
                Some(deadline) => sleep_until(deadline).await,
                None => pending().await,
            }
        };
        let woken = async {
            if let Some(router) = router.filter(|_| needs_place) {
                router.enqueue(waiter.id, &block).await;
            }
            waiter.sleep(*block).await;
        };
        tokio::select! {
            biased;
            _ = &mut stopped => return None,
            () = timeout => break Ok(Reply::Encoded(reply)),
            () = woken => {}
        }
    };
    // After an error, the command may still be queued.
    departure.router.take_if(|_| reply.is_ok());
    Some(reply)
}

//! Commands that wait until a list has an element.
//!
//! A list gets its key with its first element, so a client watches the key.
//! The watch begins before the client looks for the list, and therefore shows each list that it does not find.
//!
//! Of several clients of a node that wait for the same list, only the first one watches it.
//! Otherwise each new element would cause a write for every client.

use std::{
    collections::HashMap,
    future::pending,
    mem,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{Change, Error, Key};
use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Mutex as AsyncMutex, OwnedMutexGuard, oneshot},
    time::{Instant, Sleep, sleep, sleep_until},
};

use crate::{
    error,
    layout::Kind,
    node::Node,
    resp::Reply,
    work::{Procedure, Write},
};

/// Approximate size of a wait in memory for each list, besides its name.
const WAIT_BYTES: usize = 2 << 10;

/// Time in which a command may still take an element after its client has closed the connection. A client such as `nc`
/// closes only its own side, and reads the reply.
const GRACE: Duration = Duration::from_millis(100);

/// Command that waits until one of its lists has an element. It does not wait when it runs as a procedure, for example
/// after MULTI.
#[async_trait]
pub(crate) trait Blocking: Procedure {
    /// Returns the keys of the lists, in the order of preference.
    fn keys(&self) -> &[Bytes];

    /// Returns the longest wait, or `None` for a wait until the end of the connection.
    fn timeout(&self) -> Option<Duration>;

    /// Takes an element of a list. Returns `None` if the list has none.
    async fn take(&self, node: &Arc<Node>, key: &Bytes) -> Option<Reply>;
}

/// Blocking command in progress.
pub(crate) struct Wait {
    reply: BoxFuture<'static, Option<Reply>>,
    /// Ends the wait when it is dropped.
    stop: Option<oneshot::Sender<()>>,
    started: Instant,
    /// Cancels the command of a disconnected client, including a pop that waits for a leader.
    cancellation: Option<Pin<Box<Sleep>>>,
    bytes: usize,
}

impl Wait {
    pub(crate) fn new(node: Arc<Node>, command: Box<dyn Blocking>) -> Wait {
        let bytes = command.keys().iter().map(|key| WAIT_BYTES + key.len()).sum();
        let (stop, stopped) = oneshot::channel();
        Wait {
            reply: run(node, command, stopped).boxed(),
            stop: Some(stop),
            started: Instant::now(),
            cancellation: None,
            bytes,
        }
    }

    /// Ends the wait. If the command is taking an element at the moment, its reply follows, unless the client has
    /// `disconnected`.
    pub(crate) fn stop(&mut self, disconnected: Option<Instant>) {
        self.stop = None;
        if let Some(disconnected) = disconnected {
            self.cancellation.get_or_insert_with(|| Box::pin(sleep_until(disconnected.min(self.started) + GRACE)));
        }
    }

    /// Returns the approximate size of the wait in memory.
    pub(crate) fn bytes(&self) -> usize {
        mem::size_of::<Wait>() + self.bytes
    }

    /// Returns the reply, or `None` if the wait was stopped.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Reply>> {
        // A timer reports an elapsed deadline only after the runtime's next tick.
        if let Some(timer) = &mut self.cancellation
            && (timer.deadline() <= Instant::now() || timer.poll_unpin(cx).is_ready())
        {
            return Poll::Ready(None);
        }
        self.reply.poll_unpin(cx)
    }
}

async fn run(node: Arc<Node>, command: Box<dyn Blocking>, mut stopped: oneshot::Receiver<()>) -> Option<Reply> {
    match take_first(&node, &*command).await {
        Ok(None) => {}
        Ok(Some(reply)) => return Some(reply),
        Err(error) => return Some(node.fail(&error)),
    }
    let timeout = command.timeout();
    let mut end = pin!(async move {
        match timeout {
            Some(timeout) => sleep(timeout).await,
            None => pending().await,
        }
    });
    let mut lists: FuturesUnordered<BoxFuture<'static, Result<Turn, Error>>> = FuturesUnordered::new();
    for key in command.keys() {
        lists.push(until_list(node.clone(), key.clone()).boxed());
    }
    loop {
        let found = tokio::select! {
            biased;
            _ = &mut stopped => return None,
            () = &mut end => return Some(Reply::NullArray),
            Some(found) = lists.next() => found,
        };
        // The next client has its turn after this one has taken an element.
        let turn = match found {
            Ok(turn) => turn,
            Err(error) => return Some(node.fail(&error)),
        };
        if let Some(reply) = command.take(&node, &turn.key).await {
            return Some(reply);
        }
        // A client of another node was faster.
        let key = turn.key.clone();
        drop(turn);
        lists.push(until_list(node.clone(), key).boxed());
    }
}

/// Takes an element of the first list that has one.
async fn take_first(node: &Arc<Node>, command: &dyn Blocking) -> Result<Option<Reply>, Error> {
    let keys = command.keys();
    node.check_keys(keys)?;
    let values = node.db.get_many(keys).await?;
    for (key, value) in keys.iter().zip(values) {
        match value.map(|value| Kind::of(&value)) {
            None => {}
            Some(Some(Kind::List)) => {
                if let Some(reply) = command.take(node, key).await {
                    return Ok(Some(reply));
                }
            }
            Some(_) => return Ok(Some(error::wrong_type())),
        }
    }
    Ok(None)
}

/// Waits until a key has a list. Returns the turn of the client, which lasts until it is dropped.
async fn until_list(node: Arc<Node>, key: Bytes) -> Result<Turn, Error> {
    let turn = Turn::wait(node.clone(), key.clone()).await;
    loop {
        let mut watch = node.db.watch(Key(&key)).await?;
        if node.db.get(&key).await?.as_ref().is_some_and(is_list) {
            return Ok(turn);
        }
        loop {
            match watch.next().await {
                Some(Ok(changes)) if changes.changes.iter().any(adds_list) => return Ok(turn),
                Some(Ok(_)) => {}
                // The watch has missed changes.
                Some(Err(Error::Compacted { .. })) => break,
                Some(Err(error)) => return Err(error),
                None => return Err(Error::Closed),
            }
        }
    }
}

fn is_list(value: &Bytes) -> bool {
    Kind::of(value) == Some(Kind::List)
}

fn adds_list(change: &Change) -> bool {
    matches!(change, Change::Put { value, .. } if is_list(&value.value))
}

/// Executes a write that belongs to no pipeline.
pub(crate) async fn write(node: &Node, write: Write) -> Reply {
    let Write { change, reply, .. } = write;
    match node.write(change.into_transaction()).await {
        Ok(outcome) => reply(outcome.into()),
        Err(error) => node.fail(&error),
    }
}

/// Clients of this node that wait for lists, by the key of the list.
#[derive(Default)]
pub(crate) struct Waiting(Mutex<HashMap<Bytes, Queue>>);

/// Clients that wait for the same list.
#[derive(Default)]
struct Queue {
    clients: usize,
    /// Held by the client whose turn it is. The lock is fair, so the clients have their turns in order.
    turn: Arc<AsyncMutex<()>>,
}

impl Waiting {
    fn lock(&self) -> MutexGuard<'_, HashMap<Bytes, Queue>> {
        // No code under this lock panics halfway through a change.
        self.0.lock()
    }
}

/// Place of a client in a queue, and later its turn.
struct Turn {
    node: Arc<Node>,
    key: Bytes,
    guard: Option<OwnedMutexGuard<()>>,
}

impl Turn {
    async fn wait(node: Arc<Node>, key: Bytes) -> Turn {
        let turn = {
            let mut queues = node.waiting.lock();
            let queue = queues.entry(key.clone()).or_default();
            queue.clients += 1;
            queue.turn.clone()
        };
        // Dropping the place also ends it while the client still waits.
        let mut place = Turn { node, key, guard: None };
        place.guard = Some(turn.lock_owned().await);
        place
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.guard = None;
        let mut queues = self.node.waiting.lock();
        if let Some(queue) = queues.get_mut(&self.key) {
            queue.clients -= 1;
            if queue.clients == 0 {
                queues.remove(&self.key);
            }
        }
    }
}

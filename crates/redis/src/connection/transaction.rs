//! `MULTI`, `EXEC` and `WATCH`.

use std::{mem, ops::Bound};

use bytes::Bytes;
use coracle_level::{Condition, Error, KeyRange, Level, ReadAt, store::KvExt};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{Connection, modes};
use crate::{
    command::{self, Arguments, Group, Run, Spec},
    cpu,
    data::keys,
    error,
    options::PortKind,
    procedure::{self, Invocation, Outcome, Watched},
    resp::{Reply, Request},
};

/// Maximum total size of requests queued between `MULTI` and `EXEC`.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Approximate memory overhead per request, excluding its words.
const REQUEST_BYTES: usize = 200;
/// Approximate reply size for a connection command, such as `INFO`.
const CONNECTION_REPLY_BYTES: usize = 16 << 10;
/// Maximum number of watched keys.
const WATCHED_MAX: usize = 10_000;

/// Error for `EXEC` after a failed `WATCH`. A nil reply would claim that a watched key has changed.
const FAILED_WATCH: &str = "EXECABORT Transaction discarded because WATCH failed.";

/// A connection's transaction in progress.
#[derive(Default)]
pub(super) struct Transaction {
    /// The requests since `MULTI`.
    queue: Option<Queue>,
    watched: Vec<Watched>,
    /// Total size of all watched keys.
    watched_bytes: usize,
    failed_watch: Option<FailedWatch>,
}

/// A `WATCH` that has failed, which aborts the next `EXEC`.
#[derive(PartialEq)]
enum FailedWatch {
    /// A successful retry with these keys guards the transaction after all.
    Retryable(Vec<Bytes>),
    Final,
}

#[derive(Default)]
struct Queue {
    /// The requests that form the procedure.
    requests: Vec<Request>,
    may_write: bool,
    /// Connection commands, each with the number of requests before it. They run after the procedure.
    others: Vec<(usize, Group, &'static Spec, Request)>,
    bytes: usize,
    has_error: bool,
}

impl Transaction {
    /// Returns the approximate memory used by queued requests and watched keys.
    pub(super) fn bytes(&self) -> usize {
        let queued = self.queue.as_ref().map_or(0, |queue| queue.bytes);
        let failed = if let Some(FailedWatch::Retryable(keys)) = &self.failed_watch { command::size(keys) } else { 0 };
        queued + failed + self.watched_bytes + self.watched.len() * size_of::<Watched>()
    }

    /// Returns the number of queued commands, or `None` outside `MULTI`.
    pub(super) fn len(&self) -> Option<usize> {
        self.queue.as_ref().map(|queue| queue.requests.len() + queue.others.len())
    }

    /// Returns whether a command is queued instead of executed.
    pub(super) fn queues(&self, spec: &Spec) -> bool {
        self.queue.is_some() && !matches!(spec.name, "discard" | "exec" | "multi" | "quit" | "reset" | "watch")
    }

    pub(super) fn enqueue(&mut self, spec: &'static Spec, request: Request) -> Reply {
        let queue = self.queue.get_or_insert_default();
        let reply_bytes = if matches!(spec.run, Run::Connection(_)) { CONNECTION_REPLY_BYTES } else { 0 };
        queue.bytes += REQUEST_BYTES + command::size(&request) + reply_bytes;
        if queue.bytes > QUEUE_BYTES_MAX {
            return self.reject(&[], Reply::error("ERR transaction too large"));
        }
        queue.may_write |= spec.may_write();
        match spec.run {
            Run::Connection(group) => queue.others.push((queue.requests.len(), group, spec, request)),
            _ => queue.requests.push(request),
        }
        Reply::status("QUEUED")
    }

    /// Returns the reply to a rejected request, and makes any open transaction fail on `EXEC`.
    pub(super) fn reject(&mut self, request: &[Bytes], error: Reply) -> Reply {
        let is_named = |wanted: &[u8]| request.first().is_some_and(|name| name.eq_ignore_ascii_case(wanted));
        if let Reply::Error(reason) = &error
            && is_named(b"exec")
            && request.len() > 1
        {
            *self = Transaction::default();
            let reason = reason.trim_start_matches("ERR ");
            return Reply::error(format!("EXECABORT Transaction discarded because of: {reason}"));
        }
        if is_named(b"watch") && request.len() > 1 {
            self.failed_watch = Some(FailedWatch::Final);
        }
        if let Some(queue) = &mut self.queue {
            *queue = Queue { has_error: true, ..Queue::default() };
        }
        error
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub(super) async fn transaction_command(&mut self, mut args: Arguments<'_>) -> Result<Reply, Reply> {
        match (args.command, self.transaction.queue.is_some()) {
            ("multi", true) => return Err(Reply::error("ERR MULTI calls can not be nested")),
            ("multi", false) => self.transaction.queue = Some(Queue::default()),
            ("discard", false) => return Err(Reply::error("ERR DISCARD without MULTI")),
            ("watch", true) => return Err(Reply::error("ERR WATCH inside MULTI is not allowed")),
            ("watch", false) => self.watch(args.rest()).await?,
            _ => self.transaction = Transaction::default(),
        }
        Ok(Reply::OK)
    }

    pub(super) async fn exec(&mut self) -> Reply {
        let Some(Queue { requests, may_write, others, bytes, has_error }) = self.transaction.queue.take() else {
            return Reply::error("ERR EXEC without MULTI");
        };
        let Transaction { watched, failed_watch, .. } = mem::take(&mut self.transaction);
        cpu::spend(2 * bytes + cpu::ITEM * watched.len()).await;
        if has_error {
            return Reply::error("EXECABORT Transaction discarded because of previous errors.");
        }
        if failed_watch.is_some() {
            return Reply::error(FAILED_WATCH);
        }
        if self.node.kind == PortKind::Cluster {
            let requests = requests.iter().filter_map(|request| Some((command::find(request).ok()?, &request[..])));
            if let Err(error) = modes::check_slots(requests) {
                return error;
            }
        }
        let shown = self.node.monitors.is_active().then(|| requests.clone());
        let database = self.session.database;
        let mut stored = match self.commit(requests, may_write, watched).await {
            Ok(Ok(replies)) => replies.into_iter().map(Reply::Encoded),
            Ok(Err(reply)) => return reply,
            Err(error) => return self.node.fail(&error),
        };
        self.show_transaction(database, &shown.unwrap_or_default());
        let mut replies = Vec::new();
        let mut taken = 0;
        for (before, group, spec, request) in others {
            replies.extend(stored.by_ref().take(before - mem::replace(&mut taken, before)));
            if spec.name == "monitor" {
                replies.push(Reply::error("ERR MONITOR isn't allowed for DENY BLOCKING client"));
                continue;
            }
            self.show(spec, &request);
            replies.extend(self.execute(group, Arguments::of(spec, &request)).await);
        }
        replies.extend(stored);
        Reply::Array(replies)
    }

    /// Runs a transaction's procedure. Returns its replies, or the reply for an aborted transaction.
    async fn commit(
        &mut self,
        requests: Vec<Request>,
        may_write: bool,
        watched: Vec<Watched>,
    ) -> Result<Result<Vec<Bytes>, Reply>, Error> {
        self.node.admit(self.flow.at).await?;
        let absent: Vec<Watched> = watched.iter().filter(|watched| watched.modified.is_none()).cloned().collect();
        let invocation = Invocation { is_transaction: true, watched, ..self.invocation(requests, !may_write)? };
        Ok(match self.node.caller.invoke(self.flow.at, invocation).await? {
            Outcome::Replies { replies, database, .. } => {
                self.session.database = database;
                Ok(replies)
            }
            Outcome::Aborted { is_certain: false } if !is_change_certain(&self.node.caller.db, absent).await? => {
                Err(Reply::error(error::FORGOTTEN_DELETIONS))
            }
            _ => Err(Reply::NullArray),
        })
    }

    async fn watch(&mut self, names: &[Bytes]) -> Result<(), Reply> {
        let transaction = &mut self.transaction;
        let earlier = transaction.failed_watch.replace(FailedWatch::Final);
        if names.iter().any(|name| keys::is_reserved(name)) {
            return Err(Reply::refusal(error::RESERVED_KEY));
        }
        if transaction.watched.len() + names.len() > WATCHED_MAX {
            return Err(Reply::error(format!("ERR too many watched keys, maximum {WATCHED_MAX}")));
        }
        // A slice would keep the whole input buffer in memory.
        let stored = |name: &Bytes| keys::stored(self.session.database, &Bytes::copy_from_slice(name));
        let keys: Vec<Bytes> = names.iter().map(stored).collect();
        let this = FailedWatch::Retryable(keys.clone());
        let other = earlier.filter(|earlier| *earlier != this);
        let read = match self.node.caller.db.kv().get_many(ReadAt::Linearizable, keys.clone()).await {
            Ok(read) => read,
            Err(error) => {
                if other.is_none() {
                    transaction.failed_watch = Some(this);
                }
                return Err(error::from_store(&error));
            }
        };
        transaction.failed_watch = other;
        for (key, found) in keys.into_iter().zip(read.value) {
            transaction.watched_bytes += key.len();
            transaction.watched.push(Watched {
                key,
                modified: found.map(|it| it.modified),
                revision: read.revision,
                elements: None,
            });
        }
        Ok(())
    }
}

/// Returns whether a watched key has certainly changed, given those that were absent.
///
/// The store remembers only recent deletions. Once it has forgotten some, the condition for an absent key fails even
/// though nobody wrote the key. A client would then wrongly conclude that its own earlier attempt succeeded.
async fn is_change_certain(db: &Level, absent: Vec<Watched>) -> Result<bool, Error> {
    let Some((first, key)) = absent.iter().map(|it| (it.revision, it.key.clone())).min() else { return Ok(true) };
    let keys = absent.into_iter().map(|watched| watched.key).collect();
    if db.kv().contains_many(ReadAt::Linearizable, keys).await?.value.contains(&true) {
        return Ok(true);
    }
    // A range without keys is unchanged, unless the store has forgotten deletions since the first watch.
    let nothing = KeyRange { from: Bound::Excluded(key.clone()), to: Bound::Excluded(key) };
    procedure::hold(db, vec![Condition::Unchanged(nothing, first)]).await
}

//! A lock's key layout, and the requests that do not require joining its queue.
//!
//! | Key | Value | Purpose |
//! |---|---|---|
//! | `name/#.token` | The holder's ticket | Exists while the lock is held. Its revision is the fencing token. |
//! | `name/#<ticket>` | The contender's value | One per waiter, and one for the holder |
//! | `name/#holder` | The holder's value | Lets observers follow the holder by watching one key |
//!
//! A ticket is a new lease's ID, as 16 hex digits. Lease IDs increase, so key order is arrival order, and a short
//! reverse scan finds a contender's predecessor. The token key sorts first, acting as the queue's head.
//!
//! Mutual exclusion depends on the token key alone. The queue only decides whose turn it is to create that key, so a
//! contender whose key arrives late, ahead of the holder's, does no harm.

use std::time::Duration;

use bytes::Bytes;
use coracle_kv::{
    Backoff, Condition, Error, LeaseId, ReadAt, Result, Revision, Step, Transaction, Value, Versioned, WriteRequest,
};
use tokio::time::sleep;

use crate::db::{Hooks, Level};

/// The holder of a [`Lock`](crate::Lock), or the leader of an [`Election`](crate::Election).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// The fencing token, which is greater than every earlier holder's token.
    pub token: Revision,
    /// The value that the holder has published, such as its address.
    pub value: Bytes,
}

impl Holder {
    /// Converts the holder key's value. That key is created together with the token key.
    pub(super) fn from_stored(stored: Value) -> Holder {
        Holder { token: stored.created, value: stored.value }
    }
}

#[derive(Clone)]
pub(super) struct Queue {
    pub(super) db: Level,
    /// The escaped name, followed by `/#`.
    prefix: Bytes,
}

impl Queue {
    pub(super) fn new(db: &Level, namespace: &[u8], name: &[u8]) -> Queue {
        let mut prefix = namespace.to_vec();
        for (at, byte) in name.iter().enumerate() {
            prefix.push(*byte);
            // `##` sorts before the token key, so a longer name's keys never fall inside a shorter name's queue.
            if name[..=at].ends_with(b"/#") {
                prefix.push(b'#');
            }
        }
        prefix.extend_from_slice(b"/#");
        // Hooks would see these keys created but never deleted, because they are deleted with their lease.
        let db = Level { hooks: Hooks::default(), ..db.reading_at(ReadAt::Linearizable) };
        Queue { db, prefix: prefix.into() }
    }

    pub(super) fn prefix(&self) -> &Bytes {
        &self.prefix
    }

    fn key(&self, suffix: &str) -> Bytes {
        [&self.prefix[..], suffix.as_bytes()].concat().into()
    }

    pub(super) fn token_key(&self) -> Bytes {
        self.key(".token")
    }

    pub(super) fn holder_key(&self) -> Bytes {
        self.key("holder")
    }

    pub(super) fn ticket_key(&self, ticket: LeaseId) -> Bytes {
        self.key(&hex(ticket))
    }

    pub(super) fn condition(&self, token: Revision) -> Condition {
        Condition::RevisionIs(self.token_key(), token)
    }

    pub(super) async fn holder(&self) -> Result<Versioned<Option<Holder>>> {
        let Versioned { value, revision } = self.db.get_with(ReadAt::Linearizable, self.holder_key()).await?;
        Ok(Versioned { value: value.map(Holder::from_stored), revision })
    }

    /// Returns up to two keys, scanning backwards from the ticket's own key.
    pub(super) async fn keys_up_to(&self, ticket: LeaseId) -> Result<Vec<Bytes>> {
        self.db.scan(self.token_key()..=self.ticket_key(ticket)).reverse().limit(2).keys().collect_all().await
    }

    /// Deletes a contender's keys, whether it waits or holds the lock.
    pub(super) async fn remove(&self, ticket: LeaseId, has_shared_lease: bool) -> Result<()> {
        // Revoke first, because that also fails any write that the contender still has in flight.
        self.db.store().update(WriteRequest::Revoke(ticket)).await?;
        if has_shared_lease {
            let key = self.ticket_key(ticket);
            let transaction = Transaction {
                conditions: vec![Condition::value_is(self.token_key(), hex(ticket))],
                then: [self.token_key(), self.holder_key(), key.clone()].map(Step::Delete).into(),
                otherwise: vec![Step::Delete(key)],
            };
            self.db.transact(transaction).await?;
        }
        Ok(())
    }

    /// Retries an idempotent operation, without a deadline, for as long as its errors are temporary.
    pub(super) async fn persist<T, F>(&self, mut operation: impl FnMut() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let mut backoff = self.backoff();
        loop {
            match operation().await {
                Err(error) if is_temporary(&error) => sleep(backoff.next_pause()).await,
                result => return result,
            }
        }
    }

    pub(super) fn backoff(&self) -> Backoff {
        let options = &self.db.store().options;
        Backoff::new(options.backoff_min, options.backoff_max)
    }

    /// Returns the delay before a failed watch is reopened.
    pub(super) fn watch_pause(&self) -> Duration {
        self.backoff().next_pause()
    }
}

pub(super) fn hex(ticket: LeaseId) -> String {
    format!("{:016x}", ticket.0)
}

/// Returns whether a retry may succeed, after a fresh read if necessary.
pub(super) fn is_temporary(error: &Error) -> bool {
    error.is_retryable()
        || error.has_unknown_outcome()
        || matches!(error, Error::Compacted { .. } | Error::SnapshotGone(_))
}

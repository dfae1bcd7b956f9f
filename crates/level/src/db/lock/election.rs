//! Leader election: a lock whose holder publishes a value.

use std::time::Duration;

use coracle_kv::{Condition, Error, Result, Revision};

use super::{Holder, LeaderWatch, Lock, LockGuard};
use crate::db::{Lease, Level, Sublevel, WriteBatch};

/// A leader election among the clients of a store, unrelated to the cluster's own Raft leader.
///
/// Candidates lead in the order in which they campaigned. The leader publishes a value, such as its address, which any
/// client can read or observe. An election is a [`Lock`] with the same name, and has the same guarantees.
///
/// ```
/// # use {coracle_level::*, std::sync::Arc};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<()> {
/// # let db = Level::new(Arc::new(MemoryKv::new()));
/// let election = Election::new(&db, "elections/scheduler");
/// let leadership = election.campaign("10.0.0.1:80").await?;
/// assert_eq!(election.leader().await?.unwrap().value, "10.0.0.1:80");
///
/// tokio::select! {
///     () = async { /* do the leader's work */ } => leadership.resign().await?,
///     () = leadership.lost() => println!("another candidate may lead now"),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Election {
    lock: Lock,
}

impl Election {
    /// Creates a handle to the election with this name, like [`Lock::new`].
    pub fn new(db: &Level, name: impl AsRef<[u8]>) -> Election {
        Election { lock: Lock::new(db, name) }
    }

    /// Creates a handle to an election whose keys are in `sublevel`, like [`Lock::in_sublevel`].
    pub fn in_sublevel<K, V>(sublevel: &Sublevel<K, V>, name: impl AsRef<[u8]>) -> Election {
        Election { lock: Lock::in_sublevel(sublevel, name) }
    }

    /// Sets how long a leader or candidate that has crashed keeps its place, like [`Lock::with_ttl`]. Default: 10 s.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Election {
        Election { lock: self.lock.with_ttl(ttl) }
    }

    /// Attaches campaigns to an existing lease instead of a TTL, like [`Lock::with_lease`].
    #[must_use]
    pub fn with_lease(self, lease: &Lease) -> Election {
        Election { lock: self.lock.with_lease(lease) }
    }

    /// Waits until this candidate is elected, and publishes `value`.
    ///
    /// This method is cancel safe: dropping the future withdraws the candidate.
    ///
    /// # Errors
    /// Same as [`Lock::lock`].
    pub async fn campaign(&self, value: impl AsRef<[u8]>) -> Result<Leadership> {
        let lock = self.lock.clone().with_value(value);
        Ok(Leadership { guard: lock.lock().await? })
    }

    /// Returns the current leader, or `None` if there is none.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn leader(&self) -> Result<Option<Holder>> {
        self.lock.holder().await
    }

    /// Returns a stream of the current leader and every change after it. Observing requires only read access.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn observe(&self) -> Result<LeaderWatch> {
        let queue = &self.lock.queue;
        Ok(LeaderWatch::new(queue.clone(), queue.holder().await?))
    }

    /// Returns a condition that holds as long as the leader with `token` leads, like [`Lock::condition`].
    pub fn condition(&self, token: Revision) -> Condition {
        self.lock.condition(token)
    }
}

/// A won [`Election`]. Dropping it resigns in a background task.
#[derive(Debug)]
#[must_use = "dropping the leadership resigns"]
pub struct Leadership {
    guard: LockGuard,
}

impl Leadership {
    /// Returns the fencing token, which is greater than every earlier leader's token.
    pub fn token(&self) -> Revision {
        self.guard.token()
    }

    /// Returns a condition that holds as long as this candidate leads, like [`LockGuard::condition`].
    pub fn condition(&self) -> Condition {
        self.guard.condition()
    }

    /// Returns `false` if the leadership may have been lost, like [`LockGuard::is_held`].
    pub fn is_held(&self) -> bool {
        self.guard.is_held()
    }

    /// Completes when [`is_held`](Leadership::is_held) turns `false`. This method is cancel safe.
    pub async fn lost(&self) {
        self.guard.lost().await;
    }

    /// Publishes a new value without another election. The token stays the same.
    ///
    /// # Errors
    /// [`Error::LeaseExpired`] if the leadership was lost. Otherwise the same as [`Level::write`].
    pub async fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<()> {
        let contender = &self.guard.contender;
        let mut batch = WriteBatch::new();
        batch.put_with(contender.queue.holder_key(), value, contender.lease_id());
        match contender.queue.db.write_if([self.condition()], batch).await {
            Ok(Some(_)) => Ok(()),
            Ok(None) | Err(Error::LeaseExpired(_)) => {
                contender.leave_in_background();
                Err(Error::LeaseExpired(contender.lease_id()))
            }
            Err(error) => Err(error),
        }
    }

    /// Steps down, so that the next candidate leads.
    ///
    /// # Errors
    /// Same as [`LockGuard::unlock`].
    pub async fn resign(self) -> Result<()> {
        self.guard.unlock().await
    }
}

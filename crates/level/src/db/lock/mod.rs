//! Distributed locks and leader election, built on leases, transactions and watches.

mod contender;
mod election;
mod observer;
mod queue;

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_kv::{Condition, LeaseId, Result, Revision, Versioned, copy};
use tokio::task::AbortHandle;

use self::{
    contender::{Contender, Leasing},
    observer::Observer,
    queue::Queue,
};
pub use self::{
    election::{Election, Leadership},
    observer::LeaderWatch,
    queue::Holder,
};
use super::{Lease, Level, Sublevel};

const DEFAULT_TTL: Duration = Duration::from_secs(10);

/// A fair distributed lock with fencing tokens.
///
/// Waiters acquire the lock first come, first served, and each watches only its predecessor, so a handoff costs the
/// same however long the queue is. A holder's lease is renewed in the background. If the holder crashes or is cut off,
/// the lock is released when the lease expires.
///
/// Every call to [`lock`](Lock::lock) is a separate contender, even on the same handle: the lock is not reentrant.
///
/// A process can be paused for longer than its TTL at any point, so holding a guard does not prove that it still holds
/// the lock. Protect writes to this store with [`LockGuard::condition`], and pass [`LockGuard::token`] to other
/// systems, which should reject any token lower than one they have seen.
///
/// ```
/// # use {coracle_level::*, std::{sync::Arc, time::Duration}};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<()> {
/// # let db = Level::new(Arc::new(MemoryKv::new()));
/// let lock = Lock::new(&db, "locks/report").with_ttl(Duration::from_secs(5));
/// let guard = lock.lock().await?;
/// assert!(lock.try_lock().await?.is_none());
///
/// let mut batch = db.batch();
/// batch.put("report", "done");
/// if db.write_if([guard.condition()], batch).await?.is_none() {
///     println!("lost the lock, so nothing was written");
/// }
/// guard.unlock().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Lock {
    queue: Queue,
    leasing: Leasing,
    value: Bytes,
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lock").field("prefix", self.queue.prefix()).finish_non_exhaustive()
    }
}

impl Lock {
    /// Creates a handle to the lock with this name. This sends no request.
    ///
    /// The lock's keys start with `name/#`, and exist only while it has a holder or waiters. Locks with different names
    /// are independent, even if one name is a prefix of the other. Hooks do not run for these keys.
    pub fn new(db: &Level, name: impl AsRef<[u8]>) -> Lock {
        Lock::on(Queue::new(db, b"", name.as_ref()))
    }

    /// Creates a handle to a lock whose keys are in `sublevel`.
    ///
    /// The keys do not use the sublevel's codecs, so keep locks out of sublevels that you scan or watch with types.
    pub fn in_sublevel<K, V>(sublevel: &Sublevel<K, V>, name: impl AsRef<[u8]>) -> Lock {
        Lock::on(Queue::new(&sublevel.level, sublevel.prefix(), name.as_ref()))
    }

    fn on(queue: Queue) -> Lock {
        Lock { queue, leasing: Leasing::Own(DEFAULT_TTL), value: Bytes::new() }
    }

    /// Sets how long a holder or waiter that has crashed keeps its place. Default: 10 s.
    ///
    /// Choose several times the cluster's failover time, or a failover will make the holder consider the lock lost.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Lock {
        Lock { leasing: Leasing::Own(ttl), ..self }
    }

    /// Attaches the lock to an existing lease instead of a [TTL](Lock::with_ttl), so that it is lost together with the
    /// lease's other keys. Unlocking does not revoke the lease.
    ///
    /// Renew the lease through this handle or one of its clones, usually with [`Lease::with_keep_alive`].
    #[must_use]
    pub fn with_lease(self, lease: &Lease) -> Lock {
        Lock { leasing: Leasing::Shared(lease.clone()), ..self }
    }

    /// Sets the value that [`Lock::holder`] returns while this handle holds the lock, such as a host name.
    #[must_use]
    pub fn with_value(self, value: impl AsRef<[u8]>) -> Lock {
        Lock { value: copy(value), ..self }
    }

    /// Waits until the lock is acquired.
    ///
    /// A waiter keeps its place through failovers and outages of any length. If it alone is cut off for longer than the
    /// TTL, it rejoins at the back of the queue.
    ///
    /// This method is cancel safe: dropping the future leaves the queue. Use [`tokio::time::timeout`] to limit the
    /// wait.
    ///
    /// # Errors
    /// [`Error::LeaseExpired`](crate::Error::LeaseExpired) if the lease passed to [`Lock::with_lease`] expires, or if
    /// the TTL is too short to join the queue. A temporary error if the cluster is unavailable from the start until the
    /// deadline. Otherwise only permanent errors. After any error, the caller does not hold the lock.
    pub async fn lock(&self) -> Result<LockGuard> {
        loop {
            let mut contender = Contender::new(&self.queue, &self.leasing, &self.value).await?;
            if let Some(token) = contender.acquire().await? {
                return Ok(LockGuard::new(contender, token, self.value.clone()));
            }
        }
    }

    /// Acquires the lock if it has no holder and no waiters, and returns `None` otherwise. This method is cancel safe.
    ///
    /// # Errors
    /// Same as [`Level::put_with`]. After any error, the caller does not hold the lock.
    pub async fn try_lock(&self) -> Result<Option<LockGuard>> {
        // Polling a busy lock should not write to the log.
        if !self.queue.keys_up_to(LeaseId(u64::MAX)).await?.is_empty() {
            return Ok(None);
        }
        let contender = Contender::new(&self.queue, &self.leasing, &self.value).await?;
        let token = contender.try_acquire().await?;
        Ok(token.map(|token| LockGuard::new(contender, token, self.value.clone())))
    }

    /// Returns the current holder, or `None` if the lock is free or being handed over.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn holder(&self) -> Result<Option<Holder>> {
        Ok(self.queue.holder().await?.value)
    }

    /// Returns a condition that holds as long as the lock is held with `token`, for a process that writes on the
    /// holder's behalf.
    pub fn condition(&self, token: Revision) -> Condition {
        self.queue.condition(token)
    }
}

/// An acquired [`Lock`].
///
/// Dropping the guard releases the lock in a background task. Call [`unlock`](LockGuard::unlock) to wait for the
/// release, for example before the process exits.
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard {
    contender: Arc<Contender>,
    token: Revision,
    /// Task that notices if another client deletes the lock's keys or revokes its lease.
    monitor: AbortHandle,
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = self.contender.queue.prefix();
        f.debug_struct("LockGuard").field("prefix", prefix).field("token", &self.token).finish_non_exhaustive()
    }
}

impl LockGuard {
    fn new(contender: Contender, token: Revision, value: Bytes) -> LockGuard {
        let contender = Arc::new(contender);
        let current = Versioned { value: Some(Holder { token, value }), revision: token };
        let mut observer = Observer::new(contender.queue.clone(), current);
        let monitored = contender.clone();
        let monitor = contender.runtime.spawn(async move {
            // After a permanent error, the lease alone reports the loss.
            while let Ok(holder) = observer.changed().await {
                if holder.is_none_or(|holder| holder.token != token) {
                    return monitored.leave_in_background();
                }
            }
        });
        LockGuard { contender, token, monitor: monitor.abort_handle() }
    }

    /// Returns the fencing token: the revision at which the lock was acquired. It is greater than every earlier
    /// holder's token.
    pub fn token(&self) -> Revision {
        self.token
    }

    /// Returns a condition for [`Level::write_if`] or [`Level::transact`] that holds as long as this guard holds the
    /// lock. The cluster checks it atomically with the write.
    pub fn condition(&self) -> Condition {
        self.contender.queue.condition(self.token)
    }

    /// Returns `false` if the lock may have been lost. This sends no request.
    ///
    /// The lease is timed by the local clock, from when its last renewal was sent, so this turns `false` before the
    /// cluster lets the lease expire. If another client revokes the lease or deletes the lock's keys, it turns `false`
    /// only when that news arrives.
    ///
    /// A reported loss is final: the guard releases the lock, in case it still held it.
    pub fn is_held(&self) -> bool {
        let is_held = self.contender.lapsed_lease().is_none();
        if !is_held {
            self.contender.leave_in_background();
        }
        is_held
    }

    /// Completes when [`is_held`](LockGuard::is_held) turns `false`. This method is cancel safe.
    pub async fn lost(&self) {
        self.contender.lapsed().await;
        self.contender.leave_in_background();
    }

    /// Releases the lock. Releasing a lock that was lost is not an error, and does not affect its new holder.
    ///
    /// # Errors
    /// Same as [`Level::write`]. The release is then retried in the background, as if the guard had been dropped.
    pub async fn unlock(self) -> Result<()> {
        self.monitor.abort();
        self.contender.leave().await
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        self.monitor.abort();
        self.contender.leave_in_background();
    }
}

//! Leases, which tie keys to a client's liveness.

use std::{
    fmt,
    sync::{Arc, Weak},
    time::Duration,
};

use coracle_kv::{Error, Expiry, KvExt, LeaseId, LeaseStatus, ReadAt, ReadRequest, Result, WriteRequest};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use super::{Level, retrying_kv::RetryingKv};

/// A handle to a lease. Keys [attached to it](Level::put_with) are deleted when it expires or is revoked.
///
/// Dropping the handle does not revoke the lease; it expires after its TTL.
#[derive(Clone)]
pub struct Lease {
    state: Arc<LeaseState>,
}

/// The client's local view of a lease.
pub(super) struct LeaseState {
    store: Arc<RetryingKv>,
    pub(super) id: LeaseId,
    pub(super) ttl: Duration,
    /// Time until which the lease is known to be valid, or `None` once it is known to be gone.
    valid_until: Mutex<Option<Instant>>,
    changed: Notify,
}

impl LeaseState {
    pub(super) fn valid_until(&self) -> Option<Instant> {
        *self.valid_until.lock()
    }

    /// Records a successful renewal whose request was sent at `sent`.
    pub(super) fn renewed(&self, sent: Instant) {
        // Replicas start the TTL later than `sent`, so the lease lasts at least this long.
        if let Some(until) = &mut *self.valid_until.lock() {
            *until = (*until).max(after(sent, self.ttl));
        }
        self.changed.notify_waiters();
    }

    pub(super) fn ended(&self) {
        *self.valid_until.lock() = None;
        self.changed.notify_waiters();
    }
}

/// Returns `start + duration`, or one day after `start` on overflow.
pub(super) fn after(start: Instant, duration: Duration) -> Instant {
    start.checked_add(duration).unwrap_or(start + Duration::from_secs(86_400))
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease").field("id", &self.state.id).field("ttl", &self.state.ttl).finish_non_exhaustive()
    }
}

impl Level {
    /// Grants a lease that expires `ttl` after its last renewal.
    ///
    /// # Errors
    /// Same as [`Level::write`].
    pub async fn grant(&self, ttl: Duration) -> Result<Lease> {
        self.send_grant(WriteRequest::Grant(ttl), ttl).await
    }

    /// Like [`Level::grant`], but with a chosen ID.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the ID is taken. Otherwise the same as [`Level::write`].
    pub async fn grant_with_id(&self, id: LeaseId, ttl: Duration) -> Result<Lease> {
        self.send_grant(WriteRequest::GrantWithId(id, ttl), ttl).await
    }

    async fn send_grant(&self, request: WriteRequest, ttl: Duration) -> Result<Lease> {
        let sent = Instant::now();
        let id = self.store().update(request).await?.try_into()?;
        Ok(Lease::new(self.store().clone(), id, ttl, after(sent, ttl)))
    }

    /// Lists leases in ID order, without their keys. A long list is read at several revisions.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn leases(&self) -> Result<Vec<(LeaseId, LeaseStatus)>> {
        let mut all = Vec::new();
        let mut next = Some(LeaseId(0));
        while let Some(from) = next {
            let page = self.store().lookup(self.reader.at, ReadRequest::Leases { from, limit: u32::MAX }).await?;
            let page: Vec<(LeaseId, LeaseStatus)> = page.try_into()?;
            next = page.last().and_then(|(last, _)| last.0.checked_add(1)).map(LeaseId);
            all.extend(page);
        }
        Ok(all)
    }

    /// Returns a handle to an existing lease, or `None` if it has expired.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn lease(&self, id: LeaseId) -> Result<Option<Lease>> {
        let sent = Instant::now();
        let status: Option<LeaseStatus> =
            self.store().lookup(self.reader.at, ReadRequest::Lease(id)).await?.try_into()?;
        Ok(status.map(|status| Lease::new(self.store().clone(), id, status.ttl, after(sent, status.remaining))))
    }
}

impl Lease {
    fn new(store: Arc<RetryingKv>, id: LeaseId, ttl: Duration, valid_until: Instant) -> Lease {
        let valid_until = Mutex::new(Some(valid_until));
        Lease { state: Arc::new(LeaseState { store, id, ttl, valid_until, changed: Notify::new() }) }
    }

    /// Returns the lease ID, for [`Level::lease`] and [`Expiry::Lease`].
    pub fn id(&self) -> LeaseId {
        self.state.id
    }

    /// Returns the TTL granted by each renewal.
    pub fn ttl(&self) -> Duration {
        self.state.ttl
    }

    /// Renews the lease once.
    ///
    /// # Errors
    /// [`Error::LeaseExpired`] if the lease has expired or was revoked. Otherwise the same as [`Level::get`].
    pub async fn keep_alive(&self) -> Result<()> {
        let LeaseState { store, id, .. } = &*self.state;
        let sent = Instant::now();
        let response = store.retry(|| store.kv().update(WriteRequest::KeepAlive(vec![*id]), None)).await?;
        if Vec::<bool>::try_from(response)? != [true] {
            self.state.ended();
            return Err(Error::LeaseExpired(*id));
        }
        self.state.renewed(sent);
        Ok(())
    }

    /// Keeps the lease alive in the background until this handle and its clones are dropped.
    ///
    /// Renewals for many leases are batched. Use [`Lease::lost`] to learn when renewal fails.
    ///
    /// # Panics
    /// If called outside a tokio runtime.
    #[must_use = "dropping the handle stops the keep-alive"]
    pub fn with_keep_alive(self) -> Lease {
        let shared = &self.state.store.sessions.shared;
        shared.keeper.add(shared, &self.state);
        self
    }

    /// Completes when the lease may have expired, because a renewal failed or did not finish in time.
    ///
    /// Until then, the lease's keys still exist, unless another client deletes them or revokes the lease.
    pub async fn lost(&self) {
        loop {
            // Register for notifications before checking, to avoid a lost wake-up.
            let changed = self.state.changed.notified();
            match self.state.valid_until() {
                Some(until) if until > Instant::now() => drop(timeout_at(until, changed).await),
                _ => return,
            }
        }
    }

    /// Returns the lease's remaining TTL and attached keys, or `None` if it no longer exists.
    ///
    /// # Errors
    /// Same as [`Level::get`].
    pub async fn status(&self) -> Result<Option<LeaseStatus>> {
        self.state.store.lookup(ReadAt::Linearizable, ReadRequest::Lease(self.id())).await?.try_into()
    }

    /// Revokes the lease and deletes its keys. Returns the number of keys deleted.
    ///
    /// # Errors
    /// Same as [`Level::write`].
    pub async fn revoke(self) -> Result<u64> {
        let revoked = self.state.store.update(WriteRequest::Revoke(self.id())).await?;
        self.state.ended();
        revoked.try_into()
    }

    /// Returns how much longer the lease is known to be valid.
    pub(super) fn time_left(&self) -> Duration {
        self.state.valid_until().map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
    }

    /// Stops the keep-alive, and reports the lease as lost.
    pub(super) fn abandon(&self) {
        self.state.ended();
    }

    /// Returns a reference that does not keep the lease alive.
    pub(super) fn downgrade(&self) -> Weak<LeaseState> {
        Arc::downgrade(&self.state)
    }
}

impl From<&Lease> for Expiry {
    fn from(lease: &Lease) -> Expiry {
        Expiry::Lease(lease.id())
    }
}

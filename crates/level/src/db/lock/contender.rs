//! One attempt to acquire a lock, from taking a ticket to leaving the queue.

use std::{
    future::pending,
    iter,
    sync::{
        Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle_kv::{Condition, Error, KeyRange, LeaseId, Result, Revision, Step, StepResult, Transaction, WatchSpec};
use tokio::{runtime::Handle, time::sleep};

use super::queue::{Queue, hex, is_temporary};
use crate::{db::Lease, internal::probes};

/// Number of times per TTL that a waiter checks its queue position while its lease may have expired.
const CHECKS_PER_TTL: u32 = 10;

/// The lease that a contender's keys are attached to.
#[derive(Clone, Debug)]
pub(super) enum Leasing {
    /// The ticket's lease, with this TTL.
    Own(Duration),
    /// The application's lease.
    Shared(Lease),
}

/// A waiter or holder. It leaves the queue when it is dropped.
pub(super) struct Contender {
    pub(super) queue: Queue,
    /// The lease whose ID is the queue position. Every write depends on it, so none is applied after it is revoked.
    ticket: Lease,
    shared: Option<Lease>,
    value: Bytes,
    /// Runs the cleanup task, because a guard may be dropped on any thread.
    pub(super) runtime: Handle,
    has_waited: bool,
    has_left: AtomicBool,
}

/// A contender's view of the queue.
struct Place {
    /// A revision no later than the read.
    revision: Revision,
    is_queued: bool,
    /// The predecessor's key, or the token key.
    ahead: Option<Bytes>,
}

impl Contender {
    /// Takes a ticket, without joining the queue yet.
    pub(super) async fn new(queue: &Queue, leasing: &Leasing, value: &Bytes) -> Result<Contender> {
        let (ttl, shared) = match leasing {
            Leasing::Own(ttl) => (*ttl, None),
            Leasing::Shared(lease) => (lease.ttl(), Some(lease.clone())),
        };
        let ticket = queue.db.grant(ttl).await?.with_keep_alive();
        queue.db.store().saw(Revision(ticket.id().0));
        Ok(Contender {
            queue: queue.clone(),
            ticket,
            shared,
            value: value.clone(),
            runtime: Handle::current(),
            has_waited: false,
            has_left: AtomicBool::new(false),
        })
    }

    /// Waits in the queue until the lock is acquired, and returns the token. Returns `None` if the ticket expired
    /// during the wait, so that a new contender can take over.
    pub(super) async fn acquire(&mut self) -> Result<Option<Revision>> {
        match self.wait_for_turn().await {
            // If a ticket expires before any wait, its TTL is too short, and a new ticket would expire too.
            Err(Error::LeaseExpired(lease)) if lease == self.ticket.id() && self.has_waited => Ok(None),
            result => result.map(Some),
        }
    }

    async fn wait_for_turn(&mut self) -> Result<Revision> {
        loop {
            let place = self.queue.persist(|| self.place()).await?;
            match place.ahead {
                None => {
                    let enqueue = if place.is_queued { Vec::new() } else { self.enqueue() };
                    let claim = || self.claim(place.revision, enqueue.clone(), enqueue.clone());
                    if let Some(token) = self.queue.persist(claim).await? {
                        self.queue.persist(|| self.confirm()).await?;
                        return Ok(token);
                    }
                }
                Some(_) if !place.is_queued => {
                    let transaction = Transaction { then: self.enqueue(), ..Transaction::default() };
                    self.queue.persist(|| self.queue.db.transact(transaction.clone())).await?;
                }
                Some(ahead) => {
                    self.has_waited = true;
                    self.wait_behind(ahead, place.revision).await?;
                }
            }
        }
    }

    /// Acquires the lock unless another contender is ahead, and returns the token.
    pub(super) async fn try_acquire(&self) -> Result<Option<Revision>> {
        loop {
            let Place { revision, ahead: None, .. } = self.place().await? else { return Ok(None) };
            if let Some(token) = self.claim(revision, self.enqueue(), Vec::new()).await? {
                self.confirm().await?;
                return Ok(Some(token));
            }
        }
    }

    async fn place(&self) -> Result<Place> {
        let revision = self.queue.db.store().seen();
        let mut keys = self.queue.keys_up_to(self.ticket.id()).await?.into_iter().peekable();
        let is_queued = keys.next_if_eq(&self.queue.ticket_key(self.ticket.id())).is_some();
        probes::LOCK_QUEUE_READ.widen();
        Ok(Place { revision, is_queued, ahead: keys.next() })
    }

    /// Returns steps that attach a key to the contender's lease, and that fail once the ticket is revoked.
    fn put(&self, key: &[u8], value: &[u8]) -> Vec<Step> {
        self.leases().map(|lease| Step::put_with(key, value, lease)).collect()
    }

    fn enqueue(&self) -> Vec<Step> {
        self.put(&self.queue.ticket_key(self.ticket.id()), &self.value)
    }

    /// Creates the token key, unless it has changed since `revision`, along with the steps for either case. Returns the
    /// token if this contender holds the lock.
    ///
    /// A failed claim can never succeed later, so retrying it resolves an unknown outcome.
    async fn claim(
        &self,
        revision: Revision,
        mut then: Vec<Step>,
        mut otherwise: Vec<Step>,
    ) -> Result<Option<Revision>> {
        let key = self.queue.token_key();
        let ticket = hex(self.ticket.id());
        let conditions = vec![Condition::absent(&key), Condition::unchanged(KeyRange::key(&key), revision)];
        then.extend(self.put(&key, ticket.as_bytes()));
        then.extend([Step::put_with(self.queue.holder_key(), &self.value, self.lease_id()), Step::get(&key)]);
        otherwise.push(Step::get(&key));
        let outcome = self.queue.db.transact(Transaction { conditions, then, otherwise }).await?;
        Ok(match outcome.results.last() {
            Some(StepResult::Value(Some(stored))) if !probes::LOCK_TAKEN.finds(stored.value != ticket) => {
                Some(stored.created)
            }
            _ => None,
        })
    }

    /// Checks that the leases have outlived the claim, whose response may have been delayed.
    async fn confirm(&self) -> Result<()> {
        // Recent renewals have failed. Without a fresh one, the lock would be reported as lost almost immediately.
        if self.ticket.time_left() < self.ticket.ttl() / 2 {
            for lease in self.leases() {
                lease.keep_alive().await?;
            }
        }
        self.lapsed_lease().map_or(Ok(()), |lease| Err(Error::LeaseExpired(lease)))
    }

    /// Waits until `key` changes after `revision`, or until there is another reason to read the queue again.
    async fn wait_behind(&self, key: Bytes, revision: Revision) -> Result<()> {
        // Nodes look up single-key watchers by hash, but test each write against every watched range.
        let spec = WatchSpec { range: KeyRange::key(key), after: Some(revision), values: false };
        let changed = async { self.queue.db.watch_with(spec).await?.next().await.transpose() };
        // Only the cluster knows whether a locally lapsed lease still exists, because its clock stops during elections.
        let in_doubt = async {
            match self.lapsed_lease() {
                Some(_) => sleep(self.ticket.ttl() / CHECKS_PER_TTL).await,
                None => self.lapsed().await,
            }
        };
        tokio::select! {
            biased;
            changed = changed => match changed {
                Err(error) if is_temporary(&error) => sleep(self.queue.watch_pause()).await,
                changed => drop(changed?),
            },
            () = in_doubt => {}
        }
        Ok(())
    }

    fn leases(&self) -> impl Iterator<Item = &Lease> {
        iter::once(&self.ticket).chain(&self.shared)
    }

    /// Returns the lease that the keys are attached to.
    pub(super) fn lease_id(&self) -> LeaseId {
        self.shared.as_ref().unwrap_or(&self.ticket).id()
    }

    /// Returns a lease that may have expired, by this process's clock.
    pub(super) fn lapsed_lease(&self) -> Option<LeaseId> {
        self.leases().find(|lease| lease.time_left().is_zero()).map(Lease::id)
    }

    /// Completes when a lease may have expired.
    pub(super) async fn lapsed(&self) {
        let shared = async {
            match &self.shared {
                Some(lease) => lease.lost().await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            () = self.ticket.lost() => {}
            () = shared => {}
        }
    }

    /// Leaves the queue. If this fails or is cancelled, dropping the contender tries again.
    pub(super) async fn leave(&self) -> Result<()> {
        self.ticket.abandon();
        self.queue.remove(self.ticket.id(), self.shared.is_some()).await?;
        self.has_left.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Leaves the queue in a background task. From now on, the ticket counts as lapsed.
    pub(super) fn leave_in_background(&self) {
        self.ticket.abandon();
        if self.has_left.swap(true, Ordering::Relaxed) {
            return;
        }
        let queue = self.queue.clone();
        let ticket = self.ticket.id();
        let shared = self.shared.as_ref().map(Lease::downgrade);
        self.runtime.spawn(async move {
            let mut backoff = queue.backoff();
            while let Err(error) = queue.remove(ticket, shared.is_some()).await {
                // The keys expire on their own, unless the application still renews their lease.
                let is_in_use = shared.as_ref().and_then(Weak::upgrade).is_some_and(|it| it.valid_until().is_some());
                if !is_in_use || !is_temporary(&error) {
                    return;
                }
                sleep(backoff.next_pause()).await;
            }
        });
    }
}

impl Drop for Contender {
    fn drop(&mut self) {
        self.leave_in_background();
    }
}

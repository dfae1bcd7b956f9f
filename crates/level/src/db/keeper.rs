//! Batched lease keep-alives in the background.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use coracle_kv::{Error, KvExt, LeaseId, Result, WriteRequest, WriteResponse};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout, timeout_at},
};

use super::{
    lease::{LeaseState, after},
    session::Shared,
};

/// Maximum number of leases in a request, unless the node's limit is lower.
const BATCH_MAX: usize = 10_000;
/// A lease is renewed this many times per TTL, so that two attempts may fail.
const RENEWALS: u32 = 3;
/// Leases that are due within TTL / `SHARED` share a request.
const SHARED: u32 = 10;
/// Minimum time to wait for a response before retrying.
const ATTEMPT_MIN: Duration = Duration::from_millis(50);
/// Maximum delay after a failed request.
const RETRY_MAX: Duration = Duration::from_secs(1);
/// Queue length below which dropped leases are not worth removing early.
const PURGE_LEN_MIN: usize = 1024;

/// The leases to renew, shared by all handles to a store. One task runs while the queue is not empty.
#[derive(Default)]
pub(super) struct Keeper {
    queue: Mutex<Queue>,
    /// Notified when a lease is added, which may be due before all others.
    added: Arc<Notify>,
}

struct Queue {
    /// Leases by next renewal time. A lease whose handles were dropped is removed when it comes due.
    leases: BTreeMap<(Instant, LeaseId), Weak<LeaseState>>,
    /// Queue length at which dropped leases are purged early. A contended lock drops many leases long before they are
    /// due.
    purge_len: usize,
    batch_max: usize,
    has_task: bool,
}

impl Default for Queue {
    fn default() -> Queue {
        Queue { leases: BTreeMap::new(), purge_len: PURGE_LEN_MIN, batch_max: BATCH_MAX, has_task: false }
    }
}

impl Keeper {
    /// Renews a lease from now on, until its last handle is dropped.
    pub(super) fn add(&self, shared: &Arc<Shared>, lease: &Arc<LeaseState>) {
        let now = Instant::now();
        // The lease may have little time left.
        let left = lease.valid_until().map_or(Duration::ZERO, |until| until.saturating_duration_since(now));
        self.add_at(shared, after(now, left.min(lease.ttl) / RENEWALS), lease);
    }

    fn add_at(&self, shared: &Arc<Shared>, due: Instant, lease: &Arc<LeaseState>) {
        let mut queue = self.queue.lock();
        if queue.leases.len() >= queue.purge_len {
            queue.leases.retain(|_, lease| lease.strong_count() > 0);
            queue.purge_len = PURGE_LEN_MIN.max(2 * queue.leases.len());
        }
        queue.leases.insert((due, lease.id), Arc::downgrade(lease));
        let is_first = !std::mem::replace(&mut queue.has_task, true);
        drop(queue);
        if is_first {
            // The task must not keep the store open, because the store may be a node that stops with its last handle.
            tokio::spawn(run(Running(Some(Arc::downgrade(shared))), self.added.clone()));
        }
        self.added.notify_one();
    }

    /// Dequeues the leases for the next request. Returns the next due time if none is due yet, or `None` if the queue
    /// is empty.
    fn take_due(&self) -> Option<std::result::Result<Vec<Arc<LeaseState>>, Instant>> {
        let now = Instant::now();
        let mut queue = self.queue.lock();
        let batch_max = queue.batch_max;
        let mut due = Vec::new();
        let mut horizon = now;
        while let Some(first) = queue.leases.first_entry() {
            if first.key().0 > horizon || due.len() >= batch_max {
                break;
            }
            if let Some(lease) = first.remove().upgrade().filter(|lease| lease.valid_until().is_some()) {
                horizon = horizon.max(now + lease.ttl / SHARED);
                due.push(lease);
            }
        }
        if !due.is_empty() {
            return Some(Ok(due));
        }
        let next = queue.leases.first_key_value().map(|((next, _), _)| Err(*next));
        queue.has_task = next.is_some();
        next
    }
}

/// Guard for the keeper's task. If the task is dropped with its runtime, the next lease spawns a new one.
struct Running(Option<Weak<Shared>>);

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(shared) = self.0.take().and_then(|shared| shared.upgrade()) {
            shared.keeper.queue.lock().has_task = false;
        }
    }
}

/// Sends keep-alives until no leases or no store handles remain.
async fn run(mut running: Running, added: Arc<Notify>) {
    loop {
        let next = match running.0.as_ref().and_then(Weak::upgrade) {
            None => return,
            Some(shared) => match shared.keeper.take_due() {
                None => {
                    // Another task may have started already.
                    running.0 = None;
                    return;
                }
                Some(Err(next)) => next,
                Some(Ok(leases)) => {
                    tokio::spawn(renew(shared, leases));
                    continue;
                }
            },
        };
        let _ = timeout_at(next, added.notified()).await;
    }
}

/// Renews leases in one request, and requeues them.
async fn renew(shared: Arc<Shared>, leases: Vec<Arc<LeaseState>>) {
    let sent = Instant::now();
    let ttl = leases.iter().map(|lease| lease.ttl).min().unwrap_or_default();
    let repeat = || {
        let pause = (ttl / SHARED).min(RETRY_MAX);
        leases.iter().for_each(|lease| shared.keeper.add_at(&shared, Instant::now() + pause, lease));
    };
    let mut request =
        pin!(shared.kv().update(WriteRequest::KeepAlive(leases.iter().map(|lease| lease.id).collect()), None));
    let response = timeout((ttl / RENEWALS).max(ATTEMPT_MIN), &mut request).await;
    let is_late = response.is_err();
    let response = match response {
        Ok(response) => response,
        Err(_) => {
            // The shortest lease needs a retry by now. A late response still counts for the others, until they expire.
            repeat();
            let longest = leases.iter().map(|lease| lease.ttl).max().unwrap_or_default();
            let Ok(response) = timeout_at(after(sent, longest), request).await else { return };
            response
        }
    };
    match renewed_leases(response, leases.len()) {
        Ok(renewed) => {
            for (lease, is_renewed) in leases.iter().zip(renewed) {
                if !is_renewed {
                    lease.ended();
                    continue;
                }
                lease.renewed(sent);
                if !is_late {
                    shared.keeper.add_at(&shared, after(sent, lease.ttl / RENEWALS), lease);
                }
            }
        }
        Err(_) if is_late => {}
        Err(error) if error.is_retryable() || error.has_unknown_outcome() => repeat(),
        Err(Error::LimitExceeded { max, .. }) if leases.len() > 1 => {
            shared.keeper.queue.lock().batch_max = usize::try_from(max).unwrap_or(1).clamp(1, leases.len() / 2);
            leases.iter().for_each(|lease| shared.keeper.add_at(&shared, Instant::now(), lease));
        }
        Err(_) => leases.iter().for_each(|lease| lease.ended()),
    }
}

fn renewed_leases(response: Result<WriteResponse>, expected: usize) -> Result<Vec<bool>> {
    let renewed: Vec<bool> = response?.try_into()?;
    if renewed.len() != expected {
        return Err(Error::Unknown(format!("renewing {expected} leases returned {} results", renewed.len())));
    }
    Ok(renewed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering};

    use crate::{LeaseId, Level};
    use coracle_kv::{Answer, Call, SessionId, WriteRequest, WriteResponse};

    /// A store that grants and renews every lease.
    #[derive(Default)]
    struct Granting(AtomicU64);

    #[async_trait::async_trait]
    impl coracle_kv::Kv for Granting {
        async fn call(&self, call: Call) -> coracle_kv::Result<Answer> {
            let id = self.0.fetch_add(1, Ordering::Relaxed) + 1;
            Ok(match call {
                Call::OpenSession => Answer::Session(SessionId(id)),
                Call::Update { update: WriteRequest::Grant(_), .. } => {
                    Answer::Updated(WriteResponse::Granted(LeaseId(id)))
                }
                Call::Update { update: WriteRequest::KeepAlive(leases), .. } => {
                    Answer::Updated(WriteResponse::KeptAlive(vec![true; leases.len()]))
                }
                _ => Answer::Done,
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn dropped_leases_do_not_accumulate_until_they_are_due() {
        let db = Level::new(Arc::new(Granting::default()));
        let ttl = Duration::from_secs(3600);
        let kept = db.grant(ttl).await.unwrap().with_keep_alive();
        for _ in 0..2 * PURGE_LEN_MIN {
            drop(db.grant(ttl).await.unwrap().with_keep_alive());
        }
        assert!(db.store().sessions.shared.keeper.queue.lock().leases.len() <= PURGE_LEN_MIN);
        assert!(timeout(2 * ttl, kept.lost()).await.is_err());
    }
}

//! Client sessions, whose sequence numbers deduplicate retried writes (C22).

use std::{collections::VecDeque, mem, pin::pin, sync::Arc, time::Duration};

use async_trait::async_trait;
use coracle_kv::{AttemptError, Attempts, Failure, HandleOptions, IdempotencyKey, SessionId, unknown_after};
use parking_lot::Mutex;
use tokio::{
    sync::{Mutex as AsyncMutex, Notify},
    time::{Instant, timeout_at},
};

use crate::internal::probes;

/// Maximum distance from the floor to a new write's sequence number. Replicas must cache at least this many replies per
/// session.
const WINDOW: u64 = 512;

/// Maximum number of sessions in a pool. A stalled write blocks one session while the others continue.
const SESSIONS_MAX: usize = 8;

/// A session that has been idle this long is checked before the next write, because replicas may have evicted it.
const IDLE: Duration = Duration::from_secs(60);

/// Number of completed writes that widen a narrowed window by one.
const WRITES_PER_STEP: u64 = 4;

/// Time without progress after which a queued write is sent anyway, because the oldest write may never complete.
const STALL: Duration = Duration::from_secs(1);

/// Delay to suggest for a write that has timed out in a queue.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// A local or remote state machine that keeps sessions. Each call makes one attempt, which may fail with `E`.
#[async_trait]
pub trait SessionHost<E>: Sync {
    /// Opens a session.
    async fn open(&self) -> Result<SessionId, E>;

    /// Sends a write that changes nothing, and fails if its session has expired.
    async fn touch(&self, key: IdempotencyKey) -> Result<(), E>;
}

/// A client's sessions on one state machine.
///
/// Each write gets a sequence number in its session, which stays pending until the write completes. The floor is one
/// below the lowest pending number. Every attempt carries the current floor. Replicas deduplicate writes above the
/// floor, in any arrival order, and discard cached responses up to it.
///
/// Replicas also limit the bytes that a session caches, and a reply's size is not known in advance. A session that they
/// find full therefore narrows its window, and further writes queue in order until the floor approaches them.
#[derive(Default)]
pub struct SessionPool {
    /// Open sessions. A write uses the first session with room, so that stalled writes block as few as possible.
    sessions: Mutex<Vec<Arc<Session>>>,
    /// Held by the writer that opens or checks a session, so that other writers wait instead of opening more.
    opening: AsyncMutex<()>,
    /// Notified when a floor rises, which may make room for another write.
    write_ended: Arc<Notify>,
}

/// The result of looking for a session with room for a write.
enum Room {
    /// The write has begun in a session.
    Begun(SequencedWrite),
    /// The session has to be checked first.
    Unchecked(Arc<Session>),
    /// Another session has to be opened first.
    Unopened,
    /// All sessions are full.
    Full,
}

impl SessionPool {
    /// Retries a write until its outcome is known or the deadline passes. All attempts share one sequence number, so
    /// the write is applied at most once (C22).
    ///
    /// # Errors
    /// Returns the last attempt's error, or an unknown outcome if an earlier attempt may have been applied.
    pub async fn send<T, E: AttemptError, F: Future<Output = Result<T, E>>>(
        &self,
        host: &impl SessionHost<E>,
        options: &HandleOptions,
        mut attempt: impl FnMut(IdempotencyKey) -> F,
    ) -> Result<T, E> {
        let now = Instant::now();
        let mut attempts = Attempts::starting_at(now, options);
        // Boxing the rare paths and pinning each attempt keep this future small, because every write moves it.
        let write = match self.try_begin(1, now) {
            Some(write) => write,
            None => Box::pin(self.begin(host, 1, &mut attempts)).await?,
        };
        let mut may_have_committed = false;
        loop {
            let key = match write.key_if_due() {
                Some(key) => key,
                None if Box::pin(write.wait_until_due(attempts.deadline)).await => write.idempotency_key(),
                None if may_have_committed => return Err(unknown_after(&E::busy(RETRY_AFTER))),
                None => return Err(E::busy(RETRY_AFTER)),
            };
            probes::WRITE_NUMBERED.widen();
            let error = match attempts.call(pin!(attempt(key))).await {
                Ok(response) => {
                    probes::WRITE_RETRIED.reach_if(may_have_committed);
                    return Ok(response);
                }
                // Cached replies are discarded only once all earlier writes have completed, so waiting helps every
                // write but the oldest.
                Err(error) if error.failure() == Failure::SessionFull && key.floor + 1 < key.sequence => {
                    write.session.narrow_window(key.sequence - key.floor);
                    continue;
                }
                Err(error) => error,
            };
            may_have_committed |= error.failure() == Failure::Unknown;
            if Box::pin(attempts.pause(&error)).await {
                continue;
            }
            return Err(match error.failure() {
                Failure::SessionExpired => {
                    self.forget(&write);
                    error
                }
                Failure::Deterministic | Failure::Unknown => error,
                _ if may_have_committed => unknown_after(&error),
                _ => error,
            });
        }
    }

    /// Tells the replicas that all completed writes were answered, so that they discard the cached replies.
    ///
    /// # Errors
    /// Returns the last attempt's error.
    pub async fn acknowledge<E: AttemptError>(
        &self,
        host: &impl SessionHost<E>,
        options: &HandleOptions,
    ) -> Result<(), E> {
        let mut attempts = Attempts::new(options);
        let sessions = self.sessions.lock().clone();
        for session in sessions {
            self.check(host, &session, &mut attempts).await?;
        }
        Ok(())
    }

    pub(super) fn count(&self) -> usize {
        self.sessions.lock().len()
    }

    /// Empties the pool. The sessions stay open on the replicas.
    pub(super) fn take_all(&self) -> Vec<Arc<Session>> {
        mem::take(&mut *self.sessions.lock())
    }

    /// Begins a write in the first session with room for `count` writes.
    fn find_room(&self, count: u64, now: Instant) -> Room {
        let sessions = self.sessions.lock();
        let room = sessions.iter().find_map(|session| session.find_room(count, now));
        room.unwrap_or(if sessions.len() < SESSIONS_MAX { Room::Unopened } else { Room::Full })
    }

    /// Begins a write like [`SessionPool::begin`], unless that would wait.
    pub(super) fn try_begin(&self, count: u64, now: Instant) -> Option<SequencedWrite> {
        if let Room::Begun(write) = self.find_room(count, now) { Some(write) } else { None }
    }

    /// Allocates a fresh sequence number in a session with room for `count` writes. No replica may have seen the write
    /// in any session yet.
    pub(super) async fn begin<E: AttemptError>(
        &self,
        host: &impl SessionHost<E>,
        count: u64,
        attempts: &mut Attempts,
    ) -> Result<SequencedWrite, E> {
        let busy = |_| E::busy(RETRY_AFTER);
        loop {
            if let Some(write) = self.try_begin(count, Instant::now()) {
                return Ok(write);
            }
            // Register for notifications before checking again, to avoid a lost wake-up.
            let write_ended = self.write_ended.notified();
            match self.find_room(count, Instant::now()) {
                Room::Begun(write) => return Ok(write),
                Room::Full => timeout_at(attempts.deadline, write_ended).await.map_err(busy)?,
                Room::Unchecked(_) | Room::Unopened => {
                    let _opening = timeout_at(attempts.deadline, self.opening.lock()).await.map_err(busy)?;
                    match self.find_room(count, Instant::now()) {
                        Room::Begun(write) => return Ok(write),
                        Room::Full => {}
                        Room::Unchecked(session) => self.check(host, &session, attempts).await?,
                        Room::Unopened => {
                            let id = attempts.retry(|| host.open()).await?;
                            self.sessions.lock().push(Arc::new(Session::new(id, self.write_ended.clone())));
                        }
                    }
                }
            }
        }
    }

    /// Probes an idle session with an empty write, and drops the session if replicas have closed it.
    ///
    /// Otherwise the next write would find the session closed, and its outcome would be unknown.
    pub(super) async fn check<E: AttemptError>(
        &self,
        host: &impl SessionHost<E>,
        session: &Arc<Session>,
        attempts: &mut Attempts,
    ) -> Result<(), E> {
        let write = session.begin(&mut session.sequences.lock());
        match attempts.retry(|| host.touch(write.idempotency_key())).await {
            Ok(()) => session.sequences.lock().last_used = Instant::now(),
            Err(error) if error.failure() == Failure::SessionExpired => self.forget(&write),
            // Other writes have filled the reply cache, but the floor was still raised.
            Err(error) if error.failure() == Failure::SessionFull => {
                session.sequences.lock().last_used = Instant::now()
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Removes a write's expired session from the pool. Writes that were not sent in it use another session.
    pub(super) fn forget(&self, write: &SequencedWrite) {
        self.sessions.lock().retain(|session| !Arc::ptr_eq(session, &write.session));
    }
}

pub(super) struct Session {
    pub(super) id: SessionId,
    sequences: Mutex<Sequences>,
    write_ended: Arc<Notify>,
}

struct Sequences {
    /// Highest number up to which no write is pending.
    floor: u64,
    /// Whether each write above the floor is pending. The first always is.
    pending: VecDeque<bool>,
    /// Time at which the last write began, or the last check succeeded.
    last_used: Instant,
    /// Maximum distance from the floor at which a write is sent, times [`WRITES_PER_STEP`].
    credit: u64,
}

impl Session {
    fn new(id: SessionId, write_ended: Arc<Notify>) -> Session {
        let sequences = Sequences {
            floor: 0,
            pending: VecDeque::new(),
            last_used: Instant::now(),
            credit: WINDOW * WRITES_PER_STEP,
        };
        Session { id, sequences: Mutex::new(sequences), write_ended }
    }

    /// Records that replicas had no room for a write at this distance from the floor, which is at least 2.
    fn narrow_window(&self, distance: u64) {
        let mut sequences = self.sequences.lock();
        sequences.credit = sequences.credit.min(distance / 2 * WRITES_PER_STEP);
    }

    /// Waits until no write is pending, or until the deadline.
    pub(super) async fn wait_until_idle(&self, deadline: Instant) {
        self.wait_until(|sequences| sequences.pending.is_empty(), deadline).await;
    }

    /// Waits until `holds` is true for the sequence numbers. Returns `false` at the deadline.
    async fn wait_until(&self, holds: impl Fn(&Sequences) -> bool, deadline: Instant) -> bool {
        loop {
            let write_ended = self.write_ended.notified();
            if holds(&self.sequences.lock()) {
                return true;
            }
            if timeout_at(deadline, write_ended).await.is_err() {
                return false;
            }
        }
    }

    /// Begins a write, unless replicas may have closed the session. Returns `None` if the next `count` sequence numbers
    /// are too far from the floor.
    fn find_room(self: &Arc<Session>, count: u64, now: Instant) -> Option<Room> {
        let mut sequences = self.sequences.lock();
        if sequences.pending.len() as u64 + count > WINDOW {
            return None;
        }
        if now.saturating_duration_since(sequences.last_used) >= IDLE {
            return Some(Room::Unchecked(self.clone()));
        }
        sequences.last_used = now;
        Some(Room::Begun(self.begin(&mut sequences)))
    }

    fn begin(self: &Arc<Session>, sequences: &mut Sequences) -> SequencedWrite {
        sequences.pending.push_back(true);
        SequencedWrite { session: self.clone(), sequence: sequences.floor + sequences.pending.len() as u64 }
    }
}

/// A write's sequence number, which stays pending until this is dropped.
pub(super) struct SequencedWrite {
    session: Arc<Session>,
    sequence: u64,
}

impl SequencedWrite {
    /// Returns the idempotency key for the next attempt, with the current floor.
    pub(super) fn idempotency_key(&self) -> IdempotencyKey {
        let floor = self.session.sequences.lock().floor;
        IdempotencyKey { session: self.session.id, sequence: self.sequence, floor }
    }

    /// Like [`SequencedWrite::idempotency_key`], unless the write is outside its session's window.
    #[inline]
    fn key_if_due(&self) -> Option<IdempotencyKey> {
        let sequences = self.session.sequences.lock();
        let key = IdempotencyKey { session: self.session.id, sequence: self.sequence, floor: sequences.floor };
        (key.sequence - key.floor <= sequences.credit / WRITES_PER_STEP).then_some(key)
    }

    /// Waits until the write is inside the window, or the floor has stalled. Returns `false` at the deadline.
    async fn wait_until_due(&self, deadline: Instant) -> bool {
        loop {
            let floor = self.idempotency_key().floor;
            if self.key_if_due().is_some() {
                return true;
            }
            let until = deadline.min(Instant::now() + STALL);
            let has_risen = self.session.wait_until(|sequences| sequences.floor > floor, until).await;
            let is_in_time = Instant::now() < deadline;
            if !has_risen || !is_in_time {
                return is_in_time;
            }
        }
    }

    pub(super) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Begins another write in the same session, if it has room.
    pub(super) fn next(&self, now: Instant) -> Option<SequencedWrite> {
        if let Some(Room::Begun(write)) = self.session.find_room(1, now) { Some(write) } else { None }
    }

    /// Abandons a write whose outcome is unknown.
    pub(super) fn abandon(self) -> AbandonedWrite {
        AbandonedWrite { session: self.session.clone(), sequence: self.sequence }
    }
}

/// A write that may still be applied until it is fenced.
#[derive(Clone)]
pub(super) struct AbandonedWrite {
    pub(super) session: Arc<Session>,
    sequence: u64,
}

impl AbandonedWrite {
    /// Waits until all earlier writes in the session have completed. Returns `false` at the deadline.
    pub(super) async fn wait_for_floor(&self, deadline: Instant) -> bool {
        self.session.wait_until(|sequences| sequences.floor >= self.sequence, deadline).await
    }
}

impl PartialEq for AbandonedWrite {
    fn eq(&self, other: &AbandonedWrite) -> bool {
        (self.session.id, self.sequence) == (other.session.id, other.sequence)
    }
}

impl Drop for SequencedWrite {
    fn drop(&mut self) {
        let mut sequences = self.session.sequences.lock();
        let place = (self.sequence - sequences.floor - 1) as usize;
        sequences.pending[place] = false;
        sequences.credit = (sequences.credit + 1).min(WINDOW * WRITES_PER_STEP);
        if place > 0 {
            return;
        }
        while sequences.pending.front() == Some(&false) {
            sequences.pending.pop_front();
            sequences.floor += 1;
        }
        drop(sequences);
        self.session.write_ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin(session: &Arc<Session>) -> Option<SequencedWrite> {
        match session.find_room(1, Instant::now()) {
            Some(Room::Begun(write)) => Some(write),
            _ => None,
        }
    }

    #[test]
    fn c22_floor_is_below_the_lowest_pending_write() {
        let session = Arc::new(Session::new(SessionId(1), Arc::default()));
        let first = begin(&session).unwrap();
        let second = begin(&session).unwrap();
        let third = begin(&session).unwrap();
        assert_eq!((first.sequence, second.sequence, third.sequence), (1, 2, 3));
        assert_eq!(third.idempotency_key().floor, 0);
        drop(second);
        assert_eq!(third.idempotency_key().floor, 0, "the first write is still pending");
        drop(first);
        assert_eq!(third.idempotency_key().floor, 2);
        drop(third);
        let fourth = begin(&session).unwrap();
        assert_eq!((fourth.sequence, fourth.idempotency_key().floor), (4, 3));
    }

    #[tokio::test(start_paused = true)]
    async fn narrowed_window_queues_writes_until_the_floor_rises_or_stalls() {
        let session = Arc::new(Session::new(SessionId(1), Arc::default()));
        let [first, second, third] = [(); 3].map(|()| begin(&session).unwrap());
        session.narrow_window(2);
        assert!(first.key_if_due().is_some() && second.key_if_due().is_none());
        drop(first);
        assert!(second.key_if_due().is_some());
        assert!(!third.wait_until_due(Instant::now() + STALL / 2).await);
        assert!(third.wait_until_due(Instant::now() + STALL * 2).await);
        drop((second, third));
        (0..WINDOW * WRITES_PER_STEP).for_each(|_| drop(begin(&session)));
        let writes: Vec<_> = (0..WINDOW).map(|_| begin(&session).unwrap()).collect();
        assert!(writes.iter().all(|write| write.key_if_due().is_some()), "the window has recovered");
    }

    #[test]
    fn sequence_numbers_stay_within_the_window() {
        let session = Arc::new(Session::new(SessionId(1), Arc::default()));
        let first = begin(&session).unwrap();
        for _ in 1..WINDOW {
            drop(begin(&session).unwrap());
        }
        assert!(begin(&session).is_none());
        drop(first);
        assert!(begin(&session).is_some());
    }
}

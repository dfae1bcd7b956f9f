//! Subscriptions to a node's observations.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    future::poll_fn,
    mem,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
    task::{Context, Poll, Waker},
};

use futures_core::Stream;
use parking_lot::Mutex;

use crate::observe::observation::Observation;

/// The observations that an [`Observer`] receives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Detail {
    /// Node and cluster changes, which are rare in a healthy cluster.
    #[default]
    Changes = 1,
    /// Changes, plus every message and applied batch. A busy node emits thousands per second.
    Traffic = 2,
}

/// Subscriptions to a node that has not started yet. Dropping this ends their streams.
#[derive(Default)]
pub struct Observers(Arc<ObserverList>);

impl Observers {
    /// Creates an observer that buffers up to `events_max` observations. Beyond that, it loses the oldest and is told
    /// how many it missed.
    pub fn observe(&self, detail: Detail, events_max: usize) -> Observer {
        self.0.clone().observe(detail, events_max)
    }

    pub(crate) fn list(&self) -> Arc<ObserverList> {
        self.0.clone()
    }
}

impl Drop for Observers {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl fmt::Debug for Observers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observers").finish_non_exhaustive()
    }
}

/// A node's observers and their queued observations.
#[derive(Default)]
pub(crate) struct ObserverList {
    /// Highest detail that any observer has requested, or 0 if there are none. Without observers, an observation costs
    /// only this load.
    detail: AtomicU8,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    queues: BTreeMap<u64, Queue>,
    next_id: u64,
    is_closed: bool,
}

struct Queue {
    detail: Detail,
    events_max: usize,
    waiting: VecDeque<Observation>,
    /// Number of observations dropped ahead of the queued observations.
    missed: u64,
    waker: Option<Waker>,
}

impl ObserverList {
    pub(crate) fn observe(self: Arc<Self>, detail: Detail, events_max: usize) -> Observer {
        let mut state = self.state.lock();
        let id = state.next_id;
        state.next_id += 1;
        let queue = Queue { detail, events_max: events_max.max(1), waiting: VecDeque::new(), missed: 0, waker: None };
        state.queues.insert(id, queue);
        self.update_detail(&state);
        drop(state);
        Observer { id, list: self }
    }

    /// Publishes an observation, which is created only if an observer has asked for its detail.
    #[inline]
    pub(crate) fn publish(&self, detail: Detail, observation: impl FnOnce() -> Observation) {
        if self.is_observed(detail) {
            self.push(detail, &observation());
        }
    }

    /// Returns whether an observer has asked for this detail.
    #[inline]
    pub(crate) fn is_observed(&self, detail: Detail) -> bool {
        self.detail.load(Ordering::Relaxed) >= detail as u8
    }

    fn push(&self, detail: Detail, observation: &Observation) {
        let mut wakers = Vec::new();
        for queue in self.state.lock().queues.values_mut().filter(|queue| queue.detail >= detail) {
            if queue.waiting.len() >= queue.events_max {
                queue.waiting.pop_front();
                queue.missed += 1;
            }
            queue.waiting.push_back(observation.clone());
            wakers.extend(queue.waker.take());
        }
        // Wake after unlocking, because a waker may run its observer immediately.
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Ends every observer's stream after its queued observations.
    fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        let wakers: Vec<Waker> = state.queues.values_mut().filter_map(|queue| queue.waker.take()).collect();
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }

    fn poll_next(&self, id: u64, context: &Context<'_>) -> Poll<Option<Observation>> {
        let mut state = self.state.lock();
        let is_closed = state.is_closed;
        // The queue exists as long as its observer, which is the caller.
        let Some(queue) = state.queues.get_mut(&id) else { return Poll::Ready(None) };
        if queue.missed > 0 {
            return Poll::Ready(Some(Observation::Missed { count: mem::take(&mut queue.missed) }));
        }
        let next = queue.waiting.pop_front();
        if next.is_some() || is_closed {
            return Poll::Ready(next);
        }
        queue.waker = Some(context.waker().clone());
        Poll::Pending
    }

    fn remove(&self, id: u64) {
        let mut state = self.state.lock();
        let removed = state.queues.remove(&id);
        self.update_detail(&state);
        drop(state);
        // A waker may belong to a task that drops another observer on this node.
        drop(removed);
    }

    /// Updates `detail` after the queues have changed. The caller holds the lock, so that the last change wins.
    fn update_detail(&self, state: &State) {
        let highest = state.queues.values().map(|queue| queue.detail as u8).max();
        self.detail.store(highest.unwrap_or(0), Ordering::Relaxed);
    }
}

/// A stream of a node's observations. It ends when the node stops or fails to start.
///
/// A slow observer never delays the node. Its oldest observations are dropped and replaced by [`Observation::Missed`].
pub struct Observer {
    id: u64,
    list: Arc<ObserverList>,
}

impl Observer {
    /// Waits for the next observation. Returns `None` at the end of the stream.
    pub async fn next(&mut self) -> Option<Observation> {
        poll_fn(|context| self.list.poll_next(self.id, context)).await
    }
}

impl Stream for Observer {
    type Item = Observation;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Observation>> {
        self.list.poll_next(self.id, context)
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        self.list.remove(self.id);
    }
}

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observer").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use coracle_core::{Index, NodeId};

    use super::*;

    fn applied(index: u64) -> Observation {
        Observation::Applied { index: Index(index) }
    }

    fn connected() -> Observation {
        Observation::PeerConnected { peer: NodeId(2) }
    }

    #[tokio::test]
    async fn a_slow_observer_misses_the_oldest_observations_and_gets_their_number() {
        let observers = Observers::default();
        let mut slow = observers.observe(Detail::Traffic, 2);
        let mut fast = observers.observe(Detail::Traffic, 9);
        for index in 1..=5 {
            observers.0.publish(Detail::Traffic, || applied(index));
        }
        drop(observers);
        for expected in [Observation::Missed { count: 3 }, applied(4), applied(5)] {
            assert_eq!(slow.next().await, Some(expected));
        }
        for index in 1..=5 {
            assert_eq!(fast.next().await, Some(applied(index)));
        }
        assert_eq!((slow.next().await, fast.next().await), (None, None));
    }

    #[tokio::test]
    async fn an_observation_is_created_only_for_an_observer_of_its_detail() {
        let observers = Observers::default();
        let publish = |detail, observation: Observation| {
            let mut is_created = false;
            observers.0.publish(detail, || {
                is_created = true;
                observation
            });
            is_created
        };
        assert!(!publish(Detail::Changes, connected()));
        let mut changes = observers.observe(Detail::Changes, 9);
        assert!(!publish(Detail::Traffic, applied(1)));
        let traffic = observers.observe(Detail::Traffic, 9);
        assert!(publish(Detail::Traffic, applied(2)) && publish(Detail::Changes, connected()));
        assert_eq!(changes.next().await, Some(connected()), "the other observer's detail does not count");
        drop(traffic);
        assert!(!publish(Detail::Traffic, applied(3)));
        drop(changes);
        assert!(!publish(Detail::Changes, connected()));
    }

    #[tokio::test]
    async fn a_waiting_observer_is_woken_by_an_observation_and_by_the_end() {
        let observers = Observers::default();
        let mut observer = observers.observe(Detail::Changes, 9);
        let waiting = tokio::spawn(async move { (observer.next().await, observer.next().await) });
        tokio::task::yield_now().await;
        observers.0.publish(Detail::Changes, connected);
        tokio::task::yield_now().await;
        drop(observers);
        assert_eq!(waiting.await.unwrap(), (Some(connected()), None));
    }
}

//! The large calls that wait for a place in the node's queue.
//!
//! A place goes to a waiting call as soon as it is released. If calls had to compete for it, the pipeline that has
//! released it would always win. Owners take turns, and each owner's calls keep their order.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::oneshot, time::timeout};

use super::{Account, Budget, LARGE_CALLS_BYTES_MAX, Pool, Purpose, Reservation, account::Owner, eviction::Victims};

/// Interval at which a waiting call looks for stalled connections.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Line(Mutex<State>);

#[derive(Default)]
struct State {
    last_number: u64,
    /// Each owner's calls by their number, in the order of the owners' turns.
    owners: VecDeque<(Arc<Owner>, BTreeMap<u64, Waiter>)>,
}

struct Waiter {
    account: Account,
    bytes: usize,
    place: oneshot::Sender<Reservation>,
}

/// Leaves the line when it is dropped.
struct Ticket<'a> {
    line: &'a Line,
    number: u64,
}

impl Line {
    fn join(&self, waiter: Waiter) -> Ticket<'_> {
        let owner = waiter.account.owner();
        let state = &mut *self.0.lock();
        state.last_number += 1;
        let number = state.last_number;
        match state.owners.iter_mut().find(|(other, _)| Arc::ptr_eq(other, &owner)) {
            Some((_, waiters)) => drop(waiters.insert(number, waiter)),
            None => state.owners.push_back((owner, BTreeMap::from([(number, waiter)]))),
        }
        Ticket { line: self, number }
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let owners = &mut self.line.0.lock().owners;
        if let Some(at) = owners.iter_mut().position(|(_, waiters)| waiters.remove(&self.number).is_some())
            && owners[at].1.is_empty()
        {
            owners.remove(at);
        }
    }
}

impl Budget {
    /// Hands out the free places.
    pub(super) fn advance_line(&self) {
        let mut state = self.0.line.0.lock();
        let mut granted = Vec::new();
        let mut at = 0;
        while self.gauge(Pool::LargeCalls).bytes.load(SeqCst) < LARGE_CALLS_BYTES_MAX
            && let Some(first) = state.owners.get_mut(at).and_then(|(_, waiters)| waiters.first_entry())
        {
            let mut place = first.get().account.reservation(Purpose::LargeCall);
            // A connection that has stopped reading would only hold on to the place.
            if first.get().account.is_stalled() || !place.try_add(first.get().bytes) {
                at += 1;
                continue;
            }
            granted.push((first.remove().place, place));
            let served = state.owners.remove(at);
            state.owners.extend(served.filter(|(_, waiters)| !waiters.is_empty()));
        }
        // A place whose call has just been dropped is released, which takes the lock again.
        drop(state);
        granted.into_iter().for_each(|(sender, place)| drop(sender.send(place)));
    }
}

impl Account {
    /// Waits for a place for a large call.
    pub(super) async fn wait_in_line(&self, bytes: usize) -> Reservation {
        let (place, mut granted) = oneshot::channel();
        let _ticket = self.budget().0.line.join(Waiter { account: self.clone(), bytes, place });
        loop {
            self.budget().advance_line();
            if let Ok(place) = timeout(CHECK_INTERVAL, &mut granted).await {
                let Ok(place) = place else { unreachable!("a call leaves the line only with its place") };
                return place;
            }
            self.evict(Pool::LargeCalls, bytes, Victims::Stalled);
        }
    }
}

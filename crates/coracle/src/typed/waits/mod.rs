//! Watches and permits (C42). A commit only signals one task per node, which repeats the waiting queries in polls.
//!
//! A wait ends with its first result, and a watch then starts another. The node therefore keeps no answers, and nothing
//! queues up for a slow client.

mod handle;
mod table;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_core::{NodeId, RejectReason, Role};
use coracle_level::auth::UserId;
use coracle_node::{Consistency, RequestError, WeakGroup};
use coracle_typed::{
    Permit,
    internal::{Seen, count_in, decode_poll, encode_poll},
};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, sleep_until},
};

use self::table::{Place, Table};
use super::{TypedClient, TypedError, handle::encoded_answer};
use crate::internal::probes;

/// Interval at which the task checks the leader and the permits.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Polls take at most one part in this many of the state machine's time.
const SHARE_DIVISOR: u32 = 5;
/// Estimated cost of a poll besides its queries: two thread switches, and waking the task.
const POLL_OVERHEAD: Duration = Duration::from_micros(50);
/// Shortest pause between polls, which is tokio's timer resolution. Shorter ones add up.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// Pause after a failed poll, so that the restarted waits cannot spin.
const FAILURE_PAUSE: Duration = Duration::from_millis(50);

/// The result for which a client waits.
#[derive(Clone, Copy, Debug)]
pub enum Goal {
    /// An answer that [follows](Seen::follows) this one.
    Change(Option<Seen>),
    /// A permit.
    Permit,
}

/// A reached [`Goal`].
#[derive(Debug)]
pub enum Reached {
    /// The encoded index and answer.
    Answer(Bytes),
    /// The permit.
    Permit(Permit),
}

/// The end of a wait in the table.
pub(super) enum Woken {
    Reached(Reached),
    /// The answer is large, or the query has failed. Send it, and pass the response to [`Goal::check`].
    Unread,
    /// The node has lost its leader, or cannot answer queries.
    Interrupted,
}

impl Goal {
    /// Returns the result in a query's response, or `None` if the wait continues.
    pub(super) fn check(self, response: &Bytes) -> Result<Option<Reached>, TypedError> {
        let value = encoded_answer(response)?;
        match self {
            Goal::Change(known) => {
                Ok(Seen::of(value).follows(known).then(|| Reached::Answer(response.slice_ref(value))))
            }
            Goal::Permit if count_in(value).is_some() => Ok(None),
            Goal::Permit => Err(TypedError::Query("a permit needs a query whose answer is an integer".to_owned())),
        }
    }
}

/// A node's waits.
#[derive(Default)]
pub(super) struct Waits {
    table: Mutex<Table>,
    /// Notified when a query becomes due without a commit.
    due: Notify,
}

/// A waiter's place, and then its permit. Dropping it gives that up.
struct Ticket {
    waits: Arc<Waits>,
    place: Place,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if self.waits.table.lock().remove(self.place) {
            self.waits.due.notify_one();
        }
    }
}

impl TypedClient {
    /// Waits for a poll that starts after this call, and reaches `goal`. `owner` is the user whose turns it takes.
    pub(super) async fn wait(&self, owner: Option<UserId>, query: &Bytes, goal: Goal) -> Woken {
        let (place, result, has_task) = {
            let mut table = self.waits.table.lock();
            let (place, result) = table.add(owner, query, goal);
            (place, result, std::mem::replace(&mut table.has_task, true))
        };
        let ticket = Ticket { waits: Arc::clone(&self.waits), place };
        if !has_task {
            let task = Task { waits: Arc::clone(&self.waits), node: self.node().downgrade(), is_done: false };
            self.node().runtime().spawn(task.run(self.link.history_changed()));
        }
        self.waits.due.notify_one();
        match (result.await.map(|polled| polled.value), goal) {
            (Ok(Some(value)), Goal::Change(_)) => Woken::Reached(Reached::Answer(value)),
            (Ok(Some(value)), Goal::Permit) if count_in(&value).is_some() => {
                Woken::Reached(Reached::Permit(Permit::new(ticket)))
            }
            (Ok(_), _) => Woken::Unread,
            (Err(_), _) => Woken::Interrupted,
        }
    }
}

/// The task that polls while there are waits. Dropping it earlier interrupts them.
struct Task {
    waits: Arc<Waits>,
    node: WeakGroup,
    is_done: bool,
}

impl Task {
    async fn run(mut self, changed: watch::Receiver<()>) {
        self.is_done = tokio::select! {
            biased;
            is_done = self.supervise() => is_done,
            _ = async {
                self.poll(changed).await;
                sleep(FAILURE_PAUSE).await;
            } => false,
        };
    }

    /// Closes old permits. Returns `true` once there are no waits, and `false` if the leader changes first: a replica
    /// without a leader may never learn of the change that its waiters need.
    async fn supervise(&self) -> bool {
        let first = self.leader();
        loop {
            sleep(CHECK_INTERVAL).await;
            if first.is_none() || self.leader() != first {
                return false;
            }
            let mut table = self.waits.table.lock();
            if table.expire_permits(Instant::now()) {
                self.waits.due.notify_one();
            }
            if table.is_empty() {
                table.clear();
                return true;
            }
        }
    }

    /// Returns the leader from which the replica applies entries.
    fn leader(&self) -> Option<NodeId> {
        let node = self.node.upgrade().filter(|node| node.is_running() && node.suspension().is_none())?;
        let status = node.raft_status();
        status.leader.filter(|_| status.membership.node(status.id).is_some())
    }

    /// Repeats the due queries, until a poll fails.
    async fn poll(&self, mut changed: watch::Receiver<()>) -> Option<()> {
        let mut rested_at = Instant::now();
        loop {
            // This precedes the poll, so that a commit during the poll causes another.
            if changed.borrow_and_update().has_changed() {
                self.waits.table.lock().make_all_due();
            }
            let Some(batch) = self.waits.table.lock().take_batch() else {
                tokio::select! {
                    biased;
                    result = changed.changed() => result.ok().map(|()| changed.mark_changed())?,
                    () = self.waits.due.notified() => {}
                }
                continue;
            };
            let start = Instant::now();
            let node = self.node.upgrade()?;
            // A follower may receive a command's reply before it applies the command.
            let is_behind = batch.is_recount && node.raft_status().role != Role::Leader;
            let consistency = if is_behind { Consistency::Linearizable } else { Consistency::Stale };
            let response = node.query(encode_poll(batch.queries()), consistency).await;
            drop(node);
            if response == Err(RequestError::Rejected(RejectReason::Busy)) {
                // Restarting all waits would add to the overload.
                self.waits.table.lock().finish_batch(batch, Vec::new(), start);
                sleep(FAILURE_PAUSE).await;
                continue;
            }
            if probes::WAIT_SUBSCRIBED_LATE.is_on() {
                changed.mark_unchanged();
            }
            let (spent, results) = decode_poll(&response.ok()?.data);
            (!results.is_empty()).then_some(())?;
            self.waits.table.lock().finish_batch(batch, results, Instant::now());
            rested_at = rested_at.max(start) + SHARE_DIVISOR * (spent + POLL_OVERHEAD);
            if rested_at >= Instant::now() + PAUSE_MIN {
                sleep_until(rested_at).await;
            }
        }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        if !self.is_done {
            self.waits.table.lock().clear();
        }
    }
}

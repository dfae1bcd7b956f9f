//! The queries on which a node's clients wait, and the order in which they are repeated.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    mem,
    ops::Bound::{Excluded, Unbounded},
    time::Duration,
};

use bytes::Bytes;
use coracle_level::auth::UserId;
use coracle_typed::internal::{Polled, count_in};
use tokio::{sync::oneshot, time::Instant};

use super::Goal;
use crate::internal::probes;

/// Maximum number of queries in a poll.
const BATCH_MAX: usize = 64;
/// Time after which a permit closes, in case its client hangs.
const PERMIT_LIFETIME: Duration = Duration::from_secs(1);

/// Identifies a waiter, and then its permit.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    group: u64,
    waiter: u64,
}

/// A queue of due queries. Lanes take turns, so neither another user's waits nor a user's own watches can hold up a
/// worker or a first answer.
type Lane = (Option<UserId>, Kind);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Permits,
    FirstAnswers,
    Changes,
}

struct Waiter {
    user: Option<UserId>,
    goal: Goal,
    result: oneshot::Sender<Polled>,
}

/// The waiters that share a query.
struct Group {
    /// Whether the waiters want permits, and the query.
    key: (bool, Bytes),
    /// The user who has begun to wait first.
    owner: Option<UserId>,
    waiters: BTreeMap<u64, Waiter>,
    /// The waiters for permits, by user. Users take turns, so that one cannot starve the others by hoarding permits.
    by_user: BTreeSet<(Option<UserId>, u64)>,
    /// The user who has received the last permit.
    last_served: Option<UserId>,
    permits: BTreeSet<u64>,
    /// The latest answer's hash, and the first waiter that has not been compared with it.
    compared: Option<(u64, u64)>,
}

/// The groups in one poll.
pub(super) struct Batch {
    /// Each group's lane, ID and query, and its open permits. One that closes later may not be in the count yet.
    groups: Vec<(Lane, u64, Bytes, usize)>,
    /// The first waiter that has begun after the poll, and so must not receive its answers.
    too_late: u64,
    /// Whether a permit has closed since the previous batch.
    pub(super) is_recount: bool,
}

impl Batch {
    pub(super) fn queries(&self) -> impl Iterator<Item = &[u8]> {
        self.groups.iter().map(|(_, _, query, _)| &query[..])
    }
}

/// All waits on a node. Each group is either idle or in one lane.
#[derive(Default)]
pub(super) struct Table {
    /// Whether a task polls these waits.
    pub(super) has_task: bool,
    groups: HashMap<u64, Group>,
    by_key: HashMap<(bool, Bytes), u64>,
    idle: BTreeSet<u64>,
    lanes: BTreeMap<Lane, VecDeque<u64>>,
    /// The lane that has had the last turn.
    turn: Option<Lane>,
    /// Granted permits, oldest first.
    expiries: VecDeque<(Instant, Place)>,
    has_closed_permit: bool,
    /// The next ID for a group or a waiter. It is never reset, so a place from before a [`Table::clear`] finds nothing.
    next_id: u64,
}

impl Table {
    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Interrupts all waits, and forgets the task.
    pub(super) fn clear(&mut self) {
        *self = Table { next_id: self.next_id, ..Table::default() };
    }

    /// Adds a waiter, which receives a result from a later poll.
    pub(super) fn add(
        &mut self,
        owner: Option<UserId>,
        query: &Bytes,
        goal: Goal,
    ) -> (Place, oneshot::Receiver<Polled>) {
        let waiter = self.next_id;
        self.next_id += 1;
        let key = (matches!(goal, Goal::Permit), query.clone());
        let id = *self.by_key.entry(key.clone()).or_insert(waiter);
        let group = self.groups.entry(id).or_insert_with(|| {
            self.idle.insert(id);
            Group {
                key,
                owner,
                waiters: BTreeMap::new(),
                by_user: BTreeSet::new(),
                last_served: None,
                permits: BTreeSet::new(),
                compared: None,
            }
        });
        let (sender, receiver) = oneshot::channel();
        group.waiters.insert(waiter, Waiter { user: owner, goal, result: sender });
        group.by_user.extend(group.key.0.then_some((owner, waiter)));
        self.make_due(id, Kind::FirstAnswers);
        (Place { group: id, waiter }, receiver)
    }

    /// Removes a waiter or closes its permit. Returns whether the query has to be counted again.
    pub(super) fn remove(&mut self, place: Place) -> bool {
        let Some(group) = self.groups.get_mut(&place.group) else { return false };
        group.take(place.waiter);
        let had_permit = !probes::PERMIT_NEVER_CLOSED.is_on() && group.permits.remove(&place.waiter);
        self.has_closed_permit |= had_permit;
        if group.waiters.is_empty() && group.permits.is_empty() {
            self.by_key.remove(&group.key);
            self.groups.remove(&place.group);
            self.idle.remove(&place.group);
            return false;
        }
        if had_permit {
            self.make_due(place.group, Kind::Permits);
        }
        had_permit
    }

    /// Closes the permits that have been open for too long. Returns whether any query has to be counted again.
    pub(super) fn expire_permits(&mut self, now: Instant) -> bool {
        let mut is_due = false;
        while let Some((_, place)) = self.expiries.pop_front_if(|(at, _)| *at <= now) {
            is_due |= self.remove(place);
        }
        is_due
    }

    /// Records that the state has changed.
    pub(super) fn make_all_due(&mut self) {
        mem::take(&mut self.idle).into_iter().for_each(|id| self.enqueue(id, Kind::Changes));
    }

    fn make_due(&mut self, id: u64, kind: Kind) {
        if self.idle.remove(&id) {
            self.enqueue(id, kind);
        }
    }

    fn enqueue(&mut self, id: u64, kind: Kind) {
        if let Some(Group { key: (wants_permits, _), owner, .. }) = self.groups.get(&id) {
            self.lanes.entry((*owner, if *wants_permits { Kind::Permits } else { kind })).or_default().push_back(id);
        }
    }

    /// Takes the next due groups, one from each lane in turn.
    pub(super) fn take_batch(&mut self) -> Option<Batch> {
        let mut groups = Vec::new();
        let mut turn = self.turn;
        while groups.len() < BATCH_MAX {
            let later = turn.and_then(|turn| self.lanes.range((Excluded(turn), Unbounded)).next());
            let Some((&lane, _)) = later.or_else(|| self.lanes.first_key_value()) else { break };
            turn = Some(lane);
            let queue = self.lanes.entry(lane).or_default();
            let id = queue.pop_front();
            if queue.is_empty() {
                self.lanes.remove(&lane);
            }
            // A lane keeps the IDs of removed groups.
            if let Some((&id, group)) = id.and_then(|id| self.groups.get_key_value(&id)) {
                self.idle.insert(id);
                groups.push((lane, id, group.key.1.clone(), group.permits.len()));
            }
        }
        let is_recount = !groups.is_empty() && mem::take(&mut self.has_closed_permit);
        (!groups.is_empty()).then_some(Batch { groups, too_late: self.next_id, is_recount })
    }

    /// Wakes the waiters whose goals a poll's `results` reach. Groups without a result keep their turn.
    pub(super) fn finish_batch(&mut self, mut batch: Batch, results: Vec<Polled>, now: Instant) {
        self.has_closed_permit |= batch.is_recount && results.is_empty();
        for (lane, id, ..) in batch.groups.split_off(results.len().min(batch.groups.len())).into_iter().rev() {
            if self.idle.remove(&id) {
                self.lanes.entry(lane).or_default().push_front(id);
            }
        }
        for ((lane, id, _, open), polled) in batch.groups.into_iter().zip(results) {
            self.turn = Some(lane);
            let Some(group) = self.groups.get_mut(&id) else { continue };
            match polled.value.as_deref().filter(|_| group.key.0).and_then(count_in) {
                Some(count) => {
                    let granted = group.grant(count.saturating_sub(open as u64), batch.too_late, &polled);
                    let expiry = |waiter| (now + PERMIT_LIFETIME, Place { group: id, waiter });
                    self.expiries.extend(granted.into_iter().map(expiry));
                }
                None => group.compare(batch.too_late, &polled),
            }
        }
    }
}

impl Group {
    fn take(&mut self, id: u64) -> Option<Waiter> {
        self.waiters.remove(&id).inspect(|waiter| _ = self.by_user.remove(&(waiter.user, id)))
    }

    fn wake(&mut self, id: u64, polled: &Polled) {
        self.take(id).into_iter().for_each(|waiter| drop(waiter.result.send(polled.clone())));
    }

    /// Grants up to `count` permits, and returns their waiters.
    fn grant(&mut self, count: u64, too_late: u64, polled: &Polled) -> Vec<u64> {
        self.compared = None;
        let mut granted = Vec::new();
        while (granted.len() as u64) < count {
            let later_users = self.by_user.range((Excluded((self.last_served, u64::MAX)), Unbounded));
            let Some(&(user, id)) = later_users.chain(&self.by_user).find(|(_, id)| *id < too_late) else { break };
            self.last_served = user;
            self.permits.insert(id);
            self.wake(id, polled);
            granted.push(id);
        }
        granted
    }

    /// Wakes the waiters to whom an answer is news. For those who want a permit, any answer but a count is.
    fn compare(&mut self, too_late: u64, polled: &Polled) {
        let first = self.compared.filter(|(hash, _)| *hash == polled.seen.hash).map_or(0, |(_, first)| first);
        self.compared = Some((polled.seen.hash, too_late));
        let is_news = |(_, waiter): &(&u64, &Waiter)| match waiter.goal {
            Goal::Change(known) => polled.seen.follows(known),
            Goal::Permit => true,
        };
        let woken: Vec<u64> = self.waiters.range(first..too_late).filter(is_news).map(|(id, _)| *id).collect();
        woken.into_iter().for_each(|id| self.wake(id, polled));
    }
}

#[cfg(test)]
mod tests {
    use coracle_typed::internal::Seen;

    use super::*;

    /// Answers the next batch with a count, and returns its queries.
    fn poll(table: &mut Table, count: u8) -> Vec<Vec<u8>> {
        let batch = table.take_batch().unwrap();
        let queries: Vec<_> = batch.queries().map(<[u8]>::to_vec).collect();
        let value = Bytes::from(vec![0x92, 1, count]);
        let polled = Polled { seen: Seen::of(&value), value: Some(value) };
        table.finish_batch(batch, vec![polled; queries.len()], Instant::now());
        queries
    }

    #[test]
    fn c42_user_who_hoards_permits_cannot_starve_another() {
        let mut table = Table::default();
        let query = Bytes::from("available");
        let hoarded: Vec<_> = (0..100).map(|_| table.add(Some(UserId(1)), &query, Goal::Permit)).collect();
        let (_, mut worker) = table.add(Some(UserId(2)), &query, Goal::Permit);
        poll(&mut table, 1);
        assert!(worker.try_recv().is_err() && table.remove(hoarded[0].0));
        poll(&mut table, 1);
        assert!(worker.try_recv().is_ok());
    }

    #[test]
    fn c42_recount_outlasts_a_failed_poll() {
        let mut table = Table::default();
        let query = Bytes::from("available");
        let waiters: Vec<_> = (0..2).map(|_| table.add(None, &query, Goal::Permit)).collect();
        poll(&mut table, 1);
        table.remove(waiters[0].0);
        let failed = table.take_batch().unwrap();
        table.finish_batch(failed, Vec::new(), Instant::now());
        assert!(table.take_batch().unwrap().is_recount);
    }

    #[test]
    fn c42_many_watches_hold_up_neither_a_worker_nor_another_user() {
        let mut table = Table::default();
        let mut add = |user, query: String, goal| table.add(Some(UserId(user)), &query.into(), goal);
        let unchanged = Goal::Change(Some(Seen::of(&[0x92, 1, 0])));
        let _many: Vec<_> = (0..1000).map(|key| add(1, key.to_string(), unchanged)).collect();
        let _few = [add(1, "permit".to_owned(), Goal::Permit), add(2, "other".to_owned(), unchanged)];
        while !table.lanes.is_empty() {
            poll(&mut table, 0);
        }
        table.make_all_due();
        let first = poll(&mut table, 0);
        assert!(first.len() == BATCH_MAX && first.contains(&b"permit".to_vec()) && first.contains(&b"other".to_vec()));
    }
}

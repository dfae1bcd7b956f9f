//! A single watcher's change stream.

use std::{
    mem,
    ops::RangeInclusive,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker, ready},
    vec,
};

use coracle_kv::{Changes, Error, KeyRange, Result, Revision};
use futures_core::Stream;

use super::{ChangeFeed, Condition, State, index::Place, next_gap, recent::Block};

/// Number of blocks that `poll_next` searches before yielding to other tasks.
const BLOCKS_PER_POLL: usize = 32;

/// A watcher: a cursor into the shared buffer.
pub(super) struct Watch {
    feed: ChangeFeed,
    registration: Registration,
    range: KeyRange,
    values: bool,
    /// Revision up to which all changes were delivered, or do not affect the range.
    position: u64,
    /// Last revision that the stream has reported; `None` before its first item.
    reported: Option<u64>,
    /// Block that is being read.
    unread: Option<Unread>,
    /// Waker for the last task that polled the stream. The ticker holds a clone.
    waker: Option<Waker>,
    /// The wake-up count when `waker` was registered for the next change.
    waiting_since: Option<u64>,
    /// Number of ticks that the stream has noticed.
    ticks: u64,
    /// Returns whether the node has a leader.
    has_leader: Option<Box<dyn Fn() -> bool + Send>>,
    /// Whether the node had a leader at the last tick.
    had_leader: bool,
    skips_gaps: bool,
    is_ended: bool,
}

/// A watcher's registration in the index.
pub(super) struct Registration {
    pub(super) place: Place,
    pub(super) number: u64,
    /// The group's wake-up counter.
    pub(super) wakeups: Arc<AtomicU64>,
    /// Whether the watcher counts for [`ChangeFeed::reports_expiry`].
    pub(super) reports_expiry: bool,
}

/// The revisions in a block that may affect the watcher.
struct Unread {
    block: Block,
    revisions: Revisions,
    /// Revision up to which there are no further changes after `revisions`.
    end: u64,
}

enum Revisions {
    /// Consecutive revisions: a whole block for a watcher that has fallen behind, or the only revision that affects the
    /// range.
    Range(RangeInclusive<u64>),
    /// The revisions that affect the range.
    Hits(vec::IntoIter<u64>),
}

impl Revisions {
    /// Returns the revisions that affect the range. Usually a block has only one, which needs no allocation.
    fn from_hits(mut hits: impl Iterator<Item = u64>) -> Revisions {
        match (hits.next(), hits.next()) {
            (Some(only), None) => Revisions::Range(only..=only),
            (first, second) => {
                Revisions::Hits(first.into_iter().chain(second).chain(hits).collect::<Vec<_>>().into_iter())
            }
        }
    }
}

enum Next {
    Unread(Unread),
    /// There is no further change up to the newest revision.
    Wait,
    /// The position has advanced to a gap.
    Gap,
    /// Like `Wait`, but a gap behind the position has settled since the last item. A consumer that reads the history
    /// whenever the stream yields an item may be waiting for that.
    Settled,
    End(Error),
}

impl Watch {
    pub(super) fn new(
        feed: ChangeFeed,
        registration: Registration,
        range: KeyRange,
        values: bool,
        position: u64,
        has_leader: Option<Box<dyn Fn() -> bool + Send>>,
        skips_gaps: bool,
    ) -> Watch {
        Watch {
            ticks: feed.ticker.ticks(),
            feed,
            registration,
            range,
            values,
            position,
            reported: None,
            unread: None,
            waker: None,
            waiting_since: None,
            has_leader,
            had_leader: true,
            skips_gaps,
            is_ended: false,
        }
    }

    /// Returns the next changes in the block that is being read.
    fn next_unread(&mut self) -> Option<Changes> {
        let Unread { block, revisions, end } = self.unread.as_mut()?;
        let next = || match revisions {
            Revisions::Range(range) => range.next(),
            Revisions::Hits(hits) => hits.next(),
        };
        for revision in std::iter::from_fn(next) {
            self.position = revision;
            let changes = block.changes(revision, &self.range, self.values);
            if !changes.is_empty() {
                return Some(Changes { revision: Revision(revision), changes });
            }
        }
        self.position = self.position.max(*end);
        self.unread = None;
        None
    }

    /// Finds the next block to read. If there is none, registers `cx` to be woken by the next change.
    fn find_next(&mut self, cx: &Context<'_>) -> Next {
        let Registration { place, number, .. } = &self.registration;
        let mut state = self.feed.state.lock();
        let State { recent, watchers, newest, condition, gaps, .. } = &mut *state;
        if *condition == Condition::Rebuilding {
            return Next::End(super::rebuilding());
        }
        let Some(group) = watchers.group_mut(place).filter(|_| *condition != Condition::Closed) else {
            return Next::End(Error::Closed);
        };
        let gap = next_gap(gaps, &self.range, self.position).filter(|_| !self.skips_gaps);
        if let Some(gap) = gap.filter(|gap| gap.clear.revision - 1 == self.position) {
            if gap.settled_at.is_some() {
                return Next::End(Error::Compacted {
                    after: Revision(self.position),
                    oldest: Revision(gap.clear.revision),
                });
            }
            self.waiting_since = Some(group.wait(*number, cx.waker()));
            return Next::Wait;
        }
        let has_settled = gaps.iter().any(|gap| gap.settled_at > self.reported && gap.clear.overlaps(&self.range));
        group.forget_read(self.position);
        let next_hit = group.hits_after(self.position).filter(|_| gap.is_none()).map(|mut hits| hits.next());
        let (after, is_complete) = match next_hit {
            Some(Some(hit)) => (hit - 1, true),
            Some(None) => (*newest, true),
            None => (self.position, false),
        };
        if after < recent.start() {
            let after = Revision(self.position);
            let oldest = Revision(recent.start());
            return Next::End(Error::Compacted { after, oldest });
        }
        if let Some(end) = gap.map(|gap| gap.clear.revision - 1) {
            let Some(block) = recent.after(after).filter(|block| block.first() <= end) else {
                self.position = end;
                return Next::Gap;
            };
            let end = end.min(block.last());
            let revisions = Revisions::Range(block.first().max(after + 1)..=end);
            return Next::Unread(Unread { block: block.clone(), revisions, end });
        }
        let Some(block) = recent.after(after) else {
            self.waiting_since = Some(group.wait(*number, cx.waker()));
            self.position = self.position.max(*newest);
            return if has_settled { Next::Settled } else { Next::Wait };
        };
        let revisions = match group.hits_after(self.position).filter(|_| is_complete) {
            Some(hits) => Revisions::from_hits(hits.take_while(|hit| *hit <= block.last())),
            None => Revisions::Range(block.first().max(after + 1)..=block.last()),
        };
        let is_last = group.hits_after(block.last()).is_some_and(|mut later| later.next().is_none());
        let end = if is_last { *newest } else { block.last() };
        if is_last && !has_settled {
            // Register now, so that the watcher need not take the lock again just to wait.
            self.waiting_since = Some(group.wait(*number, cx.waker()));
        }
        Next::Unread(Unread { block: block.clone(), revisions, end })
    }

    /// Returns whether there was a tick since the last call. The next tick wakes `cx`.
    fn has_ticked(&mut self, cx: &Context<'_>) -> bool {
        let ticker = &self.feed.ticker;
        if self.waker.as_ref().is_none_or(|waker| !waker.will_wake(cx.waker())) {
            ticker.add(self.registration.number, cx.waker().clone());
            self.waker = Some(cx.waker().clone());
            // The registered waker belongs to the previous task.
            self.waiting_since = None;
        }
        ticker.keep_running();
        let ticks = ticker.ticks();
        mem::replace(&mut self.ticks, ticks) != ticks
    }

    /// Returns whether the task is still waiting, without having been woken by a change.
    fn is_waiting(&self) -> bool {
        self.waiting_since == Some(self.registration.wakeups.load(Ordering::Acquire))
    }

    /// Returns the item to yield on a tick, if any: a progress notification while other keys change, or an error once
    /// the leader is lost.
    fn tick(&mut self) -> Option<Result<Changes>> {
        if let Some(has_leader) = &self.has_leader {
            let had_leader = mem::replace(&mut self.had_leader, has_leader());
            if !had_leader && !self.had_leader {
                return Some(Err(Error::Unavailable("the node has no leader".to_owned())));
            }
        }
        let is_new = self.reported.is_none_or(|reported| reported < self.position);
        is_new.then(|| Ok(Changes { revision: Revision(self.position), changes: Vec::new() }))
    }

    fn poll_changes(&mut self, cx: &mut Context<'_>) -> Poll<Result<Changes>> {
        if self.reported.is_none() {
            return Poll::Ready(Ok(Changes { revision: Revision(self.position), changes: Vec::new() }));
        }
        let has_ticked = self.has_ticked(cx);
        for _ in 0..BLOCKS_PER_POLL {
            if let Some(changes) = self.next_unread() {
                return Poll::Ready(Ok(changes));
            }
            if !has_ticked && self.is_waiting() {
                return Poll::Pending;
            }
            match self.find_next(cx) {
                Next::Unread(unread) => self.unread = Some(unread),
                Next::Gap => {}
                Next::Settled => {
                    return Poll::Ready(Ok(Changes { revision: Revision(self.position), changes: Vec::new() }));
                }
                Next::Wait => {
                    let report = if has_ticked { self.tick() } else { None };
                    return report.map_or(Poll::Pending, Poll::Ready);
                }
                Next::End(error) => return Poll::Ready(Err(error)),
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl Stream for Watch {
    type Item = Result<Changes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Changes>>> {
        if self.is_ended {
            return Poll::Ready(None);
        }
        let changes = ready!(self.poll_changes(cx));
        match &changes {
            Ok(changes) => self.reported = Some(changes.revision.0),
            Err(_) => self.is_ended = true,
        }
        Poll::Ready(Some(changes))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let Registration { place, number, reports_expiry, .. } = &self.registration;
        self.feed.expiry_watches.fetch_sub((*reports_expiry).into(), Ordering::Relaxed);
        self.feed.ticker.remove(*number);
        self.feed.state.lock().watchers.remove(place, *number);
    }
}

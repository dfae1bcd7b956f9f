//! The evidence for a diagnosis that a node collects while it runs. It needs no timers, so an idle group pays nothing.

use std::{collections::BTreeMap, time::Duration};

use coracle_core::{ClusterId, Index, NodeId, Role, Status, Term};
use tokio::time::Instant;

/// Time after which an observation that has not been repeated no longer counts.
pub(crate) const EVIDENCE_AGE_MAX: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct Symptoms {
    /// The term of `commit` and `followers`.
    term: Term,
    pub(crate) commit: Wait,
    pub(crate) apply: Wait,
    pub(crate) write: Wait,
    /// On a leader, each peer's wait for the entries that the log had at the start of that wait.
    pub(crate) followers: BTreeMap<NodeId, Wait>,
    /// Members for which this leader has stopped keeping its log, and whether that was due to low disk space.
    pub(crate) abandoned: BTreeMap<NodeId, bool>,
    /// Overdue writes since the last successful one.
    pub(crate) failed_writes: Option<Streak>,
    /// The last time that `failed_writes` had lasted too long. A success does not clear it, because with a wrong MTU,
    /// each new leader commits a few small writes.
    pub(crate) writes_failing_at: Option<Instant>,
    /// The error from the latest read check, if it failed, and its time.
    pub(crate) failed_read: Option<(String, Instant)>,
    /// The durable index, and the time at which it last changed.
    pub(crate) written: Option<(Index, Instant)>,
    /// The last time that this node stepped down because its entries did not arrive (C37).
    pub(crate) stalled_at: Option<Instant>,
    /// Handshakes from another cluster, with the latest one's ID.
    pub(crate) other_cluster: Option<(ClusterId, Streak)>,
}

impl Symptoms {
    /// Records the progress that a new status shows.
    pub(crate) fn update(&mut self, status: &Status, now: Instant) {
        if self.term != status.term || status.peers.len() != self.followers.len() {
            self.term = status.term;
            self.commit = Wait::default();
            self.followers.clear();
        }
        let is_committing = status.role == Role::Leader && status.commit_index < status.last_index;
        self.commit.for_next(status.commit_index, is_committing, now);
        let is_applying =
            status.applied_index.plus(status.waiting_fillers) < status.commit_index.min(status.durable_index);
        self.apply.for_next(status.applied_index, is_applying && !status.is_state_behind, now);
        // The durable index also stays below a damaged entry.
        let is_writing = status.is_disk_slow || status.durable_index < status.last_index && status.damaged_entries == 0;
        self.write.for_next(status.durable_index, is_writing && !status.is_full, now);
        self.written =
            self.written.filter(|(index, _)| *index == status.durable_index).or(Some((status.durable_index, now)));
        for peer in &status.peers {
            self.followers.entry(peer.id).or_default().for_index(peer.match_index, status.last_index, now);
        }
        // A member that is waiting for a snapshot, or has just received one, is at or before the log start.
        let is_behind = |id| status.peers.iter().any(|peer| peer.id == id && peer.match_index <= status.base_index);
        self.abandoned.retain(|id, _| is_behind(*id));
    }
}

/// The index that a position in the log has to reach, and the start of that wait.
#[derive(Clone, Copy, Default)]
pub(crate) struct Wait(Option<(Index, Instant)>);

impl Wait {
    /// Waits for any progress, as long as there is work.
    fn for_next(&mut self, position: Index, has_work: bool, now: Instant) {
        if has_work { self.for_index(position, position.next(), now) } else { self.0 = None }
    }

    /// Starts waiting for `target`, unless the earlier target has not been reached.
    fn for_index(&mut self, position: Index, target: Index, now: Instant) {
        let earlier = self.0.filter(|(earlier, _)| position < *earlier);
        self.0 = earlier.or((position < target).then_some((target, now)));
    }

    /// Returns the whole seconds waited, if they exceed `limit`.
    pub(crate) fn overdue(self, limit: Duration) -> Option<u64> {
        self.0.map(|(_, since)| since.elapsed()).filter(|waited| *waited >= limit).map(|waited| waited.as_secs())
    }
}

/// Something that keeps happening.
#[derive(Clone, Copy)]
pub(crate) struct Streak {
    first: Instant,
    last: Instant,
}

impl Streak {
    /// Adds an occurrence to a streak, or starts a new streak if it is over.
    pub(crate) fn extend(streak: Option<Streak>) -> Streak {
        let now = Instant::now();
        Streak { first: streak.filter(Streak::is_current).map_or(now, |streak| streak.first), last: now }
    }

    fn is_current(&self) -> bool {
        self.last.elapsed() < EVIDENCE_AGE_MAX
    }

    /// Returns whether the streak continues, and has lasted for `duration`.
    pub(crate) fn has_lasted(&self, duration: Duration) -> bool {
        self.is_current() && self.last - self.first >= duration
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);

    #[tokio::test(start_paused = true)]
    async fn slow_progress_is_no_stall_but_is_lag() {
        let mut stall = Wait::default();
        let mut lag = Wait::default();
        for position in (0..3).map(Index) {
            stall.for_next(position, true, Instant::now());
            lag.for_index(position, Index(100), Instant::now());
            advance(LIMIT / 2).await;
        }
        assert_eq!((stall.overdue(LIMIT), lag.overdue(LIMIT)), (None, Some(15)));
        advance(LIMIT / 2).await;
        assert_eq!(stall.overdue(LIMIT), Some(10));
        lag.for_index(Index(100), Index(200), Instant::now());
        assert_eq!(lag.overdue(LIMIT), None);
    }

    #[tokio::test(start_paused = true)]
    async fn isolated_occurrences_are_no_streak() {
        let first = Streak::extend(None);
        advance(EVIDENCE_AGE_MAX).await;
        let second = Streak::extend(Some(first));
        assert!(!second.has_lasted(LIMIT));
        advance(LIMIT).await;
        let third = Streak::extend(Some(second));
        assert!(third.has_lasted(LIMIT));
        advance(EVIDENCE_AGE_MAX).await;
        assert!(!third.has_lasted(LIMIT));
    }
}

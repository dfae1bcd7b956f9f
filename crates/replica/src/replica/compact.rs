//! Log compaction, and snapshots of this replica's state.

use std::collections::BTreeSet;

use coracle_core::{Event, Index, Input as RaftInput, RejectReason, SnapshotMeta, Time, internal::Bug};
use coracle_storage::Applied;

use super::{Replica, change::SnapshotRequests};
use crate::{
    Effect, LogUse, RequestError, Start, StateEffect, internal::probes, log_hold::LogHold, log_size::LogSize,
    streams::STREAMED,
};

/// Factor on the log's limits while a snapshot is being sent to a peer. A new snapshot would replace the one in
/// transfer.
const TRANSFER_FACTOR: u64 = 4;
/// Maximum length of the log, as a multiple of `log_entries_max`, before a state in memory gets a new snapshot however
/// large it is. Each entry takes about a hundred bytes of memory, and is applied again at the next start.
pub(super) const ENTRIES_FACTOR: u64 = 16;
/// After a compaction, the log has to grow by its limits divided by this number before the next attempt. Otherwise an
/// attempt without effect would be repeated at once.
const PACE: u64 = 8;
/// Pause after a refused snapshot, as a multiple of the pause after one that found no space.
const REFUSAL_FACTOR: u32 = 3;

/// State of the log's compaction.
#[derive(Debug)]
pub(super) struct Compaction {
    /// Size of the log.
    pub(super) log: LogSize,
    /// Last compacted index.
    pub(super) base_index: Index,
    /// Newest stored snapshot.
    pub(super) newest: Option<SnapshotMeta>,
    /// Whether the state machine persists its own state.
    pub(super) is_durable: bool,
    /// Operators' requests for a snapshot.
    pub(super) requests: SnapshotRequests,
    /// The entries that an archive still needs.
    pub(super) hold: LogHold,
    /// Work in progress.
    activity: Activity,
    /// Whether something has changed since the limits were last checked.
    is_due: bool,
    /// Applied index, and total number of bytes ever appended, at the last attempt.
    last_attempt: (Index, u64),
    /// Last index that the application's policy has asked to delete.
    last_wanted: Index,
    /// Applied index at which the state was last made durable for a repair.
    last_repair_flush: Index,
    /// Earliest time for the next snapshot after one found no space or was refused.
    retry_at: Option<Time>,
    /// Time at which an oversized log or snapshot is shrunk.
    pub(super) shrink_at: Option<Time>,
    /// Whether the work in progress ends by shrinking the log.
    pub(super) is_shrinking: bool,
    /// Whether the state machine has refused the latest snapshot.
    is_refused: bool,
    /// Whether the next requested snapshot compacts only a log that is over its limits.
    pub(super) keeps_log: bool,
    /// Index of this replica's last snapshot, and the state's size hint at that time.
    snapshotted_size: Option<(Index, u64)>,
}

/// Work in progress; one kind at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Activity {
    Nothing,
    Flushing,
    /// With `is_streamed`, the snapshot is only for peers, and needs no file.
    TakingSnapshot {
        index: Index,
        is_streamed: bool,
    },
}

impl Compaction {
    pub(super) fn new(start: &Start) -> Compaction {
        Compaction {
            log: LogSize::new(&start.recovered),
            base_index: start.recovered.base.index,
            newest: start.snapshot.clone(),
            is_durable: start.is_durable,
            requests: SnapshotRequests::default(),
            hold: LogHold::default(),
            activity: Activity::Nothing,
            is_due: true,
            last_attempt: (Index::ZERO, 0),
            last_wanted: Index::ZERO,
            last_repair_flush: Index::ZERO,
            retry_at: None,
            shrink_at: None,
            is_shrinking: false,
            is_refused: false,
            keeps_log: false,
            snapshotted_size: None,
        }
    }

    /// Returns the last index that a state in memory would have after a power cut.
    pub(super) fn snapshotted_index(&self) -> Index {
        match &self.newest {
            Some(meta) if !self.is_durable => meta.last_included_index,
            _ => Index::ZERO,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.activity == Activity::Nothing
    }

    /// Returns whether the state has shrunk since the newest snapshot. A hint that is too low must not cause one
    /// snapshot after another.
    pub(super) fn has_shrunk(&self, size: u64) -> bool {
        let newest = self.newest.as_ref().map(|meta| meta.last_included_index);
        self.snapshotted_size.is_none_or(|(index, snapshotted)| Some(index) != newest || size < snapshotted / 2)
    }

    pub(super) fn mark_due(&mut self) {
        self.is_due = true;
    }

    /// Returns the earliest time for the next snapshot after one found no space or was refused.
    pub(super) fn next_retry(&self) -> Option<Time> {
        self.retry_at
    }

    /// Records a stored snapshot if it is newer than the known one.
    pub(super) fn stored(&mut self, meta: SnapshotMeta) {
        if self.newest.as_ref().is_none_or(|newest| newest.last_included_index <= meta.last_included_index) {
            self.newest = Some(meta);
        }
    }

    /// Forgets the work on a state that was abandoned. The new state comes from `snapshot`, if any.
    pub(super) fn restart(&mut self, snapshot: Option<SnapshotMeta>) {
        (self.newest, self.activity, self.is_shrinking) = (snapshot, Activity::Nothing, false);
        (self.last_attempt, self.last_wanted) = ((Index::ZERO, 0), Index::ZERO);
        self.last_repair_flush = Index::ZERO;
    }

    /// Records that a snapshot is no longer stored.
    pub(super) fn remove(&mut self, content: u64) {
        self.newest = self.newest.take().filter(|newest| newest.content != content);
    }

    /// Returns whether a crash would lose the state: it is only in memory, the log's beginning is compacted, and the
    /// snapshot was damaged.
    fn lacks_snapshot(&self) -> bool {
        !self.is_durable && self.newest.is_none() && self.base_index > Index::ZERO
    }

    /// Returns the newest stored snapshot if the log continues it.
    pub(super) fn usable_snapshot(&self) -> Option<&SnapshotMeta> {
        self.newest.as_ref().filter(|meta| meta.last_included_index >= self.base_index)
    }
}

impl Replica {
    /// Begins to compact the log if it is over its limits.
    pub(super) fn consider_compaction(&mut self) {
        if self.raft.withdrawal().is_some() {
            return;
        }
        self.flush_for_repair();
        if !self.compaction.is_due || self.compaction.activity != Activity::Nothing || self.is_behind_log() {
            return;
        }
        if !self.compaction.requests.is_empty() {
            return self.serve_snapshot_requests();
        }
        self.compaction.is_due = false;
        if self.compaction.lacks_snapshot() {
            return self.take_snapshot();
        }
        self.prune_snapshots();
        self.consider_shrinking();
        if self.options.compaction.is_some() {
            return self.follow_policy();
        }
        let is_short = self.is_short_of_space();
        if !self.is_over_limits() || !(self.has_grown() || is_short || self.is_log_in_the_way()) {
            return;
        }
        self.compaction.last_attempt = (self.applying.applied.applied, self.compaction.log.appended());
        if self.is_mostly_held() {
            return;
        }
        if self.options.raft.has_bug(Bug::CompactUnflushed) {
            self.compact_if_needed();
        } else if self.compaction.is_durable && self.is_log_in_the_way() && self.is_flushed() {
            // Each flush makes compaction due again, and nothing else limits the pace here.
            self.compact_log();
        } else if self.compaction.is_durable {
            self.flush_state();
        } else if self.is_worth_a_snapshot() || is_short {
            self.take_snapshot();
        } else {
            // A transfer or a slow peer may no longer need the part of the log that the last compaction kept.
            self.compact_log();
        }
    }

    /// Makes the state durable if the log could not restore it after a crash (C19): a repair has moved the log's start
    /// past the durable state, or the only voter's log is damaged.
    fn flush_for_repair(&mut self) {
        let Applied { applied, flushed } = self.applying.applied;
        let is_at_risk = flushed < self.compaction.base_index || (self.raft.is_repairing() && !self.has_other_voters());
        if is_at_risk
            && applied > flushed.max(self.compaction.last_repair_flush)
            && self.compaction.is_idle()
            && !self.is_behind_log()
            && !self.options.raft.has_bug(Bug::CompactUnflushed)
        {
            self.compaction.last_repair_flush = applied;
            self.make_state_durable();
        }
    }

    /// Deletes the log's first entry if the durable state covers it. New members then start from a snapshot instead
    /// of replaying the log, while every command stays in it.
    pub fn compact_first_entry(&mut self) {
        self.step_core(RaftInput::Compact { up_to: Index(1) });
        self.is_drained = false;
    }

    /// Makes the next requested snapshot leave the log to its usual limits, because subscribers may still need it.
    pub fn keep_log_once(&mut self) {
        self.compaction.keeps_log = true;
    }

    /// Compacts the log as the application's policy says.
    fn follow_policy(&mut self) {
        // If something still needs the entries up to the last wanted index, another attempt has no effect before the
        // policy returns a higher one.
        let last = self.compaction.last_wanted;
        let Some(up_to) = self.wanted_by_policy().filter(|up_to| *up_to > last) else { return };
        let is_flushed = up_to <= self.applying.applied.flushed;
        if !is_flushed && self.limit_factor() > 1 && !self.is_worth_a_snapshot() {
            // A new snapshot would replace the one in transfer.
            return;
        }
        self.compaction.last_wanted = up_to;
        if is_flushed {
            self.compact_log();
        } else if self.compaction.is_durable {
            self.flush_state();
        } else {
            self.take_snapshot();
        }
    }

    /// Returns the last index to delete, by the application's policy.
    fn wanted_by_policy(&self) -> Option<Index> {
        let policy = self.options.compaction.as_ref()?;
        let Applied { applied, flushed } = self.applying.applied;
        let wanted = policy.decide(&LogUse {
            entries: applied.0.saturating_sub(self.compaction.base_index.0),
            bytes: self.compaction.log.bytes(),
            applied_index: applied,
            durable_index: flushed,
            snapshot_bytes: self.compaction.newest.as_ref().map_or(0, |meta| meta.size),
        });
        wanted.map(|up_to| up_to.min(applied))
    }

    /// Returns the factor that currently applies to the log's limits.
    fn limit_factor(&self) -> u64 {
        // A new snapshot replaces the one in transfer, so a slow transfer would start again and again.
        if self.sending.is_idle(self.now) || self.compaction.is_durable { 1 } else { TRANSFER_FACTOR }
    }

    fn is_over_limits(&self) -> bool {
        if self.options.compaction.is_some() {
            return self.wanted_by_policy().is_some();
        }
        let factor = self.limit_factor();
        let retained = self.applying.applied.applied.0.saturating_sub(self.compaction.base_index.0);
        retained > self.options.log_entries_max.saturating_mul(factor)
            || self.compaction.log.bytes() > self.options.log_bytes_max.saturating_mul(factor)
    }

    /// Returns whether enough was appended since the last snapshot. A snapshot of a state in memory has all of the
    /// state, however little has changed. It is therefore taken only after as many bytes, or very many entries.
    fn is_worth_a_snapshot(&self) -> bool {
        self.compaction.newest.as_ref().is_none_or(|newest| {
            let covered = newest.last_included_index;
            let entries = self.applying.applied.applied.0.saturating_sub(covered.0);
            let entries_max = self.options.log_entries_max.saturating_mul(ENTRIES_FACTOR);
            let appended = self.compaction.log.bytes_after(covered);
            appended >= newest.size.saturating_mul(self.limit_factor())
                || entries >= entries_max.saturating_mul(self.limit_factor())
        })
    }

    /// Returns whether the disk is full and a new snapshot may make room.
    /// Taking it deletes the older one of two snapshots, and then the log that it covers.
    fn is_short_of_space(&self) -> bool {
        let is_newer = self.compaction.snapshotted_index() < self.applying.applied.applied;
        let appended = || self.compaction.log.bytes_after(self.compaction.snapshotted_index());
        let is_tight = || self.is_log_in_the_way() && appended() > self.options.log_bytes_max / 2;
        !self.compaction.is_durable && is_newer && (self.raft.is_full() || is_tight())
    }

    /// Returns whether the log is about to make the leader refuse commands (C30). It then stops growing, so compaction
    /// must not wait for that. A durable state that knows its size frees its log by shrinking instead.
    fn is_log_in_the_way(&self) -> bool {
        self.is_log_near_reserve() && (!self.compaction.is_durable || self.state_size().is_none())
    }

    fn is_flushed(&self) -> bool {
        self.applying.applied.flushed == self.applying.applied.applied
    }

    fn has_grown(&self) -> bool {
        let (index, appended) = self.compaction.last_attempt;
        let entries = self.applying.applied.applied.0.saturating_sub(index.0);
        let bytes = self.compaction.log.appended() - appended;
        entries > self.options.log_entries_max / PACE || bytes > self.options.log_bytes_max / PACE
    }

    /// Starts a snapshot, unless other work is in progress or there is no state yet.
    /// The effect follows everything that was submitted to the state machine, so the snapshot covers exactly that.
    pub(super) fn take_snapshot(&mut self) {
        self.begin_snapshot(false);
    }

    pub(super) fn begin_snapshot(&mut self, is_streamed: bool) {
        let index = self.submitted_index();
        if self.compaction.activity != Activity::Nothing || self.is_behind_log() || index == Index::ZERO {
            return;
        }
        // After a refusal, an operator's request gets a new attempt, and with it the current reason.
        if self.compaction.retry_at.is_some() && (self.compaction.requests.is_empty() || !self.compaction.is_refused) {
            return self.fail_snapshot_requests(&RequestError::Rejected(RejectReason::NoSpace));
        }
        // A durable state can do without a snapshot, which must therefore leave the disk reserve alone.
        if !is_streamed && self.compaction.is_durable && self.state_size().is_some_and(|size| self.exceeds_room(size)) {
            self.compaction.retry_at = Some(self.now.plus(self.options.snapshot_timeout));
            return self.fail_snapshot_requests(&RequestError::Rejected(RejectReason::NoSpace));
        }
        let Some(last_included_term) = self.raft.term_at(index) else { return };
        let (membership_index, membership) = self.raft.membership_at(index);
        let mut membership = membership.clone();
        if self.options.raft.has_bug(Bug::SnapshotWithoutMembership) {
            membership.nodes.clear();
        }
        let meta = SnapshotMeta {
            content: if is_streamed { STREAMED } else { 0 },
            last_included_index: index,
            last_included_term,
            membership_index,
            membership,
            size: 0,
            checksum: 0,
        };
        self.compaction.activity = Activity::TakingSnapshot { index, is_streamed };
        if !is_streamed {
            self.compaction.snapshotted_size = self.state_size().map(|size| (index, size));
            self.compaction.requests.begin();
        }
        self.effects.late.push_back(Effect::State(StateEffect::TakeSnapshot { meta: meta.into() }));
    }

    pub(super) fn on_snapshot_taken(&mut self, meta: SnapshotMeta) {
        let is_streamed = matches!(self.compaction.activity, Activity::TakingSnapshot { is_streamed: true, .. });
        (self.compaction.activity, self.compaction.retry_at) = (Activity::Nothing, None);
        self.compaction.is_refused = false;
        if !(is_streamed && self.pin_snapshot(&meta)) {
            self.compaction.stored(meta);
        }
        self.note_applied(self.applying.applied);
        // Start transfers first, so that the log that they need is kept.
        self.start_transfers();
        match (self.compaction.requests.has_current(), self.compaction.is_durable) {
            // The log can be compacted only below the durable part of the state.
            (true, true) => self.flush_state(),
            (true, false) => self.finish_requested_snapshot(),
            (false, _) => self.compact_if_needed(),
        }
    }

    /// Handles a snapshot that found no space or was refused. Requests for it fail, and the next attempt follows later.
    pub(super) fn on_snapshot_not_taken(&mut self, refusal: Option<String>) {
        self.compaction.is_refused = refusal.is_some();
        let activity = std::mem::replace(&mut self.compaction.activity, Activity::Nothing);
        (self.compaction.is_shrinking, self.compaction.snapshotted_size) = (false, None);
        if matches!(activity, Activity::TakingSnapshot { index, .. } if index < self.compaction.base_index) {
            // The leader's snapshot has replaced the state.
            return self.fail_snapshot_requests(&RequestError::Rejected(RejectReason::Busy));
        }
        // A refusal may cost as much as a snapshot, and usually lasts until the next release.
        let (factor, error) = match refusal {
            Some(why) => (REFUSAL_FACTOR, RequestError::SnapshotRefused(why)),
            None => (1, RequestError::Rejected(RejectReason::NoSpace)),
        };
        self.compaction.retry_at = Some(self.now.plus(self.options.snapshot_timeout.saturating_mul(factor)));
        self.fail_snapshot_requests(&error);
    }

    /// Allows another attempt after a snapshot was not taken, even if the log has not grown since.
    pub(super) fn retry_snapshot(&mut self) {
        if self.compaction.retry_at.is_some_and(|at| at <= self.now) {
            self.compaction.retry_at = None;
            self.compaction.last_attempt = (Index::ZERO, 0);
            self.compaction.last_wanted = Index::ZERO;
            self.compaction.last_repair_flush = Index::ZERO;
            self.compaction.mark_due();
        }
    }

    pub(super) fn flush_state(&mut self) {
        self.compaction.activity = Activity::Flushing;
        self.effects.late.push_back(Effect::State(StateEffect::Flush));
    }

    /// Flushes the state, or takes a snapshot of a state in memory, unless other work is in progress.
    pub(super) fn make_state_durable(&mut self) {
        if !self.compaction.is_durable {
            self.take_snapshot();
        } else if self.compaction.activity == Activity::Nothing && !self.is_behind_log() {
            self.flush_state();
        }
    }

    fn finish_requested_snapshot(&mut self) {
        let covered = self.compaction.newest.as_ref().map(|meta| meta.last_included_index);
        self.answer_snapshot_requests(covered.unwrap_or_default());
        if std::mem::take(&mut self.compaction.keeps_log) { self.compact_if_needed() } else { self.compact_log() }
    }

    pub(super) fn on_flushed(&mut self, applied: Applied) {
        self.compaction.activity = Activity::Nothing;
        self.note_applied(applied);
        if self.compaction.requests.has_current() {
            self.finish_requested_snapshot();
        } else {
            self.compact_if_needed();
        }
    }

    /// Compacts the log if it is over its limits.
    fn compact_if_needed(&mut self) {
        if self.is_over_limits() || self.compaction.is_shrinking {
            self.compact_log();
        }
    }

    /// Aborts the transfers of peers that are too slow, because the log that transfers retain is bounded (C7). These
    /// peers then get a newer snapshot.
    fn end_transfers_over_budget(&mut self) {
        let state = self.compaction.newest.as_ref().filter(|_| !self.compaction.is_durable).map_or(0, |meta| meta.size);
        let limit = self.options.log_bytes_max.max(state).saturating_mul(TRANSFER_FACTOR);
        let bytes = self.compaction.log.bytes();
        let is_disk_low = self.is_log_near_reserve();
        // Less than its own size is written while a snapshot crosses a link that is faster than the writes. As much
        // again may follow while it is installed.
        let is_over = |size: u64| is_disk_low || bytes > limit.saturating_add(size.saturating_mul(2));
        let mut peers = BTreeSet::from_iter(self.sending.over_budget(is_over));
        peers.iter().for_each(|peer| self.fail_transfer(*peer));
        peers.extend(self.sending.release_log(is_over));
        let abandoned = peers.into_iter().map(|peer| Event::CatchUpAbandoned { peer, is_disk_low });
        self.effects.late.extend(abandoned.map(Effect::Event));
    }

    /// Returns the last index that is durable in the state.
    fn flushed_index(&self) -> Index {
        let Applied { applied, flushed } = self.applying.applied;
        if self.options.raft.has_bug(Bug::CompactUnflushed) { applied } else { flushed }
    }

    /// Returns the last index that the policy or the limits would compact.
    pub(super) fn index_to_compact(&self) -> Index {
        self.wanted_by_policy().unwrap_or_else(|| {
            let by_count = Index(self.flushed_index().0.saturating_sub(self.options.log_entries_kept));
            by_count.max(self.compaction.log.index_before_last(self.options.log_bytes_max / 2))
        })
    }

    /// Compacts the log up to the durable part of the state (C7), but keeps some of it for slow peers.
    fn compact_log(&mut self) {
        self.follow_catching_up();
        self.end_transfers_over_budget();
        let flushed = self.flushed_index();
        let mut wanted = self.index_to_compact();
        if std::mem::take(&mut self.compaction.is_shrinking) {
            wanted = wanted.max(self.shrunk_base(flushed));
        }
        let floor = self.sending.floor(self.now).unwrap_or(flushed);
        probes::LOG_KEPT_FOR_PEER.reach_if(floor < wanted.min(flushed));
        let up_to = wanted.min(flushed).min(floor).min(self.hold_floor());
        if up_to > self.compaction.base_index {
            self.step_core(RaftInput::Compact { up_to });
        }
    }
}

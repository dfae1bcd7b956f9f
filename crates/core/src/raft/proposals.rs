//! Proposals: append, commit, and outcome (Raft §5.3, §5.4.2; C21).

use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;

use super::{Raft, RoleState, leader::Leader, outputs::Dirty};
use crate::{
    ClusterFormat, Entry, EntryBatch, Index, LogTime, Outcome, Output, ProposalId, RejectReason, Time, WallTime,
    log_time::{DATED_TIME_FORMAT, LIGHT_TIME_FORMAT, TIME_FORMAT, resolution_in},
};

/// Consecutive proposals with consecutive log positions.
#[derive(Clone, Debug)]
pub(super) struct ProposalBatch {
    pub(super) first: ProposalId,
    pub(super) count: u32,
    pub(super) first_index: Index,
    /// Number of fillers before `first_index`.
    pub(super) fillers: u16,
    pub(super) bytes: usize,
}

impl ProposalBatch {
    /// Creates a batch of one proposal.
    pub(super) fn one(first: ProposalId, first_index: Index, bytes: usize) -> ProposalBatch {
        ProposalBatch { first, count: 1, first_index, fillers: 0, bytes }
    }
}

impl Raft {
    pub(super) fn on_propose(&mut self, first: ProposalId, commands: Vec<Bytes>) {
        if !commands.is_empty() {
            self.append_proposals(first, commands.len() as u32, 0, commands.into_iter().map(Entry::command));
        }
    }

    pub(super) fn on_propose_run(&mut self, id: ProposalId, fillers: u16, command: Bytes) {
        let entries = (0..fillers).map(|_| Entry::filler()).chain([Entry::command(command)]);
        self.append_proposals(id, 1, fillers, entries);
    }

    /// Appends `entries`, which are `fillers` fillers and then `count` commands, or rejects the commands.
    #[inline]
    fn append_proposals(&mut self, first: ProposalId, count: u32, fillers: u16, entries: impl Iterator<Item = Entry>) {
        self.note_request();
        let is_transferring = self.is_transferring() || self.is_standing_in();
        let RoleState::Leader(leader) = &mut self.role else {
            let leader = self.leader();
            return self.reject_proposals(first, count, RejectReason::NotLeader { leader });
        };
        if is_transferring {
            return self.reject_proposals(first, count, RejectReason::NotLeader { leader: None });
        }
        if self.persistence.is_full {
            return self.reject_proposals(first, count, RejectReason::NoSpace);
        }
        let batch = EntryBatch::new(self.log.last_index().next(), self.term, entries);
        let first_index = batch.first().plus(fillers.into());
        let bytes = batch.size();
        if leader.unapplied_bytes >= self.config.unapplied_bytes_max {
            // The state machine cannot keep up. More proposals would only increase its lag.
            return self.reject_proposals(first, count, RejectReason::Busy);
        }
        if leader.uncommitted_bytes > 0 && leader.uncommitted_bytes + bytes > self.config.uncommitted_bytes_max {
            return self.reject_proposals(first, count, RejectReason::Busy);
        }
        leader.uncommitted_bytes += bytes;
        leader.proposals.push_back(ProposalBatch { first, count, first_index, fillers, bytes });
        if self.log.append(batch).is_err() {
            unreachable!("a command contains no membership");
        }
    }

    /// Appends a time entry and returns its index. Returns `None` if this node cannot append one right now, or if the
    /// cluster format does not support time entries.
    ///
    /// `time` must never decrease, and must continue from the last time in the log. No command may follow it by
    /// [`time_resolution`](Raft::time_resolution) or more.
    pub fn append_time(&mut self, now: Time, time: LogTime) -> Option<Index> {
        self.append_time_entry(now, Entry::time(time), TIME_FORMAT)
    }

    /// Like [`append_time`](Raft::append_time), but appends a [light time entry](Entry::light_time).
    pub fn append_light_time(&mut self, now: Time, time: LogTime) -> Option<Index> {
        self.append_time_entry(now, Entry::light_time(time), LIGHT_TIME_FORMAT)
    }

    /// Like [`append_time`](Raft::append_time), but appends a [dated time entry](Entry::dated_time).
    pub fn append_dated_time(&mut self, now: Time, time: LogTime, wall: WallTime) -> Option<Index> {
        self.append_time_entry(now, Entry::dated_time(time, wall), DATED_TIME_FORMAT)
    }

    /// Appends a [date entry](Entry::date) and returns its index, unless this node cannot append one right now.
    ///
    /// For the rest of the term, no command or time entry may follow the last one by
    /// [`DATE_RESOLUTION`](crate::DATE_RESOLUTION) or more.
    pub fn append_date(&mut self, now: Time, wall: WallTime) -> Option<Index> {
        self.append_time_entry(now, Entry::date(wall), ClusterFormat::V0_1_0.number())
    }

    /// Returns the [time resolution](crate::ClusterFormat::time_resolution) for the next command.
    pub fn time_resolution(&self) -> Duration {
        resolution_in(self.log.membership().1.format)
    }

    fn append_time_entry(&mut self, now: Time, entry: Entry, first_format: u32) -> Option<Index> {
        self.now = self.now.max(now);
        let is_ready =
            self.is_leader() && !self.is_transferring() && !self.is_standing_in() && !self.persistence.is_full;
        if !is_ready || self.log.membership().1.format < first_format {
            return None;
        }
        let index = self.log.last_index().next();
        if self.log.append(EntryBatch::new(index, self.term, [entry])).is_err() {
            unreachable!("a time entry contains no membership");
        }
        self.outputs.dirty = self.outputs.dirty.max(Dirty::Entries);
        Some(index)
    }

    /// Returns whether a majority may hold more than the committed entries. Right after a proposal, no peer does, which
    /// saves the count.
    #[inline]
    pub(super) fn may_commit_more(&self, leader: &Leader) -> bool {
        leader.peers.iter().any(|peer| peer.match_index > self.commit_index)
            || self.quorum.can_decide_alone(self.config.id)
    }

    /// Returns the last index that a majority of each half holds durably.
    fn majority_reached(&self, leader: &Leader) -> Index {
        let own_match_index = self.own_match_index();
        self.quorum.reached(|id| match leader.peer_ref(id) {
            Some(peer) => peer.match_index,
            None if id == self.config.id => own_match_index,
            None => Index::ZERO,
        })
    }

    /// Commits the entries that a majority of each half holds durably, if the last one is of this term (Raft §5.4.2).
    #[inline(always)]
    pub(super) fn advance_commit(&mut self) {
        let RoleState::Leader(leader) = &self.role else { return };
        if !self.may_commit_more(leader) {
            return;
        }
        let mut reached = self.majority_reached(leader);
        // A read at a filler's index would wait for its run, which a full disk can delay for ever.
        if let Some(next) = leader.proposals.iter().find(|batch| batch.first_index > reached) {
            reached = reached.min(Index(next.first_index.0 - u64::from(next.fillers) - 1));
        }
        if reached > self.commit_index && self.may_commit(leader, reached) {
            // A pending notice is not delayed again by later commits.
            let is_notice_pending = self.commit_notice_deadline().is_some();
            self.commit_index = reached;
            if !is_notice_pending {
                self.delay_commit_notice();
            }
            self.finish_proposals();
        }
    }

    /// Reports the proposals that are now committed.
    fn finish_proposals(&mut self) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        while let Some(batch) = leader.proposals.front_mut()
            && batch.first_index <= self.commit_index
        {
            let committed = self.commit_index.0 - batch.first_index.0 + 1;
            let count = committed.min(u64::from(batch.count)) as u32;
            let outcome = Outcome::Committed { first_index: batch.first_index };
            self.outputs.results.push(Output::Done { first: batch.first, count, outcome });
            // A part of the batch gets its share of the bytes. The last part gets the rest.
            let bytes =
                if count == batch.count { batch.bytes } else { batch.bytes / batch.count as usize * count as usize };
            leader.uncommitted_bytes -= bytes;
            leader.unapplied_bytes += bytes;
            leader.unapplied.push_back((batch.first_index.plus(u64::from(count) - 1), bytes));
            batch.bytes -= bytes;
            batch.first.0 += u64::from(count);
            batch.first_index = batch.first_index.plus(u64::from(count));
            batch.count -= count;
            if batch.count == 0 {
                leader.proposals.pop_front();
            }
        }
    }
}

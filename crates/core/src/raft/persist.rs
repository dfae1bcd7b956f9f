//! Log writes, and messages that wait for them (C4, C5, C6, C18).

use alloc::{boxed::Box, collections::VecDeque, vec::Vec};
use core::{mem, time::Duration};

use super::{Dirty, Raft, RoleState, rules};
use crate::{Base, Body, Event, HardState, Index, Message, Output, Persist, RejectReason, Time, WriteSeq};

/// Maximum number of messages that wait for a durable write.
const WITHHELD_MAX: usize = 1024;

/// State of the log on disk.
#[derive(Clone, Debug)]
pub(super) struct Persistence {
    pub(super) last_ticket: WriteSeq,
    /// Write that is issued and not durable yet.
    pub(super) writing: Option<Write>,
    /// Highest index whose last write is durable, even if the entry is damaged. A truncation lowers it immediately
    /// (C4).
    pub(super) durable: Index,
    /// Highest index that was written or is being written, without truncated entries.
    pub(super) issued: Index,
    /// First index that the next write has to delete, because an earlier write contains it.
    pub(super) truncate_from: Option<Index>,
    /// New start of the log for the next write.
    pub(super) base: Option<Base>,
    /// Start of the log according to the writes so far. It is below the log's own start until that is written.
    pub(super) issued_base: Index,
    /// Number of changes of (term, vote) so far.
    pub(super) vote_version: u64,
    pub(super) issued_version: u64,
    pub(super) durable_version: u64,
    /// Messages of the current term. Each waits until `durable_version` reaches its number.
    pub(super) withheld: VecDeque<(u64, Message)>,
    /// Duration of the slowest recent writes, and of the last one, in nanoseconds.
    pub(super) write_nanos: u64,
    pub(super) last_write_nanos: u64,
    /// Whether the pending write was reported as slow.
    pub(super) is_slow: bool,
    /// Whether the pending write has found no space so far.
    pub(super) is_full: bool,
    /// Whether the commit index needs a write of its own.
    pub(super) is_commit_due: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) ticket: WriteSeq,
    pub(super) vote_version: u64,
    /// Last index of the log once the write is durable, without entries that were truncated since.
    pub(super) last_index: Index,
    pub(super) issued_at: Time,
}

impl Persistence {
    pub(super) fn new(base_index: Index, last_index: Index) -> Persistence {
        Persistence {
            last_ticket: WriteSeq(0),
            writing: None,
            durable: last_index,
            issued: last_index,
            truncate_from: None,
            base: None,
            issued_base: base_index,
            vote_version: 0,
            issued_version: 0,
            durable_version: 0,
            withheld: VecDeque::new(),
            write_nanos: 0,
            last_write_nanos: 0,
            is_slow: false,
            is_full: false,
            is_commit_due: false,
        }
    }

    /// Returns whether the current (term, vote) is durable.
    pub(super) fn is_vote_durable(&self) -> bool {
        self.durable_version == self.vote_version
    }

    /// Records a new term, and drops the waiting messages of the old one.
    pub(super) fn on_term_changed(&mut self) {
        self.vote_version += 1;
        self.withheld.clear();
    }

    pub(super) fn on_voted(&mut self) {
        self.vote_version += 1;
    }

    /// Keeps a message until the current (term, vote) is durable.
    pub(super) fn withhold(&mut self, message: Message) {
        // While the disk hangs, the same messages are repeated, so the oldest ones can be dropped.
        if self.withheld.len() >= WITHHELD_MAX {
            self.withheld.pop_front();
        }
        self.withheld.push_back((self.vote_version, message));
    }

    /// Records that the entries from `from` on are no longer in the log. They do not count as durable any more, even if
    /// a write of them is pending.
    pub(super) fn on_truncated(&mut self, from: Index) {
        let last = from.prev();
        self.durable = self.durable.min(last);
        if let Some(write) = &mut self.writing {
            write.last_index = write.last_index.min(last);
        }
        self.replace_from(from);
    }

    /// Makes the next write delete the entries from `from` on, if an earlier one contains them.
    pub(super) fn replace_from(&mut self, from: Index) {
        if self.issued >= from {
            self.issued = from.prev();
            self.truncate_from = Some(self.truncate_from.map_or(from, |earlier| earlier.min(from)));
        }
    }

    /// Records that the log now begins after `base`, and still has all later entries.
    pub(super) fn on_compacted(&mut self, base: Base) {
        self.base = Some(base);
    }

    /// Records that the log now is empty and begins after `base`. The old log was committed up to `known`.
    pub(super) fn on_reset(&mut self, base: Base, known: Index) {
        // An unwritten compaction leaves more entries on disk than in memory. The next write deletes all of them.
        let old_first = self.issued_base.next();
        let is_anything_issued = self.issued >= old_first || self.truncate_from.is_some();
        // Until that write is durable, the disk has the old log, of which only the committed part counts.
        self.on_truncated(known.next());
        self.truncate_from = is_anything_issued.then_some(old_first);
        self.issued = base.index;
        self.base = Some(base);
    }

    fn has_unwritten(&self, last_index: Index) -> bool {
        self.vote_version > self.issued_version
            || self.issued < last_index
            || self.truncate_from.is_some()
            || self.base.is_some()
            || self.is_commit_due
    }
}

impl Raft {
    /// Returns whether a log write is in flight.
    pub fn is_writing(&self) -> bool {
        self.persistence.writing.is_some()
    }

    /// Starts the next write if there is something to write. Only one write is pending at a time. Everything that
    /// arrives until it ends is the next batch, and shares one sync.
    #[inline(always)]
    pub(super) fn start_write(&mut self) {
        let last_index = self.log.last_index();
        let p = &mut self.persistence;
        if p.writing.is_some() || !(p.has_unwritten(last_index) || self.repair.has_unwritten()) {
            return;
        }
        let first = p.issued.next();
        p.last_ticket.0 += 1;
        p.issued = last_index;
        p.issued_base = p.base.as_ref().map_or(p.issued_base, |base| base.index);
        p.issued_version = p.vote_version;
        p.is_commit_due = false;
        p.writing =
            Some(Write { ticket: p.last_ticket, vote_version: p.vote_version, last_index, issued_at: self.now });
        // The hard state of the same write shows whether more data is missing.
        let repaired = self.repair.issue(p.last_ticket);
        let hard_state = HardState {
            term: self.term,
            voted_for: if self.is_rejoining { HardState::ABSTAINED } else { self.voted_for },
            commit_index: self.commit_index.min(last_index),
            is_repairing: self.repair.is_data_missing(),
        };
        let base = p.base.take().map(Box::new);
        let entries = match self.log.slice(first, last_index, usize::MAX) {
            Some((runs, _)) => runs,
            None => unreachable!("entries stay in memory until they are written"),
        };
        self.outputs.ready.push(Output::Persist(Persist {
            ticket: p.last_ticket,
            truncate_from: p.truncate_from.take(),
            repaired,
            entries,
            hard_state: Some(rules::stored_hard_state(&self.config, self.log.last_term(), hard_state)),
            base,
        }));
    }

    #[inline(always)]
    pub(super) fn on_persisted(&mut self, ticket: WriteSeq) {
        let was_vote_durable = self.persistence.is_vote_durable();
        let was_persisting_vote = !was_vote_durable && self.is_persisting_vote();
        let p = &mut self.persistence;
        if let Some(write) = p.writing.take_if(|write| write.ticket <= ticket) {
            p.durable = p.durable.max(write.last_index);
            p.durable_version = write.vote_version;
            // A wait for space says nothing about the disk's speed.
            let took = if p.is_full { 0 } else { self.now.0 - write.issued_at.0 };
            self.record_write_time(took);
            if was_persisting_vote && !self.is_persisting_vote() {
                self.await_election(Duration::from_nanos(took));
            }
        }
        self.repair.on_persisted(ticket);
        let p = &mut self.persistence;
        if p.writing.is_none() {
            if mem::take(&mut p.is_full) {
                self.outputs.events.push(Event::SpaceFound);
            }
            if mem::take(&mut p.is_slow) {
                self.outputs.events.push(Event::DiskRecovered);
            }
        }
        self.evict();
        let needs_ack_only = was_vote_durable && !self.can_write_change_more();
        self.outputs.dirty =
            self.outputs.dirty.max(if needs_ack_only { Dirty::Acknowledgement } else { Dirty::Entries });
    }

    /// Returns whether a durable write can have more consequences than an acknowledgement. Usually it has none, which
    /// saves a look at everything else.
    fn can_write_change_more(&self) -> bool {
        let can_role_advance = match &self.role {
            RoleState::Follower => false,
            RoleState::Leader(leader) => self.may_commit_more(leader),
            RoleState::PreCandidate(_) | RoleState::Candidate(_) => true,
        };
        can_role_advance
            || self.persistence.has_unwritten(self.log.last_index())
            || self.has_more_to_apply()
            || !self.repair.is_idle
            || !self.outputs.events.is_empty()
    }

    /// Records that the pending write waits for space. It has written nothing, so it can be repeated safely (C18).
    pub(super) fn on_no_space(&mut self) {
        let p = &mut self.persistence;
        if p.writing.is_some() && !p.is_full {
            p.is_full = true;
            self.outputs.events.push(Event::DiskFull);
        }
    }

    /// Returns whether a log write is waiting for disk space. Until it succeeds, this node rejects proposals and does
    /// not campaign.
    pub fn is_full(&self) -> bool {
        self.persistence.is_full
    }

    /// Returns whether a log write has exceeded its timeout. Until it is durable, this node does not campaign.
    pub fn is_disk_slow(&self) -> bool {
        self.persistence.is_slow
    }

    /// Sends the messages that waited for a (term, vote) that is now durable.
    pub(super) fn release_withheld(&mut self) {
        let p = &mut self.persistence;
        while let Some((version, _)) = p.withheld.front()
            && *version <= p.durable_version
        {
            if let Some((_, message)) = p.withheld.pop_front() {
                self.outputs.ready.push(Output::Send(message));
            }
        }
    }

    /// Returns the time at which the pending write becomes slow.
    pub(super) fn disk_deadline(&self) -> Option<Time> {
        let write = self.persistence.writing.as_ref()?;
        (!self.persistence.is_slow).then(|| write.issued_at.plus(self.write_timeout()))
    }

    /// Makes a leader step down if its disk hangs. It does not campaign until the write is durable (C18). A leader
    /// without space that is the only voter continues: it can still answer reads, and no other node could take over.
    pub(super) fn check_disk(&mut self) {
        if self.disk_deadline().is_none_or(|deadline| self.now < deadline) {
            return;
        }
        self.persistence.is_slow = true;
        self.outputs.events.push(Event::DiskSlow);
        let can_serve = self.persistence.is_full && self.quorum.is_only_voter(self.config.id);
        if self.is_leader() && !can_serve {
            self.step_down(RejectReason::NotLeader { leader: None });
        }
    }

    /// Returns whether the node may campaign: its disk works, its log is undamaged, its state is not behind the start
    /// of the log, and it is a voter (C7, C18, C19). A node that an uncommitted membership removes may still campaign:
    /// it may be the only one that can win (thesis §4.2.2).
    pub(super) fn may_campaign(&self) -> bool {
        self.may_campaign_without_state() && !self.is_state_behind()
    }

    /// Returns the same as [`may_campaign`](Raft::may_campaign), but allows a state behind the start of the log.
    pub(super) fn may_campaign_without_state(&self) -> bool {
        !self.persistence.is_slow
            && !self.persistence.is_full
            && self.withdrawal.is_none()
            && self.installing.is_none()
            && self.has_whole_log()
            && self.log.may_vote(self.config.id, self.commit_index)
    }

    /// Requests the votes for a campaign as soon as (term, vote) and the candidate's log are durable (C5).
    pub(super) fn advance_campaign(&mut self) {
        let last_log_index = self.log.last_index();
        let last_log_term = self.log.last_term();
        let may_request_votes = self.may_request_votes();
        let RoleState::Candidate(campaign) = &mut self.role else { return };
        if campaign.is_requested || !may_request_votes {
            return;
        }
        campaign.is_requested = true;
        let is_transfer = campaign.is_transfer;
        campaign.record(self.config.id, true);
        let peers: Vec<_> = self.quorum.voters().filter(|id| *id != self.config.id).collect();
        for peer in peers {
            self.send_at_once(peer, Body::RequestVote { last_log_index, last_log_term, is_transfer });
        }
        self.count_votes();
    }
}

//! Damaged entries, and their repair from peers (C19).
//!
//! The index and the term of a damaged entry are known, but not its data. No entry from the first damaged one on counts
//! as durable, and the node neither votes nor campaigns. Each node that holds an entry with the same index and term has
//! the same data (Log Matching, Raft §5.3). So this node asks all peers in turn, whether or not there is a leader, and
//! uses the entries of `AppendEntries` as well. Damaged entries that the state machine has flushed are compacted
//! instead.
//!
//! A damaged entry may contain a membership. Until it is repaired, the last known membership determines the peers to
//! ask and the leader to follow. This is safe because the node does not vote. The log is compacted past such an entry
//! only with the base of a peer, which contains the membership.

use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet, VecDeque},
    vec::Vec,
};

use super::{Raft, RoleState, caretaker::ELECTION_TIMEOUTS};
use crate::{
    Base, Body, ConfigError, EntryBatch, EntryBatches, Event, Fatal, Index, LogRead, NodeId, Output, Recovered,
    RejectReason, SnapshotMeta, Term, Time, WriteSeq,
};

/// Maximum number of damaged entries. A log with more of them is rejected.
pub(super) const DAMAGED_MAX: usize = 1 << 16;
/// Maximum number of entries in one request.
const FETCH_MAX: u64 = 1024;
/// Maximum number of peers' requests that wait for entries from disk. A peer without a response asks another node.
const PENDING_READS_MAX: usize = 16;

/// Damaged entries, and the progress of their repair.
#[derive(Clone, Debug, Default)]
pub(super) struct Repair {
    /// Damaged entries whose data is missing.
    pub(super) missing: BTreeSet<Index>,
    /// Damaged entries whose data has arrived but is not being written yet.
    pub(super) received: BTreeMap<Index, EntryBatch>,
    pub(super) received_bytes: usize,
    /// Damaged entries whose data, or whose compaction, is in the write `issued_ticket`.
    pub(super) issued: BTreeSet<Index>,
    /// Damaged entries before a new start of the log that is not written yet.
    pub(super) compacted: BTreeSet<Index>,
    pub(super) issued_ticket: WriteSeq,
    /// Whether there is no damage, nothing to write and nothing to report. It saves a look at this state for each
    /// message. It can be false without need.
    pub(super) is_idle: bool,
    /// Value of `HardState::is_repairing` in the last write.
    pub(super) is_flagged: bool,
    /// Whether the damage was reported, but not its end.
    pub(super) is_reported: bool,
    /// End of the wait for a response; `None` if no request is pending.
    pub(super) deadline: Option<Time>,
    /// Last peer that was asked.
    pub(super) asked_peer: Option<NodeId>,
    /// First entry of the last request.
    pub(super) asked_first: Index,
    /// Last entry of the last request.
    pub(super) asked_last: Index,
    /// Number of consecutive requests without a useful response.
    pub(super) failed_requests: usize,
    /// Time until which slow peers may still respond, counted from the first failed request.
    pub(super) retry_until: Option<Time>,
    /// Peers without an undamaged copy of the first requested entry.
    pub(super) without_entry: BTreeSet<NodeId>,
    /// Damaged entry of which no other node has an undamaged copy.
    pub(super) lost: Option<Index>,
    /// Requests of peers that wait for entries from disk.
    pub(super) pending_reads: VecDeque<PendingRead>,
}

/// Request of a peer that waits for entries from disk.
#[derive(Clone, Debug)]
pub(super) struct PendingRead {
    pub(super) request: u64,
    pub(super) to: NodeId,
    pub(super) first: Index,
}

impl Repair {
    /// Checks the damage that the store found, and creates the state from it.
    pub(super) fn new(recovered: &Recovered) -> Result<Repair, ConfigError> {
        let damaged = &recovered.damaged;
        let is_sorted = damaged.windows(2).all(|pair| pair[0] < pair[1]);
        let is_inside = damaged.first().is_none_or(|first| *first > recovered.base.index)
            && damaged.last().is_none_or(|last| *last <= recovered.last_index);
        let is_before_tail = match (damaged.last(), recovered.tail.first()) {
            (Some(last), Some(tail)) => *last < tail.first(),
            _ => true,
        };
        if !is_sorted || !is_inside || !is_before_tail {
            return Err(ConfigError::Recovered { what: "its damaged entries are out of order or out of range" });
        }
        if damaged.len() > DAMAGED_MAX {
            return Err(ConfigError::Recovered { what: "more than 65,536 entries are damaged" });
        }
        let is_flagged = recovered.hard_state.is_repairing;
        let missing = damaged.iter().copied().collect();
        Ok(Repair { missing, is_flagged, is_reported: is_flagged, ..Repair::default() })
    }

    /// Returns whether an entry on disk is damaged.
    pub(super) fn is_active(&self) -> bool {
        self.first().is_some()
    }

    /// Returns the number of damaged entries on disk.
    pub(super) fn len(&self) -> usize {
        self.missing.len() + self.received.len() + self.issued.len() + self.compacted.len()
    }

    /// Returns the first damaged entry on disk.
    pub(super) fn first(&self) -> Option<Index> {
        self.next_from(Index::ZERO)
    }

    /// Returns whether an entry up to `index` is damaged on disk.
    fn has_damage_up_to(&self, index: Index) -> bool {
        self.first().is_some_and(|first| first <= index)
    }

    /// Returns whether the entry at `index` is known to be damaged on disk.
    fn is_damaged(&self, index: Index) -> bool {
        self.next_from(index) == Some(index)
    }

    /// Returns the first damaged entry on disk from `index` on.
    #[inline]
    fn next_from(&self, index: Index) -> Option<Index> {
        if self.is_idle { None } else { self.next_damaged(index) }
    }

    #[cold]
    fn next_damaged(&self, index: Index) -> Option<Index> {
        let received = self.received.range(index..).next().map(|(index, _)| index);
        let next = |set: &BTreeSet<Index>| set.range(index..).next().copied();
        [next(&self.missing), received.copied(), next(&self.issued), next(&self.compacted)].into_iter().flatten().min()
    }

    /// Returns whether the data of an entry is missing. This is the next value of `HardState::is_repairing`.
    pub(super) fn is_data_missing(&self) -> bool {
        !self.missing.is_empty()
    }

    /// Returns whether the next write has to contain something of the repair.
    pub(super) fn has_unwritten(&self) -> bool {
        let is_flag_changed = self.is_data_missing() != self.is_flagged;
        !self.is_idle && (!self.received.is_empty() || !self.compacted.is_empty() || is_flag_changed)
    }

    /// Returns the repaired entries for the write `ticket`. Its hard state shows whether more data is missing.
    #[inline]
    pub(super) fn issue(&mut self, ticket: WriteSeq) -> EntryBatches {
        if self.is_idle { EntryBatches::new() } else { self.issue_received(ticket) }
    }

    #[cold]
    fn issue_received(&mut self, ticket: WriteSeq) -> EntryBatches {
        self.is_flagged = self.is_data_missing();
        self.received_bytes = 0;
        let received = core::mem::take(&mut self.received);
        self.issued = core::mem::take(&mut self.compacted);
        self.issued.extend(received.keys());
        self.issued_ticket = ticket;
        received.into_values().collect()
    }

    pub(super) fn on_persisted(&mut self, ticket: WriteSeq) {
        if !self.is_idle && self.issued_ticket <= ticket {
            self.issued.clear();
        }
    }

    /// Drops the damage from `from` on, because these entries are no longer in the log.
    pub(super) fn on_truncated(&mut self, from: Index) {
        self.missing.split_off(&from);
        self.issued.split_off(&from);
        self.compacted.split_off(&from);
        let gone = self.received.split_off(&from);
        self.received_bytes -= gone.values().map(EntryBatch::size).sum::<usize>();
    }

    /// Records that the log begins after `base`. The entries up to there remain damaged until that is durable.
    fn on_rebased(&mut self, base: Index) {
        let kept = base.next();
        let mut gone = core::mem::take(&mut self.missing);
        self.missing = gone.split_off(&kept);
        let issued = self.issued.split_off(&kept);
        gone.append(&mut core::mem::replace(&mut self.issued, issued));
        let received = self.received.split_off(&kept);
        gone.extend(core::mem::replace(&mut self.received, received).into_keys());
        self.received_bytes = self.received.values().map(EntryBatch::size).sum();
        self.compacted.append(&mut gone);
    }

    /// Drops all damage, because the log is empty now.
    pub(super) fn on_reset(&mut self) {
        self.on_truncated(Index::ZERO);
    }

    fn mark_missing(&mut self, index: Index) {
        self.is_idle = false;
        self.missing.insert(index);
    }

    fn add_received(&mut self, index: Index, entry: EntryBatch) {
        self.is_idle = false;
        self.missing.remove(&index);
        self.received_bytes += entry.size();
        self.received.insert(index, entry);
    }

    /// Returns the damaged entry of which no other node has an undamaged copy, if its data is still missing.
    pub(super) fn lost(&self) -> Option<Index> {
        self.lost.filter(|index| self.missing.contains(index))
    }
}

impl Raft {
    /// Returns whether any log entries are damaged on disk. Until they are repaired, this node neither votes nor
    /// campaigns.
    pub fn is_repairing(&self) -> bool {
        self.repair.is_active()
    }

    /// Returns the last index up to which the log is undamaged and durable (C4, C19).
    pub(super) fn durable_index(&self) -> Index {
        let durable = self.persistence.durable;
        self.repair.first().map_or(durable, |damaged| durable.min(damaged.prev()))
    }

    /// Starts the repair of the damage that the store found at startup.
    pub(super) fn begin_repair(&mut self, is_membership_damaged: bool) {
        let Some(at) = self.repair.first() else { return };
        let flushed = self.applying.flushed;
        if !is_membership_damaged && let Some(last) = self.repair.missing.range(..=flushed).next_back().copied() {
            self.compact_damage(last);
        }
        if self.repair.is_data_missing() && self.peers_to_ask().is_empty() {
            self.stop(Fatal::Damaged { at });
        }
    }

    /// Compacts the log up to `index`, which the state machine has flushed. Damaged entries up to there are not needed
    /// any more.
    fn compact_damage(&mut self, index: Index) {
        self.log.compact(index);
        self.on_base_moved();
    }

    fn on_base_moved(&mut self) {
        let base = self.log.base().clone();
        let index = base.index;
        self.repair.on_rebased(index);
        self.persistence.on_compacted(base);
        self.outputs.events.push(Event::Compacted { index });
    }

    /// Handles a damaged entry that was found by reading the log.
    pub(super) fn on_damage_found(&mut self, at: Index) {
        // The entry may have been compacted, truncated or replaced since it was read (C9).
        if at <= self.log.base().index || at > self.persistence.issued || self.repair.is_damaged(at) {
            return;
        }
        if at <= self.applying.flushed && self.installing.is_none() && self.durable_index() >= at {
            self.outputs.events.push(Event::Damaged { at });
            return self.compact_damage(at);
        }
        match self.log.slice(at, at, usize::MAX) {
            Some((runs, _)) => runs.into_iter().for_each(|run| self.repair.add_received(at, run)),
            None if self.peers_to_ask().is_empty() => return self.stop(Fatal::Damaged { at }),
            None => self.repair.mark_missing(at),
        }
        self.step_down(RejectReason::NotLeader { leader: None });
    }

    /// Returns the peers that may have the missing entries, sorted: the members of all memberships in the log, and the
    /// leader.
    fn peers_to_ask(&self) -> Vec<NodeId> {
        let members = self.log.nodes_since(self.log.base().index).map(|node| node.id);
        let peers: BTreeSet<NodeId> = members.chain(self.following.leader).filter(|id| *id != self.config.id).collect();
        peers.into_iter().collect()
    }

    /// Asks the next peer, unless a request is pending or received entries have to be written first.
    pub(super) fn advance_repair(&mut self) {
        let repair = &self.repair;
        if repair.deadline.is_some() || repair.missing.is_empty() || !repair.received.is_empty() {
            return;
        }
        let peers = self.peers_to_ask();
        let is_next = |peer: &&NodeId| match repair.asked_peer {
            // A peer that had some entries probably has more.
            Some(asked) if repair.failed_requests == 0 => **peer >= asked,
            Some(asked) => **peer > asked,
            None => true,
        };
        let Some(to) = peers.iter().find(is_next).or(peers.first()).copied() else { return };
        // If no peer has these entries, the next ones are requested, so that they do not have to wait.
        let is_round_over = repair.failed_requests > 0 && repair.failed_requests.is_multiple_of(peers.len());
        let cursor = if is_round_over { repair.asked_last.next() } else { repair.asked_first };
        let Some((first, last, entry_term)) = self.next_missing(cursor) else { return };
        let deadline = self.now.plus(self.config.heartbeat_interval);
        self.repair.deadline = Some(deadline);
        if first != self.repair.asked_first {
            self.repair.without_entry.clear();
        }
        (self.repair.asked_peer, self.repair.asked_first, self.repair.asked_last) = (Some(to), first, last);
        self.send(to, Body::FetchEntries { first, last, entry_term });
    }

    /// Returns the next consecutive entries of one term whose data is missing.
    fn next_missing(&self, cursor: Index) -> Option<(Index, Index, Term)> {
        let missing = &self.repair.missing;
        let first = *missing.range(cursor..).next().or(missing.first())?;
        let term = self.log.term_at(first)?;
        let mut last = first;
        while last.0 - first.0 + 1 < FETCH_MAX
            && missing.contains(&last.next())
            && self.log.term_at(last.next()) == Some(term)
        {
            last = last.next();
        }
        Some((first, last, term))
    }

    /// Ends a request that got no useful response in time.
    pub(super) fn check_repair(&mut self) {
        if self.repair.deadline.is_some_and(|deadline| self.now >= deadline) {
            self.repair.deadline = None;
            self.repair.failed_requests = self.repair.failed_requests.saturating_add(1);
            let timeout = self.config.election_timeout_max.saturating_mul(ELECTION_TIMEOUTS);
            self.repair.retry_until.get_or_insert(self.now.plus(timeout));
        }
    }

    /// Sends the entries that a peer lacks, committed or not, as far as this log has them.
    pub(super) fn on_fetch_entries(&mut self, from: NodeId, first: Index, last: Index, entry_term: Term) {
        if first > last || last.0 - first.0 >= FETCH_MAX {
            return self.report_fault(from, "a request for zero or too many entries");
        }
        if self.term == Term(0) {
            // A new node has no term yet, and sends no messages without one.
            return;
        }
        if first <= self.log.base().index {
            let base = Some(Box::new(self.log.base().clone()));
            return self.send(from, Body::FetchEntriesResponse { first, entries: Vec::new(), base });
        }
        let end = last.min(self.log.last_index()).min(self.log.last_index_of(entry_term));
        let damaged = self.repair.next_from(first).map_or(end, Index::prev);
        let end = end.min(damaged);
        if end < first || self.log.term_at(first) != Some(entry_term) {
            return self.send_fetched(from, first, Vec::new());
        }
        match self.log.slice(first, end, self.config.append_bytes_max) {
            Some((entries, _)) => self.send_fetched(from, first, entries.into_iter().collect()),
            None => self.read_for_peer(from, first, end),
        }
    }

    fn send_fetched(&mut self, to: NodeId, first: Index, entries: Vec<EntryBatch>) {
        self.send(to, Body::FetchEntriesResponse { first, entries, base: None });
    }

    fn read_for_peer(&mut self, to: NodeId, first: Index, last: Index) {
        if self.repair.pending_reads.len() >= PENDING_READS_MAX {
            return;
        }
        self.last_log_request += 1;
        let request = self.last_log_request;
        self.repair.pending_reads.push_back(PendingRead { request, to, first });
        let bytes_max = self.config.append_bytes_max;
        self.outputs.results.push(Output::ReadEntries { request, from: first, to: last, bytes_max });
    }

    /// Sends entries that were read for a peer. Returns whether `request` was for one.
    pub(super) fn on_entries_read_for_peer(&mut self, request: u64, result: &LogRead) -> bool {
        let is_request = |read: &PendingRead| read.request == request;
        let Some(at) = self.repair.pending_reads.iter().position(is_request) else { return false };
        let Some(PendingRead { to, first, .. }) = self.repair.pending_reads.remove(at) else { return false };
        match result {
            // The entries may have been replaced since the request. The peer compares their terms with its own.
            LogRead::Entries(entries) if self.log.holds(first, entries) => {
                self.send_fetched(to, first, entries.clone());
            }
            LogRead::Damaged { at } => {
                self.on_damage_found(*at);
                self.send_fetched(to, first, Vec::new());
            }
            LogRead::Entries(_) | LogRead::Compacted => self.send_fetched(to, first, Vec::new()),
        }
        true
    }

    pub(super) fn on_fetch_entries_response(
        &mut self,
        from: NodeId,
        first: Index,
        entries: &[EntryBatch],
        base: Option<Box<Base>>,
    ) {
        let is_awaited =
            self.repair.deadline.is_some() && self.repair.asked_peer == Some(from) && self.repair.asked_first == first;
        let is_empty = entries.is_empty() && base.is_none();
        if self.take_missing(from, entries) > 0 && is_awaited {
            self.repair.deadline = None;
            self.repair.failed_requests = 0;
            self.repair.retry_until = None;
        } else if is_empty && is_awaited {
            self.record_without_entry(from, first);
        }
        if let Some(base) = base.filter(|_| is_awaited) {
            self.use_peer_base(from, *base);
        }
    }

    /// Records that a peer has no undamaged copy of the damaged entry `first`, and reports it if no peer has one. If
    /// there is no majority without this node, only its own disk can then restore the entry.
    fn record_without_entry(&mut self, from: NodeId, first: Index) {
        self.repair.without_entry.insert(from);
        let is_nowhere = self.peers_to_ask().iter().all(|peer| self.repair.without_entry.contains(peer));
        if is_nowhere && self.repair.lost() != Some(first) {
            self.repair.lost = Some(first);
            self.outputs.events.push(Event::Irreparable { at: first });
        }
    }

    /// Takes the data of missing entries from `entries`. Any sender will do, because entries with the same index and
    /// term have the same data. Returns the number of entries taken.
    pub(super) fn take_missing(&mut self, from: NodeId, entries: &[EntryBatch]) -> usize {
        let mut taken = 0;
        if self.repair.missing.is_empty() {
            return taken;
        }
        for run in entries {
            let wanted: Vec<Index> = self.repair.missing.range(run.first()..=run.last()).copied().collect();
            for index in wanted.into_iter().filter_map(|index| run.slice(index, index)) {
                if !self.take_one(from, index) {
                    return taken;
                }
                taken += 1;
            }
        }
        taken
    }

    /// Takes the data of one missing entry. Returns false if the entry does not belong to this log, or if there is no
    /// room.
    fn take_one(&mut self, from: NodeId, entry: EntryBatch) -> bool {
        let index = entry.first();
        let is_full = !self.repair.received.is_empty()
            && self.repair.received_bytes + entry.size() > self.config.append_bytes_max;
        if self.log.term_at(index) != Some(entry.term()) || is_full {
            return false;
        }
        match self.log.restore_memberships(&entry) {
            Ok(has_new_membership) => {
                self.repair.add_received(index, entry);
                if has_new_membership {
                    self.on_membership_changed();
                }
                true
            }
            Err(_) => {
                self.report_fault(from, "an invalid membership");
                false
            }
        }
    }

    /// Handles a peer that has compacted the missing entries. Everything up to its base is committed. If the state
    /// machine has flushed that, the log can begin after the base. Otherwise it does so only if no other peer has the
    /// entries. The state is then behind the start of the log, and a snapshot replaces it (C7).
    fn use_peer_base(&mut self, from: NodeId, base: Base) {
        let is_valid =
            base.membership.as_ref().is_some_and(|it| self.log.accepts(it)) && base.membership_index <= base.index;
        if !is_valid || base.term > Term::MAX || self.contradicts_committed(base.index, base.term) {
            return self.report_fault(from, "an invalid log base");
        }
        let is_flushed = base.index <= self.applying.flushed;
        if !is_flushed && self.is_only_voter_after(&base) {
            // Only a leader sends snapshots, so the state would stay behind for good.
            return self.record_without_entry(from, self.repair.asked_first);
        }
        if is_flushed || self.has_repair_failed() {
            if base.term > self.term {
                // A log has no entries of a later term than its node.
                self.become_follower(base.term);
            }
            self.start_log_after(base);
        }
    }

    /// Returns whether no other node could lead once the log begins after `base`.
    fn is_only_voter_after(&self, base: &Base) -> bool {
        let (index, own) = self.log.membership();
        let is_kept = index > base.index && self.log.term_at(base.index) == Some(base.term);
        let membership = base.membership.as_ref().filter(|_| !is_kept).unwrap_or(own);
        !membership.is_joint() && membership.voters().eq([self.config.id])
    }

    /// Returns whether all peers were asked twice, and slow ones have had enough time to respond.
    fn has_repair_failed(&self) -> bool {
        let were_all_asked = self.repair.failed_requests >= 2 * self.peers_to_ask().len();
        were_all_asked && self.repair.retry_until.is_some_and(|at| self.now >= at)
    }

    /// Moves the start of the log to `base`, which is committed, if that removes damage. Later entries stay if they
    /// continue `base`.
    pub(super) fn start_log_after(&mut self, base: Base) {
        let is_useful = self.repair.has_damage_up_to(base.index) && base.index > self.log.base().index;
        if !is_useful || self.installing.is_some() {
            return;
        }
        let index = base.index;
        if self.log.term_at(index) != Some(base.term) {
            self.restart_log(base);
        } else if index <= self.persistence.durable {
            self.log.move_base(base);
            self.on_base_moved();
            self.commit_index = self.commit_index.max(index);
            self.following.verified = self.following.verified.max(index);
            self.on_membership_changed();
        }
        // Otherwise the entry of the base is not durable yet, and a later call moves the start.
    }

    /// Returns whether damage keeps the log from bringing the state up to a snapshot.
    pub(super) fn is_damaged_up_to(&self, meta: &SnapshotMeta) -> bool {
        self.repair.has_damage_up_to(meta.last_included_index)
    }

    /// Reports new damage and the end of a repair. A leader or candidate with a damaged log steps down.
    pub(super) fn report_damage(&mut self) {
        match self.repair.first() {
            Some(at) => {
                if !self.repair.is_reported {
                    self.repair.is_reported = true;
                    self.outputs.events.push(Event::Damaged { at });
                }
                if !matches!(self.role, RoleState::Follower) {
                    self.step_down(RejectReason::NotLeader { leader: None });
                }
            }
            None if self.repair.is_reported => {
                self.repair.is_reported = false;
                self.repair.deadline = None;
                self.repair.failed_requests = 0;
                self.repair.retry_until = None;
                self.outputs.events.push(Event::Repaired);
            }
            None => self.repair.is_idle = !self.repair.has_unwritten(),
        }
    }
}

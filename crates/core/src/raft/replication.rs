//! Requests to each peer and their responses (Raft §5.3; thesis §10.2.1).

use alloc::collections::VecDeque;
use core::time::Duration;

use super::{Raft, RoleState, priority::Candidacy, rules, stall::Stall};
use crate::{
    AppendResult, Body, Bug, EntryBatch, EntryBatches, Incarnation, Index, LogRead, NodeId, Output, Term, Time,
};

/// Maximum size of the entries in a probe. Probes are repeated without evidence of loss, so larger entries wait for the
/// response.
const PROBE_BYTES_MAX: usize = 4 << 10;

/// State of a peer as its leader sees it.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) id: NodeId,
    /// Another incarnation of the node has an empty log, and gets a new state here.
    pub(super) incarnation: Incarnation,
    pub(super) state: PeerState,
    /// Last index up to which the peer's log durably matches the leader's. It only grows.
    pub(super) match_index: Index,
    /// Index of the next entry to send, above `match_index`.
    pub(super) next_index: Index,
    /// Unacknowledged `AppendEntries` with entries, in order.
    pub(super) inflight: VecDeque<Inflight>,
    pub(super) inflight_bytes: usize,
    /// Time at which the peer was last asked whether it has the entries in flight.
    pub(super) checked_at: Time,
    /// Shortest time in which the peer has acknowledged entries: one round trip and one write.
    pub(super) ack_time: Option<Duration>,
    /// Time of the last response.
    pub(super) last_contact: Time,
    /// Newest heartbeat round that the peer has answered.
    pub(super) echoed_round: u64,
    /// Last commit index that was sent to the peer.
    pub(super) commit_sent: Index,
    /// Index of the peer's last read. The peer needs this commit index at once to answer the read.
    pub(super) read_index: Index,
    /// End of the peer's vote hold, on this node's clock (C13).
    pub(super) vote_held_until: Time,
    pub(super) member_status: MemberStatus,
    /// Number of the pending request for entries from the log that are for this peer.
    pub(super) log_request: Option<u64>,
    /// Whether the peer has confirmed that it hibernates, and its process has been up since (C17).
    pub(super) is_asleep: bool,
    pub(super) candidacy: Candidacy,
    pub(super) stall: Option<Stall>,
}

/// Whether a peer is in the membership in force.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemberStatus {
    Member,
    /// The peer still gets entries, without counting for majorities, until it can know of its removal (C16).
    Removed {
        /// Time at which the leader noticed that the removal is committed.
        committed_at: Option<Time>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerState {
    /// The last matching index is unknown. There is one request at a time.
    Probe {
        /// Time of the pending request.
        sent_at: Option<Time>,
    },
    /// The logs match. Requests do not wait for responses.
    Replicate,
    /// The peer needs entries that are compacted, and so a snapshot.
    Install {
        /// Last index that the snapshot covers, once it is known. The log above it has to stay.
        index: Option<Index>,
    },
}

#[derive(Clone, Debug)]
pub(super) struct Inflight {
    pub(super) last: Index,
    pub(super) bytes: usize,
    pub(super) sent_at: Time,
}

impl Peer {
    pub(super) fn new(id: NodeId, incarnation: Incarnation, next_index: Index, now: Time) -> Peer {
        Peer {
            id,
            incarnation,
            state: PeerState::Probe { sent_at: None },
            match_index: Index::ZERO,
            next_index,
            inflight: VecDeque::new(),
            inflight_bytes: 0,
            checked_at: Time::ZERO,
            ack_time: None,
            last_contact: now,
            echoed_round: 0,
            commit_sent: Index::ZERO,
            read_index: Index::ZERO,
            vote_held_until: Time::ZERO,
            member_status: MemberStatus::Member,
            log_request: None,
            is_asleep: false,
            candidacy: Candidacy::default(),
            stall: None,
        }
    }

    pub(super) fn is_installing(&self) -> bool {
        matches!(self.state, PeerState::Install { .. })
    }

    /// Returns the last index of the snapshot that is being sent, if known.
    pub(super) fn installing_index(&self) -> Option<Index> {
        match self.state {
            PeerState::Install { index } => index,
            _ => None,
        }
    }

    /// Returns the number of messages and bytes in flight.
    pub(super) fn inflight(&self) -> (usize, usize) {
        (self.inflight.len(), self.inflight_bytes)
    }

    /// Returns the commit index for a heartbeat, and records it as sent. It is at most the match index.
    pub(super) fn commit_for_heartbeat(&mut self, commit_index: Index) -> Index {
        self.commit_sent = commit_index.min(self.match_index);
        self.commit_sent
    }

    /// Returns a commit index that the peer lacks, if no entries are in flight or waiting that could carry it.
    fn unsent_commit(&self, commit_index: Index, last_index: Index) -> Option<Index> {
        let leader_commit = commit_index.min(self.match_index);
        let is_idle = self.state == PeerState::Replicate && self.next_index > last_index && self.inflight.is_empty();
        (is_idle && leader_commit > self.commit_sent).then_some(leader_commit)
    }

    /// Searches for the last matching index again, beginning after the known one.
    fn probe(&mut self) {
        self.state = PeerState::Probe { sent_at: None };
        self.next_index = self.match_index.next();
        self.forget_inflight();
    }

    fn forget_inflight(&mut self) {
        self.inflight.clear();
        self.inflight_bytes = 0;
        self.log_request = None;
    }

    /// Returns whether entries have been in flight for `timeout`, and the peer was not asked about them meanwhile.
    fn is_stalled(&self, now: Time, timeout: Duration) -> bool {
        let is_overdue = |sent: &Inflight| now.since(sent.sent_at.max(self.checked_at)) >= timeout;
        self.state == PeerState::Replicate && self.inflight.front().is_some_and(is_overdue)
    }

    /// Allows a new probe if the last one got no response within `timeout`.
    fn retry_probe(&mut self, now: Time, timeout: Duration) {
        if let PeerState::Probe { sent_at: Some(sent_at) } = self.state
            && now.since(sent_at) >= timeout
        {
            self.state = PeerState::Probe { sent_at: None };
        }
    }

    fn on_matched(&mut self, index: Index, now: Time) {
        self.match_index = self.match_index.max(index);
        self.next_index = self.next_index.max(self.match_index.next());
        while let Some(sent) = self.inflight.front()
            && sent.last <= self.match_index
        {
            let took = now.since(sent.sent_at);
            self.ack_time = Some(self.ack_time.map_or(took, |shortest| shortest.min(took)));
            self.inflight_bytes -= sent.bytes;
            self.inflight.pop_front();
        }
    }

    /// Records a request with entries up to `last`, or a probe without entries.
    fn on_sent(&mut self, last: Option<Index>, bytes: usize, now: Time) {
        match (&mut self.state, last) {
            (PeerState::Probe { sent_at }, _) => *sent_at = Some(now),
            (_, Some(last)) => {
                self.next_index = last.next();
                self.inflight_bytes += bytes;
                self.inflight.push_back(Inflight { last, bytes, sent_at: now });
            }
            _ => {}
        }
    }
}

/// Next request to a peer.
enum Request {
    /// Entries that follow an entry of this term.
    Append {
        prev_log_term: Term,
    },
    Snapshot,
    Commit(Index),
    None,
}

impl Raft {
    /// Delays the notice of a new commit index, so that the next entries can carry it.
    pub(super) fn delay_commit_notice(&mut self) {
        if let RoleState::Leader(leader) = &mut self.role {
            leader.commit_notice_at = self.now.plus(self.config.commit_news_delay);
        }
    }

    /// Returns the time at which a new commit index is sent without entries, or `None` if no peer needs that.
    pub(super) fn commit_notice_deadline(&self) -> Option<Time> {
        let RoleState::Leader(leader) = &self.role else { return None };
        let commit_index = self.commit_index;
        let last_index = self.log.last_index();
        let is_needed = leader.peers.iter().any(|peer| peer.unsent_commit(commit_index, last_index).is_some());
        is_needed.then_some(leader.commit_notice_at)
    }

    /// Sends each peer the entries that it lacks, up to the limits for data in flight.
    #[inline(always)]
    pub(super) fn replicate(&mut self) {
        let RoleState::Leader(leader) = &self.role else { return };
        for slot in 0..leader.peers.len() {
            while self.replicate_to(slot) {}
        }
    }

    /// Repeats overdue probes, and asks the peers with overdue entries whether they have them.
    ///
    /// The question is an `AppendEntries` without entries, which arrives after those in flight. A peer that lacks some
    /// rejects it, and only then are they sent again. A slow link or disk therefore causes no duplicates.
    pub(super) fn check_stalled_peers(&mut self) {
        let RoleState::Leader(leader) = &self.role else { return };
        let timeout = self.config.heartbeat_interval * 2;
        let is_asking = !self.has_bug(Bug::ResendOnTimeout);
        for slot in 0..leader.peers.len() {
            let RoleState::Leader(leader) = &mut self.role else { return };
            let peer = &mut leader.peers[slot];
            peer.retry_probe(self.now, timeout);
            if !peer.is_stalled(self.now, timeout) {
                continue;
            }
            peer.checked_at = self.now;
            match self.log.term_at(peer.next_index.prev()).filter(|_| is_asking) {
                Some(prev_log_term) => self.send_entries(slot, prev_log_term, EntryBatches::new(), None, 0),
                None => peer.probe(),
            }
        }
    }

    /// Sends one request to a peer. Returns true if there may be more to send.
    fn replicate_to(&mut self, slot: usize) -> bool {
        let request = self.next_request(slot);
        let RoleState::Leader(leader) = &mut self.role else { return false };
        let peer = &mut leader.peers[slot];
        let to = peer.id;
        match request {
            Request::Append { prev_log_term } => return self.append_to(slot, prev_log_term),
            Request::Snapshot => {
                peer.state = PeerState::Install { index: None };
                peer.forget_inflight();
                self.outputs.results.push(Output::SendSnapshot { peer: to });
            }
            Request::Commit(leader_commit) => {
                peer.commit_sent = leader_commit;
                self.send(to, Body::Heartbeat { round: 0, leader_commit });
            }
            Request::None => {}
        }
        false
    }

    fn next_request(&self, slot: usize) -> Request {
        let RoleState::Leader(leader) = &self.role else { return Request::None };
        let peer = &leader.peers[slot];
        match peer.state {
            PeerState::Install { .. } | PeerState::Probe { sent_at: Some(_) } => return Request::None,
            PeerState::Probe { sent_at: None } => {}
            PeerState::Replicate if peer.next_index > self.log.last_index() => {
                let is_due = self.now >= leader.commit_notice_at || peer.commit_sent < peer.read_index;
                let commit = peer.unsent_commit(self.commit_index, self.log.last_index()).filter(|_| is_due);
                return commit.map_or(Request::None, Request::Commit);
            }
            PeerState::Replicate => {
                let is_full = peer.inflight.len() >= self.config.inflight_messages_max
                    || peer.inflight_bytes >= self.config.inflight_bytes_max;
                if is_full || peer.log_request.is_some() {
                    return Request::None;
                }
            }
        }
        let prev_log_term = self.log.term_at(peer.next_index.prev());
        prev_log_term.map_or(Request::Snapshot, |prev_log_term| Request::Append { prev_log_term })
    }

    /// Sends entries to a peer, or requests them from the log first. Returns true if there may be more to send.
    fn append_to(&mut self, slot: usize, prev_log_term: Term) -> bool {
        let RoleState::Leader(leader) = &mut self.role else { return false };
        let peer = &mut leader.peers[slot];
        let from = peer.next_index;
        let last_index = self.log.last_index();
        let is_probe = peer.state != PeerState::Replicate;
        let bytes_max = self.config.append_bytes_max.min(if is_probe { PROBE_BYTES_MAX } else { usize::MAX });
        let found = self.log.slice(from, last_index, bytes_max);
        let (entries, bytes) = match found.filter(|(_, bytes)| !is_probe || *bytes <= PROBE_BYTES_MAX) {
            Some(found) => found,
            // A probe works without entries.
            None if is_probe => (EntryBatches::new(), 0),
            None => {
                self.last_log_request += 1;
                let request = self.last_log_request;
                peer.log_request = Some(request);
                self.outputs.results.push(Output::ReadEntries { request, from, to: last_index, bytes_max });
                return false;
            }
        };
        let last = entries.last().map(EntryBatch::last);
        let is_more = !is_probe && last.is_some_and(|last| last < last_index);
        self.send_entries(slot, prev_log_term, entries, last, bytes);
        is_more
    }

    /// Sends the next entries to a peer, up to `last`, or a probe without entries.
    #[inline(always)]
    fn send_entries(
        &mut self,
        slot: usize,
        prev_log_term: Term,
        entries: EntryBatches,
        last: Option<Index>,
        bytes: usize,
    ) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        let peer = &mut leader.peers[slot];
        let to = peer.id;
        let prev_log_index = peer.next_index.prev();
        let leader_commit = self.commit_index;
        peer.on_sent(last, bytes, self.now);
        peer.commit_sent = leader_commit;
        self.send(to, Body::AppendEntries { prev_log_index, prev_log_term, leader_commit, entries });
    }

    /// Uses entries that were read from the log. They may have been replaced since the request (C9).
    pub(super) fn on_entries_read(&mut self, request: u64, result: LogRead) {
        if self.applying.is_for(request) {
            return self.on_entries_read_to_apply(result);
        }
        if self.on_entries_read_for_peer(request, &result) {
            return;
        }
        let RoleState::Leader(leader) = &mut self.role else { return };
        let Some(slot) = leader.peers.iter().position(|peer| peer.log_request == Some(request)) else { return };
        let peer = &mut leader.peers[slot];
        peer.log_request = None;
        match result {
            LogRead::Entries(entries) if rules::may_send(&self.config, &self.log, peer.next_index, &entries) => {
                let Some(prev_log_term) = self.log.term_at(peer.next_index.prev()) else { return };
                let last = entries.last().map(EntryBatch::last);
                let bytes = entries.iter().map(EntryBatch::size).sum();
                self.send_entries(slot, prev_log_term, entries.into(), last, bytes);
            }
            // The entries were replaced or compacted since the request. The next computation decides again what to
            // send.
            LogRead::Entries(_) | LogRead::Compacted => peer.probe(),
            LogRead::Damaged { at } => {
                peer.probe();
                self.on_damage_found(at);
            }
        }
    }

    pub(super) fn record_contact(&mut self, from: NodeId) {
        let now = self.now;
        if let RoleState::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peer(from)
        {
            peer.last_contact = now;
        }
    }

    pub(super) fn on_append_entries_response(&mut self, from: NodeId, result: AppendResult, needs_snapshot: bool) {
        match result {
            AppendResult::Matched { index } => self.on_matched(from, index, needs_snapshot),
            AppendResult::Rejected { prev_log_index, hint_index, hint_term } => {
                self.record_contact(from);
                self.on_rejected(from, prev_log_index, hint_index, hint_term);
            }
        }
        if needs_snapshot
            && let RoleState::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peer(from)
            && !peer.is_installing()
        {
            peer.state = PeerState::Install { index: None };
            peer.forget_inflight();
            self.outputs.results.push(Output::SendSnapshot { peer: from });
        }
    }

    fn on_matched(&mut self, from: NodeId, index: Index, needs_snapshot: bool) {
        let last_index = self.log.last_index();
        let base_index = self.log.base().index;
        let RoleState::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peer(from) else { return };
        peer.last_contact = self.now;
        if index > last_index {
            return self.report_fault(from, "an acknowledgement of entries that were never sent");
        }
        peer.on_matched(index, self.now);
        match peer.state {
            // The peer got a snapshot, and acknowledges its durable entries from before. This log does not continue
            // them; the response to the next probe will show the right index.
            PeerState::Probe { .. } if peer.match_index < base_index => {}
            PeerState::Probe { .. } => {
                peer.state = PeerState::Replicate;
                peer.next_index = peer.match_index.next();
            }
            PeerState::Replicate => {}
            PeerState::Install { index } => {
                // The peer has entries that this log continues, or more than the snapshot covers.
                if !needs_snapshot && peer.match_index >= index.unwrap_or(base_index).max(base_index) {
                    peer.state = PeerState::Replicate;
                    peer.next_index = peer.match_index.next();
                    self.outputs.results.push(Output::StopSnapshot { peer: from });
                }
            }
        }
    }

    fn on_rejected(&mut self, from: NodeId, prev_log_index: Index, hint_index: Index, hint_term: Term) {
        let base_index = self.log.base().index;
        let last_match = self.log.find_conflict_by_term(hint_index, hint_term);
        let RoleState::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peer(from) else { return };
        // A rejection below the match index is a late response. A node that really lost these entries notices it at the
        // next heartbeat (C20).
        let is_current = prev_log_index > peer.match_index
            && match peer.state {
                PeerState::Probe { .. } => prev_log_index == peer.next_index.prev(),
                PeerState::Replicate => prev_log_index < peer.next_index,
                PeerState::Install { .. } => false,
            };
        if !is_current {
            return;
        }
        peer.forget_inflight();
        if hint_index < base_index {
            peer.state = PeerState::Install { index: None };
            self.outputs.results.push(Output::SendSnapshot { peer: from });
            return;
        }
        peer.state = PeerState::Probe { sent_at: None };
        peer.next_index = last_match.next().min(prev_log_index).max(peer.match_index.next());
    }

    pub(super) fn on_heartbeat_response(&mut self, from: NodeId, round: u64, promise: u64) {
        self.record_contact(from);
        let RoleState::Leader(leader) = &mut self.role else { return };
        let newest = leader.round;
        let Some(peer) = leader.peer(from) else { return };
        // The peer is reachable again. Its earlier request was probably lost before that.
        peer.retry_probe(self.now, self.config.heartbeat_interval / 2);
        let round = rules::echoed_round(&self.config, round, newest);
        if round <= newest {
            peer.echoed_round = peer.echoed_round.max(round);
            self.record_vote_hold(from, round, promise);
            self.limit_receivers();
        }
    }

    /// Handles a broken connection: requests in flight are lost.
    pub(super) fn on_unreachable(&mut self, id: NodeId) {
        let now = self.now;
        let RoleState::Leader(leader) = &mut self.role else { return };
        let is_needed = leader.reads.needs(id);
        let Some(peer) = leader.peer(id) else { return };
        // Nothing is in flight to a peer that hibernates.
        if peer.state == PeerState::Replicate && !peer.is_asleep {
            peer.probe();
            // Waits with the next probe until a heartbeat finds the peer.
            peer.state = PeerState::Probe { sent_at: Some(now) };
        }
        if is_needed {
            self.include_all_peers();
        }
    }

    pub(super) fn on_snapshot_sending(&mut self, id: NodeId, covers: Index) {
        let RoleState::Leader(leader) = &mut self.role else { return };
        if let Some(peer) = leader.peer(id)
            && let PeerState::Install { index } = &mut peer.state
        {
            *index = Some(covers);
        }
    }

    /// Continues with entries when the peer has the whole snapshot. The replica crate sends the pieces.
    pub(super) fn on_install_snapshot_response(&mut self, from: NodeId, done: bool) {
        self.record_contact(from);
        let RoleState::Leader(leader) = &mut self.role else { return };
        if done
            && let Some(peer) = leader.peer(from)
            && let PeerState::Install { index: Some(index) } = peer.state
        {
            peer.probe();
            peer.next_index = peer.next_index.max(index.next());
            self.outputs.results.push(Output::StopSnapshot { peer: from });
        }
    }

    pub(super) fn on_snapshot_send_failed(&mut self, id: NodeId) {
        let now = self.now;
        let RoleState::Leader(leader) = &mut self.role else { return };
        if let Some(peer) = leader.peer(id)
            && peer.is_installing()
        {
            peer.probe();
            peer.state = PeerState::Probe { sent_at: Some(now) };
        }
    }

    /// Returns the last index that may be compacted while snapshots are sent. The receivers need the entries after it.
    pub(super) fn installing_floor(&self) -> Option<Index> {
        let RoleState::Leader(leader) = &self.role else { return None };
        leader.peers.iter().filter_map(Peer::installing_index).min()
    }
}

//! Snapshots that are sent to peers (Raft §7).

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use coracle_core::{Body, Index, Input as RaftInput, InstallSnapshot, NodeId, Progress, SnapshotMeta, Term, Time};

use super::Replica;
use crate::{Effect, ReplicaOptions, internal::probes, latency::LatencyEstimate};

/// Snapshot transfers by peer.
#[derive(Debug, Default)]
pub(super) struct Sending {
    transfers: BTreeMap<NodeId, Transfer>,
    /// Number of transfers that wait for a snapshot.
    waiting: usize,
    /// Last index of the snapshot that a peer declined, and the time until which this counts.
    /// A peer that still needs a snapshot has a log that begins later, so only a newer snapshot helps.
    declined: BTreeMap<NodeId, (Index, Time)>,
    /// Peers whose snapshot was interrupted or has arrived. They can continue the transfer, or the log, without another
    /// snapshot.
    kept_log: BTreeMap<NodeId, KeptLog>,
}

#[derive(Debug)]
struct KeptLog {
    /// The log after this index is kept.
    index: Index,
    until: Time,
    snapshot_bytes: u64,
    /// Whether the peer has the whole snapshot, so that the log is kept until it has caught up.
    is_received: bool,
}

#[derive(Debug)]
enum Transfer {
    /// No stored snapshot helps the peer.
    Waiting,
    Active(Box<Active>),
}

#[derive(Debug)]
struct Active {
    meta: SnapshotMeta,
    /// The receiver has all bytes before this offset.
    acknowledged: u64,
    /// Offset of the next read; at most one window ahead of `acknowledged`.
    next: u64,
    /// True while the receiver is asked for its offset. No chunk is sent until it responds.
    is_probing: bool,
    /// True when the receiver has the whole snapshot. The core ends the transfer once the peer's log continues from
    /// there.
    is_received: bool,
    /// Time of the last response, or of the first question.
    answered_at: Time,
    /// The time between two responses.
    latency: LatencyEstimate,
    /// Time to ask the receiver again if there is no response.
    retry_at: Time,
    /// Time to abort the transfer if there is no progress.
    abort_at: Time,
}

impl Sending {
    /// Returns whether no snapshot is in transfer or about to continue.
    pub(super) fn is_idle(&self, now: Time) -> bool {
        self.transfers.is_empty() && self.floor(now).is_none()
    }

    #[cfg(test)]
    pub(super) fn transfers(&self) -> Vec<NodeId> {
        self.transfers.keys().copied().collect()
    }

    /// Returns the index after which the log is kept for peers that continue a transfer, or the log after it.
    pub(super) fn floor(&self, now: Time) -> Option<Index> {
        self.kept_log.values().filter(|kept| kept.until > now).map(|kept| kept.index).min()
    }

    /// Keeps the log after the snapshot that is being sent to a peer until the given time.
    fn keep_log(&mut self, peer: NodeId, until: Time) {
        if let Some(Transfer::Active(active)) = self.transfers.get(&peer) {
            let Active { meta, is_received, .. } = &**active;
            let index = meta.last_included_index;
            let snapshot_bytes = meta.size;
            let is_received = *is_received;
            self.kept_log.insert(peer, KeptLog { index, until, snapshot_bytes, is_received });
        }
    }

    /// Follows the peers that catch up after a snapshot: the log that each lacks is kept until `until` if it responds.
    /// An `outgrown` peer must also advance, because it may have room only for a newer snapshot. A peer that has
    /// reached `caught_up` is like any other again.
    fn follow_peers(&mut self, peers: &[Progress], outgrown: &[NodeId], caught_up: Index, now: Time, until: Time) {
        self.kept_log.retain(|id, kept| {
            let Some(peer) = peers.iter().find(|peer| peer.id == *id) else { return false };
            if kept.is_received && peer.is_active && (peer.match_index > kept.index || !outgrown.contains(id)) {
                (kept.index, kept.until) = (kept.index.max(peer.match_index), until);
            }
            kept.until > now && (!kept.is_received || peer.match_index < caught_up)
        });
    }

    /// Stops keeping the log for peers without a transfer whose snapshots had a size for which `is_over` holds. Returns
    /// those that had the whole snapshot.
    pub(super) fn release_log(&mut self, is_over: impl Fn(u64) -> bool) -> Vec<NodeId> {
        let released = self.kept_log.iter().filter(|(_, kept)| kept.is_received && is_over(kept.snapshot_bytes));
        let released = released.map(|(peer, _)| *peer).collect();
        self.kept_log.retain(|_, kept| !is_over(kept.snapshot_bytes));
        released
    }

    pub(super) fn stop(&mut self, peer: NodeId) {
        if matches!(self.transfers.remove(&peer), Some(Transfer::Waiting)) {
            self.waiting -= 1;
        }
    }

    fn clear(&mut self) {
        self.transfers.clear();
        self.declined.clear();
        self.kept_log.clear();
        self.waiting = 0;
    }

    /// Returns whether a snapshot at `index` may help the peer.
    fn may_help(&self, peer: NodeId, index: Index, now: Time) -> bool {
        self.declined.get(&peer).is_none_or(|(declined, until)| *declined < index || *until <= now)
    }

    /// Returns the peers whose transfers wait and that a snapshot at `index` may help.
    fn waiting_for(&self, index: Index, now: Time) -> Vec<NodeId> {
        let is_waiting = |transfer: &Transfer| matches!(transfer, Transfer::Waiting);
        let waiting = self.transfers.iter().filter(|(_, transfer)| is_waiting(transfer)).map(|(peer, _)| *peer);
        waiting.filter(|peer| self.may_help(*peer, index, now)).collect()
    }

    /// Returns the time of the next retry or timeout.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.active().map(|(_, active)| active.next_deadline()).min()
    }

    fn wait(&mut self, peer: NodeId) {
        self.stop(peer);
        self.transfers.insert(peer, Transfer::Waiting);
        self.waiting += 1;
    }

    fn start(&mut self, peer: NodeId, active: Active) {
        self.stop(peer);
        self.kept_log.remove(&peer);
        self.transfers.insert(peer, Transfer::Active(Box::new(active)));
    }

    fn active(&self) -> impl Iterator<Item = (NodeId, &Active)> {
        self.transfers.iter().filter_map(|(peer, transfer)| match transfer {
            Transfer::Active(active) => Some((*peer, &**active)),
            Transfer::Waiting => None,
        })
    }

    /// Returns the peers whose snapshots have a size for which `is_over` holds.
    pub(super) fn over_budget(&self, is_over: impl Fn(u64) -> bool) -> Vec<NodeId> {
        self.active().filter(|(_, active)| is_over(active.meta.size)).map(|(peer, _)| peer).collect()
    }

    /// Returns the peers that still need chunks of this snapshot.
    pub(super) fn receivers(&self, content: u64) -> Vec<NodeId> {
        self.active().filter(|(_, it)| it.meta.content == content && !it.is_received).map(|(peer, _)| peer).collect()
    }

    /// Returns the transfer to this peer if it is of this snapshot (C8).
    fn active_mut(&mut self, peer: NodeId, content: u64) -> Option<&mut Active> {
        match self.transfers.get_mut(&peer) {
            Some(Transfer::Active(active)) if active.meta.content == content => Some(active),
            _ => None,
        }
    }
}

impl Active {
    fn next_deadline(&self) -> Time {
        if self.is_received { self.abort_at } else { self.retry_at.min(self.abort_at) }
    }

    /// Handles the receiver's offset. Sending continues from there.
    fn on_response(&mut self, offset: u64, now: Time, options: &ReplicaOptions) {
        let offset = offset.min(self.meta.size);
        probes::TRANSFER_RESUMED.reach_if(self.next == 0 && offset > 0);
        if offset > self.acknowledged {
            self.abort_at = now.plus(options.snapshot_timeout);
        }
        // Any other response may follow a loss, and would measure the timeout itself.
        if offset > self.acknowledged || self.next == 0 {
            self.latency.record(now.since(self.answered_at));
        }
        self.answered_at = now;
        // A response with progress answers a chunk. Later chunks, and the question for the offset, are still in flight.
        if offset < self.acknowledged || (self.is_probing && offset == self.acknowledged) {
            self.next = offset;
        }
        self.is_probing = false;
        self.acknowledged = offset;
        self.next = self.next.max(offset);
        self.retry_at = now.plus(retry_interval(self.latency, options));
    }
}

/// Returns the time without a response after which the receiver is asked again. Chunks are sent again only if its
/// answer shows no progress.
fn retry_interval(latency: LatencyEstimate, options: &ReplicaOptions) -> Duration {
    latency.timeout(options.raft.heartbeat_interval * 2, options.snapshot_timeout / 4)
}

impl Replica {
    /// Updates the log that is kept for peers that catch up after a snapshot.
    pub(super) fn follow_catching_up(&mut self) {
        if !self.sending.kept_log.is_empty() {
            // Any compaction keeps the log after this index.
            let caught_up = self.index_to_compact();
            let until = self.now.plus(self.options.snapshot_timeout);
            let outgrown = Vec::from_iter(self.sending.kept_log.keys().copied().filter(|id| self.is_outgrown(*id)));
            self.sending.follow_peers(&self.raft.status().peers, &outgrown, caught_up, self.now, until);
        }
    }

    /// Handles the core's request to send a snapshot to a peer that the log no longer helps.
    pub(super) fn on_send_snapshot(&mut self, peer: NodeId) {
        if !self.raft.is_leader() {
            return;
        }
        // Reading the whole state for a peer that is down would be wasted. The core asks again once it responds.
        if self.can_stream() && self.raft.status().peers.iter().any(|it| it.id == peer && !it.is_active) {
            self.sending.stop(peer);
            return self.step_core(RaftInput::SnapshotSendFailed { peer });
        }
        self.sending.wait(peer);
        self.start_transfers();
    }

    pub(super) fn stop_sending(&mut self) {
        self.sending.clear();
        self.pinned.release(|_| true);
    }

    /// A state in memory needs its snapshot file anyway.
    fn can_stream(&self) -> bool {
        self.compaction.is_durable && self.pinned.streams.is_some()
    }

    /// Returns the newest snapshot that the log continues, whether it is stored or pinned.
    fn snapshot_to_send(&self) -> Option<&SnapshotMeta> {
        let pinned = self.pinned.newest().filter(|meta| meta.last_included_index >= self.compaction.base_index);
        pinned.into_iter().chain(self.compaction.usable_snapshot()).max_by_key(|meta| meta.last_included_index)
    }

    /// Starts the transfers that wait. If none of the stored snapshots helps, takes one for all of them.
    pub(super) fn start_transfers(&mut self) {
        if self.sending.waiting == 0 {
            return;
        }
        if let Some(index) = self.snapshot_to_send().map(|meta| meta.last_included_index) {
            for peer in self.sending.waiting_for(index, self.now) {
                self.start_transfer(peer);
            }
        }
        if !self.sending.waiting_for(self.submitted_index(), self.now).is_empty() {
            self.begin_snapshot(self.can_stream());
        }
    }

    fn start_transfer(&mut self, peer: NodeId) {
        let Some(meta) = self.snapshot_to_send().cloned() else { return };
        self.step_core(RaftInput::SnapshotSending { peer, index: meta.last_included_index });
        let abort_at = self.now.plus(self.options.snapshot_timeout);
        let retry_at = self.now.plus(retry_interval(LatencyEstimate::default(), &self.options));
        let active = Active {
            meta: meta.clone(),
            acknowledged: 0,
            next: 0,
            is_probing: true,
            is_received: false,
            answered_at: self.now,
            latency: LatencyEstimate::default(),
            retry_at,
            abort_at,
        };
        self.sending.start(peer, active);
        // Ask for the offset first, because the receiver may have a part from an earlier transfer.
        self.send_chunk(peer, meta, 0, Bytes::new());
    }

    fn send_chunk(&mut self, peer: NodeId, meta: SnapshotMeta, offset: u64, data: Bytes) {
        // The core may have left leadership before it stopped this transfer, and its term is then another leader's.
        if !self.raft.is_leader() {
            return;
        }
        let body = Body::InstallSnapshot(Box::new(InstallSnapshot { meta, offset, data }));
        self.effects.send_late(peer, self.raft.term(), body);
    }

    pub(super) fn on_snapshot_response(&mut self, peer: NodeId, term: Term, content: u64, offset: u64, done: bool) {
        if term != self.raft.term() || !self.raft.is_leader() {
            return;
        }
        let now = self.now;
        let options = &self.options;
        let Some(active) = self.sending.active_mut(peer, content) else { return };
        if active.is_received {
            return;
        }
        if done {
            let until = now.plus(options.snapshot_timeout);
            active.is_received = true;
            active.abort_at = until;
            let index = active.meta.last_included_index;
            if active.next < active.meta.size {
                // The receiver stopped early: it already has the entries that the snapshot covers, or its log begins
                // later.
                self.sending.declined.retain(|_, (_, until)| *until > now);
                self.sending.declined.insert(peer, (index, until));
            } else {
                self.sending.keep_log(peer, until);
            }
            if self.sending.receivers(content).is_empty() {
                self.pinned.release(|other| other == content);
            }
            return;
        }
        let has_progressed = offset > active.acknowledged;
        active.on_response(offset, now, options);
        if has_progressed {
            self.renew_pin(content);
        }
        self.read_chunks(peer, content);
    }

    /// Reads as many chunks as the window allows.
    fn read_chunks(&mut self, peer: NodeId, content: u64) {
        let chunk = self.options.snapshot_chunk_bytes as u64;
        let window = chunk.saturating_mul(self.options.snapshot_window as u64);
        let Some(active) = self.sending.active_mut(peer, content) else { return };
        while !active.is_probing && active.next < active.meta.size && active.next - active.acknowledged < window {
            let len = chunk.min(active.meta.size - active.next);
            let offset = active.next;
            active.next += len;
            self.effects.late.push_back(Effect::ReadSnapshot { peer, content, offset, len: len as usize });
        }
    }

    pub(super) fn on_snapshot_read(&mut self, peer: NodeId, content: u64, offset: u64, data: Option<Bytes>) {
        let Some(active) = self.sending.active_mut(peer, content) else { return };
        if active.is_received {
            return;
        }
        let Some(data) = data.filter(|data| !data.is_empty()) else { return self.restart_transfer(peer, content) };
        let end = offset.saturating_add(data.len() as u64);
        if offset < active.acknowledged || end > active.meta.size {
            return;
        }
        // A store may return less than requested. Read the rest next, and read again what follows it.
        let expected = active.meta.size.min(offset.saturating_add(self.options.snapshot_chunk_bytes as u64));
        if end < expected {
            active.next = end;
        }
        let meta = active.meta.clone();
        self.send_chunk(peer, meta, offset, data);
        self.read_chunks(peer, content);
    }

    /// Handles a damaged snapshot, which was discarded. Its receivers wait for the next one.
    pub(super) fn on_snapshot_damaged(&mut self, content: u64) {
        let peers: Vec<NodeId> =
            self.sending.active().filter(|(_, it)| it.meta.content == content).map(|(peer, _)| peer).collect();
        for peer in peers {
            self.sending.wait(peer);
        }
        self.compaction.remove(content);
        self.compaction.mark_due();
    }

    /// Lets the peer wait for the snapshot that replaced this one.
    fn restart_transfer(&mut self, peer: NodeId, content: u64) {
        self.compaction.remove(content);
        self.pinned.release(|other| other == content);
        self.sending.wait(peer);
    }

    /// Aborts the transfer to a peer. The core decides when to try again.
    pub(super) fn fail_transfer(&mut self, peer: NodeId) {
        if self.sending.transfers.contains_key(&peer) {
            probes::TRANSFER_ABORTED.reach();
            self.sending.keep_log(peer, self.now.plus(self.options.snapshot_timeout));
            self.sending.stop(peer);
            self.step_core(RaftInput::SnapshotSendFailed { peer });
        }
    }

    /// Asks silent receivers again, and aborts transfers without progress.
    pub(super) fn check_transfers(&mut self) {
        let due: Vec<NodeId> = self
            .sending
            .active()
            .filter(|(_, active)| active.next_deadline() <= self.now)
            .map(|(peer, _)| peer)
            .collect();
        for peer in due {
            self.check_transfer(peer);
        }
    }

    fn check_transfer(&mut self, peer: NodeId) {
        let Some(Transfer::Active(active)) = self.sending.transfers.get_mut(&peer) else { return };
        if active.abort_at <= self.now {
            return self.fail_transfer(peer);
        }
        active.is_probing = true;
        active.retry_at = self.now.plus(retry_interval(active.latency, &self.options));
        let meta = active.meta.clone();
        let offset = active.acknowledged;
        self.send_chunk(peer, meta, offset, Bytes::new());
    }
}

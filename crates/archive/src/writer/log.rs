//! Uploads applied entries in segments.

use std::{sync::Arc, time::Duration};

use coracle::{
    SubscriptionError,
    core::{Entry, EntryBatch, EntryKind, FillerGate, Index, MemberRole, NodeId, Role, encoded_len},
    storage::internal::simulator::limit,
};
use tokio::time::{Instant, timeout};

use super::{Failure, TICK, dates::notes, leader::Leader, state::Task};
use crate::{
    internal::probes,
    name::{Name, Run},
    object::Segment,
    points::to_millis,
};

/// Time between uploads, unless a segment is full earlier.
const INTERVAL: Duration = Duration::from_secs(10);
/// Time between uploads without a command, which prove that nothing was written. With the members' probes, that is
/// less than one object a minute.
const IDLE_INTERVAL: Duration = Duration::from_secs(75);
/// Likewise for a hibernating group, which each upload wakes.
const HIBERNATING_INTERVAL: Duration = Duration::from_secs(3600);
const SEGMENT_BYTES: usize = 16 << 20;
/// The next leader leaves a gap unless its log reaches back to the last segment. By default, a follower keeps at most
/// 160,000 entries, which a busy cluster writes well within [`INTERVAL`].
const SEGMENT_ENTRIES: usize = 50_000;

/// Entries that have been read, but not uploaded.
struct Pending {
    next: Index,
    entries: Vec<EntryBatch>,
    bytes: usize,
    count: usize,
    has_command: bool,
}

impl Pending {
    fn starting_at(next: Index) -> Pending {
        Pending { next, entries: Vec::new(), bytes: 0, count: 0, has_command: false }
    }

    fn add(&mut self, entries: Vec<EntryBatch>) {
        self.next = entries.last().map_or(self.next, |batch| batch.last().next());
        self.bytes += encoded_len(&entries);
        self.count += entries.iter().map(EntryBatch::len).sum::<usize>();
        self.has_command |= entries.iter().flat_map(EntryBatch::entries).any(|entry| entry.kind == EntryKind::Command);
        self.entries.extend(entries);
    }

    fn is_full(&self) -> bool {
        self.bytes >= SEGMENT_BYTES || self.count >= SEGMENT_ENTRIES
    }
}

/// The circumstances of a run's last segment.
struct Uploaded {
    at: Instant,
    members: Vec<(NodeId, MemberRole)>,
}

impl Leader<'_> {
    /// Uploads the log until it has lost the next entry.
    pub(super) async fn upload_log(&self, run: Run) {
        let mut pending = Pending::starting_at(run.first);
        let mut last = None;
        loop {
            let requested = self.state.borrow().requested;
            let mut has_gap = !self.fill(&mut pending).await;
            if has_gap || self.is_due(&pending, last.as_ref()) {
                let uploaded = Uploaded { at: Instant::now(), members: self.members() };
                if !has_gap && !pending.is_full() {
                    self.append_date().await;
                    has_gap = !self.fill(&mut pending).await;
                }
                let is_full = pending.is_full();
                let next = Pending::starting_at(pending.next);
                last = (pending.count > 0).then_some(uploaded).or(last);
                self.upload_segment(run, std::mem::replace(&mut pending, next).entries).await;
                if has_gap {
                    return;
                } else if is_full {
                    continue;
                }
            }
            if !pending.has_command {
                self.state.send_if_modified(|state| std::mem::replace(&mut state.served, requested) != requested);
            }
            let awaited = self.state.borrow().awaited;
            let _ = timeout(TICK, self.wait_for(|state| state.requested > requested || state.awaited > awaited)).await;
        }
    }

    fn is_due(&self, pending: &Pending, last: Option<&Uploaded>) -> bool {
        let Some(last) = last else { return true };
        let state = self.state.borrow();
        // An idle group's last mark lets the store or the typed state beside it be restored up to a shutdown.
        let is_requested =
            state.requested > state.served && (pending.has_command || self.handle.status().role == Role::Leader);
        let interval = match pending.has_command {
            _ if is_requested => Duration::ZERO,
            true => limit(INTERVAL, TICK),
            false if self.writer.is_hibernating() => HIBERNATING_INTERVAL,
            false => limit(IDLE_INTERVAL * (1 + u32::from(self.writer.group.is_combined)), 2 * TICK),
        };
        let is_awaited = state.position.is_some_and(|position| position.end < state.awaited);
        // A new member's log begins at a snapshot, so it could not continue from an earlier segment.
        pending.is_full() || last.at.elapsed() >= interval || is_awaited || last.members != self.members()
    }

    fn members(&self) -> Vec<(NodeId, MemberRole)> {
        self.handle.status().membership.nodes.iter().map(|node| (node.id, node.role)).collect()
    }

    /// Reads the applied entries until the segment is full. Returns `false` if the next one has been compacted.
    async fn fill(&self, pending: &mut Pending) -> bool {
        let applied = self.handle.status().applied_index;
        // A segment that ended with a filler would claim a command whose run is in the next one.
        let mut gate = FillerGate::default();
        let mut next = pending.next;
        while next <= applied && !pending.is_full() {
            let read = || async {
                match self.handle.read_entries(next, applied).await {
                    Err(SubscriptionError::Compacted { .. }) => Ok(None),
                    read => read.map(Some).map_err(Failure::Log),
                }
            };
            let Some(entries) = self.retry(Task::Log, read).await else { return false };
            next = entries.last().map_or(next, |batch| batch.last().next());
            pending.add(gate.pass(entries.into()).to_vec());
        }
        true
    }

    /// Retries until the segment is stored, so that a run never has a hole.
    async fn upload_segment(&self, run: Run, entries: Vec<EntryBatch>) {
        let mut date = self.position().and_then(|position| position.date);
        let segment = Arc::new(Segment { notes: notes(&entries, &mut date), entries });
        let Some(name) = segment.file().map(|file| Name { run, file }) else { return };
        let put = || {
            let segment = segment.clone();
            self.writer.blocking(move |archive| match archive.put(&name, &segment.encode()) {
                Err(_) if probes::FAILED_SEGMENT_SKIPPED.is_on() => Ok(0),
                put => put,
            })
        };
        let bytes = self.retry(Task::Log, put).await;
        let time = segment.notes.last().map_or_else(|| to_millis((self.writer.archive.clock)()), |note| note.time);
        let mut dates = segment.entries.iter().flat_map(EntryBatch::entries).filter_map(Entry::as_date);
        let is_undated = dates.any(|date| !date.is_precise());
        self.state.send_modify(|state| {
            if !std::mem::replace(&mut state.is_undated, is_undated) && is_undated {
                tracing::warn!("archived entries without a date, because the voters' clocks disagree");
            }
            state.advance(time.cast_signed(), |position| {
                position.end = name.end();
                position.segment = Some((name, bytes));
                position.date = date;
                if let Some(base) = &mut position.base {
                    base.log_bytes = base.log_bytes.saturating_add(bytes);
                }
            });
        });
    }
}

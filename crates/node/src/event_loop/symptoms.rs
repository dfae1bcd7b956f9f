//! The event loop's part in a diagnosis: it records the failures that the status does not show.

use std::time::Duration;

use coracle_core::{NodeId, RejectReason, Time};
use coracle_replica::RequestError;
use tokio::time::Instant;

use super::{EventLoop, stopwatch::PendingRequest};
use crate::{cluster::own_problems, observe::symptoms::Streak, request::Outcome};

/// Minimum time for which a failed write has waited. An earlier end may be its client's impatience, or a failover.
const WRITE_WAIT_MIN: Duration = Duration::from_secs(1);

impl EventLoop {
    #[inline]
    pub(super) fn note_outcome(&mut self, now: Time, pending: &PendingRequest, outcome: &Outcome) {
        match outcome {
            Ok(_) if self.has_failed_writes && pending.write_age(now).is_some() => {
                self.has_failed_writes = false;
                self.state.symptoms.lock().failed_writes = None;
            }
            Err(RequestError::Unknown | RequestError::Rejected(RejectReason::NotLeader { .. })) => {
                self.note_failed_write(now, pending);
            }
            _ => {}
        }
    }

    /// Records a request that has timed out or was canceled, if it is a write.
    pub(super) fn note_failed_write(&mut self, now: Time, pending: &PendingRequest) {
        if is_overdue_write(pending, now) {
            self.extend_failed_writes();
        }
    }

    /// Counts writes that keep waiting as failed, since their callers may have no timeout.
    pub(super) fn note_waiting_writes(&mut self, now: Time) {
        if now.since(self.writes_checked_at) < WRITE_WAIT_MIN {
            return;
        }
        self.writes_checked_at = now;
        if self.pending.values().any(|pending| is_overdue_write(pending, now)) {
            self.extend_failed_writes();
        }
    }

    fn extend_failed_writes(&mut self) {
        // A missing leader is another problem.
        if self.replica.raft().leader().is_none() {
            return;
        }
        self.has_failed_writes = true;
        let limit = self.state.stall_limit();
        let mut symptoms = self.state.symptoms.lock();
        let streak = Streak::extend(symptoms.failed_writes);
        symptoms.failed_writes = Some(streak);
        if streak.has_lasted(limit) {
            symptoms.writes_failing_at = Some(Instant::now());
        }
    }

    pub(super) fn report_abandoned_peer(&self, peer: NodeId, is_disk_low: bool) {
        tracing::warn!(%peer, is_disk_low, "a member is not catching up, and the log cannot be kept for it; it needs another snapshot");
        self.state.symptoms.lock().abandoned.insert(peer, is_disk_low);
    }

    pub(super) fn report_stalled_replication(&self) {
        tracing::warn!("{}", own_problems::replication_stalled());
        self.state.symptoms.lock().stalled_at = Some(Instant::now());
    }
}

fn is_overdue_write(pending: &PendingRequest, now: Time) -> bool {
    pending.write_age(now).is_some_and(|age| age >= WRITE_WAIT_MIN)
}

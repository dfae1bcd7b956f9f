//! Every member's duties: it keeps the log that the archive lacks, measures the lag, and leaves the leadership to
//! others if it cannot archive.

use std::{sync::Arc, time::Duration};

use coracle_core::{Index, Role};
use coracle_node::{
    WeakGroup,
    internal::{ArchiveHandle, change_archive_record},
};
use coracle_replica::Wire;
use coracle_storage::internal::simulator::limit;
use futures_util::future::join3;
use tokio::time::{Instant, sleep, timeout};

use super::{
    ARCHIVE_RECORD_FORMAT, ArchiveAccess, ArchiveHealth, ArchiveRecord, health::report_without_archive, lag::LagMeter,
    until_stopped,
};

const TICK: Duration = Duration::from_secs(1);
/// Minimum time for which a follower keeps its log in a cluster format without the record.
const HANDOVER: Duration = Duration::from_secs(60);
/// Time for which a store has to fail before this node steps aside. By then, the others have tried it too.
const FAILURE_TIME_MIN: Duration = Duration::from_secs(45);
/// Time between two checks whether this node should step aside.
const STEP_ASIDE_INTERVAL: Duration = Duration::from_secs(3);
/// Likewise after many transfers have failed, each of which has blocked writes for an election timeout.
const STEP_ASIDE_INTERVAL_MAX: Duration = Duration::from_secs(120);

/// Runs until the group has stopped.
pub(super) async fn run(handle: ArchiveHandle, node: WeakGroup, health: Arc<ArchiveHealth>) {
    let duties = async {
        // Most groups never have an archive, and their task should stay small and asleep.
        if health.access() == ArchiveAccess::NotConfigured {
            handle.set_report(report_without_archive());
            drop(handle.record().wait_for(|record| ArchiveRecord::read(record).is_on()).await);
        }
        Box::pin(join3(follow(&handle, &health), turn_on(&handle, node, &health), step_aside(&handle, &health))).await;
    };
    until_stopped(handle.clone(), duties).await;
}

/// Keeps the log hold and the node's status current.
async fn follow(handle: &ArchiveHandle, health: &ArchiveHealth) {
    let mut records = handle.record();
    let mut meter = LagMeter::default();
    let mut sample = (Instant::now(), Index::ZERO);
    loop {
        let record = ArchiveRecord::read(&records.borrow_and_update());
        let status = handle.status();
        let own = health.own_progress();
        match (&record.progress, &own) {
            _ if record.is_off => handle.hold().release(),
            (Some(progress), _) => handle.hold().keep_after(progress.end),
            // Without a record, the next leader compares the archive's last entry with its own.
            (None, Some(Some(progress))) => handle.hold().keep_after(progress.end.prev()),
            (None, None) if sample.0.elapsed() >= HANDOVER => {
                handle.hold().keep_after(sample.1.prev());
                sample = (Instant::now(), status.applied_index);
            }
            (None, _) => {}
        }
        let is_leading = own.is_some();
        let progress = own.flatten().or_else(|| record.progress.clone());
        let restorable = progress.as_ref().and_then(|progress| progress.restorable);
        let time = progress.as_ref().map(|progress| progress.time);
        // Without a record, only the leader knows.
        let is_known = !record.is_off && (is_leading || progress.is_some());
        let lag = if is_known { meter.measure(handle, restorable, time).await } else { Duration::ZERO };
        handle.set_report(health.update(&record, status.role == Role::Leader, restorable, lag).encode());
        let _ = timeout(TICK, records.changed()).await;
    }
}

/// Creates the record if the leader will not, because it was started without an archive. That leader then steps aside.
async fn turn_on(handle: &ArchiveHandle, node: WeakGroup, health: &ArchiveHealth) {
    let is_undecided = |record: &ArchiveRecord| !record.is_on() && !record.is_off;
    let change = |bytes: &[u8]| {
        let record = ArchiveRecord::read(bytes);
        ArchiveRecord { edition: record.edition + u64::from(is_undecided(&record)), ..record }.to_bytes()
    };
    loop {
        sleep(STEP_ASIDE_INTERVAL).await;
        let status = handle.status();
        if !is_undecided(&ArchiveRecord::read(&handle.record().borrow())) {
            return;
        } else if status.format() < ARCHIVE_RECORD_FORMAT || status.role == Role::Leader {
            continue;
        }
        let mut reports = health.ask_members(handle).await.into_iter();
        if reports.any(|(id, report)| Some(id) == status.leader && report.access == ArchiveAccess::NotConfigured)
            && let Some(node) = node.upgrade()
        {
            // The next round repeats an attempt that fails.
            let _ = timeout(TICK, change_archive_record(&node, change)).await;
        }
    }
}

/// Avoids leadership while this node cannot use the archive, and another voter can.
async fn step_aside(handle: &ArchiveHandle, health: &ArchiveHealth) {
    let mut worked_at = Instant::now();
    let mut transfers = 0;
    loop {
        let is_unable = match health.access() {
            ArchiveAccess::NotConfigured | ArchiveAccess::WrongKey(_) => true,
            ArchiveAccess::Failed(_) | ArchiveAccess::Elsewhere(_) => {
                worked_at.elapsed() >= limit(FAILURE_TIME_MIN, 5 * TICK)
            }
            ArchiveAccess::Untried | ArchiveAccess::Proven => {
                worked_at = Instant::now();
                false
            }
        };
        let is_on = !ArchiveRecord::read(&handle.record().borrow()).is_off;
        let has_tried = is_unable && is_on && avoid_leadership(handle, health, transfers).await;
        transfers = if has_tried { transfers + 1 } else { 0 };
        let pause = sleep(STEP_ASIDE_INTERVAL.saturating_mul(transfers.max(1)).min(STEP_ASIDE_INTERVAL_MAX));
        tokio::select! {
            biased;
            () = pause => {}
            _ = handle.wait_for(|status| status.role != Role::Leader), if has_tried => {}
        }
    }
}

/// Prefers other leaders for a few intervals. Returns whether this node leads, and has begun a transfer. `attempt`
/// selects the successor, because a voter may decline.
async fn avoid_leadership(handle: &ArchiveHandle, health: &ArchiveHealth, attempt: u32) -> bool {
    let reports = health.ask_members(handle).await;
    let status = handle.status();
    let is_leader = status.role == Role::Leader;
    let able = reports.iter().filter(|(id, it)| it.access == ArchiveAccess::Proven && status.membership.is_voter(*id));
    let Some((successor, _)) = able.cycle().nth(attempt as usize) else { return false };
    if is_leader {
        tracing::warn!(%successor, "handing over the leadership, because this node cannot use the archive");
    }
    // Each call restarts a follower's election timer, and without a leader only this node's log may be electable.
    if is_leader || reports.iter().any(|(id, report)| report.is_leader && Some(*id) == status.leader) {
        handle.step_aside(*successor, 3 * STEP_ASIDE_INTERVAL);
    }
    is_leader
}

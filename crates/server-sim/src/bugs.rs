//! The seeds in which to look for each deliberate bug.

use coracle::internal::probes as toolkit;
use coracle_archive::internal::probes as archive;
use coracle_etcd::internal::probes as etcd;
use coracle_level::machine::internal::probes as level;
use coracle_node::internal::probes as node;
use coracle_redis::internal::probes as redis;
use coracle_replica::internal::probes as replica;
use coracle_service::internal::probes as service;
use coracle_storage::internal::simulator::Probe;
use coracle_storage_file::internal::probes as log;
use coracle_storage_redb::internal::probes as redb;
use coracle_typed::internal::probes as typed;

use crate::{
    bucket::StoreFault,
    faults::Fault,
    shape::{Profile, Shape, Store, millis},
    workloads::Name,
};

/// Returns whether `--bugs` checks a probe. One recheck counts as a bug, because its race needs a merge during a hold.
pub(crate) fn is_deliberate(probe: Probe) -> bool {
    matches!(probe, Probe::Bug(_) | Probe::Recheck(redb::MOVED_ROW_CHANGED))
}

/// Returns the profile in which a bug can show, if the usual one is not enough.
pub(crate) fn needed_profile(bug: Probe) -> Option<Profile> {
    let wastes_time = matches!(bug, Probe::Bug(replica::LATE_READ_ANSWER_IGNORED | replica::RESEND_ON_TIMEOUT));
    wastes_time.then_some(Profile::SlowLinks)
}

/// Returns whether a seed has the ports, limits, faults and clients without which a bug is rarely noticed.
pub(crate) fn may_show(shape: &Shape, bug: Probe) -> bool {
    let runs = |name| shape.workloads.contains(&name);
    let has_holds = shape.held_gaps_percent > 0;
    let bug = match bug {
        Probe::Bug(bug) => bug,
        Probe::Recheck(redb::MOVED_ROW_CHANGED) => return has_holds && shape.has_small_limits && runs(Name::Values),
        _ => return has_holds || shape.preemption_max.is_some(),
    };
    let has = |fault| shape.faults.contains(&fault);
    let has_files = shape.other_stores.is_empty();
    let loses_writes = has_files && has(Fault::PowerCut) && has(Fault::PowerCutAll);
    let reopens_values = has_files && shape.has_small_limits && shape.ends_with_restarts && runs(Name::Values);
    let has_remote_leader = shape.without_redis.is_some() && shape.prefers_leader_without_redis;
    let restarts_all = has(Fault::KillAll) || has(Fault::PowerCutAll);
    let loses_responses = has(Fault::ResetConnections) && shape.link_delay_max > millis(2);
    match bug {
        redis::ROWS_RETIRED_ON_ANSWER => has_remote_leader && runs(Name::Counters),
        redis::STAGED_ROWS_HIDDEN => has_remote_leader && shape.has_small_limits && runs(Name::History),
        redis::SCAN_UNCHECKED => {
            shape.sync_time_max > millis(2) && shape.think_time <= millis(100) && runs(Name::History)
        }
        redis::WATCHED_KEYS_IGNORED => runs(Name::History),
        redis::DEADLINE_FROM_ESTIMATE => shape.ends_with_restarts && shape.has_exact_clocks() && runs(Name::Expiry),
        replica::LEADER_CLOCK_TRUSTED => {
            shape.wrong_clock.is_some() && (runs(Name::Expiry) || runs(Name::Jobs) && shape.has_mostly_right_clocks())
        }
        replica::OUTAGE_COUNTED_LATE => shape.has_mostly_right_clocks() && runs(Name::Expiry),
        level::CLAIMS_IGNORED => runs(Name::Collections),
        redis::POP_OUTLIVES_CLIENT => runs(Name::Queue),
        service::INCOMPLETE_USER_TABLE => has(Fault::Replace) && shape.think_time <= millis(100) && runs(Name::Access),
        etcd::WATCH_OMITS_START | etcd::WATCH_SKIPS_REVISION | etcd::STALE_RANGE => {
            shape.has_etcd && runs(Name::Watches)
        }
        // A restart disconnects the subscribers before their silence is noticed.
        redis::BROKEN_FEED_KEPT => has(Fault::Lag) && !restarts_all && runs(Name::Messages),
        etcd::DELETE_NOT_DEDUPLICATED => loses_responses && runs(Name::Ranges),
        etcd::WATCH_SKIPS_SNAPSHOT => shape.has_etcd && shape.log_entries_max <= 50 && runs(Name::Watches),
        redb::VALUE_LOG_NOT_SYNCED | redb::JOURNAL_LOSES_DELETIONS => reopens_values,
        log::LOG_NOT_SYNCED | log::SEGMENT_NAME_NOT_SYNCED => loses_writes,
        replica::LATE_READ_ANSWER_IGNORED | replica::RESEND_ON_TIMEOUT => shape.is_steady,
        typed::LOST_FIELD_IGNORED => shape.has_wrong_releases && runs(Name::Deploys),
        typed::ROLLBACK_KEEPS_COUNT | typed::READ_AHEAD_METERED => runs(Name::Accounts),
        typed::SESSIONS_WRITTEN_LATE => loses_writes && runs(Name::Accounts),
        level::TABLE_PINS_IGNORED => shape.think_time <= millis(100) && runs(Name::Accounts),
        typed::REMOVAL_SUSPENDS => runs(Name::Deploys),
        toolkit::CLAIMED_VERSION_TRUSTED => runs(Name::Service),
        toolkit::REMOTE_RETRY_REPEATED => loses_responses && runs(Name::Service),
        toolkit::STORE_CREATED_AGAIN => {
            (has(Fault::Replace) || shape.store(shape.fragile) == Store::Memory) && runs(Name::Service)
        }
        toolkit::RUN_REPLIES_SHIFTED => runs(Name::Journal) && !shape.holds_format,
        toolkit::RUN_RENUMBERED => runs(Name::Journal) && !shape.holds_format && shape.sync_time_max > millis(2),
        typed::REPEATED_RUN_IN_FEED => runs(Name::Journal) && !shape.holds_format && loses_responses,
        toolkit::WAIT_SUBSCRIBED_LATE
        | toolkit::PERMIT_NEVER_CLOSED
        | typed::SNAPSHOT_WAKES_NO_WAITER
        | typed::TIMER_BACKLOG_FORGOTTEN
        | typed::CONFLICTING_COMMANDS_ACCEPTED => runs(Name::Jobs) && !shape.has_crowds,
        node::LEADER_TASK_STARTS_EARLY => (restarts_all || has(Fault::Kill)) && runs(Name::Service),
        archive::FAILED_SEGMENT_SKIPPED => shape.store_faults.contains(&StoreFault::Outage) && !shape.damages_archive(),
        archive::PRUNED_WITHIN_WINDOW => runs(Name::Archive),
        archive::UNREAD_SNAPSHOT_TRUSTED => shape.damages_archive() && shape.deletes_atomically(),
        archive::RESTORE_OVERSHOOTS => runs(Name::Archive) && shape.has_exact_clocks(),
        archive::GAP_STARTS_TIMELINE => runs(Name::Archive) && shape.log_entries_max <= 50 && !shape.may_be_full(),
        replica::DATE_NOT_REFRESHED => runs(Name::Archive) && shape.has_mostly_right_clocks(),
        replica::DATED_BY_OWN_CLOCK => runs(Name::Archive) && shape.wrong_clock.is_some(),
        _ => true,
    }
}

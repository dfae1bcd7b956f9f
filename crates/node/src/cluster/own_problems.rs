//! The problems that a node can name without asking its peers.

use std::time::Duration;

use coracle_core::{ClusterId, Status, Withdrawal};

use crate::{
    cluster::{
        lone::Origin,
        shared_state::{MembershipState, SharedNodeState},
    },
    internal::probes,
    observe::{
        diagnosis::{Problem, ProblemKind, Severity},
        symptoms::{EVIDENCE_AGE_MAX, Streak},
    },
};

/// Time without progress that counts as a stall.
const STALL_MIN: Duration = Duration::from_secs(10);
const SYNC_TIME_MAX: Duration = Duration::from_millis(500);
/// Time for which another cluster has to keep calling. A single call may be a mistyped address.
const CALLING_MIN: Duration = Duration::from_secs(3);
/// Time for which a node reports slow syncs or a stalled term. An idle node or a follower may not notice them again.
const REPORTED_FOR: Duration = Duration::from_secs(600);

impl SharedNodeState {
    /// Returns the time without progress that counts as a stall on this node's disk.
    pub(crate) fn stall_limit(&self) -> Duration {
        STALL_MIN.max(4 * self.meter.write_time())
    }

    /// Returns the faults that keep this node from counting toward a quorum, or from taking over as its leader.
    pub(crate) fn faults(&self, status: &Status) -> Vec<Problem> {
        let membership = self.membership_fault();
        let limit = self.stall_limit();
        let symptoms = self.symptoms.lock();
        let write = symptoms.write.overdue(limit);
        let apply = symptoms.apply.overdue(limit);
        let read = symptoms.failed_read.clone().filter(|(_, at)| at.elapsed() < limit + EVIDENCE_AGE_MAX);
        drop(symptoms);
        let read = read.map(|(error, _)| {
            let cause = format!("this node has not completed a read in {} s: {error}", limit.as_secs());
            Problem::critical(ProblemKind::ReadsFailing, cause, "Check its load, its disk and its link to the leader.")
        });
        let causes = [membership, self.disk_fault(status, write), repair(status), self.state_fault(status, apply)];
        let is_explained = causes.iter().flatten().any(|cause| cause.severity == Severity::Critical);
        causes.into_iter().chain([read.filter(|_| !is_explained)]).flatten().collect()
    }

    fn membership_fault(&self) -> Option<Problem> {
        if let Some(reason) = self.withdrawal.get() {
            return Some(withdrawn(*reason));
        }
        let step = if self.is_needed_by_companion() {
            "Keep it running until the key-value store has removed it too."
        } else {
            "Stop it. To use its machine again, start an empty node with `--join`."
        };
        (self.membership() == MembershipState::Removed)
            .then(|| Problem::critical(ProblemKind::Removed, "this node was removed from the cluster", step))
    }

    fn disk_fault(&self, status: &Status, stalled_seconds: Option<u64>) -> Option<Problem> {
        if let Some(shortage) = self.no_space().filter(|_| status.is_full) {
            let cause = format!("this node has no disk space left for its log: {shortage}");
            let step = "Free some space or grow the disk, but never delete files from the data directory.";
            return Some(Problem::critical(ProblemKind::DiskFull, cause, step));
        }
        if let Some(seconds) = stalled_seconds {
            let cause = format!("this node's storage has not completed a log write in {seconds} s");
            return Some(Problem::critical(ProblemKind::StorageStalled, cause, "Check its disk or storage server."));
        }
        let cause = "slow disk: a log write is overdue, and the node will not campaign until it completes";
        status.is_disk_slow.then(|| Problem::warning(ProblemKind::SlowDisk, cause, "Check its disk or storage server."))
    }

    fn state_fault(&self, status: &Status, stalled_seconds: Option<u64>) -> Option<Problem> {
        if let Some(reason) = self.suspension.get() {
            let cause = format!("this node's replica is suspended: {reason}");
            let step = "Until then, send requests to other nodes. This one still votes, and its log keeps growing.";
            return Some(Problem::critical(ProblemKind::Suspended, cause, step));
        }
        if status.is_state_behind {
            let cause = "this node is rebuilding its state or waiting for a snapshot from the leader";
            let step = "Keep the other nodes running until it has caught up.";
            return Some(Problem::critical(ProblemKind::StateBehind, cause, step));
        }
        let stalled = format!("this node's state machine has applied no entry in {} s", stalled_seconds?);
        let cause = match self.external().and_then(|external| external.failure()) {
            Some(failure) => format!("{stalled}: {} keeps failing: {}", failure.operation, failure.error),
            None => stalled,
        };
        let step = "Check the disk or database that holds the state, and whether a command is blocking.";
        Some(Problem::critical(ProblemKind::ApplyStalled, cause, step))
    }

    /// Returns the warnings about this node, which still counts toward a quorum.
    pub(crate) fn warnings(&self) -> Vec<Problem> {
        let sync_time = self.meter.write_time();
        let symptoms = self.symptoms.lock();
        let has_written = symptoms.written.is_some_and(|(_, at)| at.elapsed() < REPORTED_FOR);
        let slow_disk = (has_written && sync_time > SYNC_TIME_MAX).then(|| {
            let cause = format!("slow disk: recent log syncs took up to {} ms", sync_time.as_millis());
            Problem::warning(ProblemKind::SlowDisk, cause, "Use a faster disk: syncs delay writes and elections.")
        });
        let writes = symptoms.writes_failing_at.filter(|at| at.elapsed() < EVIDENCE_AGE_MAX).map(|_| {
            let step = "Check the leader's load, and that packets of full size reach it (MTU).";
            Problem::warning(ProblemKind::WritesFailing, "writes through this node keep timing out", step)
        });
        let stalled = symptoms.stalled_at.filter(|at| at.elapsed() < REPORTED_FOR).map(|_| replication_stalled());
        let calling = symptoms.other_cluster.filter(|(_, streak)| streak.has_lasted(CALLING_MIN));
        let calling = calling.map(|(theirs, _)| other_cluster(theirs));
        let waiting = (self.lone.holds_writes() && self.withdrawal.get().is_none()).then(peers_missing);
        [slow_disk, writes, stalled, calling, waiting].into_iter().flatten().collect()
    }

    /// Records a handshake from another cluster. Anyone can send one, so it only causes a warning, unless this node
    /// may have bootstrapped in place of a member that has lost its data (C36).
    pub(crate) fn note_other_cluster(&self, theirs: ClusterId) {
        if self.lone.origin() == Origin::Unasked && self.is_lone() && !probes::WIPED_NODE_KEEPS_SERVING.is_on() {
            self.lone.rival.get_or_init(|| Withdrawal::AddressInOtherCluster { cluster: theirs });
            return;
        }
        let mut symptoms = self.symptoms.lock();
        let earlier = symptoms.other_cluster.map(|(_, streak)| streak);
        let streak = Streak::extend(earlier);
        symptoms.other_cluster = Some((theirs, streak));
        drop(symptoms);
        if streak.has_lasted(CALLING_MIN) && !earlier.is_some_and(|earlier| earlier.has_lasted(CALLING_MIN)) {
            tracing::warn!("{}", other_cluster(theirs));
        }
    }

    /// Describes an accepted node that has not heard from the leader.
    pub(crate) fn joining(&self) -> Problem {
        let cause = "this node has no leader: it is waiting for the cluster that accepted it to connect";
        let addresses = self.own().addresses.join(" or ");
        let step = format!("Check that the members can reach {addresses}, and that no firewall blocks the peer port.");
        Problem::critical(ProblemKind::Joining, cause, step)
    }
}

pub(crate) fn withdrawn(reason: Withdrawal) -> Problem {
    let advice = match reason {
        Withdrawal::StorageLost => {
            "Its data will be gone once it stops, unless the directory is moved back or uncovered, so back it up first"
        }
        Withdrawal::AddressInOtherCluster { .. } => {
            "Restart it with its volume mounted, or as a new member with empty storage and `--join`. If it has accepted writes, back them up first"
        }
        Withdrawal::PeerInOtherCluster { .. } | Withdrawal::PeerIsCopy => {
            "Keep the data of one node and restart it, after you have stopped the others. Then start those with empty storage and `--join`. If they have different data, back it up first"
        }
        _ => "It may have writes that the others lack, so back up both sides before you replace it",
    };
    let step = format!(
        "{advice}: run `coracle backup --stale` with only this node in `--endpoints`. An application calls `Node::rescue_query`."
    );
    Problem::critical(ProblemKind::Withdrawn, format!("this node serves only backups: {reason}"), step)
}

pub(crate) fn replication_stalled() -> Problem {
    let cause = "this node gave up leadership: its heartbeats reached the followers, but its entries did not";
    let step = "Check that its network carries packets of full size (MTU), for example with `ping -M do -s 1472`.";
    Problem::warning(ProblemKind::ReplicationStalled, cause, step)
}

pub(crate) fn peers_missing() -> Problem {
    let cause =
        "this node accepts no writes: its cluster began with one member, and most of its listed peers have not joined";
    let step = "Start them with empty storage and `--join`. To run this node alone, restart it without `--peers`, `--join` or `--discover`.";
    Problem::warning(ProblemKind::PeersMissing, cause, step)
}

fn other_cluster(theirs: ClusterId) -> Problem {
    let cause = format!("members of another cluster, {theirs}, keep connecting to this node's address");
    let step = "If this node started without its data directory, stop it and mount the volume. Otherwise, remove its predecessor from that cluster.";
    Problem::warning(ProblemKind::OtherCluster, cause, step)
}

fn repair(status: &Status) -> Option<Problem> {
    if let Some(lost) = status.lost_entry {
        let cause = format!("log entry {lost} is corrupt, and no other member has a copy");
        let step = "Start enough other members to elect a leader without this node, or restore its log from a backup.";
        return Some(Problem::warning(ProblemKind::LogDamaged, cause, step));
    }
    (status.damaged_entries > 0).then(|| {
        let left = status.damaged_entries;
        let cause =
            format!("this node is repairing its log from peers, and does not vote: {left} corrupt entries left");
        Problem::warning(ProblemKind::LogDamaged, cause, "Start all members, and check its disk.")
    })
}

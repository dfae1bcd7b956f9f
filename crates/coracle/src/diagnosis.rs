//! Adds the problems of the store and the certificates to a node's diagnosis.

use std::time::{Duration, SystemTime};

use coracle_core::NodeId;
use coracle_node::{Diagnosis, Problem, ProblemKind};
use futures_util::future::{OptionFuture, join};

use crate::Node;

const DAY: Duration = Duration::from_secs(86_400);
/// Remaining validity below which a certificate's expiry is reported.
const EXPIRY_NOTICE: Duration = DAY.saturating_mul(30);

impl Node {
    /// Checks this node and its cluster, and returns their problems, each with a cause and a next step. The server's
    /// health checks, status, dashboard and alerts come from the same list.
    ///
    /// The checks write nothing: they ask each member, and try a read, which is linearizable unless the group may
    /// hibernate. They take a few round trips, or up to about 10 s if the read or a member hangs. For a health
    /// endpoint, call this in a loop, and answer from [`Node::last_diagnosis`].
    ///
    /// ```
    /// # async fn report(node: coracle::Node) {
    /// let diagnosis = node.diagnose().await;
    /// for problem in &diagnosis.problems {
    ///     println!("{}: {problem}", problem.severity.as_str());
    /// }
    /// let is_ready = diagnosis.critical().is_none();
    /// println!("ready: {is_ready}; the cluster survives {} more failures", diagnosis.failures_tolerated);
    /// # }
    /// ```
    pub async fn diagnose(&self) -> Diagnosis {
        let check = async |group: &Node| join(group.group().diagnose(), group.check_archive()).await.0;
        let store = OptionFuture::from(self.running_store().map(check));
        self.complete(join(check(self), store).await.0)
    }

    /// Returns the node's current problems at once, using the checks of the latest [`Node::diagnose`] call. Without
    /// a call in the last 30 s, it misses failing reads and most faults of other members.
    pub fn last_diagnosis(&self) -> Diagnosis {
        self.complete(self.group().last_diagnosis())
    }

    fn complete(&self, mut diagnosis: Diagnosis) -> Diagnosis {
        let certificate = self.certificate_expiry().and_then(certificate_problem);
        diagnosis.extend(
            [certificate, self.quota_problem(), self.reserve_problem(), self.room_problem()].into_iter().flatten(),
        );
        diagnosis.extend(self.archive_status().into_iter().flat_map(|status| status.problems));
        diagnosis.extend(self.initial_state_problem().into_iter().chain(self.wall_time_problem()));
        let suspects = self.last_comparison().map(|comparison| comparison.suspects).unwrap_or_default();
        diagnosis.extend(suspects.into_iter().map(NodeId).map(|suspect| {
            let cause = format!("the state of {suspect} differs from the other replicas");
            let mut problem = Problem::warning(ProblemKind::Diverged, cause, "Run `coracle verify` for the next step.");
            problem.member = (suspect != self.id()).then_some(suspect);
            problem
        }));
        if let Some(combined) = &self.parts.combined {
            combined.complete_diagnosis(self, &mut diagnosis);
        }
        diagnosis
    }

    fn wall_time_problem(&self) -> Option<Problem> {
        let lead = self.typed_link()?.stalled_at()?.duration_since(SystemTime::now()).ok()?.as_secs();
        let cause =
            format!("the state machine's wall time stands still for {lead} s more, because most clocks were ahead");
        let step = "Wait for the clocks to catch up, or restore a fresh backup, which resets it.";
        Some(Problem::warning(ProblemKind::ClockSkew, cause, step))
    }

    // The quota and the reserve are only warnings, because deletes must still reach the node.
    fn quota_problem(&self) -> Option<Problem> {
        let quota = self.data_size().filter(|size| size.is_full)?.quota?;
        let cause = format!("the data has reached its quota of {quota} bytes, so writes that add data are rejected");
        Some(Problem::warning(ProblemKind::Quota, cause, "Delete keys, or raise it with `coracle quota set SIZE`."))
    }

    fn reserve_problem(&self) -> Option<Problem> {
        let disk = self.disk_usage().filter(|disk| disk.is_low())?;
        let free = disk.free_bytes >> 20;
        let reserve = mebibytes(disk.reserve_bytes);
        let cause = format!("low on disk space: {free} MiB free, with a reserve of {reserve} MiB");
        let step = match self.typed_link() {
            Some(_) => "Commands are rejected unless a majority has room. Add disk space if this lasts.",
            None => {
                "Writes that add data are rejected unless a majority has room. Add disk space, or with `file:` storage, delete keys and run `coracle defrag`."
            }
        };
        Some(Problem::warning(ProblemKind::DiskReserve, cause, step))
    }

    /// Warns if this node has no room for a snapshot that it needs, or that a repair would need.
    fn room_problem(&self) -> Option<Problem> {
        let (cause, missing) = match self.snapshot_shortage() {
            Some(missing) => ("this node cannot catch up: the leader's snapshot does not fit".to_owned(), missing),
            None => {
                let room = self.repair_room()?;
                let missing = self.disk_usage()?.reserve_bytes.checked_add_signed(-room).filter(|bytes| *bytes > 0)?;
                let state = if room < 0 { "too full" } else { "almost too full" };
                (format!("the disk is {state} to repair this node from its peers"), missing)
            }
        };
        let step = format!("Add at least {} MiB of disk space.", mebibytes(missing));
        Some(Problem::warning(ProblemKind::SnapshotRoom, cause, step))
    }
}

fn mebibytes(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 20)
}

/// Returns the problem with a certificate that has expired or expires soon.
pub fn certificate_problem(expiry: SystemTime) -> Option<Problem> {
    let step = "Renew it with `coracle certs --host HOST --force` or your own CA, and install the new files.";
    let Ok(left) = expiry.duration_since(SystemTime::now()) else {
        return Some(Problem::critical(ProblemKind::Certificate, "this node's certificate or CA has expired", step));
    };
    let days = left.as_secs().div_ceil(DAY.as_secs());
    let cause = format!("this node's certificate or CA expires within {days} day{}", if days == 1 { "" } else { "s" });
    (left < EXPIRY_NOTICE).then(|| Problem::warning(ProblemKind::Certificate, cause, step))
}

//! A member's findings about its archive, and those of the other members.

use std::{collections::BTreeMap, sync::LazyLock, time::Duration};

use bytes::Bytes;
use coracle_core::{Index, NodeId};
use coracle_node::{Problem, ProblemKind, internal::ArchiveHandle};
use coracle_replica::Wire;
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use super::{ArchiveProgress, ArchiveRecord, ArchiveStatus};

/// Lag above which the diagnosis reports the archive. Three uploads have been missed by then.
const LAG_MAX: Duration = Duration::from_secs(30);
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// Age at which another member's report no longer counts.
const REPORT_AGE_MAX: Duration = Duration::from_secs(30);
const ADOPT: &str = "To adopt the members' options instead, run `coracle archive enable`.";

/// The result of a member's last attempt to use the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ArchiveAccess {
    /// The member was started without an archive.
    #[default]
    NotConfigured,
    /// The first attempt has not ended.
    Untried,
    /// The member could take over.
    Proven,
    /// The member's keys do not fit, for this reason.
    WrongKey(String),
    /// The store has failed, for this reason.
    Failed(String),
    /// The store responds, but lacks the cluster's objects.
    Elsewhere(String),
}

/// The findings of a member that uploads.
#[derive(Clone, Debug, Default)]
pub struct ArchiveLeading {
    /// Its position, which the record may lack.
    pub progress: Option<ArchiveProgress>,
    /// The reason why a step is being retried.
    pub failure: Option<String>,
    /// Other problems.
    pub problems: Vec<Problem>,
}

/// A member's response to another one's question. Changing it needs a new request tag.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ArchiveReport {
    /// Whether it can use the archive.
    pub access: ArchiveAccess,
    /// The retention window in its options.
    pub keep: Option<Duration>,
    pub(super) is_leader: bool,
    /// Each cause with its next step.
    problems: Vec<(String, String)>,
}

impl Wire for ArchiveReport {}

/// Returns the report of a member that knows of no archive. Only members that have one ask for it.
pub(super) fn report_without_archive() -> Bytes {
    static REPORT: LazyLock<Bytes> = LazyLock::new(|| {
        let cause = "it was started without an archive, so nothing is archived while it leads".to_owned();
        let problems = vec![(cause, "Restart it with `--archive`.".to_owned())];
        ArchiveReport { problems, ..ArchiveReport::default() }.encode()
    });
    REPORT.clone()
}

/// The state from which a node's archive status is derived.
#[derive(Default)]
pub struct ArchiveHealth(Mutex<State>);

#[derive(Default)]
struct State {
    access: ArchiveAccess,
    keep: Option<Duration>,
    leading: Option<ArchiveLeading>,
    /// The result of the last update, without the other members' problems.
    status: Option<ArchiveStatus>,
    /// A follower's problem with the lag, for which the leader's report is the better source.
    behind: Option<Problem>,
    reports: BTreeMap<NodeId, (Instant, ArchiveReport)>,
}

impl ArchiveHealth {
    pub(super) fn configure(&self, keep: Option<Duration>) {
        let mut state = self.0.lock();
        state.access = ArchiveAccess::Untried;
        state.keep = keep;
    }

    /// Records this node's last attempt to use the archive.
    pub fn set_access(&self, access: ArchiveAccess) {
        self.0.lock().access = access;
    }

    /// Returns the result of that attempt.
    pub fn access(&self) -> ArchiveAccess {
        self.0.lock().access.clone()
    }

    /// Publishes this node's findings while it uploads, and `None` afterwards.
    pub fn set_leading(&self, leading: Option<ArchiveLeading>) {
        self.0.lock().leading = leading;
    }

    pub(super) fn own_progress(&self) -> Option<Option<ArchiveProgress>> {
        self.0.lock().leading.as_ref().map(|leading| leading.progress.clone())
    }

    /// Returns whether an upload seems to be overdue, so that members should check their own access.
    pub fn is_in_doubt(&self) -> bool {
        let state = self.0.lock();
        state.leading.as_ref().is_some_and(|leading| leading.failure.is_some())
            || state.status.as_ref().is_some_and(|status| status.lag > LAG_MAX / 2)
    }

    /// Returns the reports of the other members that respond.
    pub async fn ask_members(&self, handle: &ArchiveHandle) -> Vec<(NodeId, ArchiveReport)> {
        let status = handle.status();
        let ask = async |member: NodeId| {
            let report = timeout(MEMBER_TIMEOUT, handle.ask_report(member)).await.ok()??;
            Some((member, ArchiveReport::decode(&report).ok()?))
        };
        let others = status.membership.nodes.iter().map(|node| node.id).filter(|id| *id != status.id);
        let reports = Vec::from_iter(join_all(others.map(ask)).await.into_iter().flatten());
        self.0.lock().reports = reports.iter().map(|(id, report)| (*id, (Instant::now(), report.clone()))).collect();
        reports
    }

    pub(super) fn status(&self) -> Option<ArchiveStatus> {
        let state = self.0.lock();
        let mut status = state.status.clone()?;
        let reports = || state.reports.iter().filter(|(_, (at, _))| at.elapsed() < REPORT_AGE_MAX);
        status.problems.extend(state.behind.clone().filter(|_| !reports().any(|(_, (_, report))| report.is_leader)));
        for (member, (_, report)) in reports() {
            status.problems.extend(report.problems.iter().map(|(cause, step)| {
                let mut problem = warning(format!("{member} reports: {cause}"), step);
                problem.member = Some(*member);
                problem
            }));
        }
        Some(status)
    }

    /// Derives this node's status, and returns its report for the other members.
    pub(super) fn update(
        &self,
        record: &ArchiveRecord,
        is_leader: bool,
        restorable: Option<Index>,
        lag: Duration,
    ) -> ArchiveReport {
        let mut state = self.0.lock();
        let has_archive = record.is_on() || state.access != ArchiveAccess::NotConfigured;
        let mut problems = Vec::from_iter(state.own_problem(record));
        problems.extend(state.leading.iter().flat_map(|leading| leading.problems.clone()));
        let mut behind = state.upload_problem(lag);
        problems.extend(behind.take_if(|_| is_leader));
        let texts = problems.iter().map(|problem| (problem.cause.clone(), problem.next_step.clone())).collect();
        problems.extend(record.place.as_ref().filter(|place| place.is_replaced).map(|place| {
            let cause = format!("the archive at {} was found empty, and has begun again with a snapshot", place.name);
            warning(cause, "Check that this is the right volume or bucket, and confirm with `coracle archive enable`.")
        }));
        state.behind = behind;
        state.status = has_archive.then_some(ArchiveStatus { restorable, lag, problems });
        ArchiveReport { access: state.access.clone(), keep: state.keep, is_leader, problems: texts }
    }
}

impl State {
    /// Returns the problem with this node's options or access.
    fn own_problem(&self, record: &ArchiveRecord) -> Option<Problem> {
        let place = record.place.as_ref().map_or(String::new(), |place| format!(" at {}", place.name));
        let is_explained = self.leading.as_ref().is_some_and(|leading| leading.failure.is_some());
        match &self.access {
            ArchiveAccess::NotConfigured => record.is_on().then(|| {
                let cause = format!("the cluster has an archive{place}, but this node was started without one");
                warning(cause, "Restart it with `--archive`. To stop archiving, run `coracle archive disable`.")
            }),
            _ if record.is_off => Some(warning(
                "archiving is turned off, although this node was started with an archive".to_owned(),
                "Run `coracle archive enable`, or restart it without `--archive`.",
            )),
            ArchiveAccess::WrongKey(why) | ArchiveAccess::Failed(why) | ArchiveAccess::Elsewhere(why)
                if !is_explained =>
            {
                let step = format!("Check that it has the same place and keys as the others, and access. {ADOPT}");
                Some(warning(format!("this node cannot use the archive{place}: {why}"), &step))
            }
            _ => {
                let (own, agreed) = self.keep.zip(record.keep).filter(|(own, agreed)| own != agreed)?;
                let [own, agreed] = [own, agreed].map(describe_window);
                let cause = format!("this node's options keep the archive for {own}, but the cluster's for {agreed}");
                Some(warning(cause, &format!("Restart it with the cluster's `--archive-keep`. {ADOPT}")))
            }
        }
    }

    fn upload_problem(&self, lag: Duration) -> Option<Problem> {
        let check = "Check that the leader can read and write the archive.";
        let behind = format!("the archive is {} s behind", lag.as_secs());
        match (self.leading.as_ref().and_then(|leading| leading.failure.as_ref()), lag > LAG_MAX) {
            (Some(failure), true) => Some(warning(format!("{behind}: {failure}"), check)),
            (Some(failure), false) => Some(warning(format!("archiving is failing: {failure}"), check)),
            (None, true) => Some(warning(behind, "Wait for a large snapshot's upload, or check the archive's speed.")),
            (None, false) => None,
        }
    }
}

fn describe_window(window: Duration) -> String {
    let seconds = window.as_secs();
    let (unit, name) =
        [(86_400, "d"), (3600, "h")].into_iter().find(|(unit, _)| seconds.is_multiple_of(*unit)).unwrap_or((1, "s"));
    format!("{}{name}", seconds / unit)
}

fn warning(cause: String, step: &str) -> Problem {
    Problem::warning(ProblemKind::Archive, cause, step)
}

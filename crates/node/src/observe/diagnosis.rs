//! The list of problems from which health checks, status reports and alerts are derived.

use std::fmt;

use coracle_core::NodeId;

/// A node's problems, and the redundancy that its cluster has left. Returned by
/// [`Group::diagnose`](crate::Group::diagnose).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Diagnosis {
    /// Critical problems first, and causes before their symptoms. Empty if all is well.
    pub problems: Vec<Problem>,
    /// Number of voters, including those that are down.
    pub voters: usize,
    /// Number of voters that respond, keep up with the leader, and report no fault.
    pub healthy_voters: usize,
    /// Number of further voters that can fail before the cluster stops accepting writes. It is 0 during an outage.
    pub failures_tolerated: usize,
}

impl Diagnosis {
    /// Returns the first reason why the node cannot serve reads and writes, or `None` if it is ready.
    pub fn critical(&self) -> Option<&Problem> {
        self.problems.iter().find(|problem| problem.severity == Severity::Critical)
    }

    /// Returns whether there is a problem of this kind.
    pub fn has(&self, kind: ProblemKind) -> bool {
        self.problems.iter().any(|problem| problem.kind == kind)
    }
}

/// Adds problems in their order of importance.
impl Extend<Problem> for Diagnosis {
    fn extend<T: IntoIterator<Item = Problem>>(&mut self, problems: T) {
        self.problems.extend(problems);
        self.problems.sort_by_key(|problem| (problem.severity != Severity::Critical, problem.kind as u8));
    }
}

/// A fault or a risk, with advice for an operator. The wording may change between versions.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// The type of problem.
    pub kind: ProblemKind,
    /// Whether the problem keeps the reporting node from serving.
    pub severity: Severity,
    /// The other member that the problem concerns, if any.
    pub member: Option<NodeId>,
    /// The observed cause, as a clause such as "this node has no leader".
    pub cause: String,
    /// The next step, as sentences with commands in backticks.
    pub next_step: String,
}

impl Problem {
    /// Creates a problem that keeps the node from serving.
    pub fn critical(kind: ProblemKind, cause: impl Into<String>, next_step: impl Into<String>) -> Problem {
        Problem { kind, severity: Severity::Critical, member: None, cause: cause.into(), next_step: next_step.into() }
    }

    /// Creates a problem with which the node keeps serving.
    pub fn warning(kind: ProblemKind, cause: impl Into<String>, next_step: impl Into<String>) -> Problem {
        Problem { severity: Severity::Warning, ..Problem::critical(kind, cause, next_step) }
    }

    pub(crate) fn about(self, member: NodeId) -> Problem {
        Problem { member: Some(member), ..self }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.cause, self.next_step)
    }
}

/// A [`Problem`]'s effect on the node that reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Severity {
    /// The node serves requests, but the cluster may be slow or have lost redundancy.
    Warning,
    /// The node cannot serve reads and writes, so clients should use another one.
    Critical,
}

impl Severity {
    /// Returns `warning` or `critical`.
    pub fn as_str(self) -> &'static str {
        match self {
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        }
    }
}

/// The type of a [`Problem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ProblemKind {
    /// The node has stopped, or is shutting down.
    Stopped,
    /// The node has [withdrawn](crate::Group::withdrawal) to protect its data.
    Withdrawn,
    /// The node is no longer a member.
    Removed,
    /// The node's certificate or its CA has expired, or expires soon.
    Certificate,
    /// The log is waiting for disk space.
    DiskFull,
    /// A log write has not completed for a long time.
    StorageStalled,
    /// The state machine has [suspended](crate::Group::suspension) the replica.
    Suspended,
    /// The state is being rebuilt, or is waiting for a snapshot.
    StateBehind,
    /// The cluster has accepted the node, but the leader has not connected to it.
    Joining,
    /// The node knows no leader.
    NoLeader,
    /// The leader has entries, but commits none.
    CommitStalled,
    /// The state machine does not apply committed entries.
    ApplyStalled,
    /// The node is far behind the leader, or the leader receives no acknowledgements from it.
    Behind,
    /// A read on this node has not completed.
    ReadsFailing,
    /// The node cannot authenticate clients yet. Only servers report this.
    UsersUnknown,
    /// The cluster began with one member, and serves only reads until a majority of its listed peers are members.
    PeersMissing,
    /// No write through this node has succeeded for a while, although some were waiting. The warning stays for 30 s.
    WritesFailing,
    /// The node is repairing corrupt log entries.
    LogDamaged,
    /// A replica's state differs from the majority's.
    Diverged,
    /// Members of another cluster keep connecting to this node's address.
    OtherCluster,
    /// The node recently gave up leadership, because its entries did not reach its followers.
    ReplicationStalled,
    /// Another member does not respond to this node or to the leader.
    MemberUnreachable,
    /// Another member reports a fault.
    MemberImpaired,
    /// Another member lags, or is receiving a snapshot.
    MemberBehind,
    /// The key-value store beside a typed state machine does not exist yet, or lacks some of the voters.
    StoreIncomplete,
    /// Another group in this process has no leader.
    OtherGroup,
    /// The leader's archive is behind, or holds another cluster's history under the same ID.
    Archive,
    /// A typed state machine's initial state is not stored, so changing it would rewrite history.
    InitialState,
    /// The data has reached the quota.
    Quota,
    /// The disk is down to its reserve.
    DiskReserve,
    /// The disk has too little room for a snapshot.
    SnapshotRoom,
    /// Log writes are slow.
    SlowDisk,
    /// The round trip to another member is slow.
    SlowLink,
    /// Another member's wall clock differs from this node's.
    ClockSkew,
}

impl ProblemKind {
    /// Returns the name used in JSON and in metrics, such as `no-leader`. Names never change.
    pub fn as_str(self) -> &'static str {
        match self {
            ProblemKind::Stopped => "stopped",
            ProblemKind::Withdrawn => "withdrawn",
            ProblemKind::Removed => "removed",
            ProblemKind::Certificate => "certificate",
            ProblemKind::DiskFull => "disk-full",
            ProblemKind::StorageStalled => "storage-stalled",
            ProblemKind::Suspended => "suspended",
            ProblemKind::StateBehind => "state-behind",
            ProblemKind::Joining => "joining",
            ProblemKind::NoLeader => "no-leader",
            ProblemKind::CommitStalled => "commit-stalled",
            ProblemKind::ApplyStalled => "apply-stalled",
            ProblemKind::Behind => "behind",
            ProblemKind::ReadsFailing => "reads-failing",
            ProblemKind::UsersUnknown => "users-unknown",
            ProblemKind::WritesFailing => "writes-failing",
            ProblemKind::LogDamaged => "log-damaged",
            ProblemKind::Diverged => "diverged",
            ProblemKind::PeersMissing => "peers-missing",
            ProblemKind::OtherCluster => "other-cluster",
            ProblemKind::ReplicationStalled => "replication-stalled",
            ProblemKind::MemberUnreachable => "member-unreachable",
            ProblemKind::MemberImpaired => "member-impaired",
            ProblemKind::MemberBehind => "member-behind",
            ProblemKind::StoreIncomplete => "store-incomplete",
            ProblemKind::OtherGroup => "other-group",
            ProblemKind::Archive => "archive",
            ProblemKind::InitialState => "initial-state",
            ProblemKind::Quota => "quota",
            ProblemKind::DiskReserve => "disk-reserve",
            ProblemKind::SnapshotRoom => "snapshot-room",
            ProblemKind::SlowDisk => "slow-disk",
            ProblemKind::SlowLink => "slow-link",
            ProblemKind::ClockSkew => "clock-skew",
        }
    }
}

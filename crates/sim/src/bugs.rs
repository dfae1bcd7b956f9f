//! Deliberate bugs. The checkers have to find each of them.

mod tamper;

use std::{fmt, str::FromStr};

use coracle_core::internal::Bug as CoreBug;

pub(crate) use self::tamper::{tamper, wrap_level, wrap_machine, wrap_message, wrap_store, wrap_watch};
use crate::Nodes;

/// An injected bug that the checkers must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Bug {
    /// A bug in the core or the replica. Requires the `bugs` feature.
    Core(CoreBug),
    /// A log write is reported as durable as soon as it starts.
    AcknowledgeBeforeDurable,
    /// A failed log write is reported as successful.
    IgnoreDiskError,
    /// The state machine does not check whether a command was already applied.
    SkipSessionCheck,
    /// Snapshots do not contain the sessions.
    SessionsNotInSnapshot,
    /// The applied index is written after the data, so that a crash between the two applies entries twice.
    ApplyTwice,
    /// A node forgets its vote when it restarts.
    ForgetVote,
    /// A node loses the last entries of its log when it restarts.
    TruncateLog,
    /// Linearizable reads return the local state of any node.
    StaleRead,
    /// The state machine of one node skips some commands.
    SkipEntry,
    /// The log stores entries in a newer cluster format before the disk's format is raised.
    FormatNotRaised,
    /// A snapshot in a newer cluster format is stored before the disk's format is raised.
    SnapshotFormatNotRaised,
    /// A transaction's conditions are checked before earlier entries in the same batch are applied.
    ConditionCheckedEarly,
    /// Every other state machine measures TTLs with its own clock, which runs fast.
    ExpiryByOwnClock,
    /// Snapshots do not contain the pinned revisions.
    PinsNotInSnapshot,
    /// A watch loses its first changes each time it connects.
    WatchLosesChanges,
    /// No node receives the leader's clock readings, so a new leader continues from the last time entry.
    ClockReadingsLost,
    /// The leader's clock readings are one second ahead.
    ClockReadingsAhead,
    /// Not a real bug, but a deliberately false invariant.
    Canary,
    /// A deleted replica rejoins as a new node would, and so answers delayed vote requests.
    RejoinForgetsVote,
    /// A deleted replica rejoins in its last term, so that its delayed acknowledgements still count.
    RejoinInOldTerm,
    /// Compaction also deletes the first change that it must keep.
    CompactionGoesTooFar,
    /// A query at a past revision counts the keys of the newest state.
    CountIgnoresRevision,
    /// A watch reports progress up to a revision before it delivers that revision's changes.
    ProgressOvertakesChanges,
}

/// An injectable bug and its name.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct KnownBug {
    /// Name on the command line.
    pub name: &'static str,
    /// The bug.
    pub bug: Bug,
    /// Group size that exposes the bug.
    pub nodes: Nodes,
}

const fn core(name: &'static str, bug: CoreBug) -> KnownBug {
    KnownBug { name, bug: Bug::Core(bug), nodes: Nodes::Mixed }
}

const fn own(name: &'static str, bug: Bug) -> KnownBug {
    KnownBug { name, bug, nodes: Nodes::Mixed }
}

/// All bugs. The canary is the last.
const ALL: &[KnownBug] = &[
    core("vote-not-persisted", CoreBug::VoteNotPersisted),
    core("term-not-persisted", CoreBug::TermNotPersisted),
    core("campaign-before-durable", CoreBug::CampaignBeforeDurable),
    core("vote-for-older-log", CoreBug::VoteForOlderLog),
    // A second vote of one voter matters only if more than one is needed.
    KnownBug { nodes: Nodes::Exactly(5), ..core("vote-counted-twice", CoreBug::VoteCountedTwice) },
    core("stale-vote", CoreBug::StaleVote),
    core("pre-vote-raises-term", CoreBug::PreVoteRaisesTerm),
    core("quorum-too-small", CoreBug::QuorumTooSmall),
    core("old-term-committed", CoreBug::OldTermCommitted),
    core("no-noop", CoreBug::NoNoop),
    core("count-unwritten", CoreBug::CountUnwritten),
    core("acknowledge-unwritten", CoreBug::AcknowledgeUnwritten),
    core("old-ticket-acknowledges", CoreBug::OldTicketAcknowledges),
    core("truncate-on-append", CoreBug::TruncateOnAppend),
    core("commit-beyond-verified", CoreBug::CommitBeyondVerified),
    core("heartbeat-commit-unchecked", CoreBug::HeartbeatCommitUnchecked),
    core("unchecked-log-read", CoreBug::UncheckedLogRead),
    core("read-without-round", CoreBug::ReadWithoutRound),
    core("read-before-own-commit", CoreBug::ReadBeforeOwnCommit),
    core("stale-echo", CoreBug::StaleEcho),
    core("unmatched-read-answer", CoreBug::UnmatchedReadAnswer),
    core("lease-without-drift", CoreBug::LeaseWithoutDrift),
    core("lease-from-answer", CoreBug::LeaseFromAnswer),
    core("forgotten-promise", CoreBug::ForgottenPromise),
    core("broken-promise", CoreBug::BrokenPromise),
    core("lease-during-transfer", CoreBug::LeaseDuringTransfer),
    core("apply-before-durable", CoreBug::ApplyBeforeDurable),
    core("compact-unflushed", CoreBug::CompactUnflushed),
    // A snapshot is overtaken by entries only if the leader changes during its transfer.
    KnownBug { nodes: Nodes::Exactly(5), ..core("snapshot-over-newer-log", CoreBug::SnapshotOverNewerLog) },
    core("install-before-base", CoreBug::InstallBeforeBase),
    core("snapshot-without-membership", CoreBug::SnapshotWithoutMembership),
    core("lead-without-election", CoreBug::LeadWithoutElection),
    core("unknown-is-refused", CoreBug::UnknownIsRefused),
    core("forwarded-twice", CoreBug::ForwardedTwice),
    core("change-at-commit", CoreBug::ChangeAtCommit),
    core("two-changes-at-once", CoreBug::TwoChangesAtOnce),
    core("joint-by-one-half", CoreBug::JointByOneHalf),
    core("quorum-of-old-size", CoreBug::QuorumOfOldSize),
    core("removed-is-counted", CoreBug::RemovedIsCounted),
    core("learner-votes", CoreBug::LearnerVotes),
    core("change-during-transfer", CoreBug::ChangeDuringTransfer),
    core("time-of-own-clock", CoreBug::TimeOfOwnClock),
    core("sleep-under-dead-leader", CoreBug::SleepUnderDeadLeader),
    core("sleep-with-deadline", CoreBug::SleepWithDeadline),
    core("transfer-to-equal-priority", CoreBug::TransferToEqualPriority),
    core("late-read-answer-ignored", CoreBug::LateReadAnswerIgnored),
    core("resend-on-timeout", CoreBug::ResendOnTimeout),
    own("acknowledge-before-durable", Bug::AcknowledgeBeforeDurable),
    own("ignore-disk-error", Bug::IgnoreDiskError),
    own("skip-session-check", Bug::SkipSessionCheck),
    own("sessions-not-in-snapshot", Bug::SessionsNotInSnapshot),
    own("apply-twice", Bug::ApplyTwice),
    own("forget-vote", Bug::ForgetVote),
    own("truncate-log", Bug::TruncateLog),
    own("stale-read", Bug::StaleRead),
    own("skip-entry", Bug::SkipEntry),
    own("format-not-raised", Bug::FormatNotRaised),
    own("snapshot-format-not-raised", Bug::SnapshotFormatNotRaised),
    own("condition-checked-early", Bug::ConditionCheckedEarly),
    own("expiry-by-own-clock", Bug::ExpiryByOwnClock),
    own("pins-not-in-snapshot", Bug::PinsNotInSnapshot),
    own("watch-loses-changes", Bug::WatchLosesChanges),
    own("clock-readings-lost", Bug::ClockReadingsLost),
    own("clock-readings-ahead", Bug::ClockReadingsAhead),
    own("rejoin-forgets-vote", Bug::RejoinForgetsVote),
    own("rejoin-in-old-term", Bug::RejoinInOldTerm),
    own("compaction-goes-too-far", Bug::CompactionGoesTooFar),
    own("count-ignores-revision", Bug::CountIgnoresRevision),
    own("progress-overtakes-changes", Bug::ProgressOvertakesChanges),
    own("canary", Bug::Canary),
];

impl Bug {
    /// Returns all bugs in this build. The canary comes last.
    pub fn all() -> impl Iterator<Item = KnownBug> {
        ALL.iter().filter(|known| known.bug.is_built_in()).copied()
    }

    /// Returns whether this build has the bug.
    fn is_built_in(self) -> bool {
        cfg!(feature = "bugs") || !matches!(self, Bug::Core(_))
    }

    /// Returns the bug to enable in the core.
    #[cfg(feature = "bugs")]
    pub(crate) fn in_core(self) -> Option<CoreBug> {
        match self {
            Bug::Core(bug) => Some(bug),
            _ => None,
        }
    }
}

impl FromStr for Bug {
    type Err = String;

    fn from_str(text: &str) -> Result<Bug, String> {
        let Some(found) = ALL.iter().find(|known| known.name == text) else {
            let names: Vec<&str> = Bug::all().map(|known| known.name).collect();
            return Err(format!("expected one of {}; got \"{text}\"", names.join(", ")));
        };
        if found.bug.is_built_in() {
            return Ok(found.bug);
        }
        Err(format!("bug \"{text}\" requires a simulator built with the \"bugs\" feature"))
    }
}

impl fmt::Display for Bug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = ALL.iter().find(|known| known.bug == *self).map_or("?", |known| known.name);
        f.write_str(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_bugs_parse_to_the_same_bug() {
        for known in Bug::all() {
            assert_eq!(known.name.parse::<Bug>(), Ok(known.bug));
            assert_eq!(known.bug.to_string(), known.name);
        }
        assert!("no-such-bug".parse::<Bug>().is_err());
        assert_eq!(ALL.last().map(|known| known.bug), Some(Bug::Canary));
    }

    #[test]
    fn core_bugs_need_the_feature() {
        assert_eq!("no-noop".parse::<Bug>().is_ok(), cfg!(feature = "bugs"));
    }
}

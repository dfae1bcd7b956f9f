//! Milestones: situations that the simulator has to reach, because a simulator that never reaches a situation does not
//! test it.

use std::{collections::BTreeMap, fmt};

/// Occurrence counts by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts(BTreeMap<&'static str, u64>);

impl Counts {
    /// Counts one occurrence.
    pub(crate) fn count(&mut self, name: &'static str) {
        self.add_to(name, 1);
    }

    fn add_to(&mut self, name: &'static str, count: u64) {
        *self.0.entry(name).or_default() += count;
    }

    pub(crate) fn add(&mut self, other: &Counts) {
        for (name, count) in &other.0 {
            self.add_to(name, *count);
        }
    }

    /// Returns how often `name` has occurred.
    pub fn of(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    /// Returns all names that have occurred, in order, with their counts.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.0.iter().map(|(name, count)| (*name, *count))
    }

    /// Returns the total number of occurrences.
    pub fn total(&self) -> u64 {
        self.0.values().sum()
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, (name, count)) in self.0.iter().enumerate() {
            let separator = if place == 0 { "" } else { ", " };
            write!(f, "{separator}{count} {name}")?;
        }
        Ok(())
    }
}

/// Situation that at least one of a thousand seeds has to reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Milestone {
    SnapshotOnLaterLeader,
    LongTruncation,
    SplitVote,
    ReadAcrossStepDown,
    TornTail,
    FullOnLeader,
    SpaceFound,
    SnapshotGivenUp,
    TransferTimedOut,
    LeaderInJoint,
    RemovedLeader,
    DamageFound,
    CrashInInstall,
    DamageRepaired,
    FormatSwitched,
    ReplicasAgreed,
    WatchCompacted,
    Hibernated,
    HibernatedWithoutMember,
    WokenByRequest,
    SleepingLeaderReplaced,
    HandedToPreferred,
    DelayedVote,
    DelayedAcknowledgement,
    RejoinedLeader,
}

impl Milestone {
    pub(crate) const ALL: [Milestone; 25] = [
        Milestone::SnapshotOnLaterLeader,
        Milestone::LongTruncation,
        Milestone::SplitVote,
        Milestone::ReadAcrossStepDown,
        Milestone::TornTail,
        Milestone::FullOnLeader,
        Milestone::SpaceFound,
        Milestone::SnapshotGivenUp,
        Milestone::TransferTimedOut,
        Milestone::LeaderInJoint,
        Milestone::RemovedLeader,
        Milestone::DamageFound,
        Milestone::CrashInInstall,
        Milestone::DamageRepaired,
        Milestone::FormatSwitched,
        Milestone::ReplicasAgreed,
        Milestone::WatchCompacted,
        Milestone::Hibernated,
        Milestone::HibernatedWithoutMember,
        Milestone::WokenByRequest,
        Milestone::SleepingLeaderReplaced,
        Milestone::HandedToPreferred,
        Milestone::DelayedVote,
        Milestone::DelayedAcknowledgement,
        Milestone::RejoinedLeader,
    ];

    /// Returns the description, which is also the key in [`Counts`].
    pub(crate) fn name(self) -> &'static str {
        match self {
            Milestone::SnapshotOnLaterLeader => "a node that had installed a snapshot led later",
            Milestone::LongTruncation => "ten or more uncommitted entries were truncated",
            Milestone::SplitVote => "a vote was split",
            Milestone::ReadAcrossStepDown => "a leader stepped down during a read round",
            Milestone::TornTail => "a torn tail was recovered",
            Milestone::FullOnLeader => "the leader's disk was full",
            Milestone::SpaceFound => "a write resumed after waiting for space",
            Milestone::SnapshotGivenUp => "a snapshot was abandoned for lack of space",
            Milestone::TransferTimedOut => "a transfer timed out",
            Milestone::LeaderInJoint => "the leader changed during joint consensus",
            Milestone::RemovedLeader => "a removed leader stepped down",
            Milestone::CrashInInstall => "a node crashed while installing a snapshot",
            Milestone::DamageFound => "a damaged entry was found",
            Milestone::DamageRepaired => "a damaged entry was repaired",
            Milestone::FormatSwitched => "the group switched its cluster format",
            Milestone::ReplicasAgreed => "all replicas agreed in a comparison",
            Milestone::WatchCompacted => "a watch ended because its revision was compacted",
            Milestone::Hibernated => "a leader hibernated",
            Milestone::HibernatedWithoutMember => "a leader hibernated while a member lagged",
            Milestone::WokenByRequest => "a request woke a replica",
            Milestone::SleepingLeaderReplaced => "a hibernating leader was killed and replaced",
            Milestone::HandedToPreferred => "a leader handed over to a higher priority",
            Milestone::DelayedVote => "a vote or vote request arrived after its replica was deleted",
            Milestone::DelayedAcknowledgement => "an acknowledgement arrived after its replica was deleted",
            Milestone::RejoinedLeader => "a replica that had rejoined led later",
        }
    }
}

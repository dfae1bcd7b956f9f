//! Deliberate bugs: the simulator has to find each of them, which shows that its checkers work.
//!
//! Only builds with the feature `bugs` can turn one on. In all other builds [`Config::has_bug`] is the constant
//! `false`, and the compiler removes each use. The uses in the protocol are in `raft/rules.rs`.

#[cfg(feature = "bugs")]
use alloc::vec::Vec;

use crate::{Config, NodeId};
#[cfg(feature = "bugs")]
use crate::{Membership, quorum::Quorum};

/// A deliberately injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Bug {
    /// The vote is not persisted.
    VoteNotPersisted,
    /// The term is not persisted. After a restart, the node uses the term of its last entry.
    TermNotPersisted,
    /// A candidate requests votes before its own vote and its log are durable.
    CampaignBeforeDurable,
    /// A node votes for a candidate with an older log (Raft §5.4.1).
    VoteForOlderLog,
    /// Every vote response counts, even a duplicate from the same voter.
    VoteCountedTwice,
    /// Votes from earlier terms count.
    StaleVote,
    /// A node increments its term before its pre-vote (thesis §9.6).
    PreVoteRaisesTerm,
    /// Exactly half of the voters count as a quorum.
    QuorumTooSmall,
    /// A leader commits entries from earlier terms by counting replicas (Raft §5.4.2).
    OldTermCommitted,
    /// A leader begins its term without a no-op (Raft §8).
    NoNoop,
    /// A leader counts its own entries before they are durable.
    CountUnwritten,
    /// A follower acknowledges entries that match the leader's but are not durable.
    AcknowledgeUnwritten,
    /// Truncation does not lower the durable index, and pending writes still raise it.
    OldTicketAcknowledges,
    /// A follower truncates its log on every append, even if the entries match.
    TruncateOnAppend,
    /// A follower commits up to its last entry, even if its log does not match the leader's (Raft §5.3).
    CommitBeyondVerified,
    /// A heartbeat carries the leader's commit index, even if the follower lacks those entries.
    HeartbeatCommitUnchecked,
    /// A leader sends entries read from disk without checking that they are still in the log.
    UncheckedLogRead,
    /// A leader answers reads without a read round (thesis §6.4).
    ReadWithoutRound,
    /// A leader serves reads before committing an entry in its own term (thesis §6.4).
    ReadBeforeOwnCommit,
    /// Every heartbeat response counts toward the latest round, even one from an earlier term.
    StaleEcho,
    /// A follower accepts any response as the answer to its pending read request.
    UnmatchedReadAnswer,
    /// A leader ignores clock drift in vote holds.
    LeaseWithoutDrift,
    /// A leader measures a vote hold from the response's arrival instead of the start of the round.
    LeaseFromAnswer,
    /// A restarted node forgets its vote holds.
    ForgottenPromise,
    /// A node votes for others during a vote hold.
    BrokenPromise,
    /// A lease stays valid during a leadership transfer.
    LeaseDuringTransfer,
    /// A node applies committed entries before they are durable in its own log.
    ApplyBeforeDurable,
    /// A node compacts entries that are applied but not flushed.
    CompactUnflushed,
    /// A snapshot replaces a log that already covers it.
    SnapshotOverNewerLog,
    /// A snapshot replaces the state before the new log base is durable.
    InstallBeforeBase,
    /// A snapshot omits the membership.
    SnapshotWithoutMembership,
    /// A node that is asked to campaign becomes the leader without an election.
    LeadWithoutElection,
    /// A leader that steps down reports its uncommitted proposals as rejected.
    UnknownIsRefused,
    /// A forwarded command that arrives twice is proposed twice.
    ForwardedTwice,
    /// A membership takes effect only once it is committed.
    ChangeAtCommit,
    /// A membership change can start before the previous one has finished.
    TwoChangesAtOnce,
    /// During joint consensus, the new configuration decides alone (Raft §6).
    JointByOneHalf,
    /// The quorum size is never updated after the first membership.
    QuorumOfOldSize,
    /// Removed voters still count toward the quorum.
    RemovedIsCounted,
    /// Learners vote and count toward the quorum.
    LearnerVotes,
    /// A membership change continues during a leadership transfer.
    ChangeDuringTransfer,
    /// A new leader writes its own clock reading to the log instead of continuing from the log time.
    TimeOfOwnClock,
    /// A hibernating follower ignores that its leader's process is down.
    SleepUnderDeadLeader,
    /// A group hibernates although its state machine has a deadline.
    SleepWithDeadline,
    /// A leader hands over to a voter whose priority equals its own.
    TransferToEqualPriority,
    /// A follower that repeats a read request ignores the answer to the earlier one.
    LateReadAnswerIgnored,
    /// A leader sends unacknowledged entries again after a fixed time, without evidence that they were lost.
    ResendOnTimeout,
}

impl Config {
    /// Returns whether `bug` is enabled.
    #[inline]
    #[must_use]
    #[cfg(feature = "bugs")]
    pub fn has_bug(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// Returns `false`: this build has no deliberate bugs.
    #[inline(always)]
    #[must_use]
    #[cfg(not(feature = "bugs"))]
    pub const fn has_bug(&self, _bug: Bug) -> bool {
        false
    }

    /// Returns whether all bugs are off.
    pub(crate) fn is_correct(&self) -> bool {
        #[cfg(feature = "bugs")]
        return self.bug.is_none();
        #[cfg(not(feature = "bugs"))]
        true
    }
}

/// Quorum size that a deliberate bug takes for a majority of the new half. Without the feature `bugs` it has no fields,
/// and every count is right.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Miscount {
    #[cfg(feature = "bugs")]
    needed: Option<usize>,
}

#[cfg(not(feature = "bugs"))]
impl Miscount {
    #[inline(always)]
    pub(crate) const fn is_on(self) -> bool {
        false
    }

    #[inline(always)]
    pub(crate) fn reached<T>(self, _voters: &[NodeId], _value_of: &impl Fn(NodeId) -> T) -> Option<T> {
        None
    }
}

#[cfg(feature = "bugs")]
impl Miscount {
    pub(crate) fn is_on(self) -> bool {
        self.needed.is_some()
    }

    /// Returns the largest value that `needed` of the voters have reached, or `None` if the bug is off.
    pub(crate) fn reached<T: Ord + Copy + Default>(
        self,
        voters: &[NodeId],
        value_of: &impl Fn(NodeId) -> T,
    ) -> Option<T> {
        let needed = self.needed?;
        let mut values: Vec<T> = voters.iter().map(|id| value_of(*id)).collect();
        values.sort_unstable();
        Some(values.len().checked_sub(needed).map_or(T::default(), |at| values[at]))
    }
}

#[cfg(feature = "bugs")]
impl Quorum {
    /// Applies `bug` to the quorum of `membership`, which replaces the quorum `before`.
    pub(crate) fn with_bug(mut self, bug: Option<Bug>, membership: &Membership, before: Option<&Quorum>) -> Quorum {
        let majority = self.incoming.len() / 2 + 1;
        let needed = match (bug, before) {
            (Some(Bug::QuorumTooSmall), _) => (majority - 1).max(1),
            (Some(Bug::QuorumOfOldSize), before) => {
                before.and_then(|before| before.miscount.needed).unwrap_or(majority)
            }
            (Some(Bug::RemovedIsCounted), Some(before)) => {
                let removed = before.incoming.iter().filter(|id| !self.incoming.contains(id)).copied();
                let removed: Vec<NodeId> = removed.collect();
                self.incoming.extend(removed);
                majority
            }
            (Some(Bug::LearnerVotes), _) => {
                self.incoming = membership.nodes.iter().map(|node| node.id).collect();
                majority
            }
            (Some(Bug::JointByOneHalf), _) => {
                self.outgoing.clear();
                return self;
            }
            // The old membership decides until the new one is committed.
            (Some(Bug::ChangeAtCommit), Some(before)) => return before.clone(),
            _ => return self,
        };
        self.miscount = Miscount { needed: Some(needed) };
        self
    }
}

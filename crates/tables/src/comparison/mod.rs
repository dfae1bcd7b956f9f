//! Replica comparison: every replica hashes its state at the same log index, and the log decides the verdict (C29).
//!
//! `protocol` contains the log entries and the replicated table, `feed` is shared between a state machine and its node,
//! and `comparer` and `room` decide what a node proposes. None of them does I/O or reads a clock, so the simulator runs
//! them too.

mod alarm_only;
mod comparer;
mod feed;
#[doc(hidden)]
mod protocol;
mod room;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::feed::ComparisonFeed;
#[doc(hidden)]
pub use self::{
    alarm_only::AlarmOnlyComparisons,
    comparer::{Comparer, ComparerOptions},
    feed::{Hashing, Pace},
    protocol::*,
    room::{RoomRequest, Shortage},
};
use crate::Revision;

/// First cluster format that can compare replicas.
pub const COMPARISON_FORMAT: u32 = coracle_core::ClusterFormat::V0_1_2.number();

/// The result of a replica comparison, which checks the replicas' state hashes at one revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Comparison {
    /// Revision at which the replicas hashed their state.
    pub revision: Revision,
    /// Overall result.
    pub verdict: Verdict,
    /// Result for each member, sorted by ID.
    pub replicas: Vec<ComparedReplica>,
    /// Members that disagreed, in this comparison or an earlier one, and have not agreed with a majority since, by ID.
    /// The alarm is raised while there are any.
    pub suspects: Vec<u64>,
}

/// A [`Comparison`]'s overall result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Verdict {
    /// Every member reported the same hash.
    Agreed,
    /// No hashes differ, but some members reported no hash or used a different hash version.
    Incomplete,
    /// A replica disagrees with the majority and rebuilds its state.
    Rebuilding,
    /// A replica disagrees with the majority, and is waiting for another replica's rebuild to finish.
    Deferred,
    /// A replica disagrees, but the majority may be the damaged side: the replica has not agreed since the cluster's
    /// first comparison, or the majority may have copied its state from a suspect.
    Unconfirmed,
    /// A replica still disagrees after several rebuilds.
    RebuildFailed,
    /// The hashes differ, and no hash is shared by a majority of voters.
    NoMajority,
    /// A typed state machine's replicas differ. Nothing is rebuilt, because the cause is usually in the application,
    /// and the majority need not be right.
    Diverged,
}

/// One member's result in a [`Comparison`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ComparedReplica {
    /// The member's node ID.
    pub id: u64,
    /// Whether the member counts towards a majority.
    pub is_voter: bool,
    /// The reported hash, if any.
    pub hash: Option<StateHash>,
    /// The result of comparing the hash with the majority's.
    pub standing: Standing,
}

/// The result of comparing a replica's hash with the majority's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Standing {
    /// The replica belongs to the majority.
    Agrees,
    /// The replica disagrees with the majority or, if there is none, with another replica.
    Differs,
    /// The replica disagrees with the majority and rebuilds its state.
    Rebuilds,
    /// The replica reported no hash: it was down or too slow, restarted, or installed a snapshot.
    Missing,
    /// There is no majority, or the majority uses a different hash version.
    Undecided,
}

/// A replica's state hash. Hashes are comparable only if their versions match.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StateHash {
    /// Identifies the hash function and its input format.
    pub version: u32,
    /// The hash value.
    pub digest: u128,
}

impl Comparison {
    /// Returns whether a typed state machine's replicas agree only if sequence order and custom snapshot bytes are
    /// ignored. That is normal for a `HashSet` or a `BinaryHeap`, but not for a `Vec`.
    pub fn differs_in_order(&self) -> bool {
        let mut agreeing = self.replicas.iter().filter(|replica| replica.standing == Standing::Agrees);
        agreeing.next().is_some_and(|first| agreeing.any(|other| other.hash != first.hash))
    }
}

impl Verdict {
    /// Returns a stable name, as used in JSON output.
    pub fn name(self) -> &'static str {
        match self {
            Verdict::Agreed => "agreed",
            Verdict::Incomplete => "incomplete",
            Verdict::Rebuilding => "rebuilding",
            Verdict::Deferred => "deferred",
            Verdict::Unconfirmed => "unconfirmed",
            Verdict::RebuildFailed => "rebuild-failed",
            Verdict::NoMajority => "no-majority",
            Verdict::Diverged => "diverged",
        }
    }
}

impl Standing {
    /// Returns a stable name, as used in JSON output.
    pub fn name(self) -> &'static str {
        match self {
            Standing::Agrees => "agrees",
            Standing::Differs => "differs",
            Standing::Rebuilds => "rebuilds",
            Standing::Missing => "missing",
            Standing::Undecided => "undecided",
        }
    }
}

impl StateHash {
    #[doc(hidden)]
    pub fn new(version: u32, digest: u128) -> StateHash {
        StateHash { version, digest }
    }
}

impl fmt::Display for StateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.digest)
    }
}

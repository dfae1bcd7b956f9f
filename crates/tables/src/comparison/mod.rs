//! Replica comparison: every replica hashes its state at the same log index, and the log decides the verdict (C29).
//!
//! `protocol` contains the log entries and the replicated table, `feed` is shared between a state machine and its node,
//! and `comparer` and `room` decide what a node proposes. None of them does I/O or reads a clock, so the simulator runs
//! them too.

mod alarm_only;
mod comparer;
mod feed;
mod order;
mod protocol;
mod room;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::{
    alarm_only::AlarmOnlyComparisons,
    comparer::{Comparer, ComparerOptions},
    feed::{Hashing, Pace},
    protocol::*,
    room::{RoomRequest, Shortage},
};
pub use self::{feed::ComparisonFeed, order::OrderHashes};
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
    /// The fields whose order made the verdict [`Verdict::Inconclusive`], such as `state.queues[].jobs`. Only a
    /// comparison that the caller has requested and awaited names them.
    #[serde(skip)]
    pub reordered_fields: Vec<String>,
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
    /// A typed state machine's replicas differ. Those that a majority contradicts are suspended. Nothing is rebuilt,
    /// because the cause is usually in the application, and the majority need not be right.
    Diverged,
    /// A typed state machine's replicas may or may not agree. Either they [differ in
    /// order](Comparison::differs_in_order) only, or a periodic comparison has not read their external states.
    // Never stored: the table holds `Agreed` or `Incomplete`, as in earlier releases.
    Inconclusive,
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
    /// There is no majority, the majority uses a different hash version, or the comparison is inconclusive.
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

impl StateHash {
    /// Returns the part that decides a typed state machine's comparison.
    fn deciding(self) -> (u32, u128) {
        (self.version, self.digest >> 64)
    }
}

impl Comparison {
    /// Returns whether a typed state machine's replicas agree only if sequence order and custom snapshot bytes are
    /// ignored. That is normal for a `HashSet` or a `BinaryHeap`, but not for a `Vec`.
    pub fn differs_in_order(&self) -> bool {
        self.replicas.iter().any(|replica| self.is_reordered(replica))
    }

    /// Returns whether another replica's hash differs from this one's, but only in the half that does not decide.
    fn is_reordered(&self, replica: &ComparedReplica) -> bool {
        let mut others = self.replicas.iter().filter_map(|other| other.hash);
        replica.hash.is_some_and(|own| others.any(|other| other != own && other.deciding() == own.deciding()))
    }

    /// Turns a stored verdict into the reported one, which claims no agreement on anything that was not compared.
    fn qualified(mut self, has_read_state: bool) -> Comparison {
        let is_inconclusive = match self.verdict {
            Verdict::Agreed => self.differs_in_order() || !has_read_state,
            Verdict::Incomplete => self.differs_in_order(),
            _ => false,
        };
        if is_inconclusive {
            self.verdict = Verdict::Inconclusive;
            let agreeing = self.replicas.iter_mut().filter(|replica| replica.standing == Standing::Agrees);
            agreeing.for_each(|replica| replica.standing = Standing::Undecided);
        }
        self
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
            Verdict::Inconclusive => "inconclusive",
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
    /// Creates a hash. Only hashes of the same `version` are comparable.
    pub fn new(version: u32, digest: u128) -> StateHash {
        StateHash { version, digest }
    }
}

impl fmt::Display for StateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.digest)
    }
}

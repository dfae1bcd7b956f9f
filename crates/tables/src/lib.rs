//! The replicated tables that Coracle's key-value and typed state machines share: client [sessions](session) and
//! replica [comparisons](comparison).
//!
//! Applications use them through `coracle-level` or `coracle-typed`, which re-export the public types.

pub mod batch;
pub mod comparison;
pub mod encoding;
pub mod rows;
pub mod session;

use std::fmt;

use serde::{Deserialize, Serialize};

/// Support for other Coracle crates. Not covered by the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub mod probes;
}

/// A store version: the index of the log entry that produced it. Revisions increase with every write, but are not
/// contiguous.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Revision(pub u64);

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies a user. The ID is the revision that added the user, so a user that is removed and added again gets a new
/// ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct UserId(pub u64);

impl UserId {
    /// An unauthenticated client. It has full access while there are no users, and none otherwise.
    pub const ANYONE: UserId = UserId(0);
    /// The application that embeds the node or store. It always has full access.
    pub const PROGRAM: UserId = UserId(u64::MAX);
}

//! Numeric types of the protocol.

use core::{fmt, time::Duration};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
        #[cfg_attr(feature = "serde", serde(transparent))]
        pub struct $name(pub u64);

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

macro_rules! decimal {
    ($name:ident) => {
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

macro_rules! hexadecimal {
    ($name:ident) => {
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:016x}", self.0)
            }
        }
    };
}

number! {
    /// A Raft term. Each term has at most one leader (Raft §5.1). The first term is 1; 0 means "before any term".
    Term
}
decimal!(Term);

number! {
    /// Position in the log (Raft §5.3). The first entry is at 1; 0 means "before any entry".
    Index
}
decimal!(Index);

number! {
    /// A random node ID, generated when the node's store is created. It is never derived from an address and never
    /// reused.
    NodeId
}
hexadecimal!(NodeId);

number! {
    /// A random number generated along with a node's ID. Members reject a node whose incarnation differs from the
    /// recorded one.
    Incarnation
}
hexadecimal!(Incarnation);

number! {
    /// A random cluster ID, generated at bootstrap.
    ClusterId
}
hexadecimal!(ClusterId);

number! {
    /// ID of a Raft group within a process.
    GroupId
}
decimal!(GroupId);

number! {
    /// A proposal ID, assigned by the driver. Proposals submitted together have consecutive IDs.
    ProposalId
}
decimal!(ProposalId);

number! {
    /// A read ID, assigned by the driver. Reads submitted together have consecutive IDs.
    ReadId
}
decimal!(ReadId);

number! {
    /// A write sequence number. Once a log write is durable, so are all writes with lower numbers.
    WriteSeq
}
decimal!(WriteSeq);

number! {
    /// Nanoseconds on the driver's monotonic clock, from an origin that the driver chooses.
    Time
}

impl Term {
    /// Largest term accepted from a peer. A frame with a larger term is forged or corrupt.
    pub const MAX: Term = Term(u64::MAX >> 2);

    /// Returns the term after this one.
    pub fn next(self) -> Term {
        Term(self.0 + 1)
    }
}

impl Index {
    /// Position before the first entry.
    pub const ZERO: Index = Index(0);
    /// Largest index accepted from a peer. A frame with a larger index is forged or corrupt.
    pub const MAX: Index = Index(u64::MAX >> 2);

    /// Returns the index after this one.
    pub fn next(self) -> Index {
        Index(self.0 + 1)
    }

    /// Returns the index before this one, or 0 if this one is 0.
    pub fn prev(self) -> Index {
        Index(self.0.saturating_sub(1))
    }

    /// Returns the index `count` places after this one.
    pub fn plus(self, count: u64) -> Index {
        Index(self.0 + count)
    }
}

impl Time {
    /// Origin of the clock.
    pub const ZERO: Time = Time(0);

    /// Returns the time since `earlier`, or zero if `earlier` is later.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Returns this time plus `duration`.
    pub fn plus(self, duration: Duration) -> Time {
        Time(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// Returns the first multiple of `duration` after this time, or this time if `duration` is zero.
    pub fn next_multiple_of(self, duration: Duration) -> Time {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let past = self.0.checked_rem(nanos).unwrap_or(nanos);
        Time(self.0.saturating_add(nanos - past))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}s", self.0 / 1_000_000_000, self.0 / 1_000 % 1_000_000)
    }
}

//! Tracks whether a replica's history depends on the initial state that the application passes (C20).

use bytes::Bytes;
use coracle_core::Index;

use crate::wire::Command;

/// Maximum size of an initial state in the log. A larger one is made durable by snapshots.
pub(crate) const INITIAL_BYTES_MAX: usize = 1 << 20;

/// The initial state's status in the log. Rows store the discriminant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recorded {
    Nothing = 0,
    /// Each replica starts from its own value, and compares it with the declared one.
    Declared = 1,
    /// All replicas start from the value in the log.
    Stored = 2,
}

/// The origin of a replica's state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The application's value, which no entry has changed yet.
    #[default]
    Unused,
    /// The application's value, with entries applied to it.
    Used,
    /// A snapshot, an external state, or the value in the log.
    Loaded,
}

/// The status of a replica's initial state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Initial {
    /// Whether the application has asked for a durable initial state.
    pub is_durable: bool,
    /// `None` before cluster format 19.
    pub(crate) recorded: Option<Recorded>,
    pub(crate) origin: Origin,
    /// Index of the switch to checked commands, which counts as an unused state's last change.
    pub(crate) switched: Index,
}

impl Initial {
    /// Returns whether the state is still the value that the application has passed.
    pub fn is_unused(&self) -> bool {
        self.origin == Origin::Unused
    }

    /// Returns whether another node's initial state may yet replace this one.
    pub fn is_provisional(&self) -> bool {
        self.is_durable && self.is_unused()
    }

    /// Returns whether the initial state should be durable, but a log that begins after `base` would be replayed onto
    /// the application's value.
    pub fn is_at_risk(&self, base: Index) -> bool {
        self.is_durable && self.recorded != Some(Recorded::Stored) && base == Index::ZERO
    }

    /// Returns the entry that records the application's value, if one is due.
    pub(crate) fn entry(&self, value: &[u8]) -> Option<Bytes> {
        match (self.recorded?, self.origin) {
            (_, Origin::Unused) if self.is_durable => Some(Command::Initialize(self.switched, value).encode()),
            (Recorded::Nothing, Origin::Unused | Origin::Used) => Some(Command::Declare(value).encode()),
            _ => None,
        }
    }
}

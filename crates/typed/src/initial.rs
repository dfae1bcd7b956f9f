//! Tracks how a group starts: whether its initial state is stored, and whether it has reached its first version (C20).

use bytes::Bytes;
use coracle_core::Index;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    codec::encode_comparable,
    compare::{Dump, StateCopy},
    state_storage::INITIAL,
    wire::Command,
};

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
    /// Whether the state is migrated without waiting for a command: this code's version is above 1, no entry has called
    /// the application, and nothing shows that the group has run with version 1.
    pub is_new: bool,
    /// An external state never replays the log onto the application's value.
    pub(crate) is_in_memory: bool,
    /// `None` before cluster format 19.
    pub(crate) recorded: Option<Recorded>,
    pub(crate) origin: Origin,
    /// Index of the switch to checked commands, which counts as an unused state's last change.
    pub(crate) switched: Index,
}

impl Initial {
    /// Returns whether the state is still the value that the application has passed, which another node's value may yet
    /// replace.
    pub fn is_unused(&self) -> bool {
        self.origin == Origin::Unused
    }

    /// Returns whether a log that begins after `base` would be replayed onto the application's value.
    pub fn is_at_risk(&self, base: Index) -> bool {
        self.is_in_memory && self.recorded != Some(Recorded::Stored) && base == Index::ZERO
    }

    /// Returns the entry that records the application's value, if one is due.
    pub(crate) fn entry(&self, value: &[u8]) -> Option<Bytes> {
        match (self.recorded?, self.origin) {
            (_, Origin::Unused) => Some(Command::Initialize(self.switched, value).encode()),
            (Recorded::Nothing, Origin::Used) => Some(Command::Declare(value).encode()),
            _ => None,
        }
    }
}

/// Returns whether `stored` loads without loss as a value that serializes like `own`, apart from the order of its maps.
pub(crate) fn loads_as<M: Serialize + DeserializeOwned>(stored: &[u8], own: &M) -> bool {
    let dump = |value: &M| Dump::new(Index::ZERO, StateCopy::Value(encode_comparable(value).ok()?), true).ok();
    let stored = INITIAL.1.decode_state::<M>(stored).ok().filter(|decoded| decoded.ignored.is_none());
    let dumps = stored.and_then(|stored| dump(&stored.value).zip(dump(own)));
    dumps.is_some_and(|(stored, own)| stored.difference(&own).is_none())
}

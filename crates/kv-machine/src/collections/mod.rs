//! The state machine's support for Redis collections. Their key layout is in `coracle_kv::collection`.
//!
//! [`garbage`] deletes removed collections' elements, and [`key_counts`] counts each collection as one key. [`steps`]
//! and [`first_layout`] only serve the layout from before cluster format 9.

mod claims;
pub(super) mod first_layout;
pub(super) mod garbage;
pub(super) mod key_counts;
mod steps;

use coracle_core::ClusterFormat::{V0_1_2, V0_1_3};
use coracle_kv::collection::{self, CollectionHead};

use super::{LevelMachine, head::ValueHead};
pub(super) use coracle_kv::collection::{SPACES_MAX, is_client_key};

impl LevelMachine {
    /// Queues a collection for garbage collection if a change to `key` removes or replaces its head.
    pub(super) fn end_collection(&mut self, key: &[u8], before: Option<ValueHead>, after: Option<ValueHead>) {
        if let Some(version) = before.and_then(|before| before.collection)
            && self.format >= V0_1_2
            && after.is_none_or(|head| head.collection != Some(version))
            && let Some(owner) = collection::owner(key).or_else(|| self.claimed_key(key, version))
        {
            self.garbage.add(owner, version, &mut self.batch);
        }
    }

    /// Returns the key whose elements a row claims.
    fn claimed_key<'a>(&self, row: &'a [u8], version: u64) -> Option<&'a [u8]> {
        collection::split_claim(row).filter(|claim| claim.1 == version && self.format >= V0_1_3).map(|(key, _)| key)
    }

    pub(super) fn is_element(&self, key: &[u8]) -> bool {
        self.format >= V0_1_2 && collection::is_element(key)
    }
}

/// Returns the collection's version if a value is a head.
pub(super) fn version(value: &[u8]) -> Option<u64> {
    CollectionHead::parse(value).map(|head| head.version)
}

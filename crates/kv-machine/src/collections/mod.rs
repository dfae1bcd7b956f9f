//! The state machine's support for Redis collections. Their key layout is in `coracle_kv::collection`.
//!
//! [`garbage`] deletes removed collections' elements, and [`key_counts`] counts each collection as one key. [`steps`]
//! and [`first_layout`] only serve the layout from before cluster format 9.

mod claims;
pub(super) mod first_layout;
pub(super) mod garbage;
pub(super) mod key_counts;
mod steps;

use bytes::Bytes;
use coracle_core::ClusterFormat::{V0_1_2, V0_1_3};
use coracle_kv::{
    Effect,
    collection::{self, CollectionHead},
    procedure::Margin,
};

use super::{LevelMachine, head::ValueHead};
pub(super) use coracle_kv::collection::{SPACES_MAX, is_client_key};

/// Maximum length for a head or index row that a procedure rewrites when it removes elements.
const INDEX_BYTES_MAX: usize = 8 << 10;
/// Number of such rows that a procedure may rewrite beyond one for each row that it removes.
const INDEX_ROWS_MAX: usize = 8;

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

/// A procedure that removes elements also rewrites their collection's head and some index rows. Storing a string, or
/// writing without removing anything, is growth.
pub(super) fn effects_may_grow(margin: Margin, writes: &[(Bytes, Effect)]) -> bool {
    let mut removals = 0;
    let mut puts = 0;
    for (key, effect) in writes {
        match effect {
            Effect::Expire(_) => {}
            Effect::Delete | Effect::Release => removals += 1,
            // Only packed heads are edited.
            Effect::Edit(splices, _) => {
                let added: usize = splices.iter().map(|splice| splice.bytes.len()).sum();
                let growth = added.saturating_sub(splices.iter().map(|splice| splice.replaced.len()).sum());
                if growth > INDEX_BYTES_MAX && margin != Margin::Full {
                    return true;
                }
                puts += usize::from(growth > 0);
            }
            Effect::Put(value, _) => {
                let is_head = version(value).is_some() || value.starts_with(collection::PACKED);
                // Commands with the full margin never add to a head's elements.
                let may_be_large = is_head && margin == Margin::Full;
                if value.len() > INDEX_BYTES_MAX && !may_be_large || (is_client_key(key) && !is_head) {
                    return true;
                }
                puts += 1;
            }
        }
    }
    puts > 0 && (removals == 0 || puts > removals + INDEX_ROWS_MAX)
}

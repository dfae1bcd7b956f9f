//! Finds the fields in which replicas differ only in order. Members exchange these hashes outside the log.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Comparison, ComparisonFeed};
use crate::encoding;

const VERSION: u8 = 1;

/// A hash of the order of the sequences at each path in a state.
pub type OrderHashes = BTreeMap<String, u64>;

pub(super) fn encode(round: u64, hashes: &OrderHashes) -> Bytes {
    encoding::encode(VERSION, &(round, hashes), 256)
}

impl ComparisonFeed {
    /// Fills in [`Comparison::reordered_fields`] from each member's [details](ComparisonFeed::details). Ignores details
    /// that belong to another comparison.
    pub fn name_fields(comparison: &mut Comparison, details: &BTreeMap<u64, Bytes>) {
        let reordered = comparison.replicas.iter().filter(|replica| comparison.is_reordered(replica));
        let members = reordered.filter_map(|replica| {
            let (round, hashes): (u64, OrderHashes) =
                encoding::decode(VERSION, "hash details", details.get(&replica.id)?).ok()?;
            (round == comparison.revision.0).then_some(hashes)
        });
        let mut seen = BTreeMap::<String, BTreeSet<u64>>::new();
        for (path, hash) in members.flatten() {
            seen.entry(path).or_default().insert(hash);
        }
        comparison.reordered_fields = seen.into_iter().filter(|(_, hashes)| hashes.len() > 1).map(|it| it.0).collect();
    }
}

//! Separates users' keys from the Redis port's internal rows, such as collection elements and scripts.

use std::ops::Bound;

use clap::Args;
use coracle::level::{
    Error, KeyRange, ReadAt,
    procedure::{RESERVED, SPACES, client_ranges},
    store::{Kv, KvExt, ReadRequest, ReadResponse, ScanSpec},
};

use crate::common::{
    connect::{self, ClusterArgs},
    out,
};

#[derive(Debug, Args)]
pub(crate) struct UserKeysArgs {
    /// Skip the Redis port's internal rows, so that a collection is one key, as in DBSIZE
    #[arg(long)]
    user_keys: bool,
}

impl UserKeysArgs {
    pub(crate) fn is_set(&self) -> bool {
        self.user_keys
    }

    /// Returns the parts of a range to read, in ascending order. There is at least one.
    pub(crate) fn select(&self, range: &KeyRange) -> Vec<KeyRange> {
        let parts = if self.user_keys { within(range, client_ranges()) } else { vec![range.clone()] };
        if parts.is_empty() { vec![KeyRange::NONE] } else { parts }
    }

    /// Returns whether to mention the option if the range has internal rows. A range that starts among them asks for
    /// them.
    pub(crate) fn is_worth_mentioning(&self, cluster: &ClusterArgs, range: &KeyRange) -> bool {
        !self.user_keys && !cluster.json && !range.start().is_some_and(|start| start.starts_with(RESERVED))
    }
}

pub(crate) fn mention_option() {
    out::message("note: this includes internal rows of the Redis port; add --user-keys to skip them");
}

/// Counts the keys in some ranges.
pub(crate) async fn count(kv: &dyn Kv, at: ReadAt, ranges: Vec<KeyRange>) -> Result<u64, Error> {
    let mut sum = 0;
    for range in ranges {
        let ReadResponse::Count(keys) = kv.lookup(at, ReadRequest::Count(range)).await?.value else {
            return Err(connect::mismatched());
        };
        sum += keys;
    }
    Ok(sum)
}

/// Returns whether a range contains an internal row. An error counts as none.
pub(crate) async fn has_internal_rows(kv: &dyn Kv, at: ReadAt, range: &KeyRange) -> bool {
    let reserved = KeyRange::prefix(RESERVED);
    let spaces = KeyRange::prefix(SPACES);
    let Bound::Excluded(end) = spaces.to else { return false };
    let internal = [KeyRange::new(RESERVED..SPACES), KeyRange { from: Bound::Included(end), to: reserved.to }];
    for KeyRange { from, to } in within(range, internal) {
        let page = kv.page(at, ScanSpec { from, to, reverse: false, limit: 1, values: false }).await;
        if page.is_ok_and(|page| !page.value.entries.is_empty()) {
            return true;
        }
    }
    false
}

/// Returns the non-empty intersections of `range` with `parts`, which include their start and exclude their end.
pub(crate) fn within(range: &KeyRange, parts: impl IntoIterator<Item = KeyRange>) -> Vec<KeyRange> {
    let intersect = |part: KeyRange| KeyRange {
        from: match (&range.from, &part.from) {
            (Bound::Included(own) | Bound::Excluded(own), Bound::Included(start)) if own < start => part.from,
            (Bound::Unbounded, _) => part.from,
            _ => range.from.clone(),
        },
        to: match (&range.to, &part.to) {
            (Bound::Included(own) | Bound::Excluded(own), Bound::Excluded(end)) if own >= end => part.to,
            (Bound::Unbounded, _) => part.to,
            _ => range.to.clone(),
        },
    };
    parts.into_iter().map(intersect).filter(|part| !part.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use coracle::level::procedure::is_client_key;
    use proptest::{option, prelude::*};

    use super::*;
    use crate::commands::options::key_range;

    const KEY: &str = "(!redis[ !\"][c-e]?)?[ a]{0,2}";

    proptest! {
        #[test]
        fn parts_hold_each_user_key_in_the_range_once(from in option::of(KEY), to in option::of(KEY), key in KEY) {
            let range = key_range(None, from, to);
            let key = key.as_bytes();
            let parts = UserKeysArgs { user_keys: true }.select(&range);
            let expected = usize::from(range.contains(key) && is_client_key(key));
            prop_assert_eq!(parts.iter().filter(|part| part.contains(key)).count(), expected);
        }
    }
}

//! Rejects writes in the first Redis collection layout, from cluster format 9 on.
//!
//! Such a write may still be in flight when the format switches. It would change a collection's elements without its
//! head, whose size would then be wrong.

use coracle_core::ClusterFormat;
use coracle_kv::{
    Error, KeyRange, Result, Step,
    collection::{CollectionHead, is_first_layout, split_element},
    unsupported::{FIRST_LAYOUT, PACKED_LAYOUT},
};

use crate::unknown_variant;

/// Checks every step in a transaction.
#[deny(clippy::wildcard_enum_match_arm)]
pub(crate) fn check<'a>(steps: impl Iterator<Item = &'a Step>, format: ClusterFormat) -> Result<()> {
    let mut writes_element = false;
    let mut puts_head = false;
    for step in steps {
        match step {
            Step::Get(_) | Step::Expire { .. } | Step::Range(_) | Step::If { .. } => {}
            Step::Put { key, value, .. } => {
                writes_element |= is_first_layout(key);
                puts_head |= CollectionHead::parse(value).is_some();
            }
            Step::Delete(key) | Step::Increment(key, _) | Step::TryIncrement(key, _) | Step::Rewrite { key, .. } => {
                writes_element |= is_first_layout(key);
            }
            Step::Clear { range, .. } => writes_element |= is_within_collection(range),
            Step::Create { key, elements, .. } | Step::DeleteEmpty { key, elements, .. } => {
                if is_first_layout(key) || is_within_collection(elements) {
                    return Err(rejected(format));
                }
            }
            Step::Push { list: prefix, .. }
            | Step::Trim { list: prefix, .. }
            | Step::Rank { ranking: prefix, .. }
            | Step::Unrank { ranking: prefix, .. } => {
                if is_first_layout(prefix) {
                    return Err(rejected(format));
                }
            }
            _ => unknown_variant(),
        }
    }
    if writes_element && !puts_head { Err(rejected(format)) } else { Ok(()) }
}

fn is_within_collection(range: &KeyRange) -> bool {
    let element = range.start().filter(|start| is_first_layout(start)).and_then(split_element);
    element.is_some_and(|(prefix, _)| range.has_prefix(prefix))
}

fn rejected(format: ClusterFormat) -> Error {
    Error::Rejected([FIRST_LAYOUT, if format >= ClusterFormat::V0_1_3 { PACKED_LAYOUT } else { "" }].concat())
}

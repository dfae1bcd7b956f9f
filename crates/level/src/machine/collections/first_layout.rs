//! Rejects writes in the first Redis collection layout, from cluster format 9 on.
//!
//! Such a write may still be in flight when the format switches. It would change a collection's elements without its
//! head, whose size would then be wrong.

use crate::api::{
    Error, KeyRange, Result, Step,
    collection::{CollectionHead, is_first_layout, split_element},
};
use crate::machine::unknown_variant;

/// Checks every step in a transaction.
#[deny(clippy::wildcard_enum_match_arm)]
pub(crate) fn check<'a>(steps: impl Iterator<Item = &'a Step>) -> Result<()> {
    let (mut writes_element, mut puts_head) = (false, false);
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
                    return Err(rejected());
                }
            }
            Step::Push { list: prefix, .. }
            | Step::Trim { list: prefix, .. }
            | Step::Rank { ranking: prefix, .. }
            | Step::Unrank { ranking: prefix, .. } => {
                if is_first_layout(prefix) {
                    return Err(rejected());
                }
            }
            _ => unknown_variant(),
        }
    }
    if writes_element && !puts_head { Err(rejected()) } else { Ok(()) }
}

fn is_within_collection(range: &KeyRange) -> bool {
    let element = range.start().filter(|start| is_first_layout(start)).and_then(split_element);
    element.is_some_and(|(prefix, _)| range.has_prefix(prefix))
}

fn rejected() -> Error {
    Error::Rejected(crate::api::unsupported::FIRST_LAYOUT.to_owned())
}

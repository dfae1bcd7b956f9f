//! Set operations on key ranges.

use std::ops::Bound::{self, Excluded, Included, Unbounded};

use bytes::Bytes;
use coracle_kv::KeyRange;
use smallvec::SmallVec;

/// Disjoint ranges, each with whether another range covers it.
pub(crate) type Pieces = SmallVec<(KeyRange, bool), 1>;

/// Returns the stricter of two lower or upper bounds.
fn stricter<'a>(one: &'a Bound<Bytes>, other: &'a Bound<Bytes>, is_lower: bool) -> &'a Bound<Bytes> {
    match (one, other) {
        (Unbounded, bound) | (bound, Unbounded) => bound,
        (Included(a) | Excluded(a), Included(b) | Excluded(b)) if a != b => {
            if (a > b) == is_lower {
                one
            } else {
                other
            }
        }
        (Excluded(_), _) => one,
        _ => other,
    }
}

/// Returns the bound for the keys that `bound` leaves out, if there are any.
fn opposite(bound: &Bound<Bytes>) -> Option<Bound<Bytes>> {
    match bound {
        Included(key) => Some(Excluded(key.clone())),
        Excluded(key) => Some(Included(key.clone())),
        Unbounded => None,
    }
}

fn intersection(one: &KeyRange, other: &KeyRange) -> Option<KeyRange> {
    let from = stricter(&one.from, &other.from, true);
    let to = stricter(&one.to, &other.to, false);
    Some(KeyRange { from: from.clone(), to: to.clone() }).filter(|both| !both.is_empty())
}

/// Returns `false` only if no key is in both ranges.
pub(crate) fn overlap(one: &KeyRange, other: &KeyRange) -> bool {
    intersection(one, other).is_some()
}

/// Splits a range at the bounds of `covers`. The pieces are in scan order, and none is empty.
pub(crate) fn pieces<'a>(range: &KeyRange, covers: impl IntoIterator<Item = &'a KeyRange>, reverse: bool) -> Pieces {
    let mut pieces: Pieces = if range.is_empty() { Pieces::new() } else { [(range.clone(), false)].into() };
    for cover in covers.into_iter().filter(|cover| overlap(range, cover)) {
        for (piece, is_covered) in std::mem::take(&mut pieces) {
            let Some(both) = intersection(&piece, cover).filter(|_| !is_covered) else {
                pieces.push((piece, is_covered));
                continue;
            };
            let below = opposite(&both.from).map(|to| (KeyRange { from: piece.from, to }, false));
            let above = opposite(&both.to).map(|from| (KeyRange { from, to: piece.to }, false));
            pieces.extend([below, Some((both, true)), above].into_iter().flatten().filter(|(it, _)| !it.is_empty()));
        }
    }
    if reverse {
        pieces.reverse();
    }
    pieces
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn range() -> impl Strategy<Value = KeyRange> {
        let key = || (0..4_u8).prop_map(|key| Bytes::from(vec![2 * key + 1]));
        let bound = || prop_oneof![Just(Unbounded), key().prop_map(Included), key().prop_map(Excluded)];
        (bound(), bound()).prop_map(|(from, to)| KeyRange { from, to })
    }

    proptest! {
        #[test]
        fn each_key_is_in_one_piece_in_order(range in range(), covers in prop::collection::vec(range(), 0..4)) {
            let pieces = pieces(&range, &covers, false);
            let mut last = 0;
            for key in 0..9_u8 {
                let found: Vec<_> = pieces.iter().enumerate().filter(|(_, (it, _))| it.contains(&[key])).collect();
                prop_assert_eq!(found.len(), usize::from(range.contains(&[key])));
                for (at, (_, is_covered)) in found {
                    prop_assert_eq!(*is_covered, covers.iter().any(|cover| cover.contains(&[key])));
                    prop_assert!(std::mem::replace(&mut last, at) <= at);
                }
            }
        }
    }
}

//! The row suffixes of list elements, which sort in list order.
//!
//! A suffix is a position (i64). An element between two consecutive positions has further numbers after it, like the
//! digits of a fraction.

use bytes::Bytes;

/// Distance between further numbers, which leaves room for 32 insertions between two neighbors.
const STEP: i64 = 1 << 32;
/// Maximum numbers per suffix. Only a thousand insertions, each between the previous two, reach it.
const DEPTH_MAX: usize = 32;

/// Returns the row suffix for a position.
pub(crate) fn suffix(position: i64) -> [u8; 8] {
    (position ^ i64::MIN).to_be_bytes()
}

/// Returns a suffix's number at a depth. The position is at depth 0.
pub(crate) fn number(suffix: &[u8], depth: usize) -> Option<i64> {
    Some(i64::from_be_bytes(*suffix.get(8 * depth..)?.first_chunk()?) ^ i64::MIN)
}

/// Returns a suffix between two others, unless it would be too long.
pub(super) fn between(low: &[u8], mut high: &[u8]) -> Option<Bytes> {
    let mut out = Vec::new();
    for depth in 0..DEPTH_MAX {
        let lower = number(low, depth);
        let upper = number(high, depth);
        let free = match (lower, upper) {
            (Some(lower), Some(upper)) => Some(lower.midpoint(upper)).filter(|it| lower < *it && *it < upper),
            (Some(lower), None) => lower.checked_add(STEP),
            (None, Some(upper)) => upper.checked_sub(STEP),
            (None, None) => Some(0),
        };
        out.extend(suffix(free.or(lower)?));
        if free.is_some() {
            return Some(out.into());
        }
        if lower != upper {
            high = &[];
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Inserts repeatedly between the newest suffix and one of its neighbors. Returns the suffix lengths.
    fn lengths(goes_up: impl Fn(usize) -> bool) -> Vec<usize> {
        let mut low = Bytes::copy_from_slice(&suffix(-1));
        let mut high = Bytes::copy_from_slice(&suffix(0));
        let insert = |step| {
            let middle = between(&low, &high)?;
            assert!(low < middle && middle < high);
            *(if goes_up(step) { &mut low } else { &mut high }) = middle.clone();
            Some(middle.len())
        };
        (0..5000).map_while(insert).collect()
    }

    #[test]
    fn insertions_next_to_one_pivot_keep_short_suffixes() {
        assert_eq!([lengths(|_| true), lengths(|_| false)], [[16; 5000], [16; 5000]]);
    }

    #[test]
    fn alternating_insertions_reach_the_limit_late() {
        assert!((1000..1100).contains(&lengths(|step| step % 2 == 0).len()));
    }
}

//! Rankings (sorted sets): names ordered by score.

use std::ops::Bound;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{KeyRange, index_range};

/// Tag for member keys, which map a name to its score.
const MEMBER: &[u8] = b"m";
/// Tag for score index keys, which consist of the score and then the name.
const ENTRY: &[u8] = b"s";
const SCORE_BYTES: usize = 8;
const SIGN: u64 = 1 << 63;

/// A ranking member's score: an `f64` encoded so that its bytes sort numerically.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Score([u8; SCORE_BYTES]);

impl Score {
    /// Creates a score.
    pub fn new(number: f64) -> Score {
        // Adding 0 normalizes -0 to 0, so zero has a single encoding.
        let bits = (number + 0.0).to_bits();
        let is_negative = bits & SIGN != 0;
        Score((if is_negative { !bits } else { bits | SIGN }).to_be_bytes())
    }

    /// Returns the score as a number.
    pub fn get(self) -> f64 {
        let bits = u64::from_be_bytes(self.0);
        let is_positive = bits & SIGN != 0;
        f64::from_bits(if is_positive { bits & !SIGN } else { !bits })
    }

    /// Decodes the value stored at a member key.
    pub fn decode(value: &[u8]) -> Option<Score> {
        value.try_into().ok().map(Score)
    }

    /// Encodes the value to store at a member key.
    pub fn encode(self) -> Bytes {
        Bytes::copy_from_slice(&self.0)
    }
}

/// Selects the members that [`Step::Unrank`](crate::Step::Unrank) removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ranked {
    /// An inclusive range of ranks. The lowest score has rank 0, and the highest has rank -1.
    Ranks(i64, i64),
    /// A range of scores.
    Scores(Bound<Score>, Bound<Score>),
}

/// The shortest scan that visits a ranking's selected members, from [`RankingKeys::scan`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RankedScan {
    /// The score index range to scan.
    pub range: KeyRange,
    /// Whether to scan in descending order.
    pub reverse: bool,
    /// Number of entries to skip before the first selected member.
    pub skip: usize,
    /// Maximum number of members.
    pub take: usize,
}

/// The key layout of the ranking with this prefix, as maintained by [`Step::Rank`](crate::Step::Rank) and
/// [`Step::Unrank`](crate::Step::Unrank).
///
/// | Key | Value |
/// |---|---|
/// | The ranking | Number of members |
/// | The ranking, `m`, name | Score |
/// | The ranking, `s`, score, name | Empty |
#[derive(Clone, Copy, Debug)]
pub struct RankingKeys<'a>(pub &'a [u8]);

impl RankingKeys<'_> {
    /// Returns the key that stores a member's score.
    pub fn member(self, name: &[u8]) -> Bytes {
        [self.0, MEMBER, name].concat().into()
    }

    /// Returns a member's key in the score index.
    pub fn entry(self, score: Score, name: &[u8]) -> Bytes {
        [self.0, ENTRY, &score.0, name].concat().into()
    }

    /// Extracts the name and score from a [`RankingKeys::entry`] key.
    pub fn parse_entry(self, entry: &Bytes) -> Option<(Bytes, Score)> {
        let score_at = self.0.len() + ENTRY.len();
        let name_at = score_at + SCORE_BYTES;
        let score = Score::decode(entry.get(score_at..name_at)?)?;
        Some((entry.slice(name_at..), score))
    }

    /// Plans the scan that visits `members` in a ranking of size `count`. A scan by rank starts at the nearer end.
    pub fn scan(self, members: Ranked, count: i64) -> RankedScan {
        let (first, last) = match members {
            Ranked::Ranks(first, last) => (first, last),
            Ranked::Scores(from, to) => {
                return RankedScan { range: self.entries(from, to), reverse: false, skip: 0, take: usize::MAX };
            }
        };
        let range = self.entries(Bound::Unbounded, Bound::Unbounded);
        let ranks = index_range(count, first, last);
        let after = count - ranks.end;
        let reverse = after < ranks.start;
        let number = |number: i64| usize::try_from(number).unwrap_or(0);
        let skip = number(if reverse { after } else { ranks.start });
        RankedScan { range, reverse, skip, take: number(ranks.end - ranks.start) }
    }

    /// Returns the score index range between two bounds.
    pub fn entries(self, from: Bound<Score>, to: Bound<Score>) -> KeyRange {
        let all = KeyRange::prefix([self.0, ENTRY].concat());
        let of_score = |score: Score| KeyRange::prefix(self.entry(score, b""));
        // A prefix range's upper bound is the first key after that prefix.
        let after = |range: KeyRange| match range.to {
            Bound::Excluded(end) | Bound::Included(end) => Bound::Included(end),
            Bound::Unbounded => Bound::Unbounded,
        };
        let from = match from {
            Bound::Included(score) => of_score(score).from,
            Bound::Excluded(score) => after(of_score(score)),
            Bound::Unbounded => all.from,
        };
        let to = match to {
            Bound::Included(score) => of_score(score).to,
            Bound::Excluded(score) => Bound::Excluded(self.entry(score, b"")),
            Bound::Unbounded => all.to,
        };
        KeyRange { from, to }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn number() -> impl Strategy<Value = f64> {
        any::<u64>().prop_map(f64::from_bits).prop_filter("a number", |number| !number.is_nan())
    }

    fn bound() -> impl Strategy<Value = Bound<f64>> {
        let limit = || prop::sample::select(vec![f64::NEG_INFINITY, -1.5, 0.0, 0.5, 2.0, f64::INFINITY]);
        prop_oneof![limit().prop_map(Bound::Included), limit().prop_map(Bound::Excluded), Just(Bound::Unbounded)]
    }

    #[test]
    fn zero_has_one_score() {
        assert_eq!(Score::new(-0.0), Score::new(0.0));
        assert_eq!(Score::decode(b"1.5"), None);
    }

    #[test]
    fn scan_for_ranks_begins_at_the_nearer_end() {
        for (first, last, expected) in [
            (0, 2, (false, 0, 3)),
            (2, 2, (false, 2, 1)),
            (-2, -1, (true, 0, 2)),
            (7, 8, (true, 1, 2)),
            (0, -1, (false, 0, 10)),
            (5, 4, (false, 0, 0)),
            (i64::MIN, i64::MAX, (false, 0, 10)),
        ] {
            let RankedScan { reverse, skip, take, .. } = RankingKeys(b"r").scan(Ranked::Ranks(first, last), 10);
            assert_eq!((reverse, skip, take), expected, "{first} {last}");
        }
    }

    proptest! {
        #[test]
        fn scores_sort_like_their_numbers(one in number(), other in number()) {
            let first = Score::new(one);
            let second = Score::new(other);
            prop_assert_eq!(Some(first.cmp(&second)), one.partial_cmp(&other));
            prop_assert_eq!(first.get(), one);
            prop_assert_eq!(Score::decode(&first.encode()), Some(first));
        }

        #[test]
        fn range_has_the_entries_between_its_bounds(
            from in bound(),
            to in bound(),
            number in -3..4i32,
            name in prop::collection::vec(any::<u8>(), 0..3),
        ) {
            let keys = RankingKeys(b"r");
            let number = f64::from(number) / 2.0;
            let entry = keys.entry(Score::new(number), &name);
            let is_above = match from {
                Bound::Included(from) => number >= from,
                Bound::Excluded(from) => number > from,
                Bound::Unbounded => true,
            };
            let is_below = match to {
                Bound::Included(to) => number <= to,
                Bound::Excluded(to) => number < to,
                Bound::Unbounded => true,
            };
            let range = keys.entries(from.map(Score::new), to.map(Score::new));
            prop_assert_eq!(range.contains(&entry), is_above && is_below);
            prop_assert_eq!(keys.parse_entry(&entry), Some((Bytes::from(name.clone()), Score::new(number))));
            prop_assert!(!range.contains(&keys.member(&name)) && !range.contains(b"r"));
        }
    }
}

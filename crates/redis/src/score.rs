//! Parses and formats sorted set scores.

use std::ops::{Bound, Range};

use coracle_level::collections::Score;

use crate::{error, number, resp::Reply};

/// Magnitudes that are printed without an exponent.
const PLAIN: Range<f64> = 1e-4..1e17;

/// Formats a score as the shortest text that round-trips.
pub(crate) fn text(score: Score) -> String {
    let number = score.get();
    if number == 0.0 || number.is_infinite() || PLAIN.contains(&number.abs()) {
        return number.to_string();
    }
    let text = format!("{number:e}");
    if text.contains("e-") { text } else { text.replace('e', "e+") }
}

/// Returns the reply with a score, or `Null` for an absent one.
pub(crate) fn reply(score: Option<Score>) -> Reply {
    score.map_or(Reply::Null, |score| Reply::Double(text(score)))
}

/// Parses a score or a coordinate. Unlike a [`Score`], the result can be negative zero.
pub(crate) fn parse(word: &[u8]) -> Result<f64, Reply> {
    number::float(word).ok_or_else(|| Reply::error(error::NOT_A_FLOAT))
}

/// Parses score range bounds. A leading `(` makes a bound exclusive. Unlike a score, a bound can be out of range, start
/// with spaces, or be empty for 0.
pub(crate) fn bounds(min: &[u8], max: &[u8]) -> Result<(Bound<Score>, Bound<Score>), Reply> {
    let score = |word: &[u8]| match word {
        [] => Some(Score::new(0.0)),
        word => number::rounded_float(word.trim_ascii_start()).map(Score::new),
    };
    let bound = |word: &[u8]| match word.strip_prefix(b"(") {
        Some(word) => score(word).map(Bound::Excluded),
        None => score(word).map(Bound::Included),
    };
    bound(min).zip(bound(max)).ok_or_else(|| Reply::error("ERR min or max is not a float"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn scores_have_the_texts_of_redis() {
        for (number, expected) in [
            (0.0, "0"),
            (-0.0, "0"),
            (1.0, "1"),
            (-2.5, "-2.5"),
            (0.1, "0.1"),
            (1_700_000_000_123.0, "1700000000123"),
            (1e20, "1e+20"),
            (1.5e-7, "1.5e-7"),
            (f64::INFINITY, "inf"),
            (f64::NEG_INFINITY, "-inf"),
        ] {
            assert_eq!(text(Score::new(number)), expected);
        }
    }

    #[test]
    fn bounds_exclude_their_scores_after_a_parenthesis() {
        let one = Score::new(1.0);
        let end = Score::new(f64::INFINITY);
        assert_eq!(bounds(b"(1", b"+inf"), Ok((Bound::Excluded(one), Bound::Included(end))));
        assert_eq!(bounds(b"", b"( 1"), Ok((Bound::Included(Score::new(0.0)), Bound::Excluded(one))));
        for word in [&b" "[..], b"((1", b"x", b"nan", b"1 "] {
            assert!(bounds(word, b"1").is_err() && bounds(b"1", word).is_err(), "{}", word.escape_ascii());
        }
    }

    proptest! {
        #[test]
        fn text_has_the_value_of_the_score(bits in any::<u64>()) {
            let score = Score::new(f64::from_bits(bits));
            prop_assume!(!score.get().is_nan());
            prop_assert_eq!(parse(text(score).as_bytes()), Ok(score.get()));
        }
    }
}

//! Glob patterns for keys and channels, such as `user:*`.

use bytes::Bytes;

use crate::{error, resp::Reply};

pub(crate) const PATTERN_BYTES_MAX: usize = 4 << 10;
/// [Cost](crate::cpu) of comparing one text byte with one pattern byte.
const STEP_COST: usize = 4;

/// Pattern with `*`, `?`, sets such as `[a-c]` and `[^x]`, and `\` before a literal character.
///
/// Matching interprets the text directly, so a pattern needs no memory besides its text.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pattern {
    text: Bytes,
    /// Number of bytes after the first `*`, which a match may compare at each position.
    tail: usize,
}

/// Upper bound for the [cost](crate::cpu) of matching one or several patterns.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cost {
    pub(crate) fixed: usize,
    pub(crate) per_byte: usize,
}

impl Cost {
    pub(crate) fn of(self, text: &[u8]) -> usize {
        self.fixed.saturating_add(self.per_byte.saturating_mul(text.len()))
    }
}

impl Pattern {
    /// Copies a pattern, because a slice would keep the whole request in memory.
    ///
    /// # Errors
    /// The reply for a pattern that is too long.
    pub(crate) fn new(text: &[u8]) -> Result<Pattern, Reply> {
        error::check_size("pattern", text.len(), PATTERN_BYTES_MAX)?;
        let tail = text.iter().position(|byte| *byte == b'*').map_or(0, |star| text.len() - star - 1);
        Ok(Pattern { text: Bytes::copy_from_slice(text), tail })
    }

    pub(crate) fn cost(&self) -> Cost {
        Cost { fixed: STEP_COST * (self.text.len() + 10), per_byte: STEP_COST * self.tail }
    }

    /// Returns the prefix that all matches share.
    pub(crate) fn prefix(&self) -> Vec<u8> {
        let mut prefix = Vec::new();
        let mut rest = &self.text[..];
        loop {
            match rest {
                [] | [b'*' | b'?' | b'[', ..] => return prefix,
                [b'\\', byte, after @ ..] | [byte, after @ ..] => {
                    prefix.push(*byte);
                    rest = after;
                }
            }
        }
    }

    pub(crate) fn matches(&self, mut text: &[u8]) -> bool {
        let mut pattern = &self.text[..];
        // Pattern after the last `*`, and the text that follows the star's match.
        let mut star = None;
        while let [byte, rest @ ..] = text {
            match pattern {
                [b'*'] => return true,
                [b'*', after @ ..] => (star, pattern) = (Some((after, text)), after),
                _ => match (accept(pattern, *byte), star) {
                    (Some(after), _) => (pattern, text) = (after, rest),
                    (None, Some((after, [_, later @ ..]))) => {
                        (star, pattern, text) = (Some((after, later)), after, later)
                    }
                    (None, _) => return false,
                },
            }
        }
        pattern.iter().all(|byte| *byte == b'*')
    }
}

/// Returns the remaining pattern if its first token, which is not `*`, matches a byte.
fn accept(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (is_match, rest) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => (true, rest),
        [b'[', b'^', set @ ..] => {
            let (is_member, rest) = search_set(set, byte);
            (!is_member, rest)
        }
        [b'[', set @ ..] => search_set(set, byte),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte, rest),
    };
    is_match.then_some(rest)
}

/// Returns whether a set contains a byte, and the pattern after the set. An unclosed set ends with the pattern.
fn search_set(mut set: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut is_member = false;
    loop {
        let (is_match, rest) = match set {
            [] => return (is_member, set),
            [b']', rest @ ..] => return (is_member, rest),
            [b'\\', escaped, rest @ ..] => (*escaped == byte, rest),
            [first, b'-', last, rest @ ..] => ((*first.min(last)..=*first.max(last)).contains(&byte), rest),
            [member, rest @ ..] => (*member == byte, rest),
        };
        is_member |= is_match;
        set = rest;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn matches(pattern: &str, text: &str) -> bool {
        Pattern::new(pattern.as_bytes()).unwrap().matches(text.as_bytes())
    }

    #[test]
    fn patterns_match_like_those_of_redis() {
        for (pattern, text) in [
            ("", ""),
            ("*", ""),
            ("*", "abc"),
            ("a*c", "abbc"),
            ("a**c", "ac"),
            ("h?llo", "hallo"),
            ("h[ae]llo", "hello"),
            ("h[^e]llo", "hallo"),
            ("h[a-c]llo", "hbllo"),
            ("h[c-a]llo", "hbllo"),
            ("h\\[a", "h[a"),
            ("[\\]]", "]"),
            ("*a*b*", "xxaxxbxx"),
            ("a\\", "a\\"),
            ("[ab", "a"),
        ] {
            assert!(matches(pattern, text), "{pattern} {text}");
        }
        for (pattern, text) in
            [("", "a"), ("a", ""), ("?", ""), ("a*c", "abcd"), ("h[^e]llo", "hello"), ("*ab", "aab ")]
        {
            assert!(!matches(pattern, text), "{pattern} {text}");
        }
    }

    #[test]
    fn prefix_ends_before_the_first_special_character() {
        for (pattern, prefix) in [("user:*", "user:"), ("a\\*b?", "a*b"), ("*", ""), ("ab", "ab"), ("a[b]", "a")] {
            assert_eq!(Pattern::new(pattern.as_bytes()).unwrap().prefix(), prefix.as_bytes(), "{pattern}");
        }
    }

    /// Reference implementation that tries every possible match.
    fn matches_slowly(pattern: &[u8], text: &[u8]) -> bool {
        match (pattern, text) {
            ([b'*', rest @ ..], _) => {
                matches_slowly(rest, text) || !text.is_empty() && matches_slowly(pattern, &text[1..])
            }
            (_, [byte, text @ ..]) => accept(pattern, *byte).is_some_and(|rest| matches_slowly(rest, text)),
            (_, []) => pattern.is_empty(),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn matches_are_those_of_a_plain_search(pattern in r"[ab*?*\[\]\\]{0,8}", text in "[ab*]{0,8}") {
            prop_assert_eq!(matches(&pattern, &text), matches_slowly(pattern.as_bytes(), text.as_bytes()));
        }
    }
}

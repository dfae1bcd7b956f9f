//! The value of `notify-keyspace-events`.

use std::fmt;

/// The letter of each flag, in bit order, which is also the canonical order.
const LETTERS: &[u8] = b"g$lshzxetdnKEm";
/// The classes that `A` stands for.
const ALL: &[u8] = b"g$lshzxetd";
/// The event classes that commands record.
const RECORDED: &[u8] = b"g$lshzt";

/// A set of event classes, plus the two channel kinds `K` and `E`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Classes(pub(super) u16);

impl Classes {
    pub(super) const NONE: Classes = Classes(0);
    /// `AKE`, which applies before cluster format 26 until the option is set.
    pub(super) const OLD_DEFAULT: Classes = Classes(0b1_1011_1111_1111);

    /// Returns `None` if the text contains an unknown letter.
    pub(super) fn parse(text: &[u8]) -> Option<Classes> {
        let add = |bits: u16, letter: &u8| match letter {
            b'A' => Some(bits | Classes::parse(ALL)?.0),
            _ => Some(bits | 1 << LETTERS.iter().position(|known| known == letter)?),
        };
        text.iter().try_fold(0, add).map(Classes)
    }

    /// Returns the letters of all flags, which is the stored form.
    pub(super) fn letters(self) -> Vec<u8> {
        LETTERS.iter().copied().filter(|letter| self.has(*letter)).collect()
    }

    pub(super) fn has(self, letter: u8) -> bool {
        LETTERS.iter().position(|known| *known == letter).is_some_and(|bit| self.0 & 1 << bit != 0)
    }

    pub(super) fn includes(self, other: Classes) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns whether events are sent to any channel.
    pub(super) fn has_channels(self) -> bool {
        self.has(b'K') || self.has(b'E')
    }

    /// Returns whether commands must record their events. Other events, such as `expired`, are derived from the
    /// changes.
    pub(super) fn needs_recording(self) -> bool {
        self.has_channels() && RECORDED.iter().any(|class| self.has(*class))
    }

    /// Returns whether a command's event of this class travels in the log.
    pub(super) fn records(self, class: u8) -> bool {
        RECORDED.contains(&class) && self.has(class)
    }
}

impl fmt::Display for Classes {
    /// Writes Redis's canonical form, in which `A` hides `n`. Earlier versions have stored `m`, which has no effect.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let has_all = ALL.iter().all(|class| self.has(*class));
        let letters = if has_all { b"AKE" } else { &LETTERS[..LETTERS.len() - 1] };
        let mut shown = letters.iter().filter(|letter| **letter == b'A' || self.has(**letter));
        shown.try_for_each(|letter| write!(f, "{}", char::from(*letter)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_have_the_canonical_form_of_redis() {
        for (text, canonical) in
            [("", ""), ("KEA", "AKE"), ("AnKEm", "AKE"), ("ng$Ktd", "g$tdnK"), ("dtexzhsl$g", "A"), ("ExE", "xE")]
        {
            assert_eq!(Classes::parse(text.as_bytes()).unwrap().to_string(), canonical);
        }
        assert_eq!(Classes::parse(b"AKE"), Some(Classes::OLD_DEFAULT));
        assert_eq!(Classes::parse(b"Kq"), None);
    }
}

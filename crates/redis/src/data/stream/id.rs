//! Stream entry IDs.

use std::fmt;

use bytes::{Buf, Bytes};

/// An entry's ID: a time in milliseconds in the upper half, and a sequence number in the lower half.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id(u128);

impl Id {
    pub(crate) const MIN: Id = Id(0);
    pub(crate) const MAX: Id = Id(u128::MAX);

    pub(crate) fn new(millis: u64, sequence: u64) -> Id {
        Id(u128::from(millis) << 64 | u128::from(sequence))
    }

    /// Parses an ID such as `5-1`, or one such as `5` with the default sequence number.
    pub(crate) fn parse(word: &[u8], default_sequence: u64) -> Option<Id> {
        let word = str::from_utf8(word).ok().filter(|word| word.len() < 128)?;
        let number = |text: &str| text.trim_ascii_start().parse().ok();
        Some(match word.split_once('-') {
            Some((millis, sequence)) => Id::new(number(millis)?, number(sequence)?),
            None => Id::new(number(word)?, default_sequence),
        })
    }

    pub(crate) fn millis(self) -> u64 {
        (self.0 >> 64) as u64
    }

    pub(crate) fn sequence(self) -> u64 {
        self.0 as u64
    }

    pub(crate) fn next(self) -> Option<Id> {
        self.0.checked_add(1).map(Id)
    }

    pub(crate) fn previous(self) -> Option<Id> {
        self.0.checked_sub(1).map(Id)
    }

    /// Returns bytes that sort like the ID.
    pub(super) fn encode(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }

    /// Consumes an encoded ID.
    pub(super) fn read(bytes: &mut Bytes) -> Option<Id> {
        bytes.try_get_u128().ok().map(Id)
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.millis(), self.0 as u64)
    }
}

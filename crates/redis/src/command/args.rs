//! Arguments of a command.

use std::{
    time::{Duration, SystemTime, UNIX_EPOCH},
    vec,
};

use bytes::Bytes;
use coracle_level::Expiry;

use crate::{
    error,
    layout::{self, Kind},
    number,
    resp::Reply,
    work::after,
};

/// Words after the name of a command.
pub(crate) struct Arguments {
    /// Name of the command, for errors.
    pub(crate) command: &'static str,
    words: vec::IntoIter<Bytes>,
}

impl Arguments {
    pub(crate) fn new(command: &'static str, words: vec::IntoIter<Bytes>) -> Arguments {
        Arguments { command, words }
    }

    /// Returns the number of words that are left.
    pub(crate) fn len(&self) -> usize {
        self.words.len()
    }

    /// Returns the next word, if there is one.
    pub(crate) fn next(&mut self) -> Option<Bytes> {
        self.words.next()
    }

    /// Returns the next word.
    ///
    /// # Errors
    /// A syntax error if there is none.
    pub(crate) fn word(&mut self) -> Result<Bytes, Reply> {
        self.words.next().ok_or_else(error::syntax)
    }

    /// Returns the next word in upper case, for the name of an option.
    pub(crate) fn option(&mut self) -> Option<String> {
        self.words.next().map(|word| String::from_utf8_lossy(&word).to_ascii_uppercase())
    }

    pub(crate) fn key(&mut self) -> Result<Bytes, Reply> {
        self.word().and_then(checked_key)
    }

    /// Returns all words that are left, as keys.
    pub(crate) fn keys(&mut self) -> Result<Vec<Bytes>, Reply> {
        self.words.by_ref().map(checked_key).collect()
    }

    /// Returns the next word, as the value of a string.
    pub(crate) fn value(&mut self) -> Result<Bytes, Reply> {
        self.word().and_then(checked_value)
    }

    pub(crate) fn integer(&mut self) -> Result<i64, Reply> {
        number::integer(&self.word()?).ok_or_else(|| Reply::error(error::NOT_AN_INTEGER))
    }

    /// Returns all words that are left.
    pub(crate) fn rest(&mut self) -> Vec<Bytes> {
        self.words.by_ref().collect()
    }

    /// Returns pairs of all words that are left.
    ///
    /// # Errors
    /// The error for a wrong number of arguments if a word has no partner.
    pub(crate) fn pairs(&mut self) -> Result<Vec<(Bytes, Bytes)>, Reply> {
        let mut pairs = Vec::with_capacity(self.words.len() / 2);
        while let Some(first) = self.words.next() {
            let second = self.words.next().ok_or_else(|| wrong_number(self.command))?;
            pairs.push((first, second));
        }
        Ok(pairs)
    }

    /// Checks that no word is left.
    pub(crate) fn end(&mut self) -> Result<(), Reply> {
        if self.words.len() == 0 { Ok(()) } else { Err(error::syntax()) }
    }

    /// Returns the expiry that the next word gives as a time to live in these units.
    pub(crate) fn time_to_live(&mut self, unit: Unit) -> Result<Expiry, Reply> {
        let time = self.integer()?;
        let millis = unit.millis(time).filter(|millis| *millis > 0);
        let millis = millis.ok_or_else(|| error::invalid_expiry(self.command))?;
        Ok(after(Duration::from_millis(millis.unsigned_abs())))
    }

    /// Returns the expiry that the next word gives as a Unix time in these units.
    pub(crate) fn expiry_time(&mut self, unit: Unit) -> Result<Expiry, Reply> {
        let time = self.integer()?;
        let millis = unit.millis(time).filter(|millis| *millis > 0);
        let millis = millis.ok_or_else(|| error::invalid_expiry(self.command))?;
        // A time in the past ends the key at the next opportunity.
        Ok(after(Duration::from_millis((millis - unix_millis()).max(1).unsigned_abs())))
    }
}

/// Unit of a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    Seconds,
    Milliseconds,
}

impl Unit {
    /// Converts a time to milliseconds. Returns `None` if it is out of range.
    pub(crate) fn millis(self, time: i64) -> Option<i64> {
        match self {
            Unit::Seconds => time.checked_mul(1000),
            Unit::Milliseconds => Some(time),
        }
    }

    /// Returns milliseconds in this unit, rounded as in Redis.
    pub(crate) fn rounded(self, millis: i64) -> i64 {
        match self {
            Unit::Seconds => millis.saturating_add(500) / 1000,
            Unit::Milliseconds => millis,
        }
    }
}

/// Returns the Unix time of this node's clock, in milliseconds.
pub(crate) fn unix_millis() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_millis()).unwrap_or(i64::MAX)
}

/// Returns the error for a wrong number of arguments.
pub(crate) fn wrong_number(command: &str) -> Reply {
    Reply::error(format!("ERR wrong number of arguments for '{command}' command"))
}

pub(crate) fn checked_key(key: Bytes) -> Result<Bytes, Reply> {
    if layout::is_reserved(&key) { Err(Reply::refusal(error::RESERVED_KEY)) } else { Ok(key) }
}

pub(crate) fn checked_value(value: Bytes) -> Result<Bytes, Reply> {
    if Kind::of(&value).is_some() { Err(Reply::refusal(error::RESERVED_VALUE)) } else { Ok(value) }
}

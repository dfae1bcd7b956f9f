//! A command's arguments.

use std::{mem, time::Duration};

use bytes::Bytes;

use super::Spec;
use crate::{data::keys::DATABASES, error, number, resp::Reply};

/// The unconsumed words after the command name.
#[derive(Clone, Copy)]
pub(crate) struct Arguments<'a> {
    /// The command's name in lower case.
    pub(crate) command: &'static str,
    words: &'a [Bytes],
}

impl<'a> Arguments<'a> {
    pub(crate) fn of(spec: &Spec, request: &'a [Bytes]) -> Arguments<'a> {
        Arguments { command: spec.name, words: request.get(1..).unwrap_or_default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.words.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.words.is_empty()
    }

    /// Returns the remaining words without consuming them.
    pub(crate) fn peek(&self) -> &'a [Bytes] {
        self.words
    }

    /// Returns the next word, if there is one.
    pub(crate) fn next(&mut self) -> Option<&'a Bytes> {
        self.words.split_off_first()
    }

    /// Returns the next word, or a syntax error.
    pub(crate) fn word(&mut self) -> Result<&'a Bytes, Reply> {
        self.next().ok_or_else(error::syntax)
    }

    /// Returns the next `count` words, or a syntax error.
    pub(crate) fn take(&mut self, count: usize) -> Result<&'a [Bytes], Reply> {
        self.words.split_off(..count).ok_or_else(error::syntax)
    }

    /// Returns the next word in upper case, for matching option names.
    pub(crate) fn option(&mut self) -> Option<String> {
        self.next().map(|word| String::from_utf8_lossy(word).to_ascii_uppercase())
    }

    /// Consumes the next word if it matches this option, ignoring case.
    pub(crate) fn accept(&mut self, option: &str) -> bool {
        self.words.first().is_some_and(|word| word.eq_ignore_ascii_case(option.as_bytes())) && self.next().is_some()
    }

    pub(crate) fn integer(&mut self) -> Result<i64, Reply> {
        self.integer_or(error::NOT_AN_INTEGER)
    }

    /// Like [`Arguments::integer`], with a custom error for a non-integer.
    pub(crate) fn integer_or(&mut self, error: &'static str) -> Result<i64, Reply> {
        number::integer(self.word()?).ok_or_else(|| Reply::error(error))
    }

    /// Returns the next word as an integer of at least `min`. Any other word fails with `error`.
    pub(crate) fn at_least(&mut self, min: u64, error: &'static str) -> Result<u64, Reply> {
        u64::try_from(self.integer_or(error)?).ok().filter(|number| *number >= min).ok_or_else(|| Reply::error(error))
    }

    /// Parses a database index.
    pub(crate) fn database(&mut self) -> Result<u32, Reply> {
        let database = u32::try_from(self.integer()?).ok().filter(|database| *database < DATABASES);
        database.ok_or_else(|| Reply::error(error::INVALID_DATABASE))
    }

    /// Parses `numkeys` and the keys that follow it, as in `LMPOP`.
    pub(crate) fn counted_keys(&mut self) -> Result<&'a [Bytes], Reply> {
        let count = self.at_least(1, "ERR numkeys should be greater than 0")?;
        self.take(usize::try_from(count).unwrap_or(usize::MAX))
    }

    /// Returns all remaining words.
    pub(crate) fn rest(&mut self) -> &'a [Bytes] {
        mem::take(&mut self.words)
    }

    /// Returns all remaining words in pairs, or an arity error.
    pub(crate) fn pairs(&mut self) -> Result<&'a [[Bytes; 2]], Reply> {
        match self.rest().as_chunks() {
            (pairs, []) => Ok(pairs),
            _ => Err(error::wrong_number(self.command)),
        }
    }

    /// Checks that no word remains.
    pub(crate) fn end(&self) -> Result<(), Reply> {
        if self.is_empty() { Ok(()) } else { Err(error::syntax()) }
    }

    /// Parses a blocking command's timeout in seconds. Zero means no timeout.
    pub(crate) fn timeout(&mut self) -> Result<Option<Duration>, Reply> {
        let seconds = number::float(self.word()?);
        let millis = seconds.ok_or_else(|| Reply::error("ERR timeout is not a float or out of range"))? * 1000.0;
        if millis < 0.0 {
            return Err(Reply::error("ERR timeout is negative"));
        }
        if millis >= i64::MAX as f64 {
            return Err(Reply::error("ERR timeout is out of range"));
        }
        Ok((millis > 0.0).then(|| Duration::from_millis(millis.ceil() as u64)))
    }
}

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

//! Decodes RESP requests.

use std::{fmt, mem, ops::Range};

use bytes::{Buf, BytesMut};

use super::{Request, words};

/// Maximum length of an inline command.
const LINE_BYTES_MAX: usize = 64 << 10;
/// Maximum length of a number, including its CRLF.
const NUMBER_BYTES_MAX: usize = 24;

#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestLimits {
    pub(crate) words_max: usize,
    /// Maximum total size of all words, including their length headers.
    pub(crate) bytes_max: usize,
}

/// Number of words for which the decoder keeps room between requests.
const KEPT_WORDS: usize = 1024;

/// A protocol error, after which the connection must close.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DecodeError(String);

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Protocol error: {}", self.0)
    }
}

/// An incremental request decoder for one connection.
///
/// The decoder remembers an incomplete request's words, so that each byte is read only once.
#[derive(Debug)]
pub(crate) struct Decoder {
    limits: RequestLimits,
    /// Number of words that the current request still lacks, or 0 between requests.
    missing: usize,
    /// Each complete word's position, relative to the request's start.
    words: Vec<Range<usize>>,
    /// Bytes parsed so far: the complete words and their length headers.
    len: usize,
}

impl Decoder {
    pub(crate) fn new(limits: RequestLimits) -> Decoder {
        Decoder { limits, missing: 0, words: Vec::new(), len: 0 }
    }

    /// Changes the limits, including for a partially decoded request.
    pub(crate) fn set_limits(&mut self, limits: RequestLimits) {
        self.limits = limits;
    }

    /// Returns the memory that an incomplete request takes besides its input.
    pub(crate) fn bytes(&self) -> usize {
        self.words.capacity() * size_of::<Range<usize>>()
    }

    /// Removes the next request from the input. Returns `None` if it is incomplete.
    ///
    /// # Errors
    /// If the input is not a valid request, or exceeds a limit.
    pub(crate) fn decode(&mut self, input: &mut BytesMut) -> Result<Option<Request>, DecodeError> {
        while self.missing == 0 {
            match input.first() {
                None => return Ok(None),
                Some(b'*') => {
                    let Some((count, len)) = number(input, "invalid multibulk length")? else { return Ok(None) };
                    let count = usize::try_from(count).unwrap_or(0);
                    if count > self.limits.words_max {
                        let max = self.limits.words_max;
                        return Err(DecodeError(format!("invalid multibulk length: {count} arguments, maximum {max}")));
                    }
                    if count == 0 {
                        // Redis ignores empty requests, too.
                        input.advance(len);
                    }
                    (self.missing, self.len) = (count, len);
                }
                Some(_) => match take_line(input)? {
                    // An empty line is not a request.
                    Some(words) if words.is_empty() => {}
                    words => return Ok(words),
                },
            }
        }
        while self.missing > 0 {
            if !self.find_word(input)? {
                return Ok(None);
            }
        }
        let request = input.split_to(mem::take(&mut self.len)).freeze();
        let request = self.words.drain(..).map(|word| request.slice(word)).collect();
        self.words.shrink_to(KEPT_WORDS);
        Ok(Some(request))
    }

    /// Parses the request's next word. Returns whether it is complete.
    fn find_word(&mut self, input: &[u8]) -> Result<bool, DecodeError> {
        let rest = &input[self.len..];
        match rest.first() {
            None => return Ok(false),
            Some(b'$') => {}
            Some(other) => return Err(DecodeError(format!("expected '$', got '{}'", other.escape_ascii()))),
        }
        let Some((len, head)) = number(rest, "invalid bulk length")? else { return Ok(false) };
        let len = usize::try_from(len).map_err(|_| DecodeError("invalid bulk length".to_owned()))?;
        let begin = self.len + head;
        let max = self.limits.bytes_max;
        if len > max || begin + len > max {
            return Err(DecodeError(format!("invalid bulk length: request exceeds {max} bytes")));
        }
        match input.get(begin + len..begin + len + 2) {
            None => Ok(false),
            Some(b"\r\n") => {
                self.words.push(begin..begin + len);
                self.len = begin + len + 2;
                self.missing -= 1;
                Ok(true)
            }
            Some(_) => Err(DecodeError("expected CRLF after bulk string".to_owned())),
        }
    }
}

/// Parses a line such as `$3`. Returns the number and the line's length, or `None` if the line is incomplete.
fn number(input: &[u8], error: &str) -> Result<Option<(i64, usize)>, DecodeError> {
    short_number(input).map_or_else(|| any_number(input, error), |found| Ok(Some(found)))
}

/// Like [`number`], but also accepts a sign or many digits.
#[cold]
fn any_number(input: &[u8], error: &str) -> Result<Option<(i64, usize)>, DecodeError> {
    let Some(end) = input.iter().take(NUMBER_BYTES_MAX).position(|byte| *byte == b'\n') else {
        let is_incomplete = input.len() < NUMBER_BYTES_MAX;
        return if is_incomplete { Ok(None) } else { Err(DecodeError(error.to_owned())) };
    };
    let digits = input[1..end].strip_suffix(b"\r").and_then(|digits| str::from_utf8(digits).ok());
    match digits.and_then(|digits| digits.parse().ok()) {
        Some(number) => Ok(Some((number, end + 1))),
        None => Err(DecodeError(error.to_owned())),
    }
}

/// Fast path for lines with one to nine digits, which covers nearly all. Returns `None` for any other line.
fn short_number(input: &[u8]) -> Option<(i64, usize)> {
    let mut number = 0;
    for at in 1..=10 {
        match input.get(at)? {
            digit @ b'0'..=b'9' => number = 10 * number + i64::from(digit - b'0'),
            b'\r' if at > 1 && input.get(at + 1) == Some(&b'\n') => return Some((number, at + 2)),
            _ => return None,
        }
    }
    None
}

/// Removes an inline command from the input, and returns its words.
fn take_line(input: &mut BytesMut) -> Result<Option<Request>, DecodeError> {
    let Some(end) = input.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n') else {
        let is_incomplete = input.len() < LINE_BYTES_MAX;
        return if is_incomplete { Ok(None) } else { Err(DecodeError("too big inline request".to_owned())) };
    };
    let line = input.split_to(end + 1);
    let words = words::split(&line);
    words.map(Some).ok_or_else(|| DecodeError("unbalanced quotes in request".to_owned()))
}

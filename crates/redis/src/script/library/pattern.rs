//! Lua 5.1's pattern matcher, with a budget.
//!
//! Lua's own matcher cannot be interrupted, and recurses without a limit. Like that one, this matcher interprets the
//! pattern as it goes, so a malformed item is an error only when it is reached.

use std::ops::Range;

use mlua::{Error, Result};

use crate::script::budget::Budget;

/// Maximum number of captures, as in Lua 5.1.
const CAPTURES_MAX: usize = 32;
/// Number of bytes that are examined between two budget checks.
const WORK_PER_CHECK: usize = 4096;

/// The value of a capture.
pub(super) enum Captured<'a> {
    Text(&'a [u8]),
    /// The result of `()`, counted from 1.
    Position(usize),
}

/// A position in the subject, and the position in the pattern that has to match there.
#[derive(Clone, Copy)]
struct Cursor {
    at: usize,
    item: usize,
}

struct Capture {
    open: Cursor,
    close: Option<Cursor>,
    is_position: bool,
}

/// A quantifier whose other lengths have not been tried yet.
struct Choice {
    /// The most recent attempt's continuation.
    next: Cursor,
    retry: Retry,
}

#[derive(Clone, Copy)]
enum Retry {
    /// Gives back one byte, but not before this position.
    Shorter { min: usize },
    /// Takes one more byte, if it is in the class that starts here.
    Longer { class: usize },
}

pub(super) struct Matcher<'a> {
    budget: &'a Budget,
    subject: &'a [u8],
    pattern: &'a [u8],
    is_anchored: bool,
    captures: Vec<Capture>,
    choices: Vec<Choice>,
    work: usize,
}

impl<'a> Matcher<'a> {
    /// Creates a matcher. Without `allows_anchor`, a leading `^` is an ordinary character, as in `gmatch`.
    pub(super) fn new(budget: &'a Budget, subject: &'a [u8], pattern: &'a [u8], allows_anchor: bool) -> Matcher<'a> {
        let is_anchored = allows_anchor && pattern.starts_with(b"^");
        let pattern = &until_nul(pattern)[usize::from(is_anchored)..];
        Matcher { budget, subject, pattern, is_anchored, captures: Vec::new(), choices: Vec::new(), work: 0 }
    }

    /// Returns the first match at or after a position. An anchored pattern is tried only at `origin`.
    pub(super) fn search(&mut self, from: usize, origin: usize) -> Result<Option<Range<usize>>> {
        let last = if self.is_anchored { origin } else { self.subject.len() };
        for start in from..=last {
            if let Some(end) = self.match_at(start)? {
                return Ok(Some(start..end));
            }
        }
        Ok(None)
    }

    pub(super) fn capture_count(&self) -> usize {
        self.captures.len()
    }

    /// Returns a capture of the last match. The whole match stands in for a missing first capture.
    pub(super) fn capture(&self, index: usize, whole: &Range<usize>) -> Result<Captured<'a>> {
        match self.captures.get(index) {
            Some(Capture { open, is_position: true, .. }) => Ok(Captured::Position(open.at + 1)),
            Some(Capture { open, close: Some(close), .. }) => Ok(Captured::Text(&self.subject[open.at..close.at])),
            Some(_) => Err(Error::runtime("unfinished capture")),
            None if index == 0 => Ok(Captured::Text(&self.subject[whole.clone()])),
            None => Err(Error::runtime("invalid capture index")),
        }
    }

    /// Counts examined bytes, and checks the budget now and then.
    pub(super) fn spend(&mut self, bytes: usize) -> Result<()> {
        self.work += bytes;
        if self.work < WORK_PER_CHECK {
            return Ok(());
        }
        self.work = 0;
        self.budget.check_size(size_of_val(&self.choices[..]))?;
        self.budget.check()
    }

    /// Returns the end of the match that starts at a position.
    fn match_at(&mut self, start: usize) -> Result<Option<usize>> {
        self.captures.clear();
        self.choices.clear();
        let mut cursor = Cursor { at: start, item: 0 };
        loop {
            self.spend(1)?;
            if cursor.item == self.pattern.len() {
                return Ok(Some(cursor.at));
            }
            cursor = match self.advance(cursor)? {
                Some(next) => next,
                None => match self.backtrack()? {
                    Some(next) => next,
                    None => return Ok(None),
                },
            };
        }
    }

    /// Matches one pattern item.
    fn advance(&mut self, cursor: Cursor) -> Result<Option<Cursor>> {
        let Cursor { at, item } = cursor;
        let after = |bytes: usize, items: usize| Cursor { at: at + bytes, item: item + items };
        Ok(match self.pattern[item..] {
            [b'(', ..] if self.captures.len() == CAPTURES_MAX => return Err(Error::runtime("too many captures")),
            [b'(', ref rest @ ..] => {
                let is_position = rest.starts_with(b")");
                self.captures.push(Capture { open: cursor, close: is_position.then_some(cursor), is_position });
                Some(after(0, 1 + usize::from(is_position)))
            }
            [b')', ..] => {
                let open = self.captures.iter_mut().rfind(|capture| capture.close.is_none());
                open.ok_or_else(|| Error::runtime("invalid pattern capture"))?.close = Some(cursor);
                Some(after(0, 1))
            }
            [b'$'] => (at == self.subject.len()).then(|| after(0, 1)),
            [b'%', b'b', open, close, ..] => self.balanced(at, open, close)?.map(|len| after(len, 4)),
            [b'%', b'b', ..] => return Err(Error::runtime("unbalanced pattern")),
            [b'%', b'f', b'[', ..] => {
                let set = self.class(item + 2)?;
                let byte = |at: usize| self.subject.get(at).copied().unwrap_or(0);
                (!accepts(set, byte(at.wrapping_sub(1))) && accepts(set, byte(at))).then(|| after(0, 2 + set.len()))
            }
            [b'%', b'f', ..] => return Err(Error::runtime("missing '[' after '%f' in pattern")),
            [b'%', digit @ b'0'..=b'9', ..] => self.repeated(at, digit)?.map(|len| after(len, 2)),
            _ => self.quantified(cursor)?,
        })
    }

    /// Matches a class, and the quantifier that may follow it.
    fn quantified(&mut self, Cursor { at, item }: Cursor) -> Result<Option<Cursor>> {
        let class = self.class(item)?;
        let end = item + class.len();
        let (min, max) = match self.pattern.get(end) {
            Some(b'?') => (at, at + 1),
            Some(b'*') => (at, usize::MAX),
            Some(b'+') => (at + 1, usize::MAX),
            Some(b'-') => {
                let next = Cursor { at, item: end + 1 };
                self.choices.push(Choice { next, retry: Retry::Longer { class: item } });
                return Ok(Some(next));
            }
            _ => return Ok(self.is_in(class, at).then_some(Cursor { at: at + 1, item: end })),
        };
        let mut next = Cursor { at, item: end + 1 };
        while next.at < max && self.is_in(class, next.at) {
            self.spend(class.len())?;
            next.at += 1;
        }
        if next.at > min {
            self.choices.push(Choice { next, retry: Retry::Shorter { min } });
        }
        Ok((next.at >= min).then_some(next))
    }

    /// Returns the next alternative, and undoes the captures that follow its quantifier.
    fn backtrack(&mut self) -> Result<Option<Cursor>> {
        while let Some(Choice { mut next, retry }) = self.choices.pop() {
            match retry {
                Retry::Shorter { min } if next.at > min => next.at -= 1,
                Retry::Shorter { .. } => continue,
                Retry::Longer { class } => {
                    let class = self.class(class)?;
                    if !self.is_in(class, next.at) {
                        continue;
                    }
                    next.at += 1;
                }
            }
            self.choices.push(Choice { next, retry });
            self.captures.retain_mut(|capture| {
                capture.close.take_if(|close| close.item >= next.item);
                capture.open.item < next.item
            });
            return Ok(Some(next));
        }
        Ok(None)
    }

    /// Returns the single-character class that starts at a position in the pattern.
    fn class(&mut self, item: usize) -> Result<&'a [u8]> {
        let rest = &self.pattern[item..];
        let len = match rest {
            [b'%'] => return Err(Error::runtime("malformed pattern (ends with '%')")),
            [b'%', ..] => 2,
            [b'[', ..] => set_len(rest).ok_or_else(|| Error::runtime("malformed pattern (missing ']')"))?,
            _ => return Ok(&rest[..1]),
        };
        self.spend(len).map(|()| &rest[..len])
    }

    fn is_in(&self, class: &[u8], at: usize) -> bool {
        self.subject.get(at).is_some_and(|byte| accepts(class, *byte))
    }

    /// Returns the length of the match for `%b`.
    fn balanced(&mut self, at: usize, open: u8, close: u8) -> Result<Option<usize>> {
        let Some(rest) = self.subject[at..].strip_prefix(&[open]) else { return Ok(None) };
        let mut depth = 1_usize;
        let end = rest.iter().position(|byte| {
            depth = if *byte == close { depth - 1 } else { depth + usize::from(*byte == open) };
            depth == 0
        });
        self.spend(end.unwrap_or(rest.len())).map(|()| end.map(|end| end + 2))
    }

    /// Returns the length of the match for a back reference such as `%1`.
    fn repeated(&mut self, at: usize, digit: u8) -> Result<Option<usize>> {
        let Some(&Capture { open, close: Some(close), is_position }) =
            self.captures.get(usize::from(digit.wrapping_sub(b'1')))
        else {
            return Err(Error::runtime("invalid capture index"));
        };
        let text = &self.subject[open.at..close.at];
        self.spend(text.len())?;
        Ok((!is_position && self.subject[at..].starts_with(text)).then_some(text.len()))
    }
}

/// Returns the part of a string that C functions see.
pub(super) fn until_nul(text: &[u8]) -> &[u8] {
    &text[..memchr::memchr(0, text).unwrap_or(text.len())]
}

/// Returns the length of the bracketed set that starts `text`. Its first member may be `]`.
fn set_len(text: &[u8]) -> Option<usize> {
    let mut len = if text.starts_with(b"[^") { 2 } else { 1 };
    loop {
        len += if *text.get(len)? == b'%' { 2 } else { 1 };
        if *text.get(len)? == b']' {
            return Some(len + 1);
        }
    }
}

fn accepts(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', name] => is_named(*name, byte),
        [b'[', b'^', members @ ..] => !is_member(members, byte),
        [b'[', members @ ..] => is_member(members, byte),
        _ => class == [byte],
    }
}

/// Returns whether a set contains a byte. `members` includes the closing bracket, which a final `%` escapes.
fn is_member(mut members: &[u8], byte: u8) -> bool {
    loop {
        let (is_found, len) = match *members {
            [] | [_] => return false,
            [b'%', name, ..] => (is_named(name, byte), 2),
            [low, b'-', high, _, ..] => ((low..=high).contains(&byte), 3),
            [member, ..] => (member == byte, 1),
        };
        if is_found {
            return true;
        }
        members = &members[len..];
    }
}

/// Returns whether a byte is in a class such as `%d`, in the C locale.
fn is_named(name: u8, byte: u8) -> bool {
    let is_in = match name.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return name == byte,
    };
    is_in == name.is_ascii_lowercase()
}

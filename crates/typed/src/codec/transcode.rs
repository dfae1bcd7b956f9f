//! Passes encoded values to another serializer, such as JSON's, without the application's types.

use std::io::{self, Read};

use serde::{
    Serialize, Serializer,
    ser::{Error as _, SerializeMap, SerializeSeq},
};

use super::token::{NIL, Token, take_value};

/// Maximum nesting depth, because serializers recurse.
const DEPTH_MAX: usize = 256;
/// Number of levels at which a state is split: its fields, and their elements.
const SPLIT_DEPTH: usize = 2;
/// Maximum size of one part of a state.
const PART_BYTES_MAX: usize = 1 << 30;
/// Minimum number of bytes per read.
const READ_BYTES: usize = 64 << 10;

/// An encoded value that serializes as JSON can represent it.
///
/// - A map with other keys than strings is an array of pairs.
/// - Binary data is an array of numbers, and so is an extension, with its header.
/// - A float that is not finite is a string.
/// - A `Some` whose contents are `nil` is `{"Some": …}`.
#[derive(Clone, Copy, Debug)]
pub struct Untyped<'a> {
    bytes: &'a [u8],
    depth: usize,
}

impl<'a> Untyped<'a> {
    /// Wraps one encoded value. Serializing fails if it is malformed or nested too deeply.
    pub fn new(bytes: &'a [u8]) -> Untyped<'a> {
        Untyped { bytes, depth: 0 }
    }
}

impl Serialize for Untyped<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.depth > DEPTH_MAX {
            return Err(S::Error::custom(format!("value nested too deeply: maximum {DEPTH_MAX} levels")));
        }
        let mut rest = self.bytes;
        // This checks the lengths before a serializer allocates for them.
        let is_whole = self.depth > 0 || (take_value(&mut rest).is_some() && rest.is_empty());
        let mut rest = self.bytes;
        let token = Token::take(&mut rest).filter(|_| is_whole).ok_or_else(|| S::Error::custom("malformed value"))?;
        let depth = self.depth + 1;
        let mut children = std::iter::from_fn(move || take_value(&mut rest).map(|bytes| Untyped { bytes, depth }));
        match token {
            Token::Scalar(scalar) => serialize_scalar(scalar, serializer),
            Token::Mark => serializer.collect_map(children.map(|value| ("Some", value))),
            Token::Array(_) => serializer.collect_seq(children),
            Token::Map(len) if children.clone().step_by(2).all(|key| text_of(key.bytes).is_some()) => {
                let mut map = serializer.serialize_map(Some(len as usize))?;
                while let Some((key, value)) = children.next().zip(children.next()) {
                    map.serialize_entry(&key, &value)?;
                }
                map.end()
            }
            Token::Map(len) => {
                let mut pairs = serializer.serialize_seq(Some(len as usize))?;
                while let Some(pair) = children.next().zip(children.next()) {
                    pairs.serialize_element(&pair)?;
                }
                pairs.end()
            }
        }
    }
}

/// Returns the contents of a complete value, if it is a string.
fn text_of(value: &[u8]) -> Option<&[u8]> {
    match *value.first()? {
        0xa0..=0xbf => value.get(1..),
        marker @ 0xd9..=0xdb => value.get(1 + (1 << (marker - 0xd9))..),
        _ => None,
    }
}

fn serialize_scalar<S: Serializer>(scalar: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    if let Some(text) = text_of(scalar) {
        return serializer.serialize_str(str::from_utf8(text).map_err(|_| S::Error::custom("a string is not UTF-8"))?);
    }
    let (marker, rest) = (scalar[0], &scalar[1..]);
    let unsigned = || rest.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
    let float = match marker {
        NIL => return serializer.serialize_unit(),
        0xc2 | 0xc3 => return serializer.serialize_bool(marker == 0xc3),
        0x00..=0x7f | 0xe0..=0xff => return serializer.serialize_i8(marker.cast_signed()),
        0xcc..=0xcf => return serializer.serialize_u64(unsigned()),
        0xd0..=0xd3 => {
            let unused = 64 - 8 * rest.len();
            return serializer.serialize_i64((unsigned() << unused).cast_signed() >> unused);
        }
        0xca => match f32::from_bits(unsigned() as u32) {
            float if float.is_finite() => return serializer.serialize_f32(float),
            float => f64::from(float),
        },
        0xcb => f64::from_bits(unsigned()),
        0xc4..=0xc6 => return serializer.collect_seq(&rest[1 << (marker - 0xc4)..]),
        _ => return serializer.collect_seq(scalar),
    };
    if float.is_finite() { serializer.serialize_f64(float) } else { serializer.collect_str(&float) }
}

/// A step from a state to one of its parts.
#[derive(Clone, Debug)]
pub enum PathStep {
    /// An encoded field name or map key.
    Key(Vec<u8>),
    /// A position in an array.
    Position(u32),
}

impl Serialize for PathStep {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            PathStep::Key(key) => Untyped::new(key).serialize(serializer),
            PathStep::Position(position) => serializer.serialize_u32(*position),
        }
    }
}

type Visit<'a> = &'a mut dyn FnMut(&[PathStep], Untyped<'_>) -> io::Result<()>;

/// Reads an encoded state to its end, and calls `visit` with each element of each field, or with a field that has no
/// elements. Only one such part is in memory at a time.
///
/// # Errors
/// Fails with [`io::ErrorKind::InvalidData`] unless the bytes are exactly one value, or if a part exceeds 1 GiB. Passes
/// on the errors of `state` and `visit`.
pub fn split_state(state: &mut dyn Read, visit: Visit<'_>) -> io::Result<()> {
    let mut splitter = Splitter { state, buffer: Vec::new(), start: 0, path: Vec::new() };
    if let Some(whole) = splitter.split(visit)? {
        // A custom snapshot usually starts like a scalar, and is refused before anything is visited.
        splitter.expect_end()?;
        return visit(&[], Untyped::new(&whole));
    }
    splitter.expect_end()
}

struct Splitter<'a> {
    state: &'a mut dyn Read,
    buffer: Vec<u8>,
    /// The number of consumed bytes in the buffer.
    start: usize,
    path: Vec<PathStep>,
}

impl Splitter<'_> {
    /// Visits the parts of the next value, or returns that value if it is not split.
    fn split(&mut self, visit: Visit<'_>) -> io::Result<Option<Vec<u8>>> {
        let ((is_map, len), size) = self.peek(|bytes| {
            Token::take(bytes).map(|token| match token {
                Token::Map(len) => (true, len),
                Token::Array(len) => (false, len),
                _ => (false, 0),
            })
        })?;
        if len == 0 || self.path.len() == SPLIT_DEPTH {
            return self.value().map(Some);
        }
        self.start += size;
        for position in 0..len {
            let step = if is_map { PathStep::Key(self.value()?) } else { PathStep::Position(position) };
            self.path.push(step);
            if let Some(part) = self.split(visit)? {
                visit(&self.path, Untyped::new(&part))?;
            }
            self.path.pop();
        }
        Ok(None)
    }

    fn value(&mut self) -> io::Result<Vec<u8>> {
        let (value, size) = self.peek(|bytes| take_value(bytes).map(<[u8]>::to_vec))?;
        self.start += size;
        Ok(value)
    }

    /// Reads until `take` finds enough bytes. Returns its result, and the number of bytes that it has used.
    fn peek<T>(&mut self, take: impl Fn(&mut &[u8]) -> Option<T>) -> io::Result<(T, usize)> {
        loop {
            let mut rest = &self.buffer[self.start..];
            let available = rest.len();
            if let Some(taken) = take(&mut rest) {
                return Ok((taken, available - rest.len()));
            }
            if available >= PART_BYTES_MAX {
                return Err(invalid("one of its elements exceeds 1 GiB"));
            }
            // Doubling keeps the repeated attempts linear.
            if self.read(available.max(READ_BYTES).min(PART_BYTES_MAX - available))? == 0 {
                return Err(invalid("it ends inside a value"));
            }
        }
    }

    fn read(&mut self, bytes_max: usize) -> io::Result<usize> {
        self.buffer.drain(..std::mem::take(&mut self.start));
        self.state.take(bytes_max as u64).read_to_end(&mut self.buffer)
    }

    fn expect_end(&mut self) -> io::Result<()> {
        self.read(1)?;
        if self.buffer.is_empty() { Ok(()) } else { Err(invalid("more bytes follow its first value")) }
    }
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

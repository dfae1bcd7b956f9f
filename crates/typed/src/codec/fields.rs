//! Lists the map entries in an encoded value, which include the fields of its structs.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::token::{NIL, Token, take_value};

/// Number of levels to search. An ignored value may be deeper than any stack.
const LEVELS_MAX: usize = 256;

/// An entry's position.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    /// Offset of the map's header.
    pub(super) map: usize,
    pub(super) key: &'a [u8],
    /// Offset of the value.
    pub(super) at: usize,
}

/// A value's surroundings.
#[derive(Clone, Copy, Default)]
pub(super) struct Scope<'a> {
    /// Hash of the keys that lead to the value. It omits positions in sequences, because those may be sets.
    pub(super) path: u64,
    pub(super) depth: usize,
    /// The innermost entry whose value contains this one.
    pub(super) parent: Option<Entry<'a>>,
}

#[derive(Clone, Copy)]
pub(super) struct Field<'a> {
    pub(super) entry: Entry<'a>,
    pub(super) value: &'a [u8],
    /// Whether the value is `None`, zero, `false`, has no elements, or may be a struct or tuple of such values.
    pub(super) is_empty: bool,
    /// The map's surroundings.
    pub(super) scope: Scope<'a>,
    /// The value's [`Scope::path`].
    pub(super) path: u64,
    /// Hash of the map's size, its keys up to this one, and a possible tag. Equal shapes suggest the same type.
    pub(super) shape: u64,
    /// Hash of the map's path, and its entries up to this one.
    pub(super) contents: u64,
}

/// Visits all fields, each after those inside it.
pub(super) fn for_each<'a>(bytes: &'a [u8], mut visit: impl FnMut(Field<'a>)) {
    Walker { bytes, rest: bytes, visit: &mut visit }.value(Scope::default());
}

pub(super) fn as_str(value: &[u8]) -> Option<&str> {
    rmp::decode::read_str_from_slice(value).ok().map(|(text, _)| text)
}

struct Walker<'a, 'v> {
    bytes: &'a [u8],
    rest: &'a [u8],
    visit: &'v mut dyn FnMut(Field<'a>),
}

impl<'a> Walker<'a, '_> {
    fn offset(&self) -> usize {
        self.bytes.len() - self.rest.len()
    }

    /// Consumes a value, and returns whether it is empty, or `None` if it is truncated.
    fn value(&mut self, scope: Scope<'a>) -> Option<bool> {
        if scope.depth == LEVELS_MAX {
            return take_value(&mut self.rest).map(|_| false);
        }
        let start = self.offset();
        let inner = Scope { depth: scope.depth + 1, ..scope };
        match Token::take(&mut self.rest)? {
            // Zero, an empty string and `false`, then binary data and floats.
            Token::Scalar([NIL | 0 | 0xa0 | 0xc2]) => Some(true),
            Token::Scalar([0xc4 | 0xca | 0xcb, rest @ ..]) => Some(rest.iter().all(|byte| *byte == 0)),
            Token::Scalar(_) => Some(false),
            Token::Mark => self.value(inner).map(|_| false),
            // A single element is hardly a tuple.
            Token::Array(len) => (0..len).try_fold(len != 1, |is_empty, _| Some(self.value(inner)? && is_empty)),
            Token::Map(len) => self.map(start, len, scope),
        }
    }

    fn map(&mut self, map: usize, len: u32, scope: Scope<'a>) -> Option<bool> {
        let depth = scope.depth + 1;
        let mut shape = u64::from(len);
        let mut contents = scope.path;
        let mut is_map_empty = true;
        for position in 0..len {
            let start = self.offset();
            self.value(Scope { path: !scope.path, depth, ..scope })?;
            let at = self.offset();
            let entry = Entry { map, key: &self.bytes[start..at], at };
            let path = xxh3_64_with_seed(entry.key, scope.path);
            let is_empty = self.value(Scope { path, depth, parent: Some(entry) })?;
            let value = &self.bytes[at..self.offset()];
            shape = xxh3_64_with_seed(entry.key, shape);
            contents = xxh3_64_with_seed(&self.bytes[start..self.offset()], contents);
            (self.visit)(Field { entry, value, is_empty, scope, path, shape, contents });
            if position == 0 && as_str(value).is_some() {
                shape = xxh3_64_with_seed(value, shape);
            }
            is_map_empty &= is_empty && as_str(entry.key).is_some();
        }
        Some(is_map_empty)
    }
}

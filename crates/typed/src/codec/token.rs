//! Splits an encoded value into tokens, without interpreting its scalars.

use bytes::Buf;

pub(crate) const NIL: u8 = 0xc0;
/// The one byte that MessagePack leaves unused. Before `nil` or itself, it means `Some`.
pub(crate) const MARK: u8 = 0xc1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Token<'a> {
    /// A complete value without children.
    Scalar(&'a [u8]),
    Mark,
    /// This many values follow.
    Array(u32),
    /// This many pairs follow.
    Map(u32),
}

impl<'a> Token<'a> {
    /// Consumes the next token from `bytes`. Returns `None` if it is truncated.
    #[inline]
    pub(crate) fn take(bytes: &mut &'a [u8]) -> Option<Token<'a>> {
        let whole = *bytes;
        let marker = bytes.try_get_u8().ok()?;
        let mut length = |width: usize| match width {
            1 => bytes.try_get_u8().ok().map(u64::from),
            2 => bytes.try_get_u16().ok().map(u64::from),
            _ => bytes.try_get_u32().ok().map(u64::from),
        };
        let skipped = match marker {
            MARK => return Some(Token::Mark),
            0x80..=0x8f => return Some(Token::Map(u32::from(marker & 0x0f))),
            0x90..=0x9f => return Some(Token::Array(u32::from(marker & 0x0f))),
            0xdc..=0xdd => return Some(Token::Array(length(2 << (marker - 0xdc))? as u32)),
            0xde..=0xdf => return Some(Token::Map(length(2 << (marker - 0xde))? as u32)),
            0x00..=0x7f | NIL | 0xc2..=0xc3 | 0xe0..=0xff => 0,
            // Strings and binary data, then extensions, which have a type byte.
            0xa0..=0xbf => u64::from(marker & 0x1f),
            0xd9..=0xdb => length(1 << (marker - 0xd9))?,
            0xc4..=0xc6 => length(1 << (marker - 0xc4))?,
            0xc7..=0xc9 => length(1 << (marker - 0xc7))? + 1,
            0xd4..=0xd8 => (1 << (marker - 0xd4)) + 1,
            // Floats, unsigned and signed integers.
            0xca..=0xcb => 4 << (marker - 0xca),
            0xcc..=0xcf => 1 << (marker - 0xcc),
            0xd0..=0xd3 => 1 << (marker - 0xd0),
        };
        *bytes = bytes.get(usize::try_from(skipped).ok()?..)?;
        Some(Token::Scalar(&whole[..whole.len() - bytes.len()]))
    }

    /// Returns the number of child values that follow the token.
    #[inline]
    pub(crate) fn children(self) -> u64 {
        match self {
            Token::Scalar(_) => 0,
            Token::Mark => 1,
            Token::Array(len) => len.into(),
            Token::Map(len) => 2 * u64::from(len),
        }
    }
}

/// Consumes and returns the next value from `bytes`.
pub(crate) fn take_value<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let whole = *bytes;
    let mut left = 1_u64;
    while left > 0 {
        left = (left - 1).saturating_add(Token::take(bytes)?.children());
    }
    Some(&whole[..whole.len() - bytes.len()])
}

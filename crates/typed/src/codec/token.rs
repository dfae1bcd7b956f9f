//! Splits an encoded value into tokens, without interpreting its scalars.

pub(crate) const NIL: u8 = 0xc0;
/// The one byte that MessagePack leaves unused. Before `nil` or itself, it means `Some`.
pub(crate) const MARK: u8 = 0xc1;
/// A MessagePack extension that tests what a type reads: serde can buffer or skip it, but ordinary types reject it.
pub(super) const PROBE: &[u8] = &[0xd4, 0x7f, 0];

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
        let (&marker, rest) = whole.split_first()?;
        // Returns a length field that follows the marker, and the size of both.
        let length = |width: usize| {
            let length = rest.get(..width)?.iter().fold(0, |length, byte| length << 8 | u32::from(*byte));
            Some((length, 1 + width))
        };
        let size_with = |width| length(width).and_then(|(length, head)| head.checked_add(length as usize));
        let size = match marker {
            0x00..=0x7f | NIL | 0xc2..=0xc3 | 0xe0..=0xff => 1,
            // Strings and binary data, then extensions, which have a type byte.
            0xa0..=0xbf => 1 + usize::from(marker & 0x1f),
            0xd9..=0xdb => size_with(1 << (marker - 0xd9))?,
            0xc4..=0xc6 => size_with(1 << (marker - 0xc4))?,
            0xc7..=0xc9 => size_with(1 << (marker - 0xc7))?.checked_add(1)?,
            0xd4..=0xd8 => 2 + (1 << (marker - 0xd4)),
            // Floats, unsigned and signed integers.
            0xca..=0xcb => 1 + (4 << (marker - 0xca)),
            0xcc..=0xcf => 1 + (1 << (marker - 0xcc)),
            0xd0..=0xd3 => 1 + (1 << (marker - 0xd0)),
            MARK | 0x80..=0x9f | 0xdc..=0xdf => {
                let (token, size) = match marker {
                    MARK => (Token::Mark, 1),
                    0x80..=0x8f => (Token::Map(u32::from(marker & 0x0f)), 1),
                    0x90..=0x9f => (Token::Array(u32::from(marker & 0x0f)), 1),
                    0xdc..=0xdd => length(2 << (marker - 0xdc)).map(|(len, size)| (Token::Array(len), size))?,
                    _ => length(2 << (marker - 0xde)).map(|(len, size)| (Token::Map(len), size))?,
                };
                *bytes = &whole[size..];
                return Some(token);
            }
        };
        let (scalar, rest) = whole.split_at_checked(size)?;
        *bytes = rest;
        Some(Token::Scalar(scalar))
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

/// Consumes the next value if it is a valid string of up to 31 bytes, as most field and variant names are.
#[inline]
pub(crate) fn take_short_str<'a>(bytes: &mut &'a [u8]) -> Option<&'a str> {
    let [marker @ 0xa0..=0xbf, rest @ ..] = *bytes else { return None };
    let (text, rest) = rest.split_at_checked(usize::from(marker & 0x1f))?;
    str::from_utf8(text).ok().inspect(|_| *bytes = rest)
}

//! Decides whether `\xNN` in a file is an escape, or text as in `C:\build\x64`.

use bytes::Bytes;

use crate::common::text;

const AMBIGUOUS: &str =
    r"\xNN may be text, as in a Windows path, or an escaped byte; pass --literal for text, or --escaped to decode it";

/// The treatment of `\xNN` in keys and values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Escapes {
    Literal,
    Decoded,
    /// The file has a dump's format, although another program may have written it.
    AsDumped,
    /// Nothing tells what the file's author meant.
    Rejected,
}

impl Escapes {
    /// Returns the bytes that a text stands for, or why that is unclear.
    pub(super) fn bytes(self, text: &str) -> Result<Bytes, String> {
        match self {
            Escapes::Literal => Ok(Bytes::copy_from_slice(text.as_bytes())),
            Escapes::Rejected if escapes(text).flatten().next().is_some() => Err(AMBIGUOUS.to_owned()),
            Escapes::AsDumped if escapes_only_some_letters(text) => Err(AMBIGUOUS.to_owned()),
            _ => Ok(text::bytes(text)),
        }
    }
}

/// Returns the byte that each backslash escapes, if any.
fn escapes(text: &str) -> impl Iterator<Item = Option<u8>> {
    text.split('\\').skip(1).map(|rest| {
        let mut byte = [0];
        hex::decode_to_slice(rest.strip_prefix('x')?.get(..2)?, &mut byte).ok().map(|()| byte[0])
    })
}

/// Returns whether a text has both plain and escaped letters or digits. A dump escapes none of them, and a simple
/// script escapes all.
fn escapes_only_some_letters(text: &str) -> bool {
    let escaped = escapes(text).flatten().filter(u8::is_ascii_alphanumeric).count();
    escaped > 0 && escaped < text::bytes(text).iter().filter(|byte| byte.is_ascii_alphanumeric()).count()
}

/// Returns whether a text has an escape in what seems to be a Windows path. A dump can contain the same text, for a
/// value that is not UTF-8.
pub(super) fn is_like_path(text: &str) -> bool {
    let has_plain_backslash = escapes(text).any(|byte| byte.is_none());
    let is_absolute_path = has_plain_backslash
        && matches!(text.as_bytes(), [b'A'..=b'Z' | b'a'..=b'z', b':', b'\\', ..] | [b'\\', b'\\', ..]);
    // Binary data usually has several escapes or control characters, unlike `bin\x86\Debug`.
    let has_x86_folder = text.find(r"\x86").is_some_and(|at| at >= 2);
    let is_relative_path = (has_plain_backslash || has_x86_folder)
        && !text.starts_with(r"\x")
        && escapes(text).flatten().count() == 1
        && !text.contains(char::is_control);
    // `coracle dump` protects a path such as `C:\build\x86` by escaping the backslash.
    let mut bytes = escapes(text).flatten().filter(|byte| *byte != b'\\');
    bytes.any(|byte| is_absolute_path || (is_relative_path && !byte.is_ascii()))
}

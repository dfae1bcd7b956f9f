//! A text notation for arbitrary bytes.
//!
//! Keys and values are bytes. All commands print them in one notation: text is unchanged, and `\xNN` is the byte with
//! that hexadecimal number. A backslash that happens to start such an escape is printed as `\x5c`, so that different
//! bytes never have the same notation.

use std::fmt::{Display, Write};

use bytes::Bytes;
use icu_properties::{
    CodePointMapData, CodePointSetData,
    props::{DefaultIgnorableCodePoint, GeneralCategory, VariationSelector},
};

const ESCAPE_LEN: usize = r"\xNN".len();

/// Formats bytes on a single line. Escapes newlines, tabs, other hidden characters, and all invalid UTF-8.
pub fn line(bytes: &[u8]) -> String {
    escaped(bytes, is_hidden)
}

/// Returns whether a character controls a terminal, reorders text, or is invisible. Variation selectors belong to the
/// preceding glyph, as in many emoji. Joiners and soft hyphens are part of ordinary words and emoji, and can neither
/// control a terminal nor reorder text.
fn is_hidden(character: char) -> bool {
    use GeneralCategory::{Control, Format, LineSeparator, ParagraphSeparator};
    if character.is_ascii() {
        return character.is_ascii_control();
    }
    if matches!(character, '\u{ad}' | '\u{200c}' | '\u{200d}') {
        return false;
    }
    let category = CodePointMapData::<GeneralCategory>::new().get(character);
    matches!(category, Control | Format | LineSeparator | ParagraphSeparator)
        || (CodePointSetData::new::<DefaultIgnorableCodePoint>().contains(character)
            && !CodePointSetData::new::<VariationSelector>().contains(character))
}

/// Makes finished output safe for a terminal: hidden characters other than newlines and tabs become `\uXXXX`.
///
/// That is JSON's own escape, so serialized JSON still parses to the same value.
pub fn printable(text: impl Display) -> String {
    unicode_escaped(text.to_string(), |character| !matches!(character, '\n' | '\t') && is_hidden(character))
}

/// Like [`printable`], but also escapes newlines and tabs, so that a field cannot forge a row or a log line.
pub fn printable_field(text: impl Display) -> String {
    unicode_escaped(text.to_string(), is_hidden)
}

fn unicode_escaped(text: String, must_escape: impl Fn(char) -> bool) -> String {
    if !text.contains(&must_escape) {
        return text;
    }
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if !must_escape(character) {
            escaped.push(character);
            continue;
        }
        for unit in character.encode_utf16(&mut [0; 2]) {
            // Writing to a string does not fail.
            let _ = write!(escaped, "\\u{unit:04x}");
        }
    }
    escaped
}

/// Formats bytes for JSON. Escapes only invalid UTF-8, since JSON has its own escapes for control characters.
pub fn json(bytes: &[u8]) -> String {
    escaped(bytes, |_| false)
}

fn escaped(bytes: &[u8], must_escape: impl Fn(char) -> bool) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        let valid = chunk.valid();
        for (at, character) in valid.char_indices() {
            if must_escape(character) || escape(&valid.as_bytes()[at..]).is_some() {
                put_escapes(&mut text, character.encode_utf8(&mut [0; 4]).as_bytes());
            } else {
                text.push(character);
            }
        }
        put_escapes(&mut text, chunk.invalid());
    }
    text
}

/// Appends the escapes for these bytes.
pub fn put_escapes(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        // Writing to a string does not fail.
        let _ = write!(text, "\\x{byte:02x}");
    }
}

/// Parses the notation back into bytes. Any text is valid: a backslash that does not start an escape is literal.
pub fn bytes(text: &str) -> Bytes {
    let mut rest = text.as_bytes();
    let mut bytes = Vec::with_capacity(rest.len());
    while let Some((first, others)) = rest.split_first() {
        match escape(rest) {
            Some(byte) => {
                bytes.push(byte);
                rest = &rest[ESCAPE_LEN..];
            }
            None => {
                bytes.push(*first);
                rest = others;
            }
        }
    }
    bytes.into()
}

/// Decodes the escape that starts `text`, if there is one.
fn escape(text: &[u8]) -> Option<u8> {
    let mut byte = [0];
    hex::decode_to_slice(text.strip_prefix(br"\x")?.get(..2)?, &mut byte).ok()?;
    Some(byte[0])
}

#[cfg(test)]
mod tests {
    use coracle_test_scope::quick_or_full;
    use proptest::{
        collection::vec,
        prelude::*,
        test_runner::{Config, RngAlgorithm, TestRng, TestRunner},
    };

    use super::*;

    #[test]
    fn only_bytes_that_are_not_printable_text_are_escaped() {
        for text in ["häuser 42", r"C:\temp\new", r"\\server\x", r"\xg0 \x", "-", ""] {
            assert_eq!((line(text.as_bytes()).as_str(), json(text.as_bytes()).as_str()), (text, text));
        }
        assert_eq!(line(b"a\xff\n\tb\\"), r"a\xff\x0a\x09b\");
        assert_eq!(json(b"a\xff\n\tb\\"), "a\\xff\n\tb\\");
        assert_eq!(line("\u{85}".as_bytes()), r"\xc2\x85");
        assert_eq!(json(br"\xff \\xFF"), r"\x5cxff \\x5cxFF");
        assert_eq!(bytes(r"\xFF\x0g\"), &b"\xff\\x0g\\"[..]);
    }

    #[test]
    fn hidden_characters_are_escaped_and_round_trip() {
        for hidden in "\x1b\x7f\u{9b}\u{61c}\u{200b}\u{2028}\u{202e}\u{2066}\u{3164}\u{feff}\u{e0041}".chars() {
            let original = format!("a\\{hidden}b");
            let line = line(original.as_bytes());
            let json = printable(serde_json::json!(json(original.as_bytes())));
            for shown in [&line, &json, &printable_field(&original)] {
                assert!(!shown.contains(hidden), "{shown:?}");
            }
            assert_eq!(bytes(&line), original);
            assert_eq!(serde_json::from_str::<String>(&json).unwrap(), original);
        }
        for visible in ["שלום", "日本語", "e\u{301}", "\u{2764}\u{fe0f}", "a\u{a0}b", "می\u{200c}شود", "👩\u{200d}💻"]
        {
            assert_eq!([line(visible.as_bytes()), printable(visible)], [visible; 2]);
        }
        assert_eq!([printable("a\n\tb\r"), printable_field("a\nb")], ["a\n\tb\\u000d", "a\\u000ab"]);
    }

    #[test]
    fn notation_round_trips_for_all_bytes() {
        // Single random bytes rarely form an escape, so escape fragments are generated too.
        let piece = prop_oneof![
            any::<u8>().prop_map(|byte| vec![byte]),
            "\\\\|x|\\\\x|5c|f|ff|\\\\xff|ä|\t|\n".prop_map(String::into_bytes)
        ];
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[7; 32]);
        let mut runner = TestRunner::new_with_rng(
            Config { cases: quick_or_full(500, 5_000), failure_persistence: None, ..Config::default() },
            rng,
        );
        let pieces = vec(piece, 0..12).prop_map(|pieces| pieces.concat());
        let check = |original: Vec<u8>| {
            let line = line(&original);
            prop_assert!(!line.contains(char::is_control));
            prop_assert_eq!(&bytes(&line), &original);
            prop_assert_eq!(&bytes(&json(&original)), &original);
            Ok(())
        };
        runner.run(&pieces, check).unwrap();
    }
}

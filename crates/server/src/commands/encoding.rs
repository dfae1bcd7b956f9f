//! Reads text files: UTF-8, unless a byte-order mark or `--encoding` says otherwise.
//!
//! `encoding_rs_io` is not used because it replaces invalid bytes, which would silently store other text.

use std::io::{self, BufRead, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

use crate::common::exit::{Code, Failure, Outcome};

/// Number of bytes that are decoded at once.
const CHUNK_BYTES: u64 = 64 << 10;
/// Magic bytes for files that are not text, with the reason to report.
const NOT_TEXT: [(&[u8], &str); 2] = [
    (b"PK\x03\x04", "this is a ZIP archive or a workbook, not text; save a workbook as CSV first"),
    (b"\x1f\x8b", "the file is compressed; decompress it with `gzip -dc FILE`"),
];

/// Reads a text as UTF-8. Invalid input fails with [`io::ErrorKind::InvalidData`].
pub(crate) struct TextReader<R> {
    input: R,
    decoder: Decoder,
    /// Whether the user has named the encoding.
    is_named: bool,
    text: String,
    /// Read position in `text`.
    next: usize,
    is_complete: bool,
    bytes_read: u64,
    /// Number of line endings before `text`.
    lines: usize,
}

impl<R: Read> TextReader<R> {
    pub(crate) fn new(input: R, named: Option<&'static Encoding>) -> TextReader<R> {
        TextReader {
            input,
            decoder: named.unwrap_or(UTF_8).new_decoder(),
            is_named: named.is_some(),
            text: String::new(),
            next: 0,
            is_complete: false,
            bytes_read: 0,
            lines: 0,
        }
    }

    /// Returns the number of input bytes decoded so far.
    pub(crate) fn bytes_read(&self) -> u64 {
        self.bytes_read
    }

    fn decode_chunk(&mut self) -> io::Result<()> {
        let invalid = |reason: &str| Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        let mut chunk = Vec::new();
        let read = self.input.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)? as u64;
        if let Some((_, reason)) = NOT_TEXT.iter().find(|(magic, _)| self.bytes_read == 0 && chunk.starts_with(magic)) {
            return invalid(reason);
        }
        self.is_complete = read < CHUNK_BYTES;
        self.bytes_read += read;
        let room = self.decoder.max_utf8_buffer_length_without_replacement(chunk.len());
        let mut text = String::with_capacity(room.unwrap_or_default());
        let (result, _) = self.decoder.decode_to_string_without_replacement(&chunk, &mut text, self.is_complete);
        // UTF-16 without a mark is often valid UTF-8.
        let zero = text.find('\0').filter(|_| !self.is_named);
        self.lines += text[..zero.unwrap_or(text.len())].matches('\n').count();
        let line = self.lines + 1;
        if zero.is_some() {
            return invalid(&format!(
                "line {line} contains a zero byte; save the file as UTF-8, or pass --encoding utf-16le if it is UTF-16, or --encoding utf-8 to keep such bytes"
            ));
        }
        if result != DecoderResult::InputEmpty {
            return invalid(&format!(
                "line {line} is not valid {}; save the file as UTF-8, or name its encoding, as in --encoding windows-1252",
                self.decoder.encoding().name()
            ));
        }
        self.text = text;
        self.next = 0;
        Ok(())
    }
}

impl<R: Read> Read for TextReader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut available = self.fill_buf()?;
        let read = available.read(out)?;
        self.consume(read);
        Ok(read)
    }
}

impl<R: Read> BufRead for TextReader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.next == self.text.len() && !self.is_complete {
            self.decode_chunk()?;
        }
        Ok(&self.text.as_bytes()[self.next..])
    }

    fn consume(&mut self, amount: usize) {
        self.next += amount;
    }
}

/// Reads a whole text.
pub(crate) fn read_text(input: impl Read, name: &str, named: Option<&'static Encoding>) -> Outcome<String> {
    io::read_to_string(TextReader::new(input, named)).map_err(|error| unreadable(name, &error))
}

/// Converts an error from a [`TextReader`].
pub(crate) fn unreadable(name: &str, error: &io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::InvalidData => Failure::new(Code::Usage, format!("{name}: {error}")),
        _ => Failure::io(format_args!("could not read {name}"), error),
    }
}

#[cfg(test)]
mod tests {
    use encoding_rs::{SHIFT_JIS, UTF_16LE, WINDOWS_1250, WINDOWS_1252, WINDOWS_1257};

    use super::*;

    const CZECH: &str = "Petr Dvořák z Třebíče\nPlzeň\n";

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    fn rejection(bytes: &[u8], named: Option<&'static Encoding>) -> String {
        let failure = read_text(bytes, "text", named).unwrap_err();
        assert_eq!(failure.code, Code::Usage, "{failure}");
        failure.message
    }

    #[test]
    fn mark_decides_the_encoding() {
        let text = CZECH.repeat(10_000);
        let marked = format!("\u{feff}{text}");
        for bytes in [utf16(&marked, u16::to_le_bytes), utf16(&marked, u16::to_be_bytes), marked.into_bytes()] {
            for named in [None, Some(WINDOWS_1252)] {
                assert!(read_text(&bytes[..], "text", named).unwrap() == text, "{:x?}", &bytes[..3]);
            }
        }
        for text in [&text[..], "", "a", "\u{fffd}", &"a".repeat(CHUNK_BYTES as usize)] {
            assert!(read_text(text.as_bytes(), "text", None).unwrap() == text);
        }
    }

    #[test]
    fn other_encodings_are_never_guessed() {
        for (encoding, text) in [
            (WINDOWS_1250, CZECH),
            (WINDOWS_1257, "Jānis Bērziņš"),
            (WINDOWS_1252, "L'été dernier, la forêt était très belle"),
            (UTF_16LE, "key,value\n"),
            (UTF_16LE, "Это тест\n"),
        ] {
            let bytes =
                if encoding == UTF_16LE { utf16(text, u16::to_le_bytes) } else { encoding.encode(text).0.into() };
            assert!(rejection(&bytes, None).contains("--encoding"), "{text}");
            assert_eq!(read_text(&bytes[..], "text", Some(encoding)).as_deref(), Ok(text));
        }
        let utf32 = b"\xff\xfe\0\0a\0\0\0";
        assert!(rejection(utf32, None).contains("save the file as UTF-8"));
        assert_eq!(read_text(&b"a\0"[..], "text", Some(UTF_8)).as_deref(), Ok("a\0"));
    }

    #[test]
    fn archive_or_compressed_text_is_rejected_with_the_next_step() {
        for (bytes, part) in [(&b"PK\x03\x04\x14\0"[..], "save a workbook as CSV"), (b"\x1f\x8b\x08\0", "gzip -dc")] {
            assert!(rejection(bytes, None).contains(part), "{part}");
        }
    }

    #[test]
    fn damaged_text_is_rejected_with_the_line() {
        let late = [&b"a\n".repeat(100_000)[..], b"b\xe9\n"].concat();
        assert!(rejection(&late, None).contains("line 100001 is not valid UTF-8"));
        let unpaired = [utf16("\u{feff}a\n", u16::to_le_bytes), vec![0, 0xd8]].concat();
        assert!(rejection(&unpaired, None).contains("line 2 is not valid UTF-16LE"));
        assert!(rejection(b"a\n\x81", Some(SHIFT_JIS)).contains("line 2 is not valid Shift_JIS"));
    }
}

//! Reads text files in the encodings in which people save them: UTF-8 and UTF-16, with or without a byte-order mark,
//! and Windows-1252.
//!
//! A text with an ambiguous encoding is rejected, and the error names the option that sets it.

use std::io::{self, BufRead, Chain, Cursor, Read};

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1252};

use crate::common::exit::{Code, Failure, Outcome};

/// Number of leading bytes used to detect the encoding.
const HEAD_BYTES: usize = 1 << 20;
/// Number of bytes that are read at once.
const CHUNK_BYTES: usize = 64 << 10;
/// Decoder output buffer size. It is small, because each invalid byte needs a new buffer.
const DECODED_BYTES: usize = 4096;
/// Magic bytes for files that are not text, with the reason to report.
const NOT_TEXT: [(&[u8], &str); 2] = [
    (b"PK\x03\x04", "this is a ZIP archive or a workbook, not text; save a workbook as CSV first"),
    (b"\x1f\x8b", "the file is compressed; decompress it with `gzip -dc FILE`"),
];
/// A text without a byte-order mark has at most one zero byte per this many bytes, unless it is UTF-16.
const BYTES_PER_ZERO: usize = 20;
/// Replaces each sequence that is invalid in its encoding. This byte is never part of a UTF-8 text.
const INVALID: u8 = 0xff;

/// Reads a text as UTF-8, whatever its encoding. Invalid bytes stay invalid, so that the caller can reject their lines.
pub(crate) struct TextReader<R> {
    input: Chain<Cursor<Vec<u8>>, R>,
    /// `None` for UTF-8, which needs no conversion.
    decoder: Option<Decoder>,
    text: Vec<u8>,
    /// Read position in `text`.
    next: usize,
    is_complete: bool,
    bytes_read: u64,
}

impl<R: Read> TextReader<R> {
    /// Reads the first bytes, and detects the encoding unless the user has specified it. `name` is for error messages.
    pub(crate) fn new(mut input: R, name: &str, given: Option<&'static Encoding>) -> Outcome<TextReader<R>> {
        let mut head = Vec::new();
        let read = input.by_ref().take(HEAD_BYTES as u64).read_to_end(&mut head);
        read.map_err(|error| Failure::io(format_args!("could not read {name}"), &error))?;
        let (encoding, mark_len) = match (Encoding::for_bom(&head), given) {
            // A mark leaves no doubt.
            (Some(marked), _) if !is_utf32(&head) => marked,
            (_, Some(given)) => (given, 0),
            (_, None) => {
                let found = detect(&head, head.len() < HEAD_BYTES);
                (found.map_err(|reason| Failure::new(Code::Usage, format!("{name}: {reason}")))?, 0)
            }
        };
        let decoder = (encoding != UTF_8).then(|| encoding.new_decoder_without_bom_handling());
        let mut head = Cursor::new(head);
        head.set_position(mark_len as u64);
        let input = head.chain(input);
        Ok(TextReader { input, decoder, text: Vec::new(), next: 0, is_complete: false, bytes_read: 0 })
    }

    /// Returns the number of input bytes decoded so far.
    pub(crate) fn bytes_read(&self) -> u64 {
        self.bytes_read
    }

    fn decode_chunk(&mut self) -> io::Result<()> {
        let mut chunk = vec![0; CHUNK_BYTES];
        let read = loop {
            match self.input.read(&mut chunk) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => break read?,
            }
        };
        chunk.truncate(read);
        self.is_complete = read == 0;
        self.bytes_read += read as u64;
        self.next = 0;
        let Some(decoder) = &mut self.decoder else {
            self.text = chunk;
            return Ok(());
        };
        self.text.clear();
        let mut rest = &chunk[..];
        loop {
            let start = self.text.len();
            self.text.resize(start + DECODED_BYTES, 0);
            let (result, used, written) =
                decoder.decode_to_utf8_without_replacement(rest, &mut self.text[start..], self.is_complete);
            self.text.truncate(start + written);
            rest = &rest[used..];
            match result {
                DecoderResult::InputEmpty => return Ok(()),
                DecoderResult::OutputFull => {}
                DecoderResult::Malformed(..) => self.text.push(INVALID),
            }
        }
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
        Ok(&self.text[self.next..])
    }

    fn consume(&mut self, amount: usize) {
        self.next += amount;
    }
}

/// Reads a whole text. Fails if a line has invalid bytes.
pub(crate) fn read_text(input: impl Read, name: &str, given: Option<&'static Encoding>) -> Outcome<String> {
    let mut text = Vec::new();
    let read = TextReader::new(input, name, given)?.read_to_end(&mut text);
    read.map_err(|error| Failure::io(format_args!("could not read {name}"), &error))?;
    String::from_utf8(text).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        let line = valid.iter().filter(|byte| **byte == b'\n').count() + 1;
        Failure::new(Code::Usage, format!("{name}: line {line} contains bytes that are invalid in the file's encoding"))
            .hint("Save the file as UTF-8, or specify its encoding with --encoding.")
    })
}

/// Returns whether a text begins with a UTF-32 byte-order mark, which contains the UTF-16 mark.
fn is_utf32(head: &[u8]) -> bool {
    head.starts_with(&[0xff, 0xfe, 0, 0]) || head.starts_with(&[0, 0, 0xfe, 0xff])
}

/// Detects the encoding when there is no byte-order mark, or returns why it is ambiguous.
fn detect(head: &[u8], is_whole: bool) -> Result<&'static Encoding, String> {
    if is_utf32(head) {
        return Err("UTF-32 is not supported; save the file as UTF-8".to_owned());
    }
    if let Some((_, reason)) = NOT_TEXT.iter().find(|(beginning, _)| head.starts_with(beginning)) {
        return Err((*reason).to_owned());
    }
    if let Some(encoding) = utf16_by_zeros(head) {
        return Ok(encoding);
    }
    // In UTF-16, Cyrillic letters look like pairs of ASCII characters. Only spaces and line ends have zero bytes.
    if head.iter().filter(|byte| **byte == 0).count() * BYTES_PER_ZERO > head.len() {
        return Err("the file contains many zero bytes; if it is UTF-16, pass --encoding utf-16le".to_owned());
    }
    let is_valid = match std::str::from_utf8(head) {
        Ok(_) => true,
        // The last character may continue after the head.
        Err(error) => error.error_len().is_none() && !is_whole,
    };
    // A text with some characters in UTF-8 has damaged lines, which the caller rejects one by one.
    if is_valid || head.utf8_chunks().any(|chunk| !chunk.valid().is_ascii()) {
        return Ok(UTF_8);
    }
    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    detector.feed(head, is_whole);
    // The detector always returns a guess. With too little evidence, the guess depends on the country that it assumes.
    let [guess, in_russia] = [None, Some(&b"ru"[..])].map(|country| detector.guess(country, Utf8Detection::Deny));
    if guess == WINDOWS_1252 && in_russia == WINDOWS_1252 {
        return Ok(WINDOWS_1252);
    }
    let name = guess.name().to_lowercase();
    Err(format!(
        "cannot detect the encoding (neither UTF-8 nor clearly Windows-1252); specify it, for example with --encoding {name}"
    ))
}

/// Returns the UTF-16 byte order in which at least half the characters have a zero byte, as in Western languages.
fn utf16_by_zeros(head: &[u8]) -> Option<&'static Encoding> {
    let zeros = |first: usize| head.iter().skip(first).step_by(2).filter(|byte| **byte == 0).count();
    let even = zeros(0);
    let odd = zeros(1);
    let half = head.len().div_ceil(4).max(1);
    match (even, odd) {
        (0, odd) if odd >= half => Some(UTF_16LE),
        (even, 0) if even >= half => Some(UTF_16BE),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use encoding_rs::WINDOWS_1251;

    use super::*;

    const FRENCH: &str =
        "L'été dernier, la forêt était très belle.\nLe château près de la rivière a été rénové à côté de l'église.\n";

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    fn read(bytes: &[u8]) -> Outcome<String> {
        read_text(bytes, "text", None)
    }

    #[test]
    fn texts_in_common_encodings_are_read_alike() {
        let (windows_1252, _, _) = WINDOWS_1252.encode(FRENCH);
        for (name, bytes) in [
            ("UTF-8", FRENCH.as_bytes().to_vec()),
            ("UTF-8 with a mark", [&b"\xef\xbb\xbf"[..], FRENCH.as_bytes()].concat()),
            ("UTF-16LE with a mark", [vec![0xff, 0xfe], utf16(FRENCH, u16::to_le_bytes)].concat()),
            ("UTF-16BE with a mark", [vec![0xfe, 0xff], utf16(FRENCH, u16::to_be_bytes)].concat()),
            ("UTF-16LE", utf16(FRENCH, u16::to_le_bytes)),
            ("UTF-16BE", utf16(FRENCH, u16::to_be_bytes)),
            ("Windows-1252", windows_1252.into_owned()),
        ] {
            assert_eq!(read(&bytes).as_deref(), Ok(FRENCH), "{name}");
        }
        assert_eq!(read(b"").as_deref(), Ok(""));
    }

    #[test]
    fn text_in_an_unclear_encoding_is_rejected_unless_the_user_names_it() {
        let text = "Это тест кодировки символов.";
        let (bytes, _, _) = WINDOWS_1251.encode(text);
        let failure = read(&bytes).unwrap_err();
        assert!(failure.code == Code::Usage && failure.to_string().contains("--encoding windows-1251"), "{failure}");
        assert_eq!(read_text(&bytes[..], "text", Some(WINDOWS_1251)).as_deref(), Ok(text));
        assert!(read(b"\xff\xfe\0\0a\0\0\0").unwrap_err().to_string().contains("UTF-32"));
        let utf16 = utf16(text, u16::to_le_bytes);
        assert!(read(&utf16).unwrap_err().to_string().contains("--encoding utf-16le"));
        assert_eq!(read_text(&utf16[..], "text", Some(UTF_16LE)).as_deref(), Ok(text));
        assert_eq!(read(b"a fixed column with a zero byte\0\n").unwrap().len(), 33);
    }

    #[test]
    fn archive_or_compressed_text_is_rejected_with_the_next_step() {
        for (bytes, part) in [(&b"PK\x03\x04\x14\0"[..], "save a workbook as CSV"), (b"\x1f\x8b\x08\0", "gzip -dc")] {
            let failure = read(bytes).unwrap_err();
            assert!(failure.code == Code::Usage && failure.to_string().contains(part), "{failure}");
        }
    }

    #[test]
    fn damaged_text_is_rejected_with_the_line() {
        let failure = read(b"\xc3\xa9\nb\xe9\n").unwrap_err();
        assert!(failure.to_string().contains("line 2"), "{failure}");
        let unpaired = [vec![0xff, 0xfe], utf16("a\n", u16::to_le_bytes), vec![0, 0xd8]].concat();
        let failure = read(&unpaired).unwrap_err();
        assert!(failure.to_string().contains("line 2"), "{failure}");
    }

    #[test]
    fn long_texts_are_decoded_in_chunks() {
        let text = FRENCH.repeat(20_000);
        let (windows_1252, _, _) = WINDOWS_1252.encode(&text);
        for bytes in [text.as_bytes().to_vec(), utf16(&text, u16::to_le_bytes), windows_1252.into_owned()] {
            assert!(bytes.len() > HEAD_BYTES);
            assert_eq!(read(&bytes).as_deref(), Ok(&text[..]));
        }
    }
}

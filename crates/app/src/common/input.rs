//! Reads files and standard input.

use std::{
    borrow::Cow,
    collections::BTreeSet,
    fmt::Display,
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use encoding_rs::{Encoding, UTF_8};
use parking_lot::Mutex;

use super::{
    exit::{Code, Failure, Outcome},
    out, text,
};

/// Read limit for a key or a value: one byte more than the largest value. The cluster rejects such a value, so reading
/// further would only waste memory.
pub const VALUE_BYTES_MAX: u64 = (8 << 20) + 1;

/// Maximum password or token length in bytes.
const LINE_BYTES_MAX: u64 = 4096;

/// Whether an argument has already consumed standard input.
static IS_TAKEN: AtomicBool = AtomicBool::new(false);

/// Reads standard input up to its end, or to `bytes_max`.
pub fn standard_input(bytes_max: u64) -> Outcome<Bytes> {
    if IS_TAKEN.swap(true, Ordering::Relaxed) {
        return Err(Failure::new(Code::Usage, "only one argument can be read from standard input"));
    }
    read(io::stdin().lock(), bytes_max, "standard input")
}

/// Reads a file up to its end, or to `bytes_max`.
pub fn file(path: &Path, bytes_max: u64) -> Outcome<Bytes> {
    read(open(path)?, bytes_max, path.display())
}

/// Converts a text that starts with a byte order mark, as Windows programs write it, to plain UTF-8. Invalid UTF-16 is
/// returned unchanged, so that its reader rejects it.
pub fn without_mark(bytes: Bytes) -> Bytes {
    match Encoding::for_bom(&bytes) {
        Some((encoding, len)) if encoding == UTF_8 => bytes.slice(len..),
        Some((encoding, len)) => match encoding.decode_without_bom_handling_and_without_replacement(&bytes[len..]) {
            Some(text) => text.into_owned().into(),
            None => bytes,
        },
        None => bytes,
    }
}

/// Returns a text without its byte order mark, or `None` if it is neither UTF-8 nor marked. UTF-16 without a mark is
/// often valid UTF-8, but has zero bytes.
pub fn decode(bytes: &[u8]) -> Option<Cow<'_, str>> {
    let (text, _, is_damaged) = UTF_8.decode(bytes);
    (!is_damaged && !text.contains('\0')).then_some(text)
}

/// Opens a file for reading.
pub fn open(path: &Path) -> Outcome<File> {
    File::open(path).map_err(|error| Failure::io(format_args!("could not open {}", path.display()), &error))
}

/// Returns a file's text, or `None` if it does not exist.
pub fn text_if_exists(path: &Path) -> Outcome<Option<String>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Failure::io(format_args!("could not read {}", path.display()), &error)),
    }
}

/// Input that a command reads piece by piece.
pub struct Input {
    /// Name for messages.
    pub name: String,
    /// The contents.
    pub reader: Box<dyn Read>,
    /// Size in bytes, if it is known.
    pub bytes: Option<u64>,
}

impl Input {
    /// Opens a file, or standard input for `-`.
    pub fn open(path: &Path) -> Outcome<Input> {
        if path == Path::new("-") {
            return Ok(Input { name: "standard input".to_owned(), reader: Box::new(io::stdin()), bytes: None });
        }
        let file = open(path)?;
        let bytes = file.metadata().ok().filter(|metadata| metadata.is_file()).map(|metadata| metadata.len());
        Ok(Input { name: path.display().to_string(), reader: Box::new(file), bytes })
    }
}

/// Checks that a file exists. The failure names the option or variable `source`, because its value may be the secret.
pub fn check_secret_file(path: &Path, source: &str) -> Outcome {
    match path.metadata() {
        Err(error) if path != Path::new("-") => {
            Err(Failure::io(format_args!("could not open the file in {source}"), &error))
        }
        _ => Ok(()),
    }
}

/// Reads a file that contains a password or a token, without its line ending. Warns about characters that are easily
/// overlooked, but keeps them.
pub fn line(path: &Path, source: &str) -> Outcome<String> {
    /// The files that have caused a warning. A command reads its credentials for each client that it creates.
    static WARNED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

    check_secret_file(path, source)?;
    let bytes = if path == Path::new("-") { standard_input(LINE_BYTES_MAX) } else { file(path, LINE_BYTES_MAX) }?;
    let not_text = || Failure::new(Code::Usage, format!("{} is not UTF-8 text; save it as UTF-8", path.display()));
    let text = decode(&bytes).ok_or_else(not_text)?;
    let text = match text.split_once('\n') {
        Some((first, rest)) if rest.trim().is_empty() => first,
        _ => &text,
    };
    let text = text.trim_end_matches('\r');
    if text.is_empty() || text.contains('\n') {
        return Err(Failure::new(Code::Usage, format!("{} must contain exactly one line of text", path.display())));
    }
    if let Some(doubt) = doubt(text).filter(|_| WARNED.lock().insert(path.to_owned())) {
        let name = if path == Path::new("-") { "standard input".into() } else { path.to_string_lossy() };
        out::message(format_args!("warning: {name} has {doubt}, which counts as part of the credentials"));
    }
    Ok(text.to_owned())
}

/// Describes a character that someone who types the same secret would probably omit, or enter as another.
fn doubt(secret: &str) -> Option<&'static str> {
    let has = |is_meant: fn(char) -> bool| secret.contains(is_meant);
    [
        (has(|it| it.is_whitespace() && !it.is_ascii()), "a no-break or other special space"),
        (secret.ends_with([' ', '\t']), "a space at the end of its line"),
        (secret.starts_with([' ', '\t']), "a space at the start of its line"),
        (
            secret.split_once(':').is_some_and(|(user, rest)| user.ends_with(' ') || rest.starts_with(' ')),
            "a space next to the colon",
        ),
        (text::printable(secret) != secret, "a control or invisible character"),
        (has(|it| matches!(it, '\u{300}'..='\u{36f}' | '\u{3099}' | '\u{309a}')), "an accent as a separate character"),
    ]
    .into_iter()
    .find_map(|(applies, doubt)| applies.then_some(doubt))
}

fn read(input: impl Read, bytes_max: u64, name: impl Display) -> Outcome<Bytes> {
    let mut bytes = Vec::new();
    let read = input.take(bytes_max).read_to_end(&mut bytes);
    read.map_err(|error| Failure::io(format_args!("could not read {name}"), &error))?;
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_loses_only_its_line_ending_and_blank_lines() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |content: &str| fs::write(&file, content).map(|()| line(file.path(), "--file").ok()).unwrap();
        for content in ["a b ", "a b \r", "a b \r\n", "\u{feff}a b \n\n", "a b \r\n \t\r\n"] {
            assert_eq!(read(content).as_deref(), Some("a b "), "{content:?}");
        }
        for content in ["", "\n", "a\nb", "\na"] {
            assert_eq!(read(content), None, "{content:?}");
        }
    }

    #[test]
    fn secret_in_another_encoding_is_rejected_with_the_cause() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for content in [&b"K\xf6ln\n"[..], b"a\0b\0"] {
            fs::write(&file, content).unwrap();
            assert!(line(file.path(), "--file").unwrap_err().message.contains("not UTF-8"), "{content:?}");
        }
    }

    #[test]
    fn overlooked_characters_are_named() {
        for (secret, part) in [
            ("secret ", "at the end"),
            ("\tsecret", "at the start"),
            ("bob: secret", "colon"),
            ("two\u{a0}words", "no-break"),
            ("secret\u{200b}", "invisible"),
            ("\x1b[0msecret", "control"),
            ("Mu\u{308}ller", "accent"),
        ] {
            assert!(doubt(secret).is_some_and(|doubt| doubt.contains(part)), "{secret:?}");
        }
        for secret in ["bob:correct horse", "Müller", "पासवर्ड", r"a\x20b"] {
            assert_eq!(doubt(secret), None, "{secret}");
        }
    }
}

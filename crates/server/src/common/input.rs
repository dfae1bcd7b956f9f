//! Reads files and standard input.

use std::{
    fmt::Display,
    fs::{self, File},
    io::{self, Read},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use encoding_rs::{Encoding, UTF_8};

use super::exit::{Code, Failure, Outcome};

/// Read limit for a key or a value: one byte more than the largest value. The cluster rejects such a value, so reading
/// further would only waste memory.
pub(crate) const VALUE_BYTES_MAX: u64 = (8 << 20) + 1;

/// Maximum password or token length in bytes.
const LINE_BYTES_MAX: u64 = 4096;

/// Whether an argument has already consumed standard input.
static IS_TAKEN: AtomicBool = AtomicBool::new(false);

/// Reads standard input up to its end, or to `bytes_max`.
pub(crate) fn standard_input(bytes_max: u64) -> Outcome<Bytes> {
    if IS_TAKEN.swap(true, Ordering::Relaxed) {
        return Err(Failure::new(Code::Usage, "only one argument can be read from standard input"));
    }
    read(io::stdin().lock(), bytes_max, "standard input")
}

/// Reads a file up to its end, or to `bytes_max`.
pub(crate) fn file(path: &Path, bytes_max: u64) -> Outcome<Bytes> {
    read(open(path)?, bytes_max, path.display())
}

/// Converts a text that starts with a byte order mark, as Windows programs write it, to plain UTF-8. Invalid UTF-16 is
/// returned unchanged, so that its reader rejects it.
pub(crate) fn without_mark(bytes: Bytes) -> Bytes {
    match Encoding::for_bom(&bytes) {
        Some((encoding, len)) if encoding == UTF_8 => bytes.slice(len..),
        Some((encoding, len)) => match encoding.decode_without_bom_handling_and_without_replacement(&bytes[len..]) {
            Some(text) => text.into_owned().into(),
            None => bytes,
        },
        None => bytes,
    }
}

pub(crate) fn open(path: &Path) -> Outcome<File> {
    File::open(path).map_err(|error| Failure::io(format_args!("could not open {}", path.display()), &error))
}

/// Returns a file's text, or `None` if it does not exist.
pub(crate) fn text_if_exists(path: &Path) -> Outcome<Option<String>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Failure::io(format_args!("could not read {}", path.display()), &error)),
    }
}

/// Input that a command reads piece by piece.
pub(crate) struct Input {
    /// Name for messages.
    pub(crate) name: String,
    pub(crate) reader: Box<dyn Read>,
    /// Size in bytes, if it is known.
    pub(crate) bytes: Option<u64>,
}

impl Input {
    /// Opens a file, or standard input for `-`.
    pub(crate) fn open(path: &Path) -> Outcome<Input> {
        if path == Path::new("-") {
            return Ok(Input { name: "standard input".to_owned(), reader: Box::new(io::stdin()), bytes: None });
        }
        let file = open(path)?;
        let bytes = file.metadata().ok().filter(|metadata| metadata.is_file()).map(|metadata| metadata.len());
        Ok(Input { name: path.display().to_string(), reader: Box::new(file), bytes })
    }
}

/// Reads a file that contains one line, such as a password, without its trailing newline.
pub(crate) fn line(path: &Path) -> Outcome<String> {
    let bytes = if path == Path::new("-") { standard_input(LINE_BYTES_MAX) } else { file(path, LINE_BYTES_MAX) }?;
    // Windows programs add a byte-order mark, which does not belong to the password.
    let (text, _, is_damaged) = UTF_8.decode(&bytes);
    let text = text.trim_end_matches(['\r', '\n']);
    if is_damaged || text.is_empty() || text.contains('\n') {
        return Err(Failure::new(Code::Usage, format!("{} must contain exactly one line of text", path.display())));
    }
    Ok(text.to_owned())
}

fn read(input: impl Read, bytes_max: u64, name: impl Display) -> Outcome<Bytes> {
    let mut bytes = Vec::new();
    let read = input.take(bytes_max).read_to_end(&mut bytes);
    read.map_err(|error| Failure::io(format_args!("could not read {name}"), &error))?;
    Ok(bytes.into())
}

//! The lines that `MONITOR` prints.

use std::{fmt::Write, time::SystemTime};

use super::Feed;
use crate::cpu;

/// Length at which a command is cut off. Escapes can make its line four times as long.
const SHOWN_BYTES_MAX: usize = 1 << 20;

impl Feed {
    /// Sends a command to the monitors. `source` is a client's address, or `lua`.
    pub(crate) fn show<'a>(&self, database: u32, source: &str, words: impl Iterator<Item = &'a [u8]>) {
        let time = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut line = format!("{}.{:06} [{database} {source}]", time.as_secs(), time.subsec_micros());
        append(words, &mut line);
        self.send("monitor", &line);
    }
}

fn append<'a>(words: impl Iterator<Item = &'a [u8]>, line: &mut String) {
    for word in words {
        let room = SHOWN_BYTES_MAX.saturating_sub(line.len());
        quote(&word[..word.len().min(room)], line);
        if word.len() >= room {
            return line.push_str("...");
        }
    }
}

/// Appends a space and a word, in quotes and with Redis's escapes.
fn quote(word: &[u8], line: &mut String) {
    cpu::charge(cpu::ITEM + 8 * word.len());
    line.push_str(" \"");
    for &byte in word {
        match byte {
            b'\\' | b'"' | b'\n' | b'\r' | b'\t' => line.extend(byte.escape_ascii().map(char::from)),
            0x07 => line.push_str("\\a"),
            0x08 => line.push_str("\\b"),
            b' '..=b'~' => line.push(byte.into()),
            // Writing to a string cannot fail.
            _ => write!(line, "\\x{byte:02x}").unwrap_or_default(),
        }
    }
    line.push('"');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_command_is_cut_off() {
        let mut line = String::new();
        let value = vec![b'v'; 3 << 20];
        append([&b"MSET"[..], b"a", &value, b"b", &value].into_iter(), &mut line);
        assert!(line.starts_with(" \"MSET\" \"a\" \"vvv") && line.ends_with("v\"..."));
        assert!(line.len() < SHOWN_BYTES_MAX + 16);
    }
}

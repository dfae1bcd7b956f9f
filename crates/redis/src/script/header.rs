//! The `#!` line of scripts and libraries.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    error::shown,
    resp::{self, Reply},
};

/// Script and function flags. Only `no-writes` and `allow-oom` have an effect here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ScriptFlags(u8);

impl ScriptFlags {
    /// The name of each bit. Stored functions depend on this order.
    const NAMES: [&str; 5] = ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

    /// Adds a flag. Returns `None` if it is unknown.
    pub(super) fn with(self, name: &[u8]) -> Option<ScriptFlags> {
        let bit = ScriptFlags::NAMES.iter().position(|known| known.as_bytes() == name)?;
        Some(ScriptFlags(self.0 | 1 << bit))
    }

    pub(crate) fn names(self) -> impl Iterator<Item = &'static str> {
        ScriptFlags::NAMES.into_iter().zip(0..).filter(move |(_, bit)| self.0 >> bit & 1 == 1).map(|(name, _)| name)
    }

    pub(crate) fn is_read_only(self) -> bool {
        self.0 & 1 == 1
    }

    pub(crate) fn allows_oom(self) -> bool {
        self.0 & 2 == 2
    }
}

/// The declarations in the first line.
#[derive(Clone, Debug, Default)]
pub(crate) struct Header {
    /// A script's flags, or `None` if it has no header.
    pub(crate) flags: Option<ScriptFlags>,
    /// A library's name.
    pub(crate) name: Bytes,
}

impl Header {
    /// Splits a script into its header and its code. The code keeps the line break, and so its line numbers.
    pub(super) fn of_script(source: &[u8]) -> Result<(Header, &[u8]), Reply> {
        if !source.starts_with(b"#!") {
            return Ok((Header::default(), source));
        }
        let (words, code) = split(source).ok_or_else(|| Reply::error("ERR Invalid script shebang"))?;
        let mut flags = ScriptFlags::default();
        if let Some(engine) = words.first().filter(|engine| **engine != "#!lua") {
            return Err(invalid("Unexpected engine in script shebang", engine));
        }
        for word in words.iter().skip(1) {
            let names = word.strip_prefix(b"flags=").ok_or_else(|| invalid("Unknown lua shebang option", word))?;
            for name in names.split(|byte| *byte == b',').filter(|_| !names.is_empty()) {
                flags = flags.with(name).ok_or_else(|| invalid("Unexpected flag in script shebang", name))?;
            }
        }
        Ok((Header { flags: Some(flags), ..Header::default() }, code))
    }

    /// Like [`Header::of_script`], for a library.
    pub(super) fn of_library(source: &[u8]) -> Result<(Header, &[u8]), Reply> {
        if !source.starts_with(b"#!") {
            return Err(Reply::error("ERR Missing library metadata"));
        }
        let (words, code) = split(source).ok_or_else(|| Reply::error("ERR Invalid library metadata"))?;
        let mut name = None;
        for word in words.iter().skip(1) {
            if !word.get(..5).is_some_and(|key| key.eq_ignore_ascii_case(b"name=")) {
                return Err(invalid("Invalid metadata value given", word));
            }
            if name.replace(word.slice(5..)).is_some() {
                return Err(Reply::error("ERR Invalid metadata value, name argument was given multiple times"));
            }
        }
        let name = name.ok_or_else(|| Reply::error("ERR Library name was not given"))?;
        if name.is_empty() || !name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_') {
            return Err(Reply::error(
                "ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one \
                 character long",
            ));
        }
        let engine = words.first().and_then(|word| word.get(2..)).unwrap_or_default();
        if !engine.eq_ignore_ascii_case(b"lua") {
            return Err(Reply::error(format!("ERR Engine '{}' not found", shown(engine))));
        }
        Ok((Header { name, ..Header::default() }, code))
    }
}

fn split(source: &[u8]) -> Option<(Vec<Bytes>, &[u8])> {
    let (line, code) = source.split_at(source.iter().position(|byte| *byte == b'\n')?);
    Some((resp::split(line)?, code))
}

fn invalid(problem: &str, word: &[u8]) -> Reply {
    Reply::error(format!("ERR {problem}: {}", shown(word)))
}

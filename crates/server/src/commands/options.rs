//! Key, range and read options shared by several commands.

use std::path::Path;

use bytes::Bytes;
use clap::Args;
use coracle::level::{KeyRange, ReadAt, Revision};

use crate::common::{
    exit::{Code, Failure, Outcome},
    input, parse, text,
};

/// Notation of keys and values on the command line.
#[derive(Debug, Args)]
pub(crate) struct Notation {
    /// Decode \xNN escapes in keys and values, as printed by `scan` and `get --json`
    #[arg(long)]
    escaped: bool,
    /// Read a key or value written as @FILE from that file, and @- from standard input. Use @@ for a literal leading @
    #[arg(long)]
    files: bool,
}

impl Notation {
    /// Returns the bytes that an argument stands for.
    pub(crate) fn bytes(&self, argument: &str) -> Outcome<Bytes> {
        let text = match argument.strip_prefix('@').filter(|_| self.files) {
            None => argument,
            Some(text) if text.starts_with('@') => text,
            Some("-") => return input::standard_input(input::VALUE_BYTES_MAX),
            Some(path) => return input::file(Path::new(path), input::VALUE_BYTES_MAX),
        };
        Ok(if self.escaped { text::bytes(text) } else { Bytes::copy_from_slice(text.as_bytes()) })
    }
}

pub(crate) const KEY_HELP: &str =
    "Put -- before a key that starts with a hyphen, and any options before that: coracle COMMAND --timeout 3s -- -key";

/// Options for the consistency of a read.
#[derive(Debug, Args)]
pub(crate) struct ReadArgs {
    /// Read consistency: linearizable, lease (needs --lease on the nodes and low clock drift), bounded:AGE (e.g.
    /// bounded:500ms) or stale (whatever any node has)
    #[arg(long, value_name = "CONSISTENCY", value_parser = parse::consistency, default_value = "linearizable")]
    consistency: ReadAt,
    /// Shorthand for --consistency stale
    #[arg(long, conflicts_with = "consistency")]
    stale: bool,
    /// Read at this past revision, which must be in the history (see `coracle history --help`) or pinned
    #[arg(long, value_name = "REVISION", conflicts_with_all = ["consistency", "stale"])]
    revision: Option<u64>,
}

impl ReadArgs {
    /// Returns the requested consistency.
    pub(crate) fn at(&self) -> ReadAt {
        let current = if self.stale { ReadAt::Stale } else { self.consistency };
        self.revision.map_or(current, |revision| ReadAt::Revision(Revision(revision)))
    }
}

/// Range of keys.
#[derive(Debug, Args)]
pub(crate) struct RangeArgs {
    /// Select the keys with this prefix
    #[arg(long, value_name = "PREFIX", allow_hyphen_values = true, conflicts_with_all = ["from", "to"])]
    prefix: Option<String>,
    /// Start of the range (inclusive)
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    from: Option<String>,
    /// End of the range (exclusive)
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    to: Option<String>,
    #[command(flatten)]
    notation: Notation,
}

impl RangeArgs {
    /// Returns the range, which covers all keys by default.
    pub(crate) fn range(&self) -> Outcome<KeyRange> {
        let [prefix, from, to] = self.texts()?;
        Ok(key_range(prefix, from, to))
    }

    /// Returns the range for a command that deletes keys. An option must select them, and must not be empty, because an
    /// empty string often comes from an unset shell variable.
    pub(crate) fn range_to_remove(&self) -> Outcome<KeyRange> {
        // With an unset variable, `--from $FIRST --to $LAST` would start at the key `--to`, and have no end.
        if let Some(option) = self.from.as_ref().filter(|from| from.starts_with("--")) {
            return Err(Failure::new(Code::Usage, format!("--from has no value before {option}"))
                .hint(r"For a key that starts with two hyphens, pass --escaped and write the first one as \x2d."));
        }
        let texts = self.texts()?;
        let problem = if texts.iter().flatten().any(|text| text.is_empty()) {
            "refusing to delete with an empty --prefix, --from or --to"
        } else if texts.iter().all(Option::is_none) {
            "refusing to delete without a range: pass --prefix, --from or --to"
        } else {
            let [prefix, from, to] = texts;
            return Ok(key_range(prefix, from, to));
        };
        Err(Failure::new(Code::Usage, problem).hint("To delete every key, use --all."))
    }

    /// Returns the prefix, the start key and the end key, for those options that are set.
    fn texts(&self) -> Outcome<[Option<Bytes>; 3]> {
        let [prefix, from, to] = [&self.prefix, &self.from, &self.to]
            .map(|text| text.as_ref().map(|text| self.notation.bytes(text)).transpose());
        Ok([prefix?, from?, to?])
    }
}

/// Returns the range for a prefix, or from one key up to another.
pub(crate) fn key_range<K: AsRef<[u8]>>(prefix: Option<K>, from: Option<K>, to: Option<K>) -> KeyRange {
    let all = KeyRange::all();
    match prefix {
        Some(prefix) => KeyRange::prefix(prefix),
        None => KeyRange {
            from: from.map_or(all.from, |from| KeyRange::new(from..).from),
            to: to.map_or(all.to, |to| KeyRange::new(..to).to),
        },
    }
}

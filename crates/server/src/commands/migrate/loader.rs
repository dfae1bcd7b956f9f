//! Turns keys into commands. A collection of any size is written in pieces that fit into a request and a log entry.

use std::{
    io::{self, BufWriter, Seek, Write},
    mem,
};

use bytes::Bytes;
use coracle_rdb::{self as rdb, Entry, Field, Id, Item, Key, Kind, Limits, StreamState, Value};
use redis::Parser;
use serde_json::{Value as Json, json};
use tempfile::SpooledTempFile;

use super::{
    connection::{Request, encode, read_request},
    deadlines::{Deadlines, unix_millis},
    staging::Staging,
    target::{Purpose, Target, weight},
};
use crate::common::{
    exit::{Code, Failure, Outcome},
    text,
};

/// Far above the largest value that a node accepts.
pub(super) const LIMITS: Limits = Limits { string_bytes_max: 64 << 20, groups_bytes_max: 4_000_000_000 };
/// The [`weight`] at which a piece of a collection is full.
pub(super) const PIECE_WEIGHT: usize = 512 << 10;
/// Maximum number of pending entries that are restored together with their groups.
const RESTORED_PENDING_MAX: usize = 100_000;
/// Size above which a stream's entries wait in a temporary file.
const ENTRIES_IN_MEMORY_BYTES: usize = 8 << 20;

/// Receives a value's items.
pub(super) type Sink<'a> = &'a mut dyn FnMut(Item) -> Outcome;

pub(super) fn rdb_failure(error: rdb::Error) -> Failure {
    let code = if matches!(error, rdb::Error::Io(_)) { Code::Io } else { Code::Damaged };
    Failure::new(code, format!("cannot read the RDB data: {error}"))
}

/// A failure of the RDB reader or of its sink.
pub(super) struct ReadFailure(Failure);

impl From<rdb::Error> for ReadFailure {
    fn from(error: rdb::Error) -> ReadFailure {
        ReadFailure(rdb_failure(error))
    }
}

/// Passes the items that `read` decodes to `sink`.
pub(super) fn read_into<T>(
    sink: Sink<'_>,
    read: impl FnOnce(&mut dyn FnMut(Item) -> Result<(), ReadFailure>) -> Result<T, ReadFailure>,
) -> Outcome<T> {
    read(&mut |item| sink(item).map_err(ReadFailure)).map_err(|ReadFailure(failure)| failure)
}

pub(super) fn temporary_file_failure(error: io::Error) -> Failure {
    Failure::io("cannot use a temporary file", &error).hint("Set TMPDIR to a directory with enough free space.")
}

/// The treatment of a key that the target may already have.
pub(super) enum Existing {
    /// The target was empty.
    None,
    /// The old value is deleted first.
    Delete,
    /// The old value stays unless the new one can be copied.
    Replace(Staging),
}

impl Existing {
    pub(super) fn new(target: &mut Target, overwrites: bool) -> Outcome<Existing> {
        Ok(match overwrites {
            false => Existing::None,
            true if target.may_use_temporary_keys()? => Existing::Replace(Staging::new()),
            true => Existing::Delete,
        })
    }
}

pub(super) struct Loader {
    pub(super) target: Target,
    pub(super) deadlines: Deadlines,
    pub(super) existing: Existing,
    pub(super) keys: u64,
    expired: u64,
}

/// A key that is being written.
struct Writing<'a> {
    key: &'a Key,
    /// The name under which it is written.
    name: Bytes,
    kind: Kind,
    /// Elements that have not been queued yet, and their weight.
    piece: (Vec<Bytes>, usize),
    /// The deadlines of the hash fields in `piece`.
    field_deadlines: Vec<(Bytes, i64)>,
    /// A stream's `XADD` commands and their number. They must follow its groups, which come last.
    entries: Option<(BufWriter<SpooledTempFile>, u64)>,
}

impl Loader {
    pub(super) fn new(mut target: Target, deadlines: Deadlines, overwrites: bool) -> Outcome<Loader> {
        let existing = Existing::new(&mut target, overwrites)?;
        Ok(Loader { target, deadlines, existing, keys: 0, expired: 0 })
    }

    /// Copies a key. `read` provides its items, and returns the size of an element that it had to leave out.
    pub(super) fn key(
        &mut self,
        key: &Key,
        kind: Kind,
        read: impl FnOnce(Sink<'_>) -> Outcome<Option<u64>>,
    ) -> Outcome {
        if !self.target.has_database(key.database)? {
            return Ok(());
        }
        let deadline = key.expires_at.map(|at| self.deadlines.for_key(at));
        if deadline.is_some_and(|at| at <= unix_millis()) {
            self.expired += 1;
            return Ok(());
        }
        if let Existing::Replace(staging) = &mut self.existing {
            staging.make_room(&mut self.target)?;
        }
        let name = match &mut self.existing {
            Existing::Delete => self.push(key, request!["DEL", key.name.clone()]).map(|()| key.name.clone())?,
            // A single `SET` needs no staging.
            Existing::Replace(staging) if kind != Kind::String || deadline.is_some() => staging.add(key),
            _ => key.name.clone(),
        };
        self.keys += 1;
        let mut writing =
            Writing { key, name, kind, piece: (Vec::new(), 0), field_deadlines: Vec::new(), entries: None };
        if let Some(size) = read(&mut |item| self.add(&mut writing, item))? {
            return self.target.give_up(key.database, &key.name, format_args!("value too large: {size} bytes"));
        }
        self.push_piece(&mut writing)?;
        if let Some(at) = deadline {
            self.push(key, request!["PEXPIREAT", writing.name.clone(), at.to_string()])?;
        }
        Ok(())
    }

    /// Copies a key from its `DUMP` payload.
    pub(super) fn payload(&mut self, key: &Key, payload: &[u8]) -> Outcome {
        let payload = rdb::Payload::open(payload, LIMITS).map_err(rdb_failure)?;
        self.key(key, payload.kind(), |sink| read_into(sink, |sink| payload.read(sink)).map(|()| None))
    }

    pub(super) fn library(&mut self, source: Bytes) -> Outcome {
        let header = source.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let name = header.split(u8::is_ascii_whitespace).find_map(|word| word.strip_prefix(b"name="));
        let purpose = Purpose::Library(text::line(name.unwrap_or_default()));
        self.target.push(0, purpose, request!["FUNCTION", "LOAD", "REPLACE", source])
    }

    /// Waits until all keys have been written, and returns a summary.
    pub(super) fn finish(&mut self, verb: &str) -> Outcome<(Json, String)> {
        let failures = match &mut self.existing {
            Existing::Replace(staging) => staging.commit(&mut self.target).map(|()| self.target.failures())?,
            _ => self.target.delete_failed()?,
        };
        let keys = self.keys.saturating_sub(failures);
        let expired = self.expired;
        self.target.confirm()?;
        let libraries = self.target.libraries;
        let mut summary = format!("{verb} {}", text::count(keys, "key", "keys"));
        if libraries > 0 {
            summary += &format!(" and {}", text::count(libraries, "function library", "function libraries"));
        }
        if expired > 0 {
            summary += &format!(", skipped {}", text::count(expired, "expired key", "expired keys"));
        }
        Ok((json!({ "keys": keys, "libraries": libraries, "expired": expired }), summary))
    }

    fn push(&mut self, key: &Key, request: Request) -> Outcome {
        self.target.push(key.database, Purpose::Key(key.name.clone()), request)
    }

    fn add(&mut self, writing: &mut Writing<'_>, item: Item) -> Outcome {
        let (words, deadline) = match item {
            Item::Element(element) => (vec![element], None),
            Item::Member(name, score) => (request![format!("{score:?}"), name], None),
            Item::Field(Field { name, value, expires_at }) => (vec![name, value], expires_at),
            Item::Entry(entry) => return writing.keep(entry).map_err(temporary_file_failure),
            Item::State(state) => return self.push_stream(writing, state),
        };
        let weight = weight(&writing.name, &words);
        if writing.piece.1 + weight > PIECE_WEIGHT {
            self.push_piece(writing)?;
        }
        if let Some(at) = deadline.map(|at| self.deadlines.for_field(at)) {
            writing.field_deadlines.push((words[0].clone(), at));
        }
        writing.piece.0.extend(words);
        writing.piece.1 += weight;
        Ok(())
    }

    fn push_piece(&mut self, writing: &mut Writing<'_>) -> Outcome {
        let (key, (words, _)) = (writing.key, mem::take(&mut writing.piece));
        let command = match writing.kind {
            _ if words.is_empty() => return Ok(()),
            Kind::String => "SET",
            Kind::List => "RPUSH",
            Kind::Set => "SADD",
            Kind::SortedSet => "ZADD",
            Kind::Hash => "HSET",
            Kind::Stream => return Ok(()),
        };
        self.push(key, request![command, writing.name.clone()].into_iter().chain(words).collect())?;
        for fields in mem::take(&mut writing.field_deadlines).chunk_by(|one, other| one.1 == other.1) {
            let at = fields[0].1.to_string();
            let count = fields.len().to_string();
            let start = request!["HPEXPIREAT", writing.name.clone(), at, "FIELDS", count];
            self.push(key, start.into_iter().chain(fields.iter().map(|(name, _)| name.clone())).collect())?;
        }
        Ok(())
    }

    /// Restores an empty stream with the groups, and then adds the entries. No other command can set a consumer's idle
    /// time, or make an ID pending whose entry has been deleted.
    fn push_stream(&mut self, writing: &mut Writing<'_>, mut state: StreamState) -> Outcome {
        let key = writing.key;
        let name = || writing.name.clone();
        let mut room = RESTORED_PENDING_MAX;
        let mut set_id = request!["XSETID", name(), mem::take(&mut state.last_id).to_string()];
        if self.target.major_version >= 7 {
            let added = state.entries_added;
            let deleted = mem::take(&mut state.max_deleted_id);
            set_id.extend(request!["ENTRIESADDED", added.to_string(), "MAXDELETEDID", deleted.to_string()]);
        } else {
            state.assume_counters(0, Id::default());
        }
        let mut claimed = Vec::new();
        for group in &mut state.groups {
            // The oldest IDs are the most likely to have lost their entries.
            claimed.push(group.pending.split_off(room.min(group.pending.len())));
            room -= group.pending.len();
        }
        self.push(key, request!["RESTORE", name(), "0", Value::Stream(Vec::new(), state.clone()).dump()])?;
        if let Some((file, count)) = writing.entries.take() {
            let mut file = file.into_inner().map_err(|error| temporary_file_failure(error.into_error()))?;
            let mut parser = Parser::new();
            let unreadable = || temporary_file_failure(io::ErrorKind::InvalidData.into());
            file.rewind().map_err(temporary_file_failure)?;
            (0..count)
                .try_for_each(|_| self.push(key, read_request(&mut parser, &mut file).ok_or_else(unreadable)?))?;
        }
        self.push(key, set_id)?;
        for (group, pending) in state.groups.iter().zip(claimed) {
            for rdb::Pending { id, consumer, delivered_at, deliveries } in pending {
                let consumer = group.consumers[consumer].name.clone();
                let id = id.to_string();
                let mut claim = request!["XCLAIM", name(), group.name.clone(), consumer, "0", id, "FORCE", "JUSTID"];
                claim.extend(request!["TIME", delivered_at.to_string(), "RETRYCOUNT", deliveries.to_string()]);
                self.push(key, claim)?;
            }
        }
        Ok(())
    }
}

impl Writing<'_> {
    fn keep(&mut self, Entry { id, words }: Entry) -> io::Result<()> {
        let create = || (BufWriter::new(SpooledTempFile::new(ENTRIES_IN_MEMORY_BYTES)), 0);
        let (file, count) = self.entries.get_or_insert_with(create);
        *count += 1;
        file.write_all(&encode(&[request!["XADD", self.name.clone(), id.to_string()], words].concat()))
    }
}

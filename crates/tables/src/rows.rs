//! Row keys and values. `docs/internals/level-layout.md` has the full layout.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_storage::{Result, StorageError};

/// Row kind for current values.
pub const DATA: u8 = b'd';

/// The version byte that starts a row value, unless the row's module defines another.
pub const VERSION: u8 = 2;

/// Builds a row key from a kind, a number and a suffix.
pub fn numbered_key(kind: u8, number: u64, rest: &[u8]) -> Bytes {
    let mut row = BytesMut::with_capacity(9 + rest.len());
    row.put_u8(kind);
    row.put_u64(number);
    row.put_slice(rest);
    row.freeze()
}

/// Decodes a row key from [`numbered_key`] into its number and suffix.
pub fn parse_numbered(row: &[u8]) -> Result<(u64, &[u8])> {
    match row.get(1..).and_then(<[u8]>::split_first_chunk) {
        Some((number, rest)) => Ok((u64::from_be_bytes(*number), rest)),
        None => Err(damaged(row, "its key has no number")),
    }
}

/// Checks a row value's version byte. Returns the rest, which must be at least `len` bytes.
pub fn after_version<'a>(row: &[u8], bytes: &'a [u8], len: usize) -> Result<&'a [u8]> {
    match bytes.split_first() {
        Some((&VERSION, rest)) if rest.len() >= len => Ok(rest),
        Some((&VERSION, _)) | None => Err(damaged(row, "it is truncated")),
        Some((other, _)) => Err(damaged(row, &format!("unsupported version {other}, expected {VERSION}"))),
    }
}

/// Returns the error for an invalid row. It names only the row's kind, because the rest may be a user's key.
pub fn damaged(row: &[u8], what: &str) -> StorageError {
    let kind = &row[..row.len().min(1)];
    StorageError::damaged(format!("a row of kind \"{}\"", kind.escape_ascii()), what)
}

/// Row kind for sessions.
pub const SESSION: u8 = b's';

/// Row kind for cached replies.
pub const REPLY: u8 = b'r';

/// Returns the key of a session's row.
pub fn session_key(id: u64) -> Bytes {
    numbered_key(SESSION, id, &[])
}

/// Returns the key of a stored reply's row.
pub fn reply_key(id: u64, sequence: u64) -> Bytes {
    numbered_key(REPLY, id, &sequence.to_be_bytes())
}

/// Decodes a session row key into the session ID.
pub fn parse_session(row: &[u8]) -> Result<u64> {
    match row {
        [SESSION, id @ ..] if id.len() == 8 => Ok((&id[..]).get_u64()),
        _ => Err(damaged(row, "its key is not a session ID")),
    }
}

/// Decodes a reply row key into the session ID and sequence number.
pub fn parse_reply(row: &[u8]) -> Result<(u64, u64)> {
    match row {
        [REPLY, rest @ ..] if rest.len() == 16 => {
            let mut rest = rest;
            Ok((rest.get_u64(), rest.get_u64()))
        }
        _ => Err(damaged(row, "its key is not a session ID and a sequence number")),
    }
}

/// A stored session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionRow {
    /// The sequence number up to which the client has received all replies.
    pub floor: u64,
    /// The log index at which the session was last used.
    pub last_used: u64,
    /// The maximum number of replies that the session keeps.
    pub pending_max: u32,
}

impl SessionRow {
    /// Encodes the row's value.
    pub fn encode(self) -> Bytes {
        let mut out = BytesMut::with_capacity(21);
        out.put_u8(VERSION);
        out.put_u64(self.floor);
        out.put_u64(self.last_used);
        out.put_u32(self.pending_max);
        out.freeze()
    }

    /// Decodes the value of `row`.
    pub fn decode(row: &[u8], bytes: &[u8]) -> Result<SessionRow> {
        let mut bytes = after_version(row, bytes, 20)?;
        let decoded = SessionRow { floor: bytes.get_u64(), last_used: bytes.get_u64(), pending_max: bytes.get_u32() };
        if bytes.is_empty() { Ok(decoded) } else { Err(damaged(row, "trailing bytes after the session")) }
    }
}

/// A stored reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplyRow {
    /// The write's log index.
    pub index: u64,
    /// The encoded reply.
    pub reply: Bytes,
}

impl ReplyRow {
    /// Encodes the row's value.
    pub fn encode(&self) -> Bytes {
        numbered_key(VERSION, self.index, &self.reply)
    }

    /// Decodes the value of `row`.
    pub fn decode(row: &[u8], mut bytes: Bytes) -> Result<ReplyRow> {
        after_version(row, &bytes, 8)?;
        bytes.advance(1);
        Ok(ReplyRow { index: bytes.get_u64(), reply: bytes })
    }
}

//! The Redis serialization protocol (RESP), versions 2 and 3.

mod decode;
mod encode;
#[cfg(test)]
mod tests;
mod words;

use std::{borrow::Cow, mem};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(crate) use self::{
    decode::{DecodeError, Decoder, RequestLimits},
    words::split,
};

/// The Redis version that the port reports to clients and scripts.
pub(crate) const REDIS_VERSION: &str = "7.2.0";

/// The protocol version. A connection starts in RESP2, and can switch with `HELLO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Protocol {
    #[default]
    Two,
    Three,
}

/// A request's words, starting with the command name.
pub(crate) type Request = Vec<Bytes>;

/// A reply, independent of the protocol version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// A simple string, such as `OK`.
    Status(Cow<'static, str>),
    /// An error, which starts with a code such as `ERR`.
    Error(Cow<'static, str>),
    /// An error that Redis would not return, for an unsupported feature or a Coracle limit. It rolls back a script.
    Refusal(Cow<'static, str>),
    Integer(i64),
    Bulk(Bytes),
    /// Human-readable text.
    Text(String),
    /// A floating-point number, as text. A bulk string in RESP2.
    Double(String),
    /// 1 or 0 in RESP2.
    Boolean(bool),
    /// An arbitrary-size integer, as text. A bulk string in RESP2.
    BigNumber(String),
    /// Bytes in a named format, such as `txt`. A bulk string in RESP2.
    Verbatim([u8; 3], Vec<u8>),
    Null,
    /// A null array, such as the reply to an aborted transaction.
    NullArray,
    Array(Vec<Reply>),
    /// A flat array of alternating keys and values in RESP2.
    Map(Vec<(Reply, Reply)>),
    /// An array of pairs in RESP3, and a flat array in RESP2.
    Pairs(Vec<(Reply, Reply)>),
    /// A map in RESP3, and an array of two-element arrays in RESP2.
    NestedMap(Vec<(Reply, Reply)>),
    /// An array in RESP2.
    Set(Vec<Reply>),
    /// An out-of-band message. An array in RESP2.
    Push(Vec<Reply>),
    /// A reply that is already encoded in the connection's protocol.
    Encoded(Bytes),
}

impl Reply {
    pub(crate) const OK: Reply = Reply::status("OK");

    pub(crate) const fn status(text: &'static str) -> Reply {
        Reply::Status(Cow::Borrowed(text))
    }

    pub(crate) fn error(text: impl Into<Cow<'static, str>>) -> Reply {
        Reply::Error(text.into())
    }

    pub(crate) fn refusal(text: impl Into<Cow<'static, str>>) -> Reply {
        Reply::Refusal(text.into())
    }

    /// Returns the code and message if the reply is an error.
    pub(crate) fn error_text(&self) -> Option<&[u8]> {
        match self {
            Reply::Error(text) | Reply::Refusal(text) => Some(text.as_bytes()),
            Reply::Encoded(bytes) => bytes.strip_prefix(b"-"),
            _ => None,
        }
    }

    /// Returns a map with fixed keys.
    pub(crate) fn map(fields: impl IntoIterator<Item = (&'static str, Reply)>) -> Reply {
        Reply::Map(fields.into_iter().map(|(name, value)| (Reply::Bulk(name.into()), value)).collect())
    }

    /// Copies bytes into a bulk reply.
    pub(crate) fn copy(bytes: impl AsRef<[u8]>) -> Reply {
        Reply::Bulk(Bytes::copy_from_slice(bytes.as_ref()))
    }

    /// Returns a value, or `Null` for an absent one.
    pub(crate) fn value(value: Option<Bytes>) -> Reply {
        value.map_or(Reply::Null, Reply::Bulk)
    }

    pub(crate) fn values(values: impl IntoIterator<Item = Bytes>) -> Reply {
        Reply::Array(values.into_iter().map(Reply::Bulk).collect())
    }

    pub(crate) fn count(count: impl TryInto<i64>) -> Reply {
        Reply::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    /// Returns the reply's approximate memory use.
    pub(crate) fn bytes(&self) -> usize {
        let content = match self {
            Reply::Bulk(bytes) | Reply::Encoded(bytes) => bytes.len(),
            Reply::Text(text) | Reply::Double(text) | Reply::BigNumber(text) => text.len(),
            Reply::Verbatim(_, bytes) => bytes.len(),
            Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => items.iter().map(Reply::bytes).sum(),
            Reply::Map(entries) | Reply::Pairs(entries) | Reply::NestedMap(entries) => {
                entries.iter().map(|(key, value)| key.bytes() + value.bytes()).sum()
            }
            Reply::Status(text) | Reply::Error(text) | Reply::Refusal(text) => text.len(),
            Reply::Integer(_) | Reply::Boolean(_) | Reply::Null | Reply::NullArray => 0,
        };
        mem::size_of::<Reply>() + content
    }
}

impl From<bool> for Reply {
    /// Returns 1 or 0.
    fn from(is_so: bool) -> Reply {
        Reply::Integer(i64::from(is_so))
    }
}

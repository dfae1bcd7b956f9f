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

/// The version of Redis that the port reports to clients and scripts.
pub(crate) const REDIS_VERSION: &str = "7.2.0";

/// Version of the protocol. A connection begins with version 2, and can change it with HELLO.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Protocol {
    #[default]
    Two,
    Three,
}

/// Words of a request. The first is the name of the command.
pub(crate) type Request = Vec<Bytes>;

/// Reply to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// Short text, such as OK.
    Status(Cow<'static, str>),
    /// Error, which begins with a code such as ERR.
    Error(Cow<'static, str>),
    /// Error that Redis would not return, for a feature that Coracle lacks or for one of its limits. It undoes a
    /// script.
    Refusal(Cow<'static, str>),
    Integer(i64),
    Bulk(Bytes),
    /// Text for people.
    Text(String),
    /// Number with decimals, as text. Bulk in version 2.
    Double(String),
    /// 1 or 0 in version 2.
    Boolean(bool),
    /// Integer of any size, as text. Bulk in version 2.
    BigNumber(String),
    /// Bytes in a named format, such as `txt`. Bulk in version 2.
    Verbatim([u8; 3], Vec<u8>),
    /// Absent value.
    Null,
    /// Absent array: the result of an aborted transaction.
    NullArray,
    Array(Vec<Reply>),
    /// Array of pairs in version 2.
    Map(Vec<(Reply, Reply)>),
    /// Array of pairs in version 3, and of all their parts in version 2.
    Pairs(Vec<(Reply, Reply)>),
    /// Map in version 3, and array of two-element arrays in version 2.
    NestedMap(Vec<(Reply, Reply)>),
    /// Array in version 2.
    Set(Vec<Reply>),
    /// Message that belongs to no request. Array in version 2.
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

    /// Returns a copy of some bytes as a reply.
    pub(crate) fn copy(bytes: impl AsRef<[u8]>) -> Reply {
        Reply::Bulk(Bytes::copy_from_slice(bytes.as_ref()))
    }

    /// Returns a value, or `Null` for an absent one.
    pub(crate) fn value(value: Option<Bytes>) -> Reply {
        value.map_or(Reply::Null, Reply::Bulk)
    }

    /// Returns an array of values.
    pub(crate) fn values(values: impl IntoIterator<Item = Bytes>) -> Reply {
        Reply::Array(values.into_iter().map(Reply::Bulk).collect())
    }

    /// Returns a count as an integer.
    pub(crate) fn count(count: impl TryInto<i64>) -> Reply {
        Reply::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    /// Returns the approximate size of the reply in memory.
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

//! Values of scripts.

use std::sync::Arc;

use bytes::Bytes;

use crate::{number, resp::Reply};

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    Nil,
    Bool(bool),
    Number(f64),
    Text(Bytes),
    /// Array whose first index is 1.
    Array(Arc<[Value]>),
    Status(&'static str),
    /// Error that `redis.pcall` or `redis.error_reply` has returned.
    Error(Arc<str>),
}

impl Value {
    pub(super) fn is_true(&self) -> bool {
        !matches!(self, Value::Nil | Value::Bool(false))
    }

    /// Returns a number, or a string with a number, as a number.
    pub(super) fn number(&self) -> Option<f64> {
        match self {
            Value::Number(number) => Some(*number),
            Value::Text(text) => {
                let text = str::from_utf8(text).ok()?.trim();
                let is_hexadecimal = text.starts_with("0x") || text.starts_with("0X");
                if is_hexadecimal { with_base(text, 16) } else { text.parse().ok() }
            }
            _ => None,
        }
    }

    /// Returns a string or a number as text. A number has 14 digits, as in Lua.
    pub(super) fn text(&self) -> Option<Bytes> {
        match self {
            Value::Text(text) => Some(text.clone()),
            Value::Number(number) => Some(number::general(*number, 14).into()),
            _ => None,
        }
    }

    /// Returns a string or a number as an argument of a command. A number has all its digits.
    pub(super) fn argument(&self) -> Option<Bytes> {
        match self {
            Value::Number(number) => Some(number::general(*number, 17).into()),
            other => other.text(),
        }
    }

    /// Returns the name of the type in Lua.
    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Value::Nil => "nil",
            Value::Bool(_) => "boolean",
            Value::Number(_) => "number",
            Value::Text(_) => "string",
            Value::Array(_) | Value::Status(_) | Value::Error(_) => "table",
        }
    }

    /// Returns the size of the value as a reply, which repeats the strings and arrays that the value shares.
    pub(super) fn reply_bytes(&self) -> usize {
        size_of::<Reply>()
            + match self {
                Value::Text(text) => text.len(),
                Value::Error(error) => error.len(),
                Value::Array(items) => items.iter().map(Value::reply_bytes).sum(),
                _ => 0,
            }
    }

    /// Converts the result of a script, as Redis does: numbers lose their decimals, and an array ends at the first nil.
    pub(super) fn into_reply(self) -> Reply {
        match self {
            Value::Nil | Value::Bool(false) => Reply::Null,
            Value::Bool(true) => Reply::Integer(1),
            Value::Number(number) => Reply::Integer(number as i64),
            Value::Text(text) => Reply::Bulk(text),
            Value::Array(items) => {
                let items = items.iter().take_while(|item| !matches!(item, Value::Nil));
                Reply::Array(items.cloned().map(Value::into_reply).collect())
            }
            Value::Status(status) => Reply::Status(status),
            Value::Error(error) => Reply::error(error.to_string()),
        }
    }
}

/// Parses a number with a base from 2 to 36.
pub(super) fn with_base(text: &str, base: u32) -> Option<f64> {
    let prefix = text.get(..2).filter(|prefix| base == 16 && prefix.eq_ignore_ascii_case("0x"));
    let digits = &text[prefix.map_or(0, str::len)..];
    u64::from_str_radix(digits, base).ok().map(|number| number as f64)
}

impl From<&Reply> for Value {
    fn from(reply: &Reply) -> Value {
        let array = |items: &[Reply]| Value::Array(items.iter().map(Value::from).collect());
        match reply {
            Reply::Status(status) => Value::Status(status),
            Reply::Error(error) | Reply::Refusal(error) => Value::Error(Arc::from(&**error)),
            Reply::Integer(number) => Value::Number(*number as f64),
            Reply::Bulk(bytes) => Value::Text(bytes.clone()),
            Reply::Text(text) | Reply::Double(text) => Value::Text(text.clone().into()),
            Reply::Null | Reply::NullArray => Value::Bool(false),
            Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => array(items),
            Reply::Map(entries) | Reply::Pairs(entries) => {
                Value::Array(entries.iter().flat_map(|(key, value)| [key.into(), value.into()]).collect())
            }
        }
    }
}

//! Parsing of the server's replies.

use bytes::Bytes;
use redis::Value;

#[derive(Debug)]
pub(crate) struct ScriptReply {
    /// First element.
    pub(crate) status: String,
    /// Other elements.
    pub(crate) rest: Vec<Value>,
}

/// Parses a script reply. `Err` describes a value that no script returns.
pub(crate) fn parse(value: Value) -> Result<ScriptReply, String> {
    let Value::Array(mut values) = value else { return Err("a single value, expected a list".into()) };
    if values.is_empty() {
        return Err("an empty list".into());
    }
    let status = to_text(&values.remove(0));
    Ok(ScriptReply { status, rest: values })
}

/// Converts a value to text. Long values are shortened.
pub(crate) fn to_text(value: &Value) -> String {
    const TEXT_MAX: usize = 200;
    let text = match value {
        Value::BulkString(bytes) => String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_MAX)]).into_owned(),
        Value::SimpleString(text) => text.clone(),
        Value::Okay => "OK".into(),
        Value::Int(number) => number.to_string(),
        Value::Nil => String::new(),
        Value::Array(values) => format!("a list of {} values", values.len()),
        _ => "a value of an unexpected type".into(),
    };
    text.chars().take(TEXT_MAX).collect()
}

/// Returns a string value's bytes, or `None` for nil.
pub(crate) fn bytes(value: Value) -> Result<Option<Bytes>, String> {
    match value {
        Value::BulkString(bytes) => Ok(Some(bytes.into())),
        Value::Nil => Ok(None),
        _ => Err("expected a string".into()),
    }
}

/// Parses a decimal number.
pub(crate) fn number(value: &Value) -> Result<u64, String> {
    to_text(value).parse().map_err(|_| "expected a number".into())
}

/// Parses alternating names and values, as `HGETALL` returns them.
pub(crate) fn pairs(values: &[Value]) -> Result<Vec<(String, String)>, String> {
    if !values.len().is_multiple_of(2) {
        return Err(format!("a list of {} names and values, expected an even number", values.len()));
    }
    Ok(values.as_chunks().0.iter().map(|[name, value]| (to_text(name), to_text(value))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn string(text: &str) -> Value {
        Value::BulkString(text.into())
    }

    #[test]
    fn script_reply_starts_with_status() {
        let reply = parse(Value::Array(vec![string("done"), Value::Nil])).unwrap();
        assert_eq!((reply.status.as_str(), &reply.rest[..]), ("done", &[Value::Nil][..]));
        for other in [Value::Array(vec![]), Value::Nil, Value::Int(1)] {
            assert!(parse(other).is_err());
        }
    }

    #[test]
    fn unexpected_reply_types_are_rejected() {
        assert_eq!(number(&string("17")), Ok(17));
        assert_eq!(number(&string("secret")), Err("expected a number".into()));
        assert!(!parse(string("secret")).unwrap_err().contains("secret"));
        assert!(bytes(Value::Int(1)).is_err());
        assert!(pairs(&[string("a")]).is_err());
        assert_eq!(pairs(&[string("a"), string("1")]), Ok(vec![("a".into(), "1".into())]));
        assert_eq!(to_text(&string(&"x".repeat(999))).len(), 200);
    }
}

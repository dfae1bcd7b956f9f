//! Encodes replies.

use super::{Protocol, Reply};

const END: &[u8] = b"\r\n";

impl Reply {
    pub(crate) fn encode(&self, protocol: Protocol, out: &mut Vec<u8>) {
        let is_three = protocol == Protocol::Three;
        match self {
            Reply::Status(text) => put_line(b'+', text, out),
            Reply::Error(text) | Reply::Refusal(text) if text.contains(['\r', '\n']) => {
                put_line(b'-', &text.replace(['\r', '\n'], " "), out);
            }
            Reply::Error(text) | Reply::Refusal(text) => put_line(b'-', text, out),
            Reply::Encoded(bytes) => out.extend_from_slice(bytes),
            Reply::Integer(number) => put_number(b':', *number, out),
            Reply::Bulk(bytes) => put_bytes(bytes, out),
            Reply::Text(text) if is_three => put_verbatim(*b"txt", text.as_bytes(), out),
            Reply::Verbatim(format, bytes) if is_three => put_verbatim(*format, bytes, out),
            Reply::Verbatim(_, bytes) => put_bytes(bytes, out),
            Reply::Boolean(is_true) if is_three => put_line(b'#', if *is_true { "t" } else { "f" }, out),
            Reply::Boolean(is_true) => put_number(b':', i64::from(*is_true), out),
            Reply::BigNumber(text) if is_three => put_line(b'(', text, out),
            Reply::Double(text) if is_three => put_line(b',', text, out),
            Reply::Text(text) | Reply::Double(text) | Reply::BigNumber(text) => put_bytes(text.as_bytes(), out),
            Reply::Null | Reply::NullArray if is_three => out.extend_from_slice(b"_\r\n"),
            Reply::Null => out.extend_from_slice(b"$-1\r\n"),
            Reply::NullArray => out.extend_from_slice(b"*-1\r\n"),
            Reply::Array(items) => put_items(b'*', items, protocol, out),
            Reply::Set(items) => put_items(if is_three { b'~' } else { b'*' }, items, protocol, out),
            Reply::Push(items) => put_items(if is_three { b'>' } else { b'*' }, items, protocol, out),
            Reply::Pairs(entries) => {
                put_len(b'*', if is_three { entries.len() } else { 2 * entries.len() }, out);
                for (first, second) in entries {
                    if is_three {
                        put_len(b'*', 2, out);
                    }
                    first.encode(protocol, out);
                    second.encode(protocol, out);
                }
            }
            Reply::NestedMap(entries) if !is_three => {
                put_len(b'*', entries.len(), out);
                for (key, value) in entries {
                    put_len(b'*', 2, out);
                    key.encode(protocol, out);
                    value.encode(protocol, out);
                }
            }
            Reply::Map(entries) | Reply::NestedMap(entries) => {
                if is_three {
                    put_len(b'%', entries.len(), out);
                } else {
                    put_len(b'*', 2 * entries.len(), out);
                }
                for (key, value) in entries {
                    key.encode(protocol, out);
                    value.encode(protocol, out);
                }
            }
        }
    }
}

fn put_items(kind: u8, items: &[Reply], protocol: Protocol, out: &mut Vec<u8>) {
    put_len(kind, items.len(), out);
    items.iter().for_each(|item| item.encode(protocol, out));
}

fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    out.reserve(bytes.len() + 32);
    put_len(b'$', bytes.len(), out);
    out.extend_from_slice(bytes);
    out.extend_from_slice(END);
}

fn put_verbatim(format: [u8; 3], bytes: &[u8], out: &mut Vec<u8>) {
    put_len(b'=', bytes.len() + 4, out);
    out.extend_from_slice(&format);
    out.push(b':');
    out.extend_from_slice(bytes);
    out.extend_from_slice(END);
}

fn put_line(kind: u8, text: &str, out: &mut Vec<u8>) {
    out.push(kind);
    out.extend_from_slice(text.as_bytes());
    out.extend_from_slice(END);
}

fn put_len(kind: u8, len: usize, out: &mut Vec<u8>) {
    put_number(kind, i64::try_from(len).unwrap_or(i64::MAX), out);
}

/// Appends a line with a number. Most replies contain one, and `std::fmt` is several times slower.
fn put_number(kind: u8, number: i64, out: &mut Vec<u8>) {
    let mut digits = [0; 20];
    let mut first = digits.len();
    let mut rest = number.unsigned_abs();
    loop {
        first -= 1;
        digits[first] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    out.push(kind);
    if number < 0 {
        out.push(b'-');
    }
    out.extend_from_slice(&digits[first..]);
    out.extend_from_slice(END);
}

//! The functions of the `string` library whose time is not bounded by the size of their result.

use std::ops::Range;

use mlua::{LuaString, MultiValue, Result, Table, Value};

use super::{
    Args, Module, as_number,
    pattern::{Captured, Matcher, until_nul},
};

/// The characters without which `find` searches for plain text.
const SPECIALS: &[u8] = b"^$*+?.([%-";

/// Returns `find`, `match` and `rep`, and the parts from which the prelude builds `gmatch` and `gsub`.
pub(super) fn open(module: Module<'_>) -> Result<Table> {
    module.add("find", |args| search(args, true))?;
    module.add("match", |args| search(args, false))?;
    module.add("gsub", substitute)?;
    module.add("rep", |args| {
        let text = args.string(0)?.as_bytes();
        let count = args.int(1)?.max(0) as usize;
        args.state.budget.check_size(text.len().saturating_mul(count))?;
        args.lua.create_string(text.repeat(count))
    })?;
    module.add("operands", |args| Ok((args.string(0)?, args.string(1)?)))?;
    module.add("scan", scan)?;
    Ok(module.table)
}

/// Implements `find`, which also returns the match's position, and `match`.
fn search(args: &Args<'_>, is_find: bool) -> Result<MultiValue> {
    let subject = args.string(0)?.as_bytes();
    let pattern = args.string(1)?.as_bytes();
    let first = args.integer_or(2, 1)?;
    let len = subject.len() as i64;
    let from = (if first < 0 { first + len } else { first - 1 }).clamp(0, len) as usize;
    let bounds = |found: &Range<usize>| MultiValue::from_iter([found.start + 1, found.end].map(position));
    let missing = || MultiValue::from_iter([Value::Nil]);
    let is_plain = || args.is_true(3) || !until_nul(&pattern).iter().any(|byte| SPECIALS.contains(byte));
    if is_find && is_plain() {
        let start = memchr::memmem::find(&subject[from..], &pattern).map(|offset| from + offset);
        return Ok(start.map_or_else(missing, |start| bounds(&(start..start + pattern.len()))));
    }
    let mut matcher = Matcher::new(&args.state.budget, &subject, &pattern, true);
    let Some(found) = matcher.search(from, from)? else { return Ok(missing()) };
    let values = if is_find { bounds(&found) } else { MultiValue::new() };
    with_captures(args, values, &matcher, &found, matcher.capture_count().max(usize::from(!is_find)))
}

/// Takes a subject, a pattern, an offset, and the type of `gsub`'s replacement or `nil` for `gmatch`. Returns the
/// offsets of the next match's start and end, and its captures.
fn scan(args: &Args<'_>) -> Result<MultiValue> {
    let subject = args.string(0)?.as_bytes();
    let pattern = args.string(1)?.as_bytes();
    let mut matcher = Matcher::new(&args.state.budget, &subject, &pattern, args.is_true(3));
    let Some(found) = matcher.search(args.integer(2)? as usize, 0)? else { return Ok(MultiValue::new()) };
    let is_key = args.get(3).as_string().is_some_and(|kind| *kind == "table");
    let count = if is_key { 1 } else { matcher.capture_count().max(1) };
    with_captures(args, MultiValue::from_iter([found.start, found.end].map(position)), &matcher, &found, count)
}

fn position(at: usize) -> Value {
    Value::Number(at as f64)
}

/// Appends the first `count` captures to `values`.
fn with_captures(
    args: &Args<'_>,
    mut values: MultiValue,
    matcher: &Matcher<'_>,
    found: &Range<usize>,
    count: usize,
) -> Result<MultiValue> {
    for index in 0..count {
        values.push_back(match matcher.capture(index, found)? {
            Captured::Text(text) => Value::String(args.lua.create_string(text)?),
            Captured::Position(at) => position(at),
        });
    }
    Ok(values)
}

/// Implements `gsub` for a replacement that runs no Lua code.
fn substitute(args: &Args<'_>) -> Result<(LuaString, i32)> {
    let subject = args.string(0)?.as_bytes();
    let pattern = args.string(1)?.as_bytes();
    let max = args.int_or(3, i32::MAX)?;
    if !args.get(2).is_string() && as_number(args.get(2)).is_none() {
        return Err(args.invalid(2, "string/function/table expected"));
    }
    let replacement = args.string(2)?.as_bytes();
    let mut matcher = Matcher::new(&args.state.budget, &subject, &pattern, true);
    let mut out = Vec::new();
    let mut count = 0;
    let mut copied = 0;
    let mut from = 0;
    while count < max
        && let Some(found) = matcher.search(from, 0)?
    {
        out.extend_from_slice(&subject[copied..found.start]);
        let mut rest = replacement.iter().copied();
        while let Some(byte) = rest.next() {
            // A final `%` escapes the NUL that ends a C string.
            match (byte == b'%').then(|| rest.next().unwrap_or(0)) {
                Some(b'0') => out.extend_from_slice(&subject[found.clone()]),
                Some(digit @ b'1'..=b'9') => match matcher.capture(usize::from(digit - b'1'), &found)? {
                    Captured::Text(text) => out.extend_from_slice(text),
                    Captured::Position(at) => out.extend_from_slice(at.to_string().as_bytes()),
                },
                escaped => out.push(escaped.unwrap_or(byte)),
            }
            args.state.budget.check_size(out.len())?;
            matcher.spend(1)?;
        }
        (count, copied, from) = (count + 1, found.end, found.end + usize::from(found.is_empty()));
    }
    out.extend_from_slice(&subject[copied..]);
    Ok((args.lua.create_string(out)?, count))
}

//! Bitmap commands. A bitmap is a string, whose first bit is the highest bit of its first byte.

use std::ops::{BitAnd, BitOr, BitXor, Range};

use bytes::Bytes;
use coracle_level::Expiry;

use super::{Arguments, Keys, Outcome, Spec, keys, strings::padded};
use crate::{
    cpu,
    data::{Db, Result},
    error, number,
    resp::Reply,
};

pub(super) const COMMANDS: &[Spec] = &[
    Spec::read("bitcount", -2, Keys::ONE, bitcount),
    Spec::write("bitfield", -2, Keys::ONE, bitfield),
    Spec::read("bitfield_ro", -2, Keys::ONE, bitfield),
    Spec::write("bitop", -4, Keys::Range(2, -1, 1), bitop),
    Spec::read("bitpos", -3, Keys::ONE, bitpos),
    Spec::read("getbit", 3, Keys::ONE, getbit),
    Spec::write("setbit", 4, Keys::ONE, setbit),
];

/// Number of bits in Redis's largest string. The store permits fewer.
const BITS_MAX: usize = u32::MAX as usize;

/// Parses a bit offset. With a `width`, `#n` means the nth field.
fn offset(word: &[u8], width: Option<u32>) -> Result<usize> {
    let offset = match word.strip_prefix(b"#").zip(width) {
        Some((fields, width)) => number::integer(fields).and_then(|fields| fields.checked_mul(width.into())),
        None => number::integer(word),
    };
    let offset = offset.and_then(|offset| usize::try_from(offset).ok()).filter(|offset| *offset <= BITS_MAX);
    Ok(offset.ok_or_else(|| Reply::error("ERR bit offset is not an integer or out of range"))?)
}

fn bit(bitmap: &[u8], at: usize) -> bool {
    bitmap.get(at / 8).is_some_and(|byte| byte & (0x80 >> (at % 8)) != 0)
}

fn put_bit(bitmap: &mut [u8], at: usize, is_set: bool) {
    let mask = 0x80 >> (at % 8);
    bitmap[at / 8] = if is_set { bitmap[at / 8] | mask } else { bitmap[at / 8] & !mask };
}

fn getbit(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let at = offset(args.word()?, None)?;
    Ok(bit(&db.string(key)?.unwrap_or_default(), at).into())
}

fn setbit(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    const INVALID: &str = "ERR bit is not an integer or out of range";
    let key = args.word()?;
    let at = offset(args.word()?, None)?;
    let is_set = match args.integer_or(INVALID)? {
        value @ (0 | 1) => value == 1,
        _ => return Err(Reply::error(INVALID).into()),
    };
    let old = db.string(key)?.unwrap_or_default();
    if bit(&old, at) != is_set || at / 8 >= old.len() {
        let mut new = padded(db, &old, at / 8 + 1)?;
        put_bit(&mut new, at, is_set);
        db.set_string(key, new, Expiry::Keep)?;
        db.notify(b'$', "setbit", key);
    }
    Ok(bit(&old, at).into())
}

/// Parses a range's optional `BYTE` or `BIT` unit, and returns its width in bits.
fn unit(args: &mut Arguments<'_>) -> Result<usize> {
    match args.option().as_deref() {
        None | Some("BYTE") => Ok(8),
        Some("BIT") => Ok(1),
        Some(_) => Err(error::syntax().into()),
    }
}

/// Returns the bits from the first to the last unit. Negative positions count from the end.
fn bits(bitmap: &[u8], first: i64, last: i64, unit: usize) -> Range<usize> {
    let len = (bitmap.len() * 8 / unit) as i64;
    let position = |at: i64| if at < 0 { (len + at).max(0) } else { at };
    let first = position(first);
    let last = position(last).min(len - 1);
    if first > last { 0..0 } else { first as usize * unit..(last as usize + 1) * unit }
}

/// Returns each byte that a range touches, with its index and with the bits outside the range cleared.
fn masked(bitmap: &[u8], range: Range<usize>, inverts: bool) -> impl Iterator<Item = (usize, u8)> {
    (range.start / 8..range.end.div_ceil(8)).map(move |at| {
        let skipped = range.start.saturating_sub(8 * at);
        let excess = (8 * at + 8).saturating_sub(range.end);
        (at, (if inverts { !bitmap[at] } else { bitmap[at] }) & (0xff >> skipped) & (0xff << excess))
    })
}

fn bitcount(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let Some(bitmap) = db.string(args.word()?)? else { return Ok(Reply::Integer(0)) };
    let range = match args.len() {
        0 => 0..8 * bitmap.len(),
        2 | 3 => match (args.integer()?, args.integer()?) {
            (first, last) if first < 0 && last < first => 0..0,
            (first, last) => bits(&bitmap, first, last, unit(&mut args)?),
        },
        _ => return Err(error::syntax().into()),
    };
    db.spend(range.len())?;
    Ok(Reply::Integer(masked(&bitmap, range, false).map(|(_, byte)| i64::from(byte.count_ones())).sum()))
}

fn bitpos(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let wanted = args.integer()?;
    if !matches!(wanted, 0 | 1) {
        return Err(Reply::error("ERR The bit argument must be 1 or 0.").into());
    }
    let Some(bitmap) = db.string(key)? else { return Ok(Reply::Integer(-wanted)) };
    let has_end = args.len() >= 2;
    let range = match args.len() {
        0 => 0..8 * bitmap.len(),
        1 => bits(&bitmap, args.integer()?, -1, 8),
        2 | 3 => {
            let first = args.integer()?;
            let mut last = args;
            args.next();
            let unit = unit(&mut args)?;
            bits(&bitmap, first, last.integer()?, unit)
        }
        _ => return Err(error::syntax().into()),
    };
    db.spend(range.len())?;
    Ok(match masked(&bitmap, range.clone(), wanted == 0).find(|(_, byte)| *byte != 0) {
        Some((at, byte)) => Reply::count(8 * at + byte.leading_zeros() as usize),
        // Without an end, the string counts as padded with zeros.
        None if wanted == 0 && !has_end && !range.is_empty() => Reply::count(range.end),
        None => Reply::Integer(-1),
    })
}

fn bitop(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let name = args.option().unwrap_or_default();
    let target = args.word()?;
    let sources = args.rest();
    let combine: fn(u8, &mut dyn Iterator<Item = u8>) -> u8 = match &*name {
        "NOT" if sources.len() > 1 => {
            return Err(Reply::error("ERR BITOP NOT must be called with a single source key.").into());
        }
        "DIFF" | "DIFF1" | "ANDOR" if sources.len() < 2 => {
            return Err(Reply::error(format!("ERR BITOP {name} must be called with at least two source keys.")).into());
        }
        "AND" => |first, others| others.fold(first, u8::bitand),
        "OR" => |first, others| others.fold(first, u8::bitor),
        "XOR" => |first, others| others.fold(first, u8::bitxor),
        "NOT" => |first, _| !first,
        "DIFF" => |first, others| first & !others.fold(0, u8::bitor),
        "DIFF1" => |first, others| !first & others.fold(0, u8::bitor),
        "ANDOR" => |first, others| first & others.fold(0, u8::bitor),
        "ONE" => |first, others| {
            let (any, several) = others.fold((first, 0), |(any, several), byte| (any | byte, several | any & byte));
            any & !several
        },
        _ => return Err(error::syntax().into()),
    };
    let sources = sources.iter().map(|key| Ok(db.string(key)?.unwrap_or_default())).collect::<Result<Vec<_>>>()?;
    let len = sources.iter().map(|source| source.len()).max().unwrap_or(0);
    if len == 0 {
        keys::delete(db, target)?;
        return Ok(Reply::Integer(0));
    }
    db.spend(len.saturating_mul(sources.len()))?;
    let combine_at = |at| {
        let mut bytes = sources.iter().map(|source: &Bytes| source.get(at).copied().unwrap_or(0));
        combine(bytes.next().unwrap_or(0), &mut bytes)
    };
    let result: Vec<u8> = (0..len).map(combine_at).collect();
    db.set_string(target, result, Expiry::Never)?;
    db.notify(b'$', "set", target);
    Ok(Reply::count(len))
}

#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy)]
enum Action {
    Get,
    Set(i64),
    Add(i64),
}

/// An integer field in a bitmap, and the action to apply to it.
struct Field {
    is_signed: bool,
    bits: Range<usize>,
    action: Action,
    overflow: Overflow,
}

impl Field {
    fn parse(args: &mut Arguments<'_>, name: &str, overflow: Overflow) -> Result<Field> {
        const INVALID_TYPE: &str =
            "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.";
        let (is_signed, width) = match args.word()?.split_first().map(|(sign, width)| (*sign, number::integer(width))) {
            Some((b'i', Some(width @ 1..=64))) => (true, width as u32),
            Some((b'u', Some(width @ 1..=63))) => (false, width as u32),
            _ => return Err(Reply::error(INVALID_TYPE).into()),
        };
        let start = offset(args.word()?, Some(width))?;
        let action = match name {
            "GET" => Action::Get,
            "SET" => Action::Set(args.integer()?),
            _ => Action::Add(args.integer()?),
        };
        Ok(Field { is_signed, bits: start..start.saturating_add(width as usize), action, overflow })
    }

    /// Returns the values that the field can hold.
    fn values(&self) -> Range<i128> {
        let count = 1_i128 << self.bits.len();
        if self.is_signed { -count / 2..count / 2 } else { 0..count }
    }

    fn wrap(&self, value: i128) -> i128 {
        let Range { start, end } = self.values();
        (value - start).rem_euclid(end - start) + start
    }

    /// Executes the action, and returns the field's old and new value, or `None` if it overflows and must fail.
    fn apply(&self, bitmap: &mut [u8]) -> Option<(i128, i128)> {
        let old = self.wrap(self.bits.clone().fold(0, |sum, at| sum << 1 | i128::from(bit(bitmap, at))));
        let wanted = match self.action {
            Action::Get => return Some((old, old)),
            Action::Set(value) if !self.is_signed => value.cast_unsigned().into(),
            Action::Set(value) => value.into(),
            Action::Add(amount) => old + i128::from(amount),
        };
        let new = match self.overflow {
            Overflow::Wrap => self.wrap(wanted),
            Overflow::Saturate => wanted.clamp(self.values().start, self.values().end - 1),
            Overflow::Fail => Some(wanted).filter(|wanted| self.values().contains(wanted))?,
        };
        self.bits.clone().rev().enumerate().for_each(|(shift, at)| put_bit(bitmap, at, new >> shift & 1 == 1));
        Some((old, new))
    }
}

fn bitfield(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let key = args.word()?;
    let mut fields = Vec::new();
    let mut overflow = Overflow::Wrap;
    while let Some(name) = args.option() {
        match (&*name, args.len()) {
            ("GET", 2..) | ("SET" | "INCRBY", 3..) => fields.push(Field::parse(&mut args, &name, overflow)?),
            ("OVERFLOW", 1..) => {
                overflow = match args.option().as_deref() {
                    Some("WRAP") => Overflow::Wrap,
                    Some("SAT") => Overflow::Saturate,
                    Some("FAIL") => Overflow::Fail,
                    _ => return Err(Reply::error("ERR Invalid OVERFLOW type specified").into()),
                }
            }
            _ => return Err(error::syntax().into()),
        }
    }
    let end = fields.iter().filter(|field| !matches!(field.action, Action::Get)).map(|field| field.bits.end).max();
    if end.is_some() && args.command == "bitfield_ro" {
        return Err(Reply::error("ERR BITFIELD_RO only supports the GET subcommand").into());
    }
    db.spend(cpu::ITEM * fields.len())?;
    let old = db.string(key)?.unwrap_or_default();
    let mut new = padded(db, &old, end.unwrap_or(0).div_ceil(8))?;
    let has_grown = new.len() > old.len();
    let mut has_written = false;
    let mut replies = Vec::new();
    for field in &fields {
        let Some((before, after)) = field.apply(&mut new) else {
            replies.push(Reply::Null);
            continue;
        };
        // As in Redis, a write counts even if a later one undoes it.
        has_written |= before != after || (has_grown && !matches!(field.action, Action::Get));
        replies.push(Reply::Integer(if matches!(field.action, Action::Set(_)) { before } else { after } as i64));
    }
    // The string also grows for a write that overflows and fails, but that is not an event.
    if has_grown || has_written {
        db.set_string(key, new, Expiry::Keep)?;
    }
    if has_written {
        db.notify(b'$', "setbit", key);
    }
    Ok(Reply::Array(replies))
}

//! The `cmsgpack` library.

use mlua::{Error, MultiValue, Result, Table, Value};
use rmp::{Marker, encode};

use super::{Args, Module, NESTING_MAX, RESULTS_MAX, array_shape, as_number};
use crate::script::budget::allocate;

/// Depth at which tables are packed as `nil`, which also breaks cycles.
const DEPTH_MAX: usize = 16;

pub(super) fn open(module: Module<'_>) -> Result<Table> {
    module.add("pack", |args| {
        if args.values.is_empty() {
            return Err(Error::runtime("bad argument #0 to 'pack' (MessagePack pack needs input.)"));
        }
        let mut out = Vec::new();
        args.values.iter().try_for_each(|value| pack(args, value, 0, &mut out))?;
        args.lua.create_string(out)
    })?;
    module.add("unpack", |args| unpack(args, 0, 0))?;
    module.add("unpack_one", |args| unpack(args, 1, args.int_or(1, 0)?))?;
    module.add("unpack_limit", |args| unpack(args, args.int(1)?, args.int_or(2, 0)?))?;
    module.table.raw_set("_NAME", "cmsgpack")?;
    module.table.raw_set("_VERSION", "lua-cmsgpack 0.4.0")?;
    Ok(module.table)
}

fn pack(args: &Args<'_>, value: &Value, depth: usize, out: &mut Vec<u8>) -> Result<()> {
    args.state.budget.check_size(out.len())?;
    match (value, as_number(value)) {
        (Value::String(text), _) => {
            encode::write_str_len(out, text.as_bytes().len() as u32).map_err(Error::runtime)?;
            out.extend_from_slice(&text.as_bytes());
        }
        (Value::Boolean(is_true), _) => encode::write_bool(out, *is_true).map_err(Error::runtime)?,
        (_, Some(number)) if number.fract() == 0.0 && (i64::MIN as f64..i64::MAX as f64).contains(&number) => {
            encode::write_sint(out, number as i64).map_err(Error::runtime)?;
        }
        (_, Some(number)) if f64::from(number as f32) == number => {
            encode::write_f32(out, number as f32).map_err(Error::runtime)?;
        }
        (_, Some(number)) => encode::write_f64(out, number).map_err(Error::runtime)?,
        (Value::Table(table), _) if depth < DEPTH_MAX => {
            args.state.budget.check()?;
            if let Some((len, _)) = array_shape(table)?.filter(|(count, max)| count == max) {
                encode::write_array_len(out, len as u32).map_err(Error::runtime)?;
                return table.sequence_values().try_for_each(|item| pack(args, &item?, depth + 1, out));
            }
            encode::write_map_len(out, table.pairs::<Value, Value>().count() as u32).map_err(Error::runtime)?;
            table.for_each(|key, value| [key, value].iter().try_for_each(|part| pack(args, part, depth + 1, out)))?;
        }
        _ => encode::write_nil(out).map_err(Error::runtime)?,
    }
    Ok(())
}

/// Returns the next value's offset, or -1 at the end, followed by up to `limit` values. Without a limit and an offset,
/// returns all values and no offset.
fn unpack(args: &Args<'_>, limit: i32, offset: i32) -> Result<MultiValue> {
    let input = args.string(0)?.as_bytes();
    if offset < 0 || limit < 0 {
        let len = input.len();
        return Err(Error::runtime(format!("Invalid request to unpack with offset of {offset} and limit of {len}.")));
    }
    let beyond = || Error::runtime(format!("Start offset {offset} greater than input length {}.", input.len()));
    let mut reader = Reader { args, rest: input.get(offset as usize..).ok_or_else(beyond)?, depth: 0 };
    let mut values = MultiValue::new();
    let is_all = limit == 0 && offset == 0;
    while !reader.rest.is_empty() && (is_all || (values.len() as i32) < limit) {
        if values.len() == RESULTS_MAX {
            return Err(Error::runtime("too many return values at once; use unpack_one or unpack_limit instead."));
        }
        values.push_back(allocate(args.lua, reader.rest.len(), || reader.value())?);
    }
    if !is_all {
        let next = if reader.rest.is_empty() { -1.0 } else { (input.len() - reader.rest.len()) as f64 };
        values.push_front(Value::Number(next));
    }
    Ok(values)
}

struct Reader<'a> {
    args: &'a Args<'a>,
    rest: &'a [u8],
    depth: usize,
}

impl<'a> Reader<'a> {
    fn take(&mut self, len: u64) -> Result<&'a [u8]> {
        self.rest.split_off(..len as usize).ok_or_else(|| Error::runtime("Missing bytes in input."))
    }

    /// Reads a big-endian integer.
    fn unsigned(&mut self, len: u64) -> Result<u64> {
        Ok(self.take(len)?.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
    }

    fn value(&mut self) -> Result<Value> {
        let marker = Marker::from_u8(self.unsigned(1)? as u8);
        let operand = match marker {
            Marker::FixPos(small) | Marker::FixStr(small) | Marker::FixArray(small) | Marker::FixMap(small) => {
                small.into()
            }
            Marker::U8 | Marker::I8 | Marker::Str8 => self.unsigned(1)?,
            Marker::U16 | Marker::I16 | Marker::Str16 | Marker::Array16 | Marker::Map16 => self.unsigned(2)?,
            Marker::U32 | Marker::I32 | Marker::F32 | Marker::Str32 | Marker::Array32 | Marker::Map32 => {
                self.unsigned(4)?
            }
            Marker::U64 | Marker::I64 | Marker::F64 => self.unsigned(8)?,
            _ => 0,
        };
        Ok(Value::Number(match marker {
            Marker::Null => return Ok(Value::Nil),
            Marker::True | Marker::False => return Ok(Value::Boolean(marker == Marker::True)),
            Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32 => {
                return self.args.lua.create_string(self.take(operand)?).map(Value::String);
            }
            Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => return self.table(operand, false),
            Marker::FixMap(_) | Marker::Map16 | Marker::Map32 => return self.table(operand, true),
            Marker::FixPos(_) | Marker::U8 | Marker::U16 | Marker::U32 => operand as f64,
            Marker::FixNeg(number) => number.into(),
            Marker::I8 => (operand as i8).into(),
            Marker::I16 => (operand as i16).into(),
            Marker::I32 => (operand as i32).into(),
            // Redis reads both as signed.
            Marker::I64 | Marker::U64 => operand as i64 as f64,
            Marker::F32 => f32::from_bits(operand as u32).into(),
            Marker::F64 => f64::from_bits(operand),
            // Redis supports neither the binary nor the extension types.
            _ => return Err(Error::runtime("Bad data format in input.")),
        }))
    }

    fn table(&mut self, len: u64, is_map: bool) -> Result<Value> {
        if self.depth == NESTING_MAX {
            return Err(Error::runtime(format!("input nests too deeply: maximum {NESTING_MAX} levels")));
        }
        self.depth += 1;
        let table = self.args.lua.create_table()?;
        for index in 1..=len {
            self.args.state.budget.check()?;
            let key = if is_map { self.value()? } else { Value::Number(index as f64) };
            table.raw_set(key, self.value()?)?;
        }
        self.depth -= 1;
        Ok(Value::Table(table))
    }
}

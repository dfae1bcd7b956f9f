//! `cjson.encode`.

use mlua::{Error, Result, Table, Value};

use super::Settings;
use crate::script::library::{Args, NESTING_MAX, array_shape, as_number, number_text, type_name};

pub(super) fn encode(args: &Args<'_>, value: &Value, settings: &Settings) -> Result<Vec<u8>> {
    let mut encoder = Encoder { args, settings, out: Vec::new(), depth: 0 };
    encoder.value(value)?;
    Ok(encoder.out)
}

struct Encoder<'a> {
    args: &'a Args<'a>,
    settings: &'a Settings,
    out: Vec<u8>,
    depth: usize,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value) -> Result<()> {
        let Value::Table(table) = value else { return self.scalar(value) };
        self.depth += 1;
        let result = match self.array_len(table)? {
            0 => self.object(table),
            len => self.array(table, len),
        };
        self.depth -= 1;
        result
    }

    fn array(&mut self, table: &Table, len: usize) -> Result<()> {
        for index in 1..=len {
            self.out.push(if index == 1 { b'[' } else { b',' });
            self.value(&table.raw_get(index)?)?;
        }
        self.out.push(b']');
        Ok(())
    }

    fn object(&mut self, table: &Table) -> Result<()> {
        self.out.push(b'{');
        for (index, entry) in table.pairs().enumerate() {
            let (key, value) = entry?;
            self.key(&key, index)?;
            self.value(&value)?;
        }
        self.out.push(b'}');
        Ok(())
    }

    /// Returns a table's length, or 0 if it is an object.
    fn array_len(&self, table: &Table) -> Result<usize> {
        self.args.state.budget.check()?;
        if self.depth > self.settings.encode_depth_max.min(NESTING_MAX) {
            return Err(Error::runtime(format!("Cannot serialise, excessive nesting ({})", self.depth)));
        }
        let Settings { sparse_ratio, sparse_safe, converts_sparse, .. } = *self.settings;
        let (count, max) = array_shape(table)?.unwrap_or_default();
        match sparse_ratio > 0 && max > count.saturating_mul(sparse_ratio) && max > sparse_safe {
            false => Ok(max),
            true if converts_sparse => Ok(0),
            true => Err(unsupported("table", "excessively sparse array")),
        }
    }

    fn key(&mut self, key: &Value, index: usize) -> Result<()> {
        self.out.extend((index > 0).then_some(b','));
        match (key, as_number(key)) {
            (Value::String(text), _) => self.string(&text.as_bytes())?,
            (_, Some(number)) => self.string(self.number(number)?.as_bytes())?,
            _ => return Err(unsupported(type_name(key), "table key must be a number or string")),
        }
        self.out.push(b':');
        Ok(())
    }

    fn scalar(&mut self, value: &Value) -> Result<()> {
        self.args.state.budget.check()?;
        self.args.state.budget.check_size(self.out.len())?;
        match (value, as_number(value)) {
            (Value::String(text), _) => self.string(&text.as_bytes())?,
            (_, Some(number)) => self.out.extend_from_slice(self.number(number)?.as_bytes()),
            (Value::Boolean(is_true), _) => self.out.extend_from_slice(if *is_true { b"true" } else { b"false" }),
            _ if value.is_nil() || value.is_null() => self.out.extend_from_slice(b"null"),
            _ => return Err(unsupported(type_name(value), "type not supported")),
        }
        Ok(())
    }

    fn number(&self, number: f64) -> Result<String> {
        match self.settings.encodes_invalid {
            Some(false) if !number.is_finite() => Err(unsupported("number", "must not be NaN or Inf")),
            Some(true) if number.is_nan() => Ok("nan".to_owned()),
            None if !number.is_finite() => Ok("null".to_owned()),
            _ => Ok(number_text(number, self.settings.digits as i32)),
        }
    }

    fn string(&mut self, text: &[u8]) -> Result<()> {
        self.out.push(b'"');
        for piece in text.chunks(1 << 16) {
            self.args.state.budget.check_size(self.out.len())?;
            for &byte in piece {
                let digit = |value: u8| b"0123456789abcdef"[usize::from(value)];
                match byte {
                    b'"' | b'\\' | b'/' => self.out.extend([b'\\', byte]),
                    8..=10 | 12 | 13 => self.out.extend([b'\\', b"btn.fr"[usize::from(byte - 8)]]),
                    0..32 | 127 => self.out.extend([b'\\', b'u', b'0', b'0', digit(byte >> 4), digit(byte & 15)]),
                    _ => self.out.push(byte),
                }
            }
        }
        self.out.push(b'"');
        Ok(())
    }
}

fn unsupported(kind: &str, problem: &str) -> Error {
    Error::runtime(format!("Cannot serialise {kind}: {problem}"))
}

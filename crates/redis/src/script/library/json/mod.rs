//! The `cjson` library.
//!
//! It does not use a JSON crate, because scripts rely on what those reject or change: strings that are not UTF-8,
//! hexadecimal numbers, a depth of 1,000, 14 digits per number, and the text of errors.

mod decode;
mod encode;

use std::{cell::Cell, ops::RangeInclusive, rc::Rc};

use mlua::{Result, Table, Value};

use super::{Args, MESSAGE_BYTES_MAX, Module, pattern::until_nul};

const COUNTS: RangeInclusive<usize> = 0..=i32::MAX as usize;
const DEPTHS: RangeInclusive<usize> = 1..=i32::MAX as usize;

/// The options that a script can change for the rest of its run.
#[derive(Clone, Copy)]
pub(super) struct Settings {
    encode_depth_max: usize,
    decode_depth_max: usize,
    digits: usize,
    /// Whether a sparse array becomes an object instead of an error.
    converts_sparse: bool,
    /// An array is sparse if it is this many times as long as its number of items, and longer than `sparse_safe`.
    sparse_ratio: usize,
    sparse_safe: usize,
    /// Whether to write NaN and infinity as they are. With `None`, they become `null`.
    encodes_invalid: Option<bool>,
    decodes_invalid: bool,
    /// Has no effect, but can be read back.
    keeps_buffer: bool,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            encode_depth_max: 1000,
            decode_depth_max: 1000,
            digits: 14,
            converts_sparse: false,
            sparse_ratio: 2,
            sparse_safe: 10,
            encodes_invalid: Some(false),
            decodes_invalid: true,
            keeps_buffer: true,
        }
    }
}

pub(super) fn open(module: Module<'_>, settings: &Rc<Cell<Settings>>) -> Result<Table> {
    let json = Json { module, settings };
    json.add("encode", |args, settings| args.lua.create_string(encode::encode(args, only(args)?, settings)?))?;
    json.add("decode", |args, settings| only(args).and_then(|_| decode::decode(args, settings)))?;
    json.add("encode_max_depth", |args, it| count(args, 0, DEPTHS, &mut it.encode_depth_max))?;
    json.add("decode_max_depth", |args, it| count(args, 0, DEPTHS, &mut it.decode_depth_max))?;
    json.add("encode_number_precision", |args, it| count(args, 0, 1..=14, &mut it.digits))?;
    json.add("encode_keep_buffer", |args, it| switch(args, &mut it.keeps_buffer))?;
    json.add("decode_invalid_numbers", |args, it| switch(args, &mut it.decodes_invalid))?;
    json.add("encode_sparse_array", |args, it| {
        let converts = switch(args, &mut it.converts_sparse)?;
        Ok((converts, count(args, 1, COUNTS, &mut it.sparse_ratio)?, count(args, 2, COUNTS, &mut it.sparse_safe)?))
    })?;
    json.add("encode_invalid_numbers", |args, it| {
        match args.get(0) {
            Value::Nil => {}
            Value::String(word) if *word == "null" => it.encodes_invalid = None,
            _ => it.encodes_invalid = Some(switch(args, &mut false)?),
        }
        it.encodes_invalid.map_or_else(|| args.lua.pack("null"), |is_on| Ok(Value::Boolean(is_on)))
    })?;
    let Json { module, .. } = json;
    module.add("new", |args| open(Module::new(args.lua, args.state)?, &Rc::default()))?;
    module.table.raw_set("null", Value::NULL)?;
    module.table.raw_set("_NAME", "cjson")?;
    module.table.raw_set("_VERSION", "2.1.0")?;
    Ok(module.table)
}

/// A module whose functions share their settings.
struct Json<'a> {
    module: Module<'a>,
    settings: &'a Rc<Cell<Settings>>,
}

impl Json<'_> {
    fn add<R: mlua::IntoLuaMulti + 'static>(
        &self,
        name: &'static str,
        run: fn(&Args<'_>, &mut Settings) -> Result<R>,
    ) -> Result<()> {
        let shared = self.settings.clone();
        self.module.add(name, move |args| {
            let mut settings = shared.get();
            let count = if name == "encode_sparse_array" { 3 } else { 1 };
            if name.contains('_') && args.values.len() > count {
                return Err(args.invalid(count, "found too many arguments"));
            }
            let result = run(args, &mut settings);
            shared.set(settings);
            result
        })
    }
}

fn only<'a>(args: &'a Args<'_>) -> Result<&'a Value> {
    if args.values.len() == 1 { Ok(args.get(0)) } else { Err(args.invalid(0, "expected 1 argument")) }
}

/// Sets a numeric option if there is an argument for it, and returns its value.
fn count(args: &Args<'_>, at: usize, range: RangeInclusive<usize>, option: &mut usize) -> Result<usize> {
    let value = usize::try_from(args.int_or(at, *option as i32)?).ok().filter(|value| range.contains(value));
    let invalid = || args.invalid(0, format!("expected integer between {} and {}", range.start(), range.end()));
    *option = value.ok_or_else(invalid)?;
    Ok(*option)
}

/// Like [`count`], for a boolean option.
fn switch(args: &Args<'_>, option: &mut bool) -> Result<bool> {
    match args.get(0) {
        Value::Nil => {}
        Value::Boolean(is_on) => *option = *is_on,
        Value::String(word) if *word == "on" || *word == "off" => *option = *word == "on",
        _ => {
            let word = args.string(0)?.as_bytes();
            let shown = String::from_utf8_lossy(until_nul(&word[..word.len().min(MESSAGE_BYTES_MAX)]));
            return Err(args.invalid(0, format!("invalid option '{shown}'")));
        }
    }
    Ok(*option)
}

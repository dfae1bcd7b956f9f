//! The functions that scripts and the prelude call in Rust.

mod bit;
mod errors;
mod json;
mod math;
mod msgpack;
mod packing;
mod pattern;
mod strings;

use std::{cell::Cell, fmt::Display, rc::Rc, time::Instant};

use mlua::{Error, Function, IntoLuaMulti, Lua, LuaString, MultiValue, Result, Table, Value};

pub(super) use self::errors::{PRELUDE, Rejection, is_out_of_memory, root_cause};
use super::{Digest, Limits, budget::Budget};
use crate::{number, resp::REDIS_VERSION};

/// Maximum number of values that a function returns. Rust can refer to fewer than 8,000 Lua values at a time.
const RESULTS_MAX: usize = 7900;
/// Maximum nesting depth in JSON and MessagePack. Each level refers to up to three Lua values.
const NESTING_MAX: usize = 2500;
/// Maximum length of a line that `redis.log` writes.
const MESSAGE_BYTES_MAX: usize = 1024;

pub(super) struct State {
    pub(super) budget: Budget,
    pub(super) uses_resp3: Cell<bool>,
    /// The script line that raised the latest error.
    pub(super) error_line: Cell<Option<usize>>,
    /// The size of the Rust errors that scripts have caught since they were last collected.
    caught_bytes: Cell<usize>,
    /// The 48-bit generator state behind `math.random`.
    random: Cell<u64>,
    json: Rc<Cell<json::Settings>>,
}

impl State {
    pub(super) fn new() -> State {
        State {
            budget: Budget::new(),
            uses_resp3: Cell::new(false),
            error_line: Cell::new(None),
            caught_bytes: Cell::new(0),
            random: Cell::new(0),
            json: Rc::default(),
        }
    }

    /// Forgets everything about the previous run.
    pub(super) fn start(&self, limits: Limits, started: Instant) {
        self.budget.start(limits, started);
        self.error_line.set(None);
        self.uses_resp3.set(false);
        self.random.set(fastrand::u64(..));
        self.json.take();
    }
}

/// Returns the prelude's own helpers, and the libraries from which it builds the globals.
pub(super) fn open(lua: &Lua, state: &Rc<State>) -> Result<(Table, Table)> {
    let native = Module::new(lua, state)?;
    let version = REDIS_VERSION.split('.').fold(0, |sum, part| sum << 8 | part.parse::<u32>().unwrap_or(0));
    native.table.raw_set("REDIS_VERSION", REDIS_VERSION)?;
    native.table.raw_set("REDIS_VERSION_NUM", version)?;
    let shared = state.clone();
    native
        .table
        .raw_set("explain", lua.create_function(move |lua, problem| errors::explain(lua, &shared, problem))?)?;
    native.add("check", |_| Ok(()))?;
    native.add("log", log)?;
    native.add("to_int", |args| Ok(args.int(0).ok()))?;
    for (library, name) in [("string", "format"), ("table", "concat")] {
        let original: Function = lua.globals().get::<Table>(library)?.get(name)?;
        native.add(name, move |args| forward(args, &original))?;
    }
    native.add("sha1hex", |args| {
        Ok(args.string(0).map_or_else(|_| Digest::of(b""), |text| Digest::of(&text.as_bytes())).to_string())
    })?;
    native.add("use_resp3", |args| {
        args.state.uses_resp3.set(args.get(0) == &Value::Boolean(true));
        Ok(())
    })?;
    let libraries = [
        ("bit", bit::open(Module::new(lua, state)?)?),
        ("cjson", json::open(Module::new(lua, state)?, &state.json)?),
        ("cmsgpack", msgpack::open(Module::new(lua, state)?)?),
        ("math", math::open(Module::new(lua, state)?)?),
        ("string", strings::open(Module::new(lua, state)?)?),
        ("struct", packing::open(Module::new(lua, state)?)?),
    ];
    Ok((native.table, lua.create_table_from(libraries)?))
}

/// A table of functions under construction.
struct Module<'a> {
    lua: &'a Lua,
    state: &'a Rc<State>,
    table: Table,
}

impl<'a> Module<'a> {
    fn new(lua: &'a Lua, state: &'a Rc<State>) -> Result<Module<'a>> {
        Ok(Module { lua, state, table: lua.create_table()? })
    }

    fn add<R: IntoLuaMulti>(&self, name: &'static str, run: impl Fn(&Args<'_>) -> Result<R> + 'static) -> Result<()> {
        let state = self.state.clone();
        let function = self.lua.create_function(move |lua, values| {
            state.budget.check()?;
            run(&Args { lua, state: &state, name, values }).map_err(|error| errors::raised(lua, &state, &error))
        })?;
        self.table.raw_set(name, function)
    }
}

/// A function's arguments, numbered from 0, with the conversions and errors of Lua 5.1.
struct Args<'a> {
    lua: &'a Lua,
    state: &'a Rc<State>,
    name: &'static str,
    values: MultiValue,
}

impl Args<'_> {
    fn get(&self, at: usize) -> &Value {
        self.values.get(at).unwrap_or(&Value::Nil)
    }

    fn invalid(&self, at: usize, problem: impl Display) -> Error {
        Error::runtime(format!("bad argument #{} to '{}' ({problem})", at + 1, self.name))
    }

    fn mistyped(&self, at: usize, expected: &str) -> Error {
        self.invalid(at, format!("{expected} expected, got {}", self.values.get(at).map_or("no value", type_name)))
    }

    fn number(&self, at: usize) -> Result<f64> {
        if let Some(number) = as_number(self.get(at)) {
            return Ok(number);
        }
        // Parsing a long string takes time.
        self.state.budget.check()?;
        self.lua.coerce_number(self.get(at).clone())?.ok_or_else(|| self.mistyped(at, "number"))
    }

    fn integer(&self, at: usize) -> Result<i64> {
        self.number(at).map(truncate)
    }

    fn integer_or(&self, at: usize, default: i64) -> Result<i64> {
        if self.get(at).is_nil() { Ok(default) } else { self.integer(at) }
    }

    /// Like [`Args::integer`], for a parameter of the C type `int`.
    fn int(&self, at: usize) -> Result<i32> {
        self.integer(at).map(|number| number as i32)
    }

    fn int_or(&self, at: usize, default: i32) -> Result<i32> {
        self.integer_or(at, default.into()).map(|number| number as i32)
    }

    fn is_true(&self, at: usize) -> bool {
        !matches!(self.get(at), Value::Nil | Value::Boolean(false))
    }

    fn string(&self, at: usize) -> Result<LuaString> {
        match (self.get(at), as_number(self.get(at))) {
            (Value::String(text), _) => Ok(text.clone()),
            (_, Some(number)) => self.lua.create_string(number_text(number, 14)),
            _ => Err(self.mistyped(at, "string")),
        }
    }
}

pub(super) fn as_number(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(number) => Some(*number as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

/// Truncates a number. Outside the integer range, it converts as it does in C on x86-64.
pub(super) fn truncate(number: f64) -> i64 {
    if number.abs() < i64::MAX as f64 { number as i64 } else { i64::MIN }
}

/// Formats a number like `%.{digits}g` in C.
pub(super) fn number_text(number: f64, digits: i32) -> String {
    if number.fract() == 0.0 && number != 0.0 && number.abs() < 10_f64.powi(digits) {
        return (number as i64).to_string();
    }
    if number.is_nan() && number.is_sign_negative() { "-nan".to_owned() } else { number::general(number, digits) }
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) => "userdata",
        value => value.type_name(),
    }
}

/// Returns a table's entry count and highest key, if all keys are positive integers.
fn array_shape(table: &Table) -> Result<Option<(usize, usize)>> {
    let mut count = 0;
    let mut max = 0;
    for entry in table.pairs::<Value, Value>() {
        let Some(index) = as_number(&entry?.0).filter(|key| *key >= 1.0 && key.fract() == 0.0) else { return Ok(None) };
        (count, max) = (count + 1, max.max(index as usize));
    }
    Ok(Some((count, max)))
}

/// Calls a function of Lua's own that may parse each argument as a number, if that fits into the budget.
fn forward(args: &Args<'_>, original: &Function) -> Result<Value> {
    for value in args.values.iter().filter(|value| value.as_string().is_some_and(|text| text.as_bytes().len() > 1024)) {
        args.lua.coerce_number(value.clone())?;
        args.state.budget.check()?;
    }
    original.call(&args.values)
}

/// Logs at the debug level only, so that a client cannot fill the node's log.
fn log(args: &Args<'_>) -> Result<()> {
    let mut message = Vec::new();
    for word in (0..args.values.len()).filter_map(|at| args.string(at).ok()) {
        message.extend(word.as_bytes().iter().chain(b" ").take(MESSAGE_BYTES_MAX - message.len()));
    }
    tracing::debug!(text = %message.trim_ascii_end().escape_ascii(), "script called redis.log");
    Ok(())
}

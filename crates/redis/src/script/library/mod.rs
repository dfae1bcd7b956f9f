//! The functions that scripts and the prelude call in Rust.

mod bit;
mod json;
mod msgpack;
mod packing;

use std::{cell::Cell, fmt::Display, rc::Rc};

use mlua::{Error, IntoLuaMulti, Lua, LuaString, MultiValue, Result, Table, Value};

use super::{Digest, Limits, budget::Budget};
use crate::{number, resp::REDIS_VERSION};

/// The prelude's file name in Luau's errors.
pub(super) const PRELUDE: &str = "prelude";
/// Maximum number of values that a function returns, as in Lua 5.1.
const RESULTS_MAX: usize = 8000;
/// Maximum length of a line that `redis.log` writes, and of an error that [`explain`] rewords.
const MESSAGE_BYTES_MAX: usize = 1024;
/// Luau's errors for allocations that are too large.
const MEMORY_ERRORS: [&str; 2] = ["not enough memory", "resulting string too large"];
/// Luau error messages, and their Redis equivalents.
const REWORDINGS: [(&str, &str); 2] = [
    (": attempt to modify a readonly table", ": Attempt to modify a readonly table"),
    (": invalid argument #", ": bad argument #"),
];

pub(super) struct State {
    pub(super) budget: Budget,
    pub(super) uses_resp3: Cell<bool>,
    /// The 48-bit generator state behind `math.random`.
    random: Cell<u64>,
    json: Rc<Cell<json::Settings>>,
}

impl State {
    pub(super) fn new() -> State {
        State { budget: Budget::new(), uses_resp3: Cell::new(false), random: Cell::new(0), json: Rc::default() }
    }

    /// Forgets everything about the previous run.
    pub(super) fn start(&self, limits: Limits) {
        self.budget.start(limits);
        self.uses_resp3.set(false);
        self.random.set(fastrand::u64(..));
        self.json.take();
    }
}

/// Returns the prelude's own helpers, and the libraries that it passes on to scripts.
pub(super) fn open(lua: &Lua, state: &Rc<State>) -> Result<(Table, Table)> {
    let native = Module::new(lua, state)?;
    let version = REDIS_VERSION.split('.').fold(0, |sum, part| sum << 8 | part.parse::<u32>().unwrap_or(0));
    native.table.raw_set("REDIS_VERSION", REDIS_VERSION)?;
    native.table.raw_set("REDIS_VERSION_NUM", version)?;
    native.add("explain", explain)?;
    native.add("log", log)?;
    native.add("random", random)?;
    native.add("randomseed", |args| {
        args.state.random.set(u64::from(args.number(0)? as i64 as u32) << 16 | 0x330e);
        Ok(())
    })?;
    native.add("refuse", |args| Err::<(), _>(args.state.budget.refuse(args.string(0)?.to_string_lossy())))?;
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
            // Luau does not check before calls from its own library, such as `table.foreach` callbacks.
            state.budget.check()?;
            run(&Args { lua, state: &state, name, values })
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

    fn integer_or(&self, at: usize, default: i64) -> Result<i64> {
        if self.get(at).is_nil() { Ok(default) } else { Ok(self.number(at)? as i64) }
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

/// Formats a number like `%.{digits}g` in C.
pub(super) fn number_text(number: f64, digits: i32) -> String {
    if number.fract() == 0.0 && number != 0.0 && number.abs() < 10_f64.powi(digits) {
        return (number as i64).to_string();
    }
    number::general(number, digits)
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
    let (mut count, mut max) = (0, 0);
    for entry in table.pairs::<Value, Value>() {
        let Some(index) = as_number(&entry?.0).filter(|key| *key >= 1.0 && key.fract() == 0.0) else { return Ok(None) };
        (count, max) = (count + 1, max.max(index as usize));
    }
    Ok(Some((count, max)))
}

fn cause(error: &Error) -> &Error {
    match error {
        Error::CallbackError { cause: inner, .. } => cause(inner),
        error => error,
    }
}

/// Returns an error's message, without mlua's prefix and traceback.
pub(super) fn root_cause(error: &Error) -> String {
    match cause(error) {
        Error::RuntimeError(message) => message.lines().next().unwrap_or_default().to_owned(),
        error => error.to_string(),
    }
}

pub(super) fn is_out_of_memory(error: &Error) -> bool {
    matches!(cause(error), Error::MemoryError(_))
}

/// Returns an error as Redis would raise it, and the script line that caused it. Aborts the run if memory is exhausted.
fn explain(args: &Args<'_>) -> Result<(Value, Option<usize>)> {
    let place = |frame: &mlua::debug::Debug<'_>| {
        let chunk = frame.source().short_src.filter(|chunk| chunk.starts_with("user_"))?;
        Some((chunk.into_owned(), frame.current_line()?))
    };
    let place = (1..32).map_while(|level| args.lua.inspect_stack(level, place)).flatten().next();
    let line = place.as_ref().map(|(_, line)| *line);
    let located =
        |text: &str| place.as_ref().map_or(text.to_owned(), |(chunk, line)| format!("{chunk}:{line}: {text}"));
    let message = match args.get(0) {
        Value::Error(error) if is_out_of_memory(error) => return Err(args.state.budget.out_of_memory()),
        Value::Error(error) => located(&root_cause(error)),
        Value::String(text) if text.as_bytes().len() <= MESSAGE_BYTES_MAX && text.to_str().is_ok() => {
            let text = text.to_string_lossy();
            let unlocated = text.strip_prefix(PRELUDE).and_then(|rest| rest.strip_prefix(':')?.split_once(": "));
            unlocated.map_or_else(|| text.clone(), |(_, text)| located(text))
        }
        other => return Ok((other.clone(), line)),
    };
    if MEMORY_ERRORS.iter().any(|error| message.ends_with(error)) {
        return Err(args.state.budget.out_of_memory());
    }
    let message = REWORDINGS.iter().fold(message, |message, (from, to)| message.replacen(from, to, 1));
    Ok((Value::String(args.lua.create_string(message)?), line))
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

/// Implements `math.random` with POSIX's `lrand48` generator, so that a seed gives the same numbers as in Redis.
fn random(args: &Args<'_>) -> Result<f64> {
    let bits = args.state.random.get().wrapping_mul(0x5_deec_e66d).wrapping_add(11) % (1 << 48);
    args.state.random.set(bits);
    let fraction = ((bits >> 17) % i32::MAX as u64) as f64 / f64::from(i32::MAX);
    let (low, high) = match args.values.len() {
        0 => return Ok(fraction),
        1 => (1.0, args.number(0)?.trunc()),
        2 => (args.number(0)?.trunc(), args.number(1)?.trunc()),
        _ => return Err(Error::runtime("wrong number of arguments")),
    };
    if low > high {
        return Err(args.invalid(args.values.len() - 1, "interval is empty"));
    }
    Ok((fraction * (high - low + 1.0)).floor() + low)
}

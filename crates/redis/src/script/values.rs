//! Converts between Lua values and Redis requests and replies.

use bytes::Bytes;
use mlua::{Error, IntoLua, Lua, LuaString, MultiValue, Result, Table, Value};

use super::{
    Host,
    budget::allocate,
    library::{Rejection, State, as_number, number_text, truncate},
};
use crate::{number, resp::Reply};

/// Maximum reply nesting depth. Deeper tables are replaced with an error.
const DEPTH_MAX: usize = 200;
/// Maximum number of words that a command receives on the Lua stack, which has 8,000 slots for a Rust function.
const UNPACKED_WORDS_MAX: usize = 7900;

/// Returns a Lua array of strings.
pub(super) fn list(lua: &Lua, state: &State, words: &[Bytes]) -> Result<Table> {
    let bytes = words.iter().map(|word| size_of::<Reply>() + word.len()).sum();
    allocate(lua, bytes, || array(lua, state, words.iter(), |word| lua.create_string(word)))
}

/// Length at which a status or an error is cut off.
const LINE_BYTES_MAX: usize = 1 << 20;

/// Returns text that fits on one protocol line.
pub(super) fn line(text: &LuaString) -> String {
    let bytes = text.as_bytes();
    String::from_utf8_lossy(&bytes[..bytes.len().min(LINE_BYTES_MAX)])
        .trim_end_matches(['\r', '\n'])
        .replace(['\r', '\n'], " ")
}

/// The functions through which a script reaches its [`Host`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Entry {
    Call,
    ProtectedCall,
    CheckPermission,
}

/// Executes a script's request, or only checks its permissions. Packed arguments are a count and a table.
pub(super) fn call(
    lua: &Lua,
    state: &State,
    host: &mut dyn Host,
    entry: Entry,
    (arguments, is_packed): (MultiValue, bool),
) -> Result<Value> {
    state.budget.check()?;
    let request = if is_packed {
        let (count, words): (usize, Table) = lua.unpack_multi(arguments)?;
        request(state, (1..=count).map(|index| words.raw_get(index)))?
    } else {
        // Without room on the stack, the reply could not be converted.
        if arguments.len() > UNPACKED_WORDS_MAX {
            return Err(state.budget.out_of_memory());
        }
        request(state, arguments.into_iter().map(Ok))?
    };
    let reply = match request {
        Some(words) if words.is_empty() => {
            Reply::error("ERR Please specify at least one argument for this redis lib call")
        }
        Some(words) if entry == Entry::CheckPermission => match host.permits(&words) {
            Ok(is_permitted) => return Ok(Value::Boolean(is_permitted)),
            Err(reply) => reply,
        },
        Some(words) => host.call(&words).map_err(|failure| state.budget.abort(failure))?,
        None => Reply::error("ERR Lua redis lib command arguments must be strings or integers"),
    };
    match reply {
        Reply::Error(text) if entry != Entry::ProtectedCall => Err(Error::external(Rejection(text.to_string()))),
        reply => allocate(lua, reply.bytes(), || value(lua, state, &reply)),
    }
}

/// Returns `None` if a word is neither a string nor a number.
fn request(state: &State, words: impl Iterator<Item = Result<Value>>) -> Result<Option<Vec<Bytes>>> {
    let mut request = Vec::with_capacity(words.size_hint().0);
    let mut bytes = 0;
    for word in words {
        let word = word?;
        let word = match (&word, as_number(&word)) {
            (Value::String(text), _) => Bytes::copy_from_slice(&text.as_bytes()),
            (_, Some(number)) => number_text(number, 17).into(),
            _ => return Ok(None),
        };
        bytes += word.len();
        state.budget.check_size(bytes)?;
        request.push(word);
    }
    Ok(Some(request))
}

fn array<T, V: IntoLua>(
    lua: &Lua,
    state: &State,
    items: impl Iterator<Item = T>,
    convert: impl Fn(T) -> Result<V>,
) -> Result<Table> {
    let table = lua.create_table_with_capacity(items.size_hint().0, 0)?;
    for (item, index) in items.zip(1..) {
        // Lua hashes only a sample of a long string, so creating one can search all similar strings.
        if index % 16 == 0 {
            state.budget.check()?;
        }
        table.raw_seti(index, convert(item)?)?;
    }
    Ok(table)
}

/// Converts a command's reply.
fn value(lua: &Lua, state: &State, reply: &Reply) -> Result<Value> {
    let is_resp3 = state.uses_resp3.get();
    let string = |bytes: &[u8]| lua.create_string(bytes).map(Value::String);
    let tagged = |tag: &str, value: Value| lua.create_table_from([(tag, value)]).map(Value::Table);
    let convert = |reply: &Reply| value(lua, state, reply);
    let verbatim = |format: &[u8], bytes: &[u8]| {
        let fields = lua.create_table_from([("format", string(format)?), ("string", string(bytes)?)])?;
        tagged("verbatim_string", Value::Table(fields))
    };
    let insert = |table: &Table, key: &Reply, value: Value| {
        state.budget.check()?;
        table.raw_set(convert(key)?, value)
    };
    let nested = |pairs: &[(Reply, Reply)]| {
        let pair = |(first, second): &(Reply, Reply)| array(lua, state, [first, second].into_iter(), convert);
        array(lua, state, pairs.iter(), pair).map(Value::Table)
    };
    match reply {
        Reply::Bulk(bytes) | Reply::Encoded(bytes) => string(bytes),
        Reply::Integer(number) => Ok(Value::Number(*number as f64)),
        Reply::Status(text) => tagged("ok", string(text.as_bytes())?),
        Reply::Error(text) | Reply::Refusal(text) => tagged("err", string(text.as_bytes())?),
        Reply::Null | Reply::NullArray => Ok(if is_resp3 { Value::Nil } else { Value::Boolean(false) }),
        Reply::Boolean(is_true) if is_resp3 => Ok(Value::Boolean(*is_true)),
        Reply::Boolean(is_true) => Ok(Value::Number(f64::from(*is_true))),
        Reply::Double(text) if is_resp3 => tagged("double", Value::Number(text.parse().unwrap_or(f64::NAN))),
        Reply::BigNumber(text) if is_resp3 => tagged("big_number", string(text.as_bytes())?),
        Reply::Text(text) if is_resp3 => verbatim(b"txt", text.as_bytes()),
        Reply::Verbatim(format, bytes) if is_resp3 => verbatim(format, bytes),
        Reply::Double(text) | Reply::BigNumber(text) | Reply::Text(text) => string(text.as_bytes()),
        Reply::Verbatim(_, bytes) => string(bytes),
        Reply::Set(members) if is_resp3 => {
            let set = lua.create_table()?;
            members.iter().try_for_each(|member| insert(&set, member, Value::Boolean(true)))?;
            tagged("set", Value::Table(set))
        }
        Reply::Map(entries) | Reply::NestedMap(entries) if is_resp3 => {
            let map = lua.create_table()?;
            entries.iter().try_for_each(|(key, value)| insert(&map, key, convert(value)?))?;
            tagged("map", Value::Table(map))
        }
        Reply::Pairs(pairs) if is_resp3 => nested(pairs),
        Reply::NestedMap(pairs) => nested(pairs),
        Reply::Map(pairs) | Reply::Pairs(pairs) => {
            array(lua, state, pairs.iter().flat_map(|(first, second)| [first, second]), convert).map(Value::Table)
        }
        Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => {
            array(lua, state, items.iter(), convert).map(Value::Table)
        }
    }
}

/// Converts a script's result. Metatables are ignored, so no Lua code runs.
pub(super) fn reply(state: &State, value: &Value) -> Result<Reply> {
    Replier { state, bytes: 0 }.reply(value, 0)
}

struct Replier<'a> {
    state: &'a State,
    /// The reply's size so far. Tables can share their contents, so the heap's limit does not bound it.
    bytes: usize,
}

impl Replier<'_> {
    fn count(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        self.state.budget.check_size(self.bytes)
    }

    fn reply(&mut self, value: &Value, depth: usize) -> Result<Reply> {
        let reply = match value {
            Value::String(text) => Reply::copy(text.as_bytes()),
            Value::Boolean(is_true) if self.state.uses_resp3.get() => Reply::Boolean(*is_true),
            Value::Boolean(true) => Reply::Integer(1),
            Value::Table(_) if depth == DEPTH_MAX => Reply::error("ERR reached lua stack limit"),
            Value::Table(table) => match scalar(table)? {
                Some(reply) => reply,
                None => return self.aggregate(table, depth + 1),
            },
            value => as_number(value).map_or(Reply::Null, |number| Reply::Integer(truncate(number))),
        };
        self.count(reply.bytes()).map(|()| reply)
    }

    fn aggregate(&mut self, table: &Table, depth: usize) -> Result<Reply> {
        self.state.budget.check()?;
        self.count(size_of::<Reply>())?;
        if let Value::Table(map) = table.raw_get("map")? {
            let entry = |entry: Result<(Value, Value)>| {
                let (key, value) = entry?;
                Ok((self.reply(&key, depth)?, self.reply(&value, depth)?))
            };
            return map.pairs().map(entry).collect::<Result<_>>().map(Reply::Map);
        }
        if let Value::Table(set) = table.raw_get("set")? {
            let members = set.pairs::<Value, Value>().map(|entry| self.reply(&entry?.0, depth));
            return members.collect::<Result<_>>().map(Reply::Set);
        }
        table.sequence_values().map(|item| self.reply(&item?, depth)).collect::<Result<_>>().map(Reply::Array)
    }
}

/// Returns the reply for a table such as `{ok = "OK"}`.
fn scalar(table: &Table) -> Result<Option<Reply>> {
    if let Value::String(text) = table.raw_get("err")? {
        return Ok(Some(Reply::error(line(&text))));
    }
    if let Value::String(text) = table.raw_get("ok")? {
        return Ok(Some(Reply::Status(line(&text).into())));
    }
    if let Some(number) = as_number(&table.raw_get("double")?) {
        return Ok(Some(Reply::Double(number::general(number, 17))));
    }
    if let Value::String(text) = table.raw_get("big_number")? {
        return Ok(Some(Reply::BigNumber(line(&text))));
    }
    if let Value::Table(fields) = table.raw_get("verbatim_string")?
        && let (Value::String(format), Value::String(text)) = (fields.raw_get("format")?, fields.raw_get("string")?)
    {
        let format = [0, 1, 2].map(|at| format.as_bytes().get(at).copied().unwrap_or(b' '));
        return Ok(Some(Reply::Verbatim(format, text.as_bytes().to_vec())));
    }
    Ok(None)
}

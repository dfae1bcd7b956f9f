//! Gives errors the value, the position and the function name that they have in Redis.

use std::fmt;

use mlua::{Error, Lua, Result, Value, debug::Debug};

use super::State;

/// The prelude's file name, which no message shows.
pub(in crate::script) const PRELUDE: &str = "coracle_prelude";
/// The position of the prelude's stand-ins for C code, whose errors have none.
const UNPLACED: &[u8] = b"coracle_builtin:1: ";
/// Number of stack frames that are searched for the script's line.
const FRAMES_MAX: usize = 32;
/// Lua's errors for allocations that fail.
const MEMORY_ERRORS: [&[u8]; 2] = [b"not enough memory", b"memory allocation error: block too big"];
/// Lua's errors for stacks that overflow outside a script's function, possibly in the hook or in a finalizer.
const OVERFLOW_ERRORS: [&[u8]; 3] = [b"C stack overflow", b"stack overflow", b"error in error handling"];
/// Size of the caught Rust errors after which they are collected. The collector sees only their small handles.
const CAUGHT_BYTES_MAX: usize = 16 << 20;

/// A command's error reply on its way to a handler, which turns it into a table.
#[derive(Debug)]
pub(in crate::script) struct Rejection(pub(in crate::script) String);

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Rejection {}

struct Frame {
    origin: Origin,
    /// The name under which the function was called, and whether it was called as a method.
    name: Option<(String, bool)>,
}

#[derive(PartialEq)]
enum Origin {
    /// A file name and a line.
    Script(String, usize),
    Prelude,
    /// A frame that a tail call has replaced.
    Lost,
    Builtin,
}

/// Returns the running function's frame, followed by its callers' frames.
fn frames(lua: &Lua) -> impl Iterator<Item = Frame> {
    let describe = |frame: &Debug<'_>| {
        let source = frame.source();
        let names = frame.names();
        let origin = match (source.short_src, frame.current_line()) {
            (Some(file), Some(line)) if file.starts_with("user_") => Origin::Script(file.into_owned(), line),
            (Some(file), _) if file == PRELUDE => Origin::Prelude,
            _ if source.what == "tail" => Origin::Lost,
            _ => Origin::Builtin,
        };
        Frame { origin, name: names.name.map(|name| (name.into_owned(), names.name_what == Some("method"))) }
    };
    (0..FRAMES_MAX).map_while(move |level| lua.inspect_stack(level, describe))
}

/// Rewords an error as if the first frame and the prelude's frames around it were one C function.
fn locate(mut frames: impl Iterator<Item = Frame>, message: &[u8]) -> Vec<u8> {
    let mut name = frames.next().and_then(|frame| frame.name);
    let mut place = String::new();
    let mut lost = 0;
    for frame in frames {
        match frame.origin {
            Origin::Lost => lost += 1,
            Origin::Prelude if lost == 0 => name = frame.name,
            // After a tail call, the caller's line is better than none.
            Origin::Script(file, line) => {
                place = format!("{file}:{line}: ");
                break;
            }
            // The prelude calls back through a tail call.
            origin => {
                (name, lost) = (None, lost - usize::from(origin == Origin::Prelude));
                break;
            }
        }
    }
    let renamed = str::from_utf8(message).ok().filter(|_| lost == 0).and_then(|message| {
        let (number, rest) = message.strip_prefix("bad argument #")?.split_once(" to '")?;
        let (number, (_, problem)) = (number.parse::<i64>().ok()?, rest.split_once("' ")?);
        Some(match name.unwrap_or_else(|| ("?".to_owned(), false)) {
            (name, true) if number == 1 => format!("calling '{name}' on bad self {problem}"),
            (name, is_method) => format!("bad argument #{} to '{name}' {problem}", number - i64::from(is_method)),
        })
    });
    [place.as_bytes(), renamed.as_ref().map_or(message, String::as_bytes)].concat()
}

/// Completes the error of the running Rust function.
pub(super) fn raised(lua: &Lua, state: &State, error: &Error) -> Error {
    if is_out_of_memory(error) {
        return state.budget.out_of_memory();
    }
    match root_cause(error) {
        // Lua itself raises this one, and gives it no position in a C function.
        message if message.starts_with("table index is ") => Error::runtime(message),
        message => Error::runtime(String::from_utf8_lossy(&locate(frames(lua), message.as_bytes()))),
    }
}

/// Returns the value that a script sees for an error, and records the error's line. Aborts the run if memory or a
/// stack is exhausted.
///
/// This is the message handler for all protected calls. It runs no Lua code, because the hook may be disabled.
pub(super) fn explain(lua: &Lua, state: &State, problem: Value) -> Result<Value> {
    let is_exhausted = match &problem {
        Value::Error(error) => is_out_of_memory(error),
        Value::String(text) => MEMORY_ERRORS.contains(&&text.as_bytes()[..]),
        _ => false,
    };
    if is_exhausted {
        state.budget.out_of_memory();
    }
    if problem.as_string().is_some_and(|text| OVERFLOW_ERRORS.contains(&&text.as_bytes()[..])) {
        // A finalizer would overflow too. The state is dropped after this run.
        lua.gc_stop();
        state.budget.refuse("script nests too deeply: stack overflow".to_owned());
    }
    if state.budget.is_aborted() {
        return Ok(Value::Nil);
    }
    if let Value::Error(error) = &problem {
        state.caught_bytes.update(|bytes| bytes + error.to_string().len());
        if state.caught_bytes.get() > CAUGHT_BYTES_MAX {
            state.caught_bytes.set(0);
            lua.gc_collect()?;
        }
    }
    state.error_line.set(frames(lua).find_map(|frame| match frame.origin {
        Origin::Script(_, line) => Some(line),
        _ => None,
    }));
    let message = match &problem {
        Value::Error(error) => match cause(error).downcast_ref() {
            Some(Rejection(text)) => return lua.create_table_from([("err", &text[..])]).map(Value::Table),
            None => root_cause(error).into_bytes(),
        },
        Value::String(text) => match (text.as_bytes().strip_prefix(UNPLACED), after_prelude(&text.as_bytes())) {
            (Some(message), _) => message.to_vec(),
            (_, Some(message)) => locate(frames(lua).skip_while(|frame| frame.origin != Origin::Prelude), message),
            _ => return Ok(problem),
        },
        _ => return Ok(problem),
    };
    lua.create_string(message).map(Value::String)
}

/// Returns a message without its position, if that is in the prelude.
fn after_prelude(message: &[u8]) -> Option<&[u8]> {
    let rest = message.strip_prefix(PRELUDE.as_bytes())?.strip_prefix(b":")?;
    rest[rest.iter().take_while(|byte| byte.is_ascii_digit()).count()..].strip_prefix(b": ")
}

fn cause(error: &Error) -> &Error {
    match error {
        Error::CallbackError { cause: inner, .. } | Error::BadArgument { cause: inner, .. } => cause(inner),
        error => error,
    }
}

/// Returns an error's message, without mlua's prefix and traceback.
pub(in crate::script) fn root_cause(error: &Error) -> String {
    match cause(error) {
        Error::RuntimeError(message) => message.split("\nstack traceback:").next().unwrap_or_default().to_owned(),
        error => error.to_string(),
    }
}

/// Returns whether the heap is exhausted, or the 8,000 stack slots that a Rust function can use.
pub(in crate::script) fn is_out_of_memory(error: &Error) -> bool {
    matches!(cause(error), Error::MemoryError(_) | Error::StackError)
}

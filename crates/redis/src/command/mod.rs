//! Commands of Redis: their names and arguments, and their work on the store.

mod args;
mod channels;
mod collections;
mod hashes;
mod keys;
mod lists;
mod scan;
mod server;
mod sets;
mod sorted_ranges;
mod sorted_sets;
mod strings;
mod table;

use bytes::Bytes;

use crate::{
    cpu, error,
    node::Node,
    resp::{Reply, Request},
    work::Work,
};

pub(crate) use self::{
    args::{Arguments, checked_key, unix_millis, wrong_number},
    server::{REDIS_VERSION, unknown_subcommand},
    table::{Run, SessionCommand, Spec},
};

/// Work of a command, or the reply for wrong arguments.
pub(crate) type Parsed = Result<Work, Reply>;

/// Maximum length of the names and arguments in an error.
const SHOWN_BYTES: usize = 128;
/// Maximum [`size`] of a request. The store accepts nothing close to it.
const SIZE_MAX: usize = 32 << 20;

/// Returns the approximate memory that a request needs once it is parsed.
pub(crate) fn size(request: &[Bytes]) -> usize {
    let words: usize = request.iter().map(|word| size_of::<Bytes>() + word.len()).sum();
    match request {
        // The store key of each field or member repeats the collection's key.
        [name, key, rest @ ..] if rest.len() > 3 && table::find(name).is_some_and(|spec| spec.keys == table::ONE) => {
            words.saturating_add(key.len().saturating_mul(rest.len()))
        }
        _ => words,
    }
}

/// Returns the [cost](cpu) of parsing a request.
pub(crate) fn cost(request: &[Bytes]) -> usize {
    size(request).saturating_add(cpu::ITEM * request.len())
}

/// Returns the command of a request, and its arguments.
///
/// # Errors
/// The reply for an unknown command, a wrong number of arguments, or a request that is too large.
pub(crate) fn find(request: Request) -> Result<(&'static Spec, Arguments), Reply> {
    error::check_size("request", size(&request), SIZE_MAX)?;
    let count = request.len();
    let mut words = request.into_iter();
    let name = words.next().unwrap_or_default();
    let Some(spec) = table::find(&name) else { return Err(unknown(&name, words.as_slice())) };
    let arity = usize::from(spec.arity.unsigned_abs());
    if count < arity || spec.arity > 0 && count > arity {
        return Err(match (spec.name, words.as_slice()) {
            ("zrank" | "zrevrank", [_, _, option]) if option.eq_ignore_ascii_case(b"withscore") => {
                Reply::refusal("ERR the option WITHSCORE is not supported by Coracle")
            }
            _ => wrong_number(spec.name),
        });
    }
    Ok((spec, Arguments::new(spec.name, words)))
}

/// Returns whether a request is a line of an HTTP request, as in Redis.
///
/// A web page can send any text to a port of its reader's machine, in the body of such a request. The line with the
/// host comes before the body.
pub(crate) fn is_http(request: &Request) -> bool {
    request.first().is_some_and(|name| name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:"))
}

/// Returns the work of a request. Commands that change the connection have none.
pub(crate) fn work(node: &Node, request: Request) -> Work {
    let parsed = find(request).and_then(|(spec, args)| match spec.run {
        Run::Store(run) => run(node, args),
        Run::Session(SessionCommand::Flush | SessionCommand::ReadOnly | SessionCommand::ReadWrite) => {
            Err(not_in_transaction())
        }
        Run::Session(_) => Err(not_in_script()),
    });
    parsed.unwrap_or_else(Work::Reply)
}

/// Returns the reply for a command that a transaction cannot have.
pub(crate) fn not_in_transaction() -> Reply {
    Reply::refusal("ERR Command not allowed inside a transaction")
}

/// Returns the reply for a command that Redis forbids in scripts.
pub(crate) fn not_in_script() -> Reply {
    Reply::error("ERR This Redis command is not allowed from script")
}

fn unknown(name: &[u8], words: &[Bytes]) -> Reply {
    let shown = |bytes: &[u8], max: usize| String::from_utf8_lossy(&bytes[..bytes.len().min(max)]).into_owned();
    if table::is_unsupported(name) {
        return Reply::refusal(format!("ERR the command '{}' is not supported by Coracle", shown(name, SHOWN_BYTES)));
    }
    let mut arguments = String::new();
    for word in words {
        if arguments.len() >= SHOWN_BYTES {
            break;
        }
        arguments.push_str(&format!("'{}' ", shown(word, SHOWN_BYTES - arguments.len())));
    }
    let name = shown(name, SHOWN_BYTES);
    Reply::error(format!("ERR unknown command '{name}', with args beginning with: {arguments}"))
}

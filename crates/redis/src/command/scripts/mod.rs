//! Scripts and functions.

mod dump;
mod functions;
mod host;
mod libraries;
mod loaded;

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use self::loaded::Queue;
use super::{Arguments, Flags, Keys, Outcome, Services, Spec};
use crate::{
    command::subcommand::{self, Subcommand},
    data::{Db, Failure, Result, Rows},
    error,
    resp::Reply,
    script::{Call, Digest, Kind, Sandbox},
};

/// Row prefix for scripts and libraries.
const PREFIX: &[u8] = b"!redis!f";
/// Caps the allocation when decoding a corrupt row.
const DECODED_BYTES_MAX: usize = 16 << 20;

pub(super) const COMMANDS: &[Spec] = &[
    scripting("eval", -3, Keys::Counted(2), eval).with(Flags::MAY_WRITE),
    scripting("eval_ro", -3, Keys::Counted(2), eval),
    scripting("evalsha", -3, Keys::Counted(2), evalsha).with(Flags::MAY_WRITE),
    scripting("evalsha_ro", -3, Keys::Counted(2), evalsha),
    scripting("fcall", -3, Keys::Counted(2), functions::fcall).with(Flags::MAY_WRITE),
    scripting("fcall_ro", -3, Keys::Counted(2), functions::fcall),
    scripting("function", -2, Keys::None, functions::function)
        .with(Flags::MAY_WRITE)
        .with_subcommands(functions::SUBCOMMANDS),
    scripting("script", -2, Keys::None, script).with(Flags::MAY_WRITE).with_subcommands(SCRIPT),
];

const SCRIPT: &[Subcommand] = &[
    ("DEBUG", 3, "NO", "Accepted for compatibility. There is no debugger."),
    ("EXISTS", -3, "<sha1> [<sha1> ...]", "Report which of the scripts are loaded."),
    ("FLUSH", -2, "[ASYNC|SYNC]", "Remove the loaded scripts from all nodes."),
    ("KILL", 2, "", "Reply NOTBUSY, because scripts are aborted when they time out."),
    ("LOAD", 3, "<script>", "Load a script on all nodes, and return its SHA-1 digest."),
];

const fn scripting(
    name: &'static str,
    arity: i8,
    keys: Keys,
    run: fn(&mut Db<'_>, &Services, Arguments<'_>) -> Outcome,
) -> Spec {
    Spec::serviced(name, arity, keys, run).with(Flags::SCRIPTING).with(Flags::NO_SCRIPT)
}

fn eval(db: &mut Db<'_>, services: &Services, mut args: Arguments<'_>) -> Outcome {
    let limits = services.scripts.admit(db)?;
    let source = args.word()?;
    let call = parse_call(&mut args, error::NOT_AN_INTEGER)?;
    Sandbox::with(|sandbox| {
        let program = sandbox.compile(Kind::Script, source, limits)?;
        let queue = (!host::is_read_only(args.command)).then_some(Queue::Evaluated);
        loaded::add(db, &services.scripts, program.digest, source, queue)?;
        host::run(db, services, args.command, program.header.flags, |host| sandbox.run(&program, call, limits, host))
    })
}

fn evalsha(db: &mut Db<'_>, services: &Services, mut args: Arguments<'_>) -> Outcome {
    let limits = services.scripts.admit(db)?;
    let missing = || Reply::error("NOSCRIPT No matching script. Please use EVAL.");
    let digest = Digest::parse(args.word()?).ok_or_else(missing)?;
    let call = parse_call(&mut args, error::NOT_AN_INTEGER)?;
    let script = loaded::find(db, &services.scripts, digest)?.ok_or_else(missing)?;
    Sandbox::with(|sandbox| {
        let program = sandbox.find_or_compile(Kind::Script, digest, limits, || script.source(db))?;
        host::run(db, services, args.command, program.header.flags, |host| sandbox.run(&program, call, limits, host))
    })
}

/// Parses `numkeys`, the keys and the arguments. `invalid` is the error for a non-integer `numkeys`.
fn parse_call<'a>(args: &mut Arguments<'a>, invalid: &'static str) -> Result<Call<'a>> {
    let count = usize::try_from(args.integer_or(invalid)?);
    let count = count.map_err(|_| Reply::error("ERR Number of keys can't be negative"))?;
    let keys = args.take(count).map_err(|_| Reply::error("ERR Number of keys can't be greater than number of args"))?;
    Ok(Call { keys, arguments: args.rest(), ..Call::default() })
}

fn script(db: &mut Db<'_>, services: &Services, mut args: Arguments<'_>) -> Outcome {
    let scripts = &services.scripts;
    let limits = scripts.admit(db)?;
    match (subcommand::parse(&mut args, SCRIPT)?, args.rest()) {
        ("LOAD", [source]) => {
            let digest = Sandbox::with(|sandbox| Ok(sandbox.compile(Kind::Script, source, limits)?.digest))?;
            loaded::add(db, scripts, digest, source, Some(Queue::Loaded))?;
            Ok(Reply::copy(digest.to_string()))
        }
        ("EXISTS", digests) => {
            let exists = |text: &Bytes| {
                let found = Digest::parse(text).map(|digest| loaded::find(db, scripts, digest)).transpose()?;
                Ok(Reply::from(found.flatten().is_some()))
            };
            digests.iter().map(exists).collect::<Result<_>>().map(Reply::Array)
        }
        ("FLUSH", options) if is_flush_mode(options) => loaded::flush(db, scripts).map(|()| Reply::OK),
        ("FLUSH", _) => Err(Reply::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option").into()),
        ("DEBUG", [mode]) if mode.eq_ignore_ascii_case(b"no") => Ok(Reply::OK),
        ("DEBUG", [_]) => Err(Reply::refusal("ERR the Lua debugger is not supported by Coracle").into()),
        _ => Err(not_busy().into()),
    }
}

fn is_flush_mode(options: &[Bytes]) -> bool {
    match options {
        [mode] => mode.eq_ignore_ascii_case(b"sync") || mode.eq_ignore_ascii_case(b"async"),
        _ => options.is_empty(),
    }
}

/// Returns the reply to `KILL`. Redis accepts that command only after five seconds, when a script here has timed out.
fn not_busy() -> Reply {
    Reply::error("NOTBUSY No scripts in execution right now.")
}

/// Returns the store key for a row in a table under [`PREFIX`].
fn key(table: u8, name: &[u8]) -> Bytes {
    [PREFIX, &[table], name].concat().into()
}

fn rows(table: u8) -> Rows {
    Rows::internal(key(table, b""))
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>> {
    bincode::serde::encode_to_vec(value, bincode::config::standard()).map_err(|_| damaged())
}

fn decode<T: DeserializeOwned>(row: &[u8]) -> Result<T> {
    let config = bincode::config::standard().with_limit::<DECODED_BYTES_MAX>();
    bincode::serde::decode_from_slice(row, config).map(|(value, _)| value).map_err(|_| damaged())
}

/// Reads a row, and adds it to the procedure's read set.
fn read<T: DeserializeOwned>(db: &mut Db<'_>, table: u8, name: &[u8]) -> Result<Option<T>> {
    db.read_row(&key(table, name))?.as_deref().map(decode).transpose()
}

fn damaged() -> Failure {
    Reply::refusal("ERR invalid row under !redis!f; delete the keys with this prefix and load the scripts again").into()
}

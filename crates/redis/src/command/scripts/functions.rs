//! `FUNCTION` and `FCALL`.

use std::time::Instant;

use bytes::Bytes;

use super::{
    dump, host, is_flush_mode,
    libraries::{self, Library, Totals},
    not_busy, parse_call,
};
use crate::{
    command::{
        Arguments, Outcome, Services,
        subcommand::{self, Subcommand},
    },
    data::{Db, Result},
    error::shown,
    glob::Pattern,
    resp::Reply,
    script::{Call, FunctionInfo, Kind, Limits, Sandbox},
};

pub(super) const SUBCOMMANDS: &[Subcommand] = &[
    ("DELETE", 3, "<library>", "Remove a library and its functions."),
    ("DUMP", 2, "", "Serialize all libraries for FUNCTION RESTORE."),
    ("FLUSH", -2, "[ASYNC|SYNC]", "Remove all libraries."),
    ("KILL", 2, "", "Reply NOTBUSY, because functions are aborted when they time out."),
    ("LIST", -2, "[LIBRARYNAME <pattern>] [WITHCODE]", "Describe the libraries and their functions."),
    ("LOAD", -3, "[REPLACE] <code>", "Load a library on all nodes. Its first line is: #!lua name=<library>"),
    (
        "RESTORE",
        -3,
        "<payload> [FLUSH|APPEND|REPLACE]",
        "Load the libraries in a dump. The default, APPEND, fails if one of them exists.",
    ),
    ("STATS", 2, "", "Count the libraries and functions."),
];

pub(super) fn fcall(db: &mut Db<'_>, services: &Services, mut args: Arguments<'_>) -> Outcome {
    let limits = services.scripts.admit(db)?;
    let name = args.word()?;
    let function = libraries::function(db, name)?.ok_or_else(|| Reply::error("ERR Function not found"))?;
    let call = Call { function: name, ..parse_call(&mut args, "ERR Bad number of keys provided")? };
    Sandbox::with(|sandbox| {
        let library = sandbox
            .find_or_compile(Kind::Library, function.digest, limits, || libraries::source(db, &function.library))?;
        host::run(db, services, args.command, Some(function.flags), |host| sandbox.run(&library, call, limits, host))
    })
}

pub(super) fn function(db: &mut Db<'_>, services: &Services, mut args: Arguments<'_>) -> Outcome {
    let all = args;
    let limits = services.scripts.admit(db)?;
    let subcommand = subcommand::parse(&mut args, SUBCOMMANDS)?;
    // A function runs with its caller's permissions, so anyone who can modify it could escalate privileges. Its code
    // may contain secrets.
    if matches!(subcommand, "LOAD" | "DELETE" | "FLUSH" | "RESTORE" | "DUMP") {
        check_author(db)?;
    }
    match (subcommand, args.peek()) {
        ("LOAD", [options @ .., source]) => load(db, options, source, limits),
        ("DELETE", [name]) => {
            let library = libraries::library(db, name)?.ok_or_else(|| Reply::error("ERR Library not found"))?;
            library.remove(db).map(|()| Reply::OK)
        }
        ("FLUSH", options) if is_flush_mode(options) => flush(db).map(|()| Reply::OK),
        ("FLUSH", [_]) => Err(Reply::error("ERR FUNCTION FLUSH only supports SYNC|ASYNC option").into()),
        ("LIST", _) => list(db, args),
        ("DUMP", []) => {
            let sources = libraries::all(db)?.into_iter().map(|library| libraries::source(db, &library.name));
            Ok(Reply::Bulk(dump::encode(&sources.collect::<Result<Vec<_>>>()?)))
        }
        ("RESTORE", [payload]) => restore(db, payload, b"append", limits),
        ("RESTORE", [payload, policy]) => restore(db, payload, &policy.to_ascii_lowercase(), limits),
        ("STATS", []) => {
            let Totals { libraries, functions, .. } = Totals::read(db)?;
            let counts = [("libraries_count", Reply::count(libraries)), ("functions_count", Reply::count(functions))];
            Ok(Reply::map([("running_script", Reply::Null), ("engines", Reply::map([("LUA", Reply::map(counts))]))]))
        }
        ("KILL", []) => Err(not_busy().into()),
        _ => Err(subcommand::syntax_error(all).into()),
    }
}

/// Checks that the user may change the libraries, and read their code.
fn check_author(db: &Db<'_>) -> Result<()> {
    db.check_access(b"", true)
}

fn load(db: &mut Db<'_>, options: &[Bytes], source: &[u8], limits: Limits) -> Outcome {
    if let Some(unknown) = options.iter().find(|option| !option.eq_ignore_ascii_case(b"replace")) {
        return Err(Reply::error(format!("ERR Unknown option given: {}", shown(unknown))).into());
    }
    let library = describe(source, limits)?;
    match libraries::library(db, &library.name)? {
        Some(_) if options.is_empty() => {
            return Err(Reply::error(format!("ERR Library '{}' already exists", shown(&library.name))).into());
        }
        Some(old) => old.remove(db)?,
        None => {}
    }
    library.insert(db, source)?;
    Ok(Reply::Bulk(library.name))
}

/// Compiles and runs a library's code to find its functions.
fn describe(source: &[u8], limits: Limits) -> Result<Library> {
    Sandbox::with(|sandbox| {
        let program = sandbox.compile(Kind::Library, source, limits)?;
        let functions = sandbox.functions(&program, limits)?;
        let described: usize = functions.iter().flat_map(|function| &function.description).map(Bytes::len).sum();
        let bytes = (source.len() + described) as u64;
        Ok(Library { name: program.header.name.clone(), digest: program.digest, bytes, functions })
    })
}

fn flush(db: &mut Db<'_>) -> Result<()> {
    libraries::all(db)?.iter().try_for_each(|library| library.remove(db))
}

fn restore(db: &mut Db<'_>, payload: &[u8], policy: &[u8], limits: Limits) -> Outcome {
    if !matches!(policy, b"append" | b"replace" | b"flush") {
        let problem = "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.";
        return Err(Reply::error(problem).into());
    }
    let sources = dump::decode(db, payload)?;
    let started = Instant::now();
    if policy == b"flush" {
        flush(db)?;
    }
    // A function may move to another library, so all old libraries are removed first.
    let mut restored = Vec::new();
    for source in &sources {
        // All libraries share one timeout.
        let library = describe(source, Limits { elapsed: limits.elapsed + started.elapsed(), ..limits })?;
        db.keep(
            library.bytes as usize + library.functions.iter().map(|it| size_of_val(it) + it.name.len()).sum::<usize>(),
        )?;
        if let Some(old) = libraries::library(db, &library.name)?.filter(|_| policy == b"replace") {
            old.remove(db)?;
        }
        restored.push(library);
    }
    for (library, source) in restored.iter().zip(&sources) {
        if libraries::library(db, &library.name)?.is_some() {
            return Err(Reply::error(format!("ERR Library {} already exists", shown(&library.name))).into());
        }
        library.insert(db, source)?;
    }
    Ok(Reply::OK)
}

fn list(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let mut has_code = false;
    let mut pattern = None;
    while let Some(word) = args.next() {
        if !has_code && word.eq_ignore_ascii_case(b"withcode") {
            check_author(db)?;
            has_code = true;
        } else if pattern.is_none() && word.eq_ignore_ascii_case(b"libraryname") {
            let text = args.next().ok_or_else(|| Reply::error("ERR library name argument was not given"))?;
            pattern = Some(Pattern::new(&text.to_ascii_lowercase())?);
        } else {
            return Err(Reply::error(format!("ERR Unknown argument {}", shown(word))).into());
        }
    }
    let function = |FunctionInfo { name, description, flags }| {
        let flags = Reply::Set(flags.names().map(Reply::status).collect());
        Reply::map([("name", Reply::copy(name)), ("description", Reply::value(description)), ("flags", flags)])
    };
    let mut replies = Vec::new();
    for Library { name, functions, .. } in libraries::all(db)? {
        db.spend(pattern.as_ref().map_or(0, |pattern| pattern.cost().of(&name)))?;
        if pattern.as_ref().is_none_or(|pattern| pattern.matches(&name.to_ascii_lowercase())) {
            let code = has_code.then(|| libraries::source(db, &name)).transpose()?;
            let functions = Reply::Array(functions.into_iter().map(function).collect());
            let fields =
                [("library_name", Reply::Bulk(name)), ("engine", Reply::copy("LUA")), ("functions", functions)];
            replies.push(Reply::map(fields.into_iter().chain(code.map(|code| ("library_code", Reply::Bulk(code))))));
        }
    }
    Ok(Reply::Array(replies))
}

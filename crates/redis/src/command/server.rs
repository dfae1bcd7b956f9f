//! Commands on the server.

use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::{
    args::{Arguments, unix_millis},
    table::{COMMANDS, Spec, find},
};
use crate::{
    command::Parsed,
    cpu, error,
    glob::{PATTERN_BYTES_MAX, Pattern},
    node::Node,
    resp::Reply,
    work::Work,
};

/// Version of Redis whose commands the server follows. Some clients check it.
pub(crate) const REDIS_VERSION: &str = "7.2.0";

pub(super) fn ping(_: &Node, mut args: Arguments) -> Parsed {
    match (args.next(), args.len()) {
        (None, _) => Ok(Work::Reply(Reply::Status("PONG"))),
        (Some(text), 0) => Ok(Work::Reply(Reply::Bulk(text))),
        _ => Err(super::args::wrong_number(args.command)),
    }
}

pub(super) fn echo(_: &Node, mut args: Arguments) -> Parsed {
    Ok(Work::Reply(Reply::Bulk(args.word()?)))
}

pub(super) fn select(_: &Node, mut args: Arguments) -> Parsed {
    match args.integer()? {
        0 => Ok(Work::Reply(Reply::OK)),
        _ => Err(Reply::refusal("ERR DB index is out of range")),
    }
}

pub(super) fn time(_: &Node, _: Arguments) -> Parsed {
    let millis = unix_millis();
    let parts = [millis / 1000, millis % 1000 * 1000];
    Ok(Work::Reply(Reply::Array(parts.map(|part| Reply::copy(part.to_string())).into())))
}

/// Returns the error for an unknown second word of a command.
pub(crate) fn unknown_subcommand(name: &[u8], command: &str) -> Reply {
    let name = name[..name.len().min(super::SHOWN_BYTES)].escape_ascii();
    Reply::refusal(format!("ERR unknown subcommand '{name}'. Try {command} HELP."))
}

/// Returns the settings that clients ask for.
fn settings(node: &Node) -> [(&'static str, String); 10] {
    [
        ("appendfsync", "always".to_owned()),
        ("appendonly", "yes".to_owned()),
        ("databases", "1".to_owned()),
        ("maxclients", node.options.connections_max.to_string()),
        ("maxmemory", "0".to_owned()),
        ("maxmemory-policy", "noeviction".to_owned()),
        ("notify-keyspace-events", "AKE".to_owned()),
        ("save", String::new()),
        ("tcp-keepalive", coracle_listener::KEEPALIVE.as_secs().to_string()),
        ("timeout", "0".to_owned()),
    ]
}

pub(super) fn config(node: &Node, mut args: Arguments) -> Parsed {
    let name = args.word()?;
    match &*name.to_ascii_uppercase() {
        b"GET" if args.len() == 0 => Err(super::args::wrong_number("config|get")),
        b"GET" => {
            let patterns = args.rest();
            error::check_size("patterns", patterns.iter().map(Bytes::len).sum(), PATTERN_BYTES_MAX)?;
            let patterns = patterns.iter().map(|name| Pattern::new(&name.to_ascii_lowercase()));
            let patterns = patterns.collect::<Result<Vec<Pattern>, Reply>>()?;
            let matches = |name: &str| {
                cpu::charge(patterns.iter().map(|pattern| pattern.cost().of(name.as_bytes())).sum());
                patterns.iter().any(|pattern| pattern.matches(name.as_bytes()))
            };
            let settings = settings(node).into_iter().filter(|(name, _)| matches(name));
            let entry = |(name, value): (&str, String)| (Reply::copy(name), Reply::copy(value));
            Ok(Work::Reply(Reply::Map(settings.map(entry).collect())))
        }
        b"SET" => set_config(args),
        _ => Err(unknown_subcommand(&name, "CONFIG")),
    }
}

/// Accepts a choice of events, because all of them are always available. Other settings are options of the node.
fn set_config(mut args: Arguments) -> Parsed {
    match args.len() {
        0 | 1 => return Err(super::args::wrong_number("config|set")),
        words if words % 2 == 1 => return Err(error::syntax()),
        _ => {}
    }
    for (name, value) in args.pairs()? {
        if !name.eq_ignore_ascii_case(b"notify-keyspace-events") {
            let name = name.escape_ascii();
            return Err(Reply::error(format!("ERR CONFIG SET failed - '{name}' cannot be changed at runtime")));
        }
        if !value.iter().all(|class| b"Ag$lshzxeKEtmdn".contains(class)) {
            return Err(Reply::error(
                "ERR CONFIG SET failed (possibly related to argument 'notify-keyspace-events') - Invalid event class character. Use 'Ag$lshzxeKEtmdn'.",
            ));
        }
    }
    Ok(Work::Reply(Reply::OK))
}

pub(super) fn command(_: &Node, mut args: Arguments) -> Parsed {
    let Some(name) = args.next() else {
        return Ok(Work::Reply(Reply::Array(COMMANDS.iter().map(description).collect())));
    };
    Ok(Work::Reply(match &*name.to_ascii_uppercase() {
        b"COUNT" => Reply::count(COMMANDS.len()),
        b"DOCS" => Reply::Map(Vec::new()),
        b"INFO" if args.len() > 0 => {
            let found = |name: Bytes| find(&name).map_or(Reply::Null, description);
            Reply::Array(args.rest().into_iter().map(found).collect())
        }
        b"INFO" => Reply::Array(COMMANDS.iter().map(description).collect()),
        b"LIST" if args.len() == 0 => Reply::Array(COMMANDS.iter().map(|spec| Reply::copy(spec.name)).collect()),
        b"LIST" => return Err(error::syntax()),
        _ => return Err(unknown_subcommand(&name, "COMMAND")),
    }))
}

/// Returns the description of a command, in the form that clusters and their clients use.
fn description(spec: &Spec) -> Reply {
    cpu::charge(2 * cpu::ITEM);
    let (first, last, step) = spec.keys;
    let none = || Reply::Array(Vec::new());
    let mut parts = vec![
        Reply::copy(spec.name),
        Reply::Integer(spec.arity.into()),
        Reply::Set(vec![Reply::Status(if spec.is_write { "write" } else { "readonly" })]),
    ];
    parts.extend([first, last, step].map(|position| Reply::Integer(position.into())));
    // Categories, hints, key specifications and subcommands.
    parts.extend([none(), none(), none(), none()]);
    Reply::Array(parts)
}

pub(super) fn info(node: &Node, mut args: Arguments) -> Parsed {
    let wanted: Vec<String> = std::iter::from_fn(|| args.option()).collect();
    let is_wanted = |name: &str| {
        let is_named = |wanted: &String| wanted.eq_ignore_ascii_case(name);
        wanted.is_empty()
            || wanted.iter().any(|wanted| is_named(wanted) || ["ALL", "DEFAULT", "EVERYTHING"].contains(&&**wanted))
    };
    let mut text = String::new();
    for (name, fields) in sections(node).into_iter().filter(|(name, _)| is_wanted(name)) {
        if !text.is_empty() {
            text.push_str("\r\n");
        }
        text.push_str(&format!("# {name}\r\n"));
        fields.iter().for_each(|(name, value)| text.push_str(&format!("{name}:{value}\r\n")));
    }
    Ok(Work::Reply(Reply::Text(text)))
}

/// Fields of a section of INFO.
type Fields = Vec<(&'static str, String)>;

fn sections(node: &Node) -> [(&'static str, Fields); 6] {
    let uptime = node.started.elapsed().as_secs();
    let server = vec![
        ("redis_version", REDIS_VERSION.to_owned()),
        ("redis_mode", "standalone".to_owned()),
        ("server_name", "coracle".to_owned()),
        ("coracle_version", env!("CARGO_PKG_VERSION").to_owned()),
        ("process_id", std::process::id().to_string()),
        ("uptime_in_seconds", uptime.to_string()),
        ("uptime_in_days", (uptime / 86_400).to_string()),
    ];
    let clients = vec![
        ("connected_clients", node.slots.connections().to_string()),
        ("maxclients", node.options.connections_max.to_string()),
    ];
    let persistence = vec![("loading", "0".to_owned()), ("aof_enabled", "1".to_owned())];
    let stats = vec![
        ("total_connections_received", node.connections_total.load(Ordering::Relaxed).to_string()),
        ("total_commands_processed", node.requests_total.load(Ordering::Relaxed).to_string()),
        ("pubsub_channels", node.hub.channel_count().to_string()),
        ("pubsub_patterns", node.hub.pattern_count().to_string()),
    ];
    // Every node accepts writes.
    let replication = vec![("role", "master".to_owned()), ("connected_slaves", "0".to_owned())];
    [
        ("Server", server),
        ("Clients", clients),
        ("Persistence", persistence),
        ("Stats", stats),
        ("Replication", replication),
        ("Raft", (node.options.status)().fields),
    ]
}

//! `COMMAND`, from which cluster clients learn key positions.

mod attributes;
mod entry;

use bytes::Bytes;

use self::attributes::TIPS;
pub(super) use self::entry::{Entry, subcommands};
use crate::{
    command::{
        self, Arguments, Flags, Keys, Spec,
        subcommand::{self, Subcommand},
    },
    cpu, error,
    glob::Pattern,
    options::PortKind,
    resp::Reply,
};

const SUBCOMMANDS: &[Subcommand] = &[
    ("COUNT", 2, "", "Return the number of commands."),
    ("DOCS", -2, "[<command> ...]", "Return the group of the given commands, or of all."),
    ("GETKEYS", -3, "<command> [<arg> ...]", "Return the keys of a request."),
    ("GETKEYSANDFLAGS", -3, "<command> [<arg> ...]", "Return the keys of a request, and whether it may change them."),
    ("INFO", -2, "[<command> ...]", "Describe the given commands, or all."),
    ("LIST", -2, "[FILTERBY (MODULE <name>|ACLCAT <category>|PATTERN <pattern>)]", "Return command names."),
];

/// Maximum number of names in `COMMAND INFO` and `COMMAND DOCS`, whose replies are far larger than the request.
const NAMES_MAX: usize = 1000;
/// [Cost](cpu) of describing a command.
const DESCRIPTION_COST: usize = 100 * cpu::ITEM;

pub(super) async fn command(kind: PortKind, mut args: Arguments<'_>) -> Result<Reply, Reply> {
    let name = if args.is_empty() { "INFO" } else { subcommand::parse(&mut args, SUBCOMMANDS)? };
    match name {
        "COUNT" => Ok(Reply::count(public(kind).count())),
        "LIST" => list(kind, args).await,
        "GETKEYS" | "GETKEYSANDFLAGS" => keys(kind, args.rest(), name == "GETKEYSANDFLAGS"),
        _ if args.len() > NAMES_MAX => {
            Err(Reply::refusal(format!("ERR too many command names: {}, maximum {NAMES_MAX}", args.len())))
        }
        _ => {
            let entries: Vec<Option<Entry>> = if args.is_empty() {
                public(kind).map(Some).collect()
            } else {
                args.rest().iter().map(|name| named(kind, name)).collect()
            };
            cpu::spend(DESCRIPTION_COST * entries.iter().flatten().map(|it| 1 + it.children().count()).sum::<usize>())
                .await;
            Ok(match name {
                "INFO" => Reply::Array(entries.into_iter().map(|entry| entry.map_or(Reply::Null, describe)).collect()),
                _ => docs(entries.into_iter().flatten().collect()),
            })
        }
    }
}

fn public(kind: PortKind) -> impl Iterator<Item = Entry> {
    let specs = command::all().filter(move |spec| !spec.has(Flags::INTERNAL) && kind.offers(spec.name.as_bytes()));
    specs.map(|spec| Entry::of(spec, &[]))
}

/// Looks up a name such as `get` or `client|list`.
fn named(kind: PortKind, name: &[u8]) -> Option<Entry> {
    let mut parts = name.splitn(2, |byte| *byte == b'|');
    let command = Entry::of(Spec::named(parts.next().filter(|name| kind.offers(name))?)?, &[]);
    parts.next().map_or(Some(command), |name| command.child(name))
}

fn docs(entries: Vec<Entry>) -> Reply {
    let describe = |entry: Entry| {
        let summary = Reply::copy(entry.subcommand.map_or("", |(.., summary)| summary));
        let children = entry.children().next().map(|_| ("subcommands", docs(entry.children().collect())));
        let fields = [("summary", summary), ("group", Reply::copy(entry.spec.family()))];
        (Reply::copy(entry.name()), Reply::map(fields.into_iter().chain(children)))
    };
    Reply::Map(entries.into_iter().map(describe).collect())
}

async fn list(kind: PortKind, mut args: Arguments<'_>) -> Result<Reply, Reply> {
    let mut entries: Vec<Entry> = public(kind).flat_map(|entry| [entry].into_iter().chain(entry.children())).collect();
    cpu::spend(DESCRIPTION_COST * entries.len()).await;
    if args.accept("FILTERBY") {
        let filter = args.option();
        let value = args.word()?;
        match filter.as_deref() {
            Some("MODULE") => entries.clear(),
            Some("ACLCAT") => {
                entries.retain(|entry| entry.categories().iter().any(|it| value.eq_ignore_ascii_case(it.as_bytes())));
            }
            Some("PATTERN") => {
                let pattern = Pattern::new(&value.to_ascii_lowercase())?;
                cpu::spend(entries.iter().map(|entry| pattern.cost().of(entry.name().as_bytes())).sum()).await;
                entries.retain(|entry| pattern.matches(entry.name().as_bytes()));
            }
            _ => return Err(error::syntax()),
        }
    }
    args.end()?;
    Ok(Reply::Array(entries.into_iter().map(|entry| Reply::copy(entry.name())).collect()))
}

fn keys(kind: PortKind, request: &[Bytes], has_flags: bool) -> Result<Reply, Reply> {
    let spec = request
        .first()
        .filter(|name| kind.offers(name))
        .and_then(|name| Spec::named(name))
        .ok_or_else(|| Reply::error("ERR Invalid command specified"))?;
    if matches!(spec.keys, Keys::None) {
        return Err(Reply::error("ERR The command has no key arguments"));
    }
    command::find(request).map_err(|_| Reply::error("ERR Invalid number of arguments specified for command"))?;
    let positions = spec.keys.positions(request).unwrap_or_default();
    if positions.is_empty() && !spec.has(Flags::SCRIPTING) {
        return Err(Reply::error("ERR Invalid arguments specified for command"));
    }
    let keys = positions.into_iter().filter_map(|position| request.get(position).cloned()).map(Reply::Bulk);
    let flags = Entry::of(spec, request).key_flags();
    let with_flags = |(at, key): (usize, Reply)| Reply::Array(vec![key, statuses(&flags[at.min(1)])]);
    Ok(Reply::Array(if has_flags { keys.enumerate().map(with_flags).collect() } else { keys.collect() }))
}

fn describe(entry: Entry) -> Reply {
    let (spec, name, [flags, later]) = (entry.spec, entry.name(), entry.key_flags());
    let (range, specs) = match entry.keys() {
        Keys::None => ((0, 0, 0), Vec::new()),
        Keys::Range(first, last, step) if flags != later => {
            let specs = vec![range_spec(&flags, first, first, step), range_spec(&later, first + step, last, step)];
            ((first, last, step), specs)
        }
        Keys::Range(first, last, step) => ((first, last, step), vec![range_spec(&flags, first, last, step)]),
        Keys::Counted(at) => ((0, 0, 0), vec![counted_spec(&flags, at)]),
        Keys::OneAndCounted => ((1, 1, 1), vec![range_spec(&flags, 1, 1, 1), counted_spec(&later, 2)]),
        Keys::Found(range, _) => {
            let fixed = (range.0 > 0).then(|| range_spec(&flags, range.0, range.1, range.2));
            let unknown = key_spec(&later, search("unknown", &[]), search("unknown", &[]));
            (range, fixed.into_iter().chain([unknown]).collect())
        }
    };
    Reply::Array(vec![
        Reply::copy(&name),
        Reply::Integer(entry.subcommand.map_or(spec.arity, |(_, arity, ..)| *arity).into()),
        statuses(&entry.flags()),
        Reply::Integer(range.0.into()),
        Reply::Integer(range.1.into()),
        Reply::Integer(range.2.into()),
        Reply::Set(entry.categories().iter().map(|category| Reply::Status(format!("@{category}").into())).collect()),
        Reply::Set(TIPS.of(&name).into_iter().map(Reply::copy).collect()),
        Reply::Set(specs),
        match Vec::from_iter(entry.children().map(describe)) {
            children if children.is_empty() => Reply::Set(children),
            children => Reply::Array(children),
        },
    ])
}

fn statuses(flags: &[&'static str]) -> Reply {
    Reply::Set(flags.iter().copied().map(Reply::status).collect())
}

fn key_spec(flags: &[&'static str], begin: Reply, find: Reply) -> Reply {
    Reply::map([("flags", statuses(flags)), ("begin_search", begin), ("find_keys", find)])
}

fn range_spec(flags: &[&'static str], first: i8, last: i8, step: i8) -> Reply {
    let last = if last < 0 { last } else { last - first };
    let find = search("range", &[("lastkey", last.into()), ("keystep", step.into()), ("limit", 0)]);
    key_spec(flags, search("index", &[("index", first.into())]), find)
}

fn counted_spec(flags: &[&'static str], at: u8) -> Reply {
    let find = search("keynum", &[("keynumidx", 0), ("firstkey", 1), ("keystep", 1)]);
    key_spec(flags, search("index", &[("index", at.into())]), find)
}

fn search(kind: &str, fields: &[(&'static str, i64)]) -> Reply {
    let fields = fields.iter().map(|(name, value)| (*name, Reply::Integer(*value)));
    Reply::map([("type", Reply::copy(kind)), ("spec", Reply::map(fields))])
}

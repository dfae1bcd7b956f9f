//! `COMMAND`, from which cluster clients learn key positions.

use bytes::Bytes;
use coracle_kv::procedure::Margin;

use crate::{
    command::{
        self, Arguments, Flags, Keys, Run, Spec,
        subcommand::{self, Subcommand},
    },
    cpu, error,
    glob::Pattern,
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
const DESCRIPTION_COST: usize = 10 * cpu::ITEM;

pub(super) async fn command(mut args: Arguments<'_>) -> Result<Reply, Reply> {
    let name = if args.is_empty() { "INFO" } else { subcommand::parse(&mut args, SUBCOMMANDS)? };
    match name {
        "COUNT" => Ok(Reply::count(public().count())),
        "LIST" => list(args).await,
        "GETKEYS" | "GETKEYSANDFLAGS" => keys(args.rest(), name == "GETKEYSANDFLAGS"),
        _ if args.len() > NAMES_MAX => {
            Err(Reply::refusal(format!("ERR too many command names: {}, maximum {NAMES_MAX}", args.len())))
        }
        _ => {
            let specs: Vec<Option<&Spec>> = if args.is_empty() {
                public().map(Some).collect()
            } else {
                args.rest().iter().map(|name| Spec::named(name)).collect()
            };
            cpu::spend(DESCRIPTION_COST * specs.len()).await;
            if name == "INFO" {
                return Ok(Reply::Array(specs.into_iter().map(|spec| spec.map_or(Reply::Null, describe)).collect()));
            }
            let docs = |spec: &Spec| Reply::map([("summary", Reply::copy("")), ("group", Reply::copy(spec.family()))]);
            Ok(Reply::Map(specs.into_iter().flatten().map(|spec| (Reply::copy(spec.name), docs(spec))).collect()))
        }
    }
}

fn public() -> impl Iterator<Item = &'static Spec> {
    command::all().filter(|spec| !spec.has(Flags::INTERNAL))
}

async fn list(mut args: Arguments<'_>) -> Result<Reply, Reply> {
    let mut specs: Vec<&Spec> = public().collect();
    if args.accept("FILTERBY") {
        let (filter, value) = (args.option(), args.word()?);
        match filter.as_deref() {
            Some("MODULE") => specs.clear(),
            Some("ACLCAT") => {
                specs.retain(|spec| categories(spec).any(|category| value.eq_ignore_ascii_case(category.as_bytes())));
            }
            Some("PATTERN") => {
                let pattern = Pattern::new(&value.to_ascii_lowercase())?;
                cpu::spend(specs.iter().map(|spec| pattern.cost().of(spec.name.as_bytes())).sum()).await;
                specs.retain(|spec| pattern.matches(spec.name.as_bytes()));
            }
            _ => return Err(error::syntax()),
        }
    }
    args.end()?;
    Ok(Reply::Array(specs.into_iter().map(|spec| Reply::copy(spec.name)).collect()))
}

fn keys(request: &[Bytes], has_flags: bool) -> Result<Reply, Reply> {
    let spec = request
        .first()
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
    Ok(Reply::Array(keys.map(|key| if has_flags { Reply::Array(vec![key, key_flags(spec)]) } else { key }).collect()))
}

fn describe(spec: &Spec) -> Reply {
    let (range, specs) = match spec.keys {
        Keys::None => ((0, 0, 0), Vec::new()),
        Keys::Range(first, last, step) => ((first, last, step), vec![range_spec(spec, first, last, step)]),
        Keys::Counted(at) => ((0, 0, 0), vec![counted_spec(spec, at)]),
        Keys::OneAndCounted => ((1, 1, 1), vec![range_spec(spec, 1, 1, 1), counted_spec(spec, 2)]),
        Keys::Found(range, _) => {
            let unknown = || search("unknown", &[]);
            (range, vec![key_spec(spec, unknown(), unknown())])
        }
    };
    let flags = [
        ("write", spec.has(Flags::WRITE)),
        ("readonly", is_read(spec)),
        ("denyoom", spec.margin(&[]) == Margin::None),
        ("pubsub", spec.family() == "pubsub"),
        ("noscript", spec.has(Flags::NO_SCRIPT)),
        ("blocking", spec.has(Flags::BLOCKING)),
        ("movablekeys", !matches!(spec.keys, Keys::None | Keys::Range(..))),
    ];
    Reply::Array(vec![
        Reply::copy(spec.name),
        Reply::Integer(spec.arity.into()),
        Reply::Set(flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| Reply::status(flag)).collect()),
        Reply::Integer(range.0.into()),
        Reply::Integer(range.1.into()),
        Reply::Integer(range.2.into()),
        Reply::Set(categories(spec).map(|category| Reply::Status(format!("@{category}").into())).collect()),
        // Tips.
        Reply::Set(Vec::new()),
        Reply::Set(specs),
        // Subcommands.
        Reply::Set(Vec::new()),
    ])
}

/// Returns whether a command reads keys and changes none, so that a cluster client may send it to a replica.
fn is_read(spec: &Spec) -> bool {
    let has_data = matches!(spec.run, Run::Data(_) | Run::Serviced(_));
    has_data && !spec.may_write() && !matches!(spec.family(), "connection" | "pubsub" | "server")
}

/// Returns a command's ACL categories.
fn categories(spec: &Spec) -> impl Iterator<Item = &'static str> {
    let family = match spec.family() {
        "generic" => "keyspace",
        "sorted-set" => "sortedset",
        "transactions" => "transaction",
        family => family,
    };
    let categories = [
        ("write", spec.has(Flags::WRITE)),
        ("read", is_read(spec)),
        (family, family != "server"),
        ("blocking", spec.has(Flags::BLOCKING)),
    ];
    categories.into_iter().filter(|(_, is_set)| *is_set).map(|(category, _)| category)
}

fn key_flags(spec: &Spec) -> Reply {
    let flags: &[&str] = if spec.may_write() { &["RW", "access", "update"] } else { &["RO", "access"] };
    Reply::Set(flags.iter().copied().map(Reply::status).collect())
}

fn key_spec(spec: &Spec, begin: Reply, find: Reply) -> Reply {
    Reply::map([("flags", key_flags(spec)), ("begin_search", begin), ("find_keys", find)])
}

fn range_spec(spec: &Spec, first: i8, last: i8, step: i8) -> Reply {
    let last = if last < 0 { last } else { last - first };
    let find = search("range", &[("lastkey", last.into()), ("keystep", step.into()), ("limit", 0)]);
    key_spec(spec, search("index", &[("index", first.into())]), find)
}

fn counted_spec(spec: &Spec, at: u8) -> Reply {
    let find = search("keynum", &[("keynumidx", 0), ("firstkey", 1), ("keystep", 1)]);
    key_spec(spec, search("index", &[("index", at.into())]), find)
}

fn search(kind: &str, fields: &[(&'static str, i64)]) -> Reply {
    let fields = fields.iter().map(|(name, value)| (*name, Reply::Integer(*value)));
    Reply::map([("type", Reply::copy(kind)), ("spec", Reply::map(fields))])
}

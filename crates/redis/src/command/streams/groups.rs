//! `XGROUP`, which creates and removes consumer groups and consumers.

use bytes::Bytes;

use super::{Subcommand, any_id, fail, help, no_group, strict_id};
use crate::{
    command::{Arguments, Outcome},
    data::{
        Db, Result,
        stream::{Group, Stream},
        unix_millis,
    },
    resp::Reply,
};

const HELP: &[&str] = &[
    "XGROUP <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CREATE <key> <group> <id|$> [MKSTREAM] [ENTRIESREAD <count>]",
    "    Add a consumer group that reads the entries after <id>. MKSTREAM also creates a missing stream.",
    "CREATECONSUMER <key> <group> <consumer>",
    "    Add a consumer to a group.",
    "DELCONSUMER <key> <group> <consumer>",
    "    Delete a consumer and its pending entries.",
    "DESTROY <key> <group>",
    "    Delete a group, its consumers and its pending entries.",
    "SETID <key> <group> <id|$> [ENTRIESREAD <count>]",
    "    Make a group continue after <id>.",
    "HELP",
    "    Show this text.",
];

#[derive(Default)]
struct Options {
    mkstream: bool,
    entries_read: Option<u64>,
}

impl Options {
    fn parse(mut args: Arguments<'_>, subcommand: &Subcommand<'_>) -> Result<Options> {
        let mut options = Options::default();
        while let Some(option) = args.option() {
            match &*option {
                "MKSTREAM" if subcommand.name == "create" => options.mkstream = true,
                "ENTRIESREAD" if !args.is_empty() => match args.integer()? {
                    ..-1 => return fail("ERR value for ENTRIESREAD must be positive or -1"),
                    count => options.entries_read = u64::try_from(count).ok(),
                },
                _ => return Err(subcommand.syntax_error()),
            }
        }
        Ok(options)
    }
}

pub(super) fn xgroup(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let known = [
        ("create", 3..=usize::MAX),
        ("setid", 3..=usize::MAX),
        ("destroy", 2..=2),
        ("createconsumer", 3..=3),
        ("delconsumer", 3..=3),
        ("help", 0..=0),
    ];
    let subcommand = Subcommand::parse(&mut args, &known)?;
    if subcommand.name == "help" {
        return Ok(help(HELP));
    }
    // The third word is an ID or a consumer.
    let (key, name, word) = (args.word()?, args.word()?, &args.next().cloned().unwrap_or_default());
    let Options { mkstream, entries_read } = Options::parse(args, &subcommand)?;
    let mut stream = match Stream::open(db, key)? {
        Some(stream) => stream,
        None if mkstream => Stream::create(db, key)?,
        None => {
            return fail(
                "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the \
                 MKSTREAM option to create an empty stream automatically.",
            );
        }
    };
    match (subcommand.name, stream.group(db, name)?) {
        ("create", _) if args.len() > 3 => Err(subcommand.syntax_error()),
        ("create", existing) => {
            let last_id = if word == "$" { stream.meta.last_id } else { strict_id(word)? };
            if existing.is_some() {
                return fail("BUSYGROUP Consumer Group name already exists");
            }
            let mut group = stream.create_group(db, name)?;
            (group.state.last_id, group.state.entries_read) = (last_id, entries_read);
            db.notify(b't', "xgroup-create", key);
            group.save(db, stream).map(|()| Reply::OK)
        }
        ("destroy", None) => Ok(Reply::Integer(0)),
        ("destroy", Some(group)) => {
            db.notify(b't', "xgroup-destroy", key);
            group.destroy(db, stream).map(|()| Reply::Integer(1))
        }
        (_, None) => Err(no_group(key, name)),
        ("setid", _) if args.len() > 2 => Err(subcommand.syntax_error()),
        ("setid", Some(mut group)) => {
            let last_id = if word == "$" { stream.meta.last_id } else { any_id(word, 0)? };
            (group.state.last_id, group.state.entries_read) = (last_id, entries_read);
            db.notify(b't', "xgroup-setid", key);
            stream.wake_clients();
            group.save(db, stream).map(|()| Reply::OK)
        }
        ("createconsumer", Some(group)) => create_consumer(db, stream, group, word),
        (_, Some(group)) => delete_consumer(db, stream, group, word),
    }
}

fn create_consumer(db: &mut Db<'_>, stream: Stream, mut group: Group, name: &Bytes) -> Outcome {
    let is_new = group.consumer(db, name)?.is_none();
    if is_new {
        group.see(db, &stream, name, unix_millis())?;
        group.save(db, stream)?;
    }
    Ok(is_new.into())
}

fn delete_consumer(db: &mut Db<'_>, stream: Stream, mut group: Group, name: &Bytes) -> Outcome {
    let Some(consumer) = group.consumer(db, name)? else { return Ok(Reply::Integer(0)) };
    group.remove_consumer(db, name)?;
    db.notify(b't', "xgroup-delconsumer", stream.key());
    group.save(db, stream)?;
    Ok(Reply::count(consumer.pending))
}

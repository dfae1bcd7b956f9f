//! `XGROUP`, which creates and removes consumer groups and consumers.

use bytes::Bytes;

use super::{any_id, fail, no_group, strict_id};
use crate::{
    command::{
        Arguments, Outcome,
        subcommand::{self, Subcommand},
    },
    data::{
        Db, Result,
        stream::{Group, Stream},
    },
    resp::Reply,
};

pub(super) const SUBCOMMANDS: &[Subcommand] = &[
    (
        "CREATE",
        -5,
        "<key> <group> <id|$> [MKSTREAM] [ENTRIESREAD <count>]",
        "Add a consumer group that reads the entries after <id>. MKSTREAM also creates a missing stream.",
    ),
    ("CREATECONSUMER", 5, "<key> <group> <consumer>", "Add a consumer to a group."),
    ("DELCONSUMER", 5, "<key> <group> <consumer>", "Delete a consumer and its pending entries."),
    ("DESTROY", 4, "<key> <group>", "Delete a group, its consumers and its pending entries."),
    ("SETID", -5, "<key> <group> <id|$> [ENTRIESREAD <count>]", "Make a group continue after <id>."),
];

#[derive(Default)]
struct Options {
    mkstream: bool,
    entries_read: Option<u64>,
}

impl Options {
    fn parse(mut args: Arguments<'_>, is_create: bool, all: Arguments<'_>) -> Result<Options> {
        let mut options = Options::default();
        while let Some(option) = args.option() {
            match &*option {
                "MKSTREAM" if is_create => options.mkstream = true,
                "ENTRIESREAD" if !args.is_empty() => match args.integer()? {
                    ..-1 => return fail("ERR value for ENTRIESREAD must be positive or -1"),
                    count => options.entries_read = u64::try_from(count).ok(),
                },
                _ => return Err(subcommand::syntax_error(all).into()),
            }
        }
        Ok(options)
    }
}

pub(super) fn xgroup(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let all = args;
    let subcommand = subcommand::parse(&mut args, SUBCOMMANDS)?;
    // The third word is an ID or a consumer.
    let key = args.word()?;
    let name = args.word()?;
    let word = &args.next().cloned().unwrap_or_default();
    let Options { mkstream, entries_read } = Options::parse(args, subcommand == "CREATE", all)?;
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
    match (subcommand, stream.group(db, name)?) {
        ("CREATE", _) if args.len() > 3 => Err(subcommand::syntax_error(all).into()),
        ("CREATE", existing) => {
            let last_id = if word == "$" { stream.meta.last_id } else { strict_id(word)? };
            if existing.is_some() {
                return fail("BUSYGROUP Consumer Group name already exists");
            }
            let mut group = stream.create_group(name);
            group.set_position(last_id, entries_read);
            db.notify(b't', "xgroup-create", key);
            group.save(db, stream).map(|()| Reply::OK)
        }
        ("DESTROY", None) => Ok(Reply::Integer(0)),
        ("DESTROY", Some(group)) => {
            db.notify(b't', "xgroup-destroy", key);
            group.destroy(db, stream).map(|()| Reply::Integer(1))
        }
        (_, None) => Err(no_group(key, name)),
        ("SETID", _) if args.len() > 2 => Err(subcommand::syntax_error(all).into()),
        ("SETID", Some(mut group)) => {
            let last_id = if word == "$" { stream.meta.last_id } else { any_id(word, 0)? };
            group.set_position(last_id, entries_read);
            db.notify(b't', "xgroup-setid", key);
            stream.wake_clients();
            group.save(db, stream).map(|()| Reply::OK)
        }
        ("CREATECONSUMER", Some(group)) => create_consumer(db, stream, group, word),
        (_, Some(group)) => delete_consumer(db, stream, group, word),
    }
}

fn create_consumer(db: &mut Db<'_>, stream: Stream, mut group: Group, name: &Bytes) -> Outcome {
    let is_new = group.consumer(db, name)?.is_none();
    if is_new {
        group.see(db, &stream, name, db.unix_millis()?)?;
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

//! `XINFO`, which describes a stream, its groups and their consumers.

use bytes::Bytes;

use super::{NO_SUCH_KEY, entries_reply, entry_reply, fail, id_reply, no_group, or_unlimited, pending::PENDING_BYTES};
use crate::{
    command::{
        Arguments, Outcome,
        subcommand::{self, Subcommand},
    },
    data::{
        Db, Result,
        stream::{BATCH_LEN, Consumer, Group, Id, Stream},
    },
    resp::Reply,
};

pub(super) const SUBCOMMANDS: &[Subcommand] = &[
    ("CONSUMERS", 4, "<key> <group>", "List a group's consumers."),
    ("GROUPS", 3, "<key>", "List a stream's consumer groups."),
    (
        "STREAM",
        -3,
        "<key> [FULL [COUNT <count>]]",
        "Describe a stream. FULL adds its entries, groups, consumers and pending entries.",
    ),
];

/// Default length of each list in `XINFO STREAM FULL`.
const FULL_COUNT: u64 = 10;

type Field = (&'static str, Reply);

pub(super) fn xinfo(db: &mut Db<'_>, mut args: Arguments<'_>) -> Outcome {
    let all = args;
    let subcommand = subcommand::parse(&mut args, SUBCOMMANDS)?;
    let Some(stream) = Stream::open(db, args.word()?)? else { return fail(NO_SUCH_KEY) };
    match (subcommand, args.len()) {
        ("GROUPS", _) => groups(db, &stream),
        ("CONSUMERS", _) => consumers(db, &stream, args.word()?),
        (_, 0) => overview(db, &stream),
        (_, 1) if args.accept("FULL") => full(db, &stream, FULL_COUNT),
        (_, 3) if args.accept("FULL") && args.accept("COUNT") => {
            full(db, &stream, u64::try_from(args.integer()?).map_or(FULL_COUNT, or_unlimited))
        }
        _ => Err(subcommand::syntax_error(all).into()),
    }
}

fn stream_fields(db: &mut Db<'_>, stream: &Stream) -> Result<[Field; 7]> {
    // Clients expect the size of Redis's radix tree, so the number of batches stands in for it.
    let batches = stream.len().div_ceil(BATCH_LEN);
    Ok([
        ("length", Reply::count(stream.len())),
        ("radix-tree-keys", Reply::count(batches)),
        ("radix-tree-nodes", Reply::count(batches + 1)),
        ("last-generated-id", id_reply(stream.meta.last_id)),
        ("max-deleted-entry-id", id_reply(stream.meta.max_deleted_id)),
        ("entries-added", Reply::count(stream.meta.entries_added)),
        ("recorded-first-entry-id", id_reply(stream.end_id(db, false)?)),
    ])
}

fn progress_fields(db: &mut Db<'_>, stream: &Stream, group: &Group) -> Result<[Field; 3]> {
    Ok([
        ("last-delivered-id", id_reply(group.state.last_id)),
        ("entries-read", group.state.entries_read.map_or(Reply::Null, Reply::count)),
        ("lag", group.lag(db, stream)?.map_or(Reply::Null, Reply::count)),
    ])
}

fn overview(db: &mut Db<'_>, stream: &Stream) -> Outcome {
    let groups = ("groups", Reply::count(stream.groups(db)?.len()));
    let mut end = |reverse| -> Outcome {
        Ok(stream.range(db, Id::MIN..=Id::MAX, reverse, 1)?.pop().map_or(Reply::Null, entry_reply))
    };
    let rest = [groups, ("first-entry", end(false)?), ("last-entry", end(true)?)];
    Ok(Reply::map(stream_fields(db, stream)?.into_iter().chain(rest)))
}

fn groups(db: &mut Db<'_>, stream: &Stream) -> Outcome {
    let mut groups = Vec::new();
    for group in stream.groups(db)? {
        let fields = [
            ("name", Reply::Bulk(group.name.clone())),
            ("consumers", Reply::count(group.state.consumers)),
            ("pending", Reply::count(group.state.pending)),
        ];
        groups.push(Reply::map(fields.into_iter().chain(progress_fields(db, stream, &group)?)));
    }
    Ok(Reply::Array(groups))
}

fn consumers(db: &mut Db<'_>, stream: &Stream, name: &Bytes) -> Outcome {
    let group = stream.group(db, name)?.ok_or_else(|| no_group(stream.key(), name))?;
    let now = db.unix_millis()?;
    let describe = |(name, Consumer { seen_at, active_at, pending })| {
        let since = |time: i64| Reply::Integer(if time < 0 { -1 } else { now.saturating_sub(time).max(0) });
        let times = [("idle", since(seen_at)), ("inactive", since(active_at))];
        Reply::map([("name", Reply::Bulk(name)), ("pending", Reply::count(pending))].into_iter().chain(times))
    };
    Ok(Reply::Array(group.consumers(db)?.into_iter().map(describe).collect()))
}

/// Describes a stream with up to `count` entries, and as many pending entries for each group and consumer.
fn full(db: &mut Db<'_>, stream: &Stream, count: u64) -> Outcome {
    let mut groups = Vec::new();
    for group in stream.groups(db)? {
        let mut consumers = Vec::new();
        for (name, consumer) in group.consumers(db)? {
            let pending = pending(db, &group, Some(&name), count)?;
            consumers.push(Reply::map([
                ("name", Reply::Bulk(name)),
                ("seen-time", Reply::Integer(consumer.seen_at)),
                ("active-time", Reply::Integer(consumer.active_at)),
                ("pel-count", Reply::count(consumer.pending)),
                ("pending", pending),
            ]));
        }
        let mut fields = vec![("name", Reply::Bulk(group.name.clone()))];
        fields.extend(progress_fields(db, stream, &group)?);
        fields.extend([
            ("pel-count", Reply::count(group.state.pending)),
            ("pending", pending(db, &group, None, count)?),
            ("consumers", Reply::Array(consumers)),
        ]);
        groups.push(Reply::map(fields));
    }
    let entries = entries_reply(stream.range(db, Id::MIN..=Id::MAX, false, count)?);
    Ok(Reply::map(
        stream_fields(db, stream)?.into_iter().chain([("entries", entries), ("groups", Reply::Array(groups))]),
    ))
}

/// Lists a consumer's first pending entries, or a group's together with their consumers.
fn pending(db: &mut Db<'_>, group: &Group, consumer: Option<&Bytes>, count: u64) -> Outcome {
    let mut scan = group.scan_pending(consumer, Id::MIN..=Id::MAX, false, count);
    let mut found = Vec::new();
    while (found.len() as u64) < count
        && let Some(pending) = scan.next(db)?
    {
        db.keep(PENDING_BYTES + pending.consumer.len())?;
        let mut fields = vec![id_reply(pending.id)];
        fields.extend(consumer.is_none().then_some(Reply::Bulk(pending.consumer)));
        fields.extend([Reply::Integer(pending.delivered_at), Reply::count(pending.deliveries)]);
        found.push(Reply::Array(fields));
    }
    Ok(Reply::Array(found))
}

//! Pub/sub commands.

use bytes::Bytes;
use coracle_level::{
    Step,
    procedure::{Effects, Margin},
    store::{Call, WriteRequest},
};

use super::{
    Arguments, Flags, Group, Keys, Outcome, Services, Spec,
    direct::{Context, Write, Written},
    subcommand::{self, Subcommand},
};
use crate::{
    cpu,
    data::{Db, Message, keys},
    error,
    glob::Pattern,
    number,
    pubsub::{CHANNEL_BYTES_MAX, Hub, Topic, is_sentinel_channel},
    resp::Reply,
};

pub(super) const COMMANDS: &[Spec] = &[
    Spec::connection("psubscribe", -2, Group::Subscription),
    Spec::serviced("publish", 3, Keys::None, publish).with(Flags::MAY_WRITE),
    Spec::serviced("pubsub", -2, Keys::None, pubsub).with_subcommands(PUBSUB),
    Spec::connection("punsubscribe", -1, Group::Subscription),
    // Cluster clients route shard channels like keys.
    Spec::serviced("spublish", 3, Keys::ONE, publish).with(Flags::MAY_WRITE),
    Spec { keys: Keys::ALL, ..Spec::connection("ssubscribe", -2, Group::Subscription) },
    Spec::connection("subscribe", -2, Group::Subscription),
    Spec { keys: Keys::ALL, ..Spec::connection("sunsubscribe", -1, Group::Subscription) },
    Spec::connection("unsubscribe", -1, Group::Subscription),
];

const PUBSUB: &[Subcommand] = &[
    ("CHANNELS", -2, "[<pattern>]", "List the channels that have subscribers on any node."),
    ("NUMPAT", 2, "", "Count the patterns that have subscribers on any node."),
    ("NUMSUB", -2, "[<channel> ...]", "Count each channel's subscribers on all nodes, excluding pattern subscribers."),
    ("SHARDCHANNELS", -2, "[<pattern>]", "Like CHANNELS, for shard channels."),
    ("SHARDNUMSUB", -2, "[<shardchannel> ...]", "Like NUMSUB, for shard channels."),
];

fn message(mut args: Arguments<'_>) -> Result<Message, Reply> {
    let channel = args.word()?.clone();
    let payload = args.word()?.clone();
    error::check_size("channel name", channel.len(), CHANNEL_BYTES_MAX)?;
    if is_sentinel_channel(&channel) {
        return Err(Reply::refusal("NOPERM permission denied: only the cluster may publish on Sentinel's channels"));
    }
    Ok(Message { channel, payload, is_sharded: args.command == "spublish" })
}

/// Returns the direct form of `PUBLISH` or `SPUBLISH`, if counting the receivers is cheap.
///
/// Local subscribers are counted before the write, because they may leave as soon as they receive the message. Remote
/// subscribers are counted after the write, once this node has applied all earlier subscriptions.
pub(super) fn publish_directly(args: Arguments<'_>, context: &Context<'_>) -> Option<Write> {
    let message = message(args).ok()?;
    let hub = context.services.hub.clone();
    let channel = Topic::channel(message.channel.clone(), message.is_sharded);
    let local = hub.local_receivers(&channel)?;
    let (key, value, expiry) = hub.row(&message);
    let call = if (context.may_use_margin)(&key) {
        let effects = Effects::put(key, value, expiry).within(Margin::Half);
        Call::Update { update: WriteRequest::Effects(Box::new(effects)), once: None }
    } else {
        Call::write(vec![Step::Put { key, value, expiry }], None)
    };
    let reply = move |written: Written| {
        hub.record(written.revision);
        Reply::count(local + hub.remote_receivers(&channel))
    };
    Some(Write { call, reply: Box::new(reply) })
}

fn publish(db: &mut Db<'_>, services: &Services, args: Arguments<'_>) -> Outcome {
    let message = message(args)?;
    db.check_access(keys::MESSAGES, true)?;
    let receivers = services.hub.receivers(db, &Topic::channel(message.channel.clone(), message.is_sharded))?;
    db.publish(message)?;
    Ok(Reply::count(receivers))
}

fn pubsub(db: &mut Db<'_>, services: &Services, mut args: Arguments<'_>) -> Outcome {
    let hub = &services.hub;
    let all = args;
    let subcommand = subcommand::parse(&mut args, PUBSUB)?;
    hub.refresh(db)?;
    let is_sharded = subcommand.starts_with("SHARD");
    match (subcommand, args.len()) {
        ("CHANNELS" | "SHARDCHANNELS", 0 | 1) => {
            channels(db, hub, is_sharded, &Pattern::new(args.next().map_or(b"*", |pattern| pattern))?)
        }
        ("NUMSUB" | "SHARDNUMSUB", _) => {
            db.spend(5 * cpu::ITEM * args.len())?;
            let count = |channel: &Bytes| {
                let subscribers = hub.subscribers(&Topic::channel(channel.clone(), is_sharded));
                [Reply::Bulk(channel.clone()), Reply::count(if is_visible(db, channel) { subscribers } else { 0 })]
            };
            Ok(Reply::Array(args.rest().iter().flat_map(count).collect()))
        }
        ("NUMPAT", _) => Ok(Reply::count(hub.pattern_count())),
        _ => Err(subcommand::syntax_error(all).into()),
    }
}

fn channels(db: &mut Db<'_>, hub: &Hub, is_sharded: bool, pattern: &Pattern) -> Outcome {
    let mut found = Vec::new();
    let mut last = None;
    loop {
        let page = hub.channels_after(is_sharded, last.as_ref());
        let Some(channel) = page.last() else { return Ok(Reply::values(found)) };
        last = Some(channel.clone());
        for channel in page {
            db.spend(pattern.cost().of(&channel).saturating_add(cpu::ITEM))?;
            if pattern.matches(&channel) && is_visible(db, &channel) {
                db.keep(size_of::<Reply>() + channel.len())?;
                found.push(channel);
            }
        }
    }
}

/// Returns whether the user may learn that a channel has subscribers. A keyspace channel's name reveals a key.
fn is_visible(db: &Db<'_>, channel: &Bytes) -> bool {
    let key = || {
        let rest = channel.strip_prefix(b"__keyspace@")?;
        let (database, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'_')?);
        let database = u32::try_from(number::integer(database)?).ok()?;
        Some(keys::stored(database, &channel.slice_ref(rest.strip_prefix(b"__:")?)))
    };
    db.check_access(key().as_deref().unwrap_or(keys::MESSAGES), false).is_ok()
}

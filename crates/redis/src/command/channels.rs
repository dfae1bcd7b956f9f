//! PUBLISH and PUBSUB.

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{Expiry, wire::Op};

use super::{Parsed, args::Arguments, unknown_subcommand};
use crate::{
    attempt::{Attempt, KEY_BYTES},
    cpu, error,
    glob::Pattern,
    layout::with_len,
    node::Node,
    pubsub,
    resp::Reply,
    work::{Failure, Procedure, Work, Write, Written},
};

/// Maximum length of the channel that a message is published to. Every node matches it against all its patterns.
const CHANNEL_BYTES_MAX: usize = 8 << 10;

pub(super) fn publish(node: &Node, mut args: Arguments) -> Parsed {
    let (channel, message) = (args.word()?, args.word()?);
    error::check_size("channel name", channel.len(), CHANNEL_BYTES_MAX)?;
    let mut value = with_len(Vec::with_capacity(channel.len() + message.len() + 8), &channel);
    value.extend_from_slice(&message);
    let Some(receivers) = node.hub.receivers_if_cheap(&channel) else {
        return Ok(Work::procedure(Publish { channel, value: value.into() }));
    };
    let (hub, put) = (node.hub.clone(), Op::Put { key: node.message_key(), value: value.into() });
    let reply = move |written: Written| {
        hub.record(written.revision);
        Reply::count(receivers)
    };
    Ok(Write::plain(vec![put], reply).into())
}

/// PUBLISH on a node whose patterns take long to match.
struct Publish {
    channel: Bytes,
    value: Bytes,
}

#[async_trait]
impl Procedure for Publish {
    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        let receivers = attempt.node.hub.receivers(&self.channel).await;
        attempt.put(&attempt.node.message_key(), self.value.clone(), Expiry::Never);
        Ok(Reply::count(receivers))
    }
}

/// PUBSUB CHANNELS.
struct Channels(Pattern);

#[async_trait]
impl Procedure for Channels {
    fn is_read(&self) -> bool {
        true
    }

    async fn run(&self, attempt: &mut Attempt) -> Result<Reply, Failure> {
        let (mut found, mut last) = (Vec::new(), None);
        loop {
            let page = attempt.node.hub.channels_after(last.as_ref());
            last = page.last().cloned();
            if last.is_none() {
                return Ok(Reply::values(found));
            }
            let before = found.len();
            for channel in page {
                cpu::spend(self.0.cost().of(&channel).saturating_add(cpu::ITEM)).await;
                if self.0.matches(&channel) && pubsub::is_visible(&attempt.node, &channel) {
                    found.push(channel);
                }
            }
            attempt.keep(found[before..].iter().map(|channel| KEY_BYTES + channel.len()).sum()).await?;
        }
    }
}

pub(super) fn pubsub(node: &Node, mut args: Arguments) -> Parsed {
    let name = args.word()?;
    Ok(match &*name.to_ascii_uppercase() {
        b"CHANNELS" => Work::procedure(Channels(Pattern::new(args.next().as_deref().unwrap_or(b"*"))?)),
        b"NUMSUB" => {
            let count = |channel: Bytes| {
                let subscribers = if pubsub::is_visible(node, &channel) { node.hub.subscribers(&channel) } else { 0 };
                [Reply::Bulk(channel), Reply::count(subscribers)]
            };
            Work::Reply(Reply::Array(args.rest().into_iter().flat_map(count).collect()))
        }
        b"NUMPAT" => Work::Reply(Reply::count(node.hub.pattern_count())),
        _ => return Err(unknown_subcommand(&name, "PUBSUB")),
    })
}

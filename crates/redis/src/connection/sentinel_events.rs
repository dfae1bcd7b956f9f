//! Subscriptions on the Sentinel port. They receive only this node's Sentinel events, and never use the store.

use std::{collections::BTreeSet, io};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{Connection, WRITE_BYTES};
use crate::{command::Arguments, cpu, error, glob::Pattern, monitor::Receiver, resp::Reply};

/// Limits on a connection's channels, on its patterns, and on their length. Sentinel has about 60 channels.
const TOPICS_MAX: usize = 128;
const TOPIC_BYTES_MAX: usize = 128;

pub(super) struct Subscriptions {
    events: Receiver,
    pub(super) channels: BTreeSet<Bytes>,
    pub(super) patterns: BTreeSet<Bytes>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    /// Executes `SUBSCRIBE`, `UNSUBSCRIBE` or their variants for patterns.
    pub(super) async fn sentinel_subscription_command(&mut self, mut args: Arguments<'_>) -> Vec<Reply> {
        let command = args.command;
        let mut names = args.rest().to_vec();
        if names.is_empty() {
            names.extend(self.sentinel_topics(command).iter().cloned());
        }
        if names.is_empty() {
            return vec![self.confirmation(command, None)];
        }
        let mut replies = Vec::with_capacity(names.len());
        for name in names {
            cpu::spend(cpu::ITEM).await;
            let topics = self.sentinel_topics(command);
            let changed = if command.ends_with("unsubscribe") { Ok(topics.remove(&name)) } else { add(topics, &name) };
            replies.push(changed.map_or_else(|error| error, |_| self.confirmation(command, Some(name))));
        }
        replies
    }

    /// Returns the channels or the patterns, whichever `command` changes.
    fn sentinel_topics(&mut self, command: &str) -> &mut BTreeSet<Bytes> {
        let subscriptions = self.sentinel_subscriptions.get_or_insert_with(|| {
            let events = self.node.discovery.events.receiver(self.client.usage.clone());
            Subscriptions { events, channels: BTreeSet::new(), patterns: BTreeSet::new() }
        });
        if command.starts_with('p') { &mut subscriptions.patterns } else { &mut subscriptions.channels }
    }

    /// Moves the events that match a subscription to the output. Returns whether there were any.
    ///
    /// # Errors
    /// If the client's access has been revoked.
    pub(super) fn take_sentinel_events(&mut self) -> io::Result<bool> {
        let Some(Subscriptions { events, channels, patterns }) = &self.sentinel_subscriptions else { return Ok(false) };
        let before = self.output.len();
        while self.output.len() < WRITE_BYTES
            && let Some((channel, text)) = events.pop()
        {
            self.node.caller.access.user().map_err(io::Error::other)?;
            let channel = channel.as_bytes();
            let text = text.as_bytes();
            let mut push = |words: &[&[u8]]| {
                Reply::Push(words.iter().map(Reply::copy).collect()).encode(self.session.protocol, &mut self.output);
            };
            if channels.contains(channel) {
                push(&[b"message", channel, text]);
            }
            for pattern in patterns.iter().filter(|it| Pattern::new(it).is_ok_and(|it| it.matches(channel))) {
                push(&[b"pmessage", pattern, channel, text]);
            }
        }
        Ok(self.output.len() > before)
    }
}

fn add(topics: &mut BTreeSet<Bytes>, name: &[u8]) -> Result<bool, Reply> {
    error::check_size("channel or pattern", name.len(), TOPIC_BYTES_MAX)?;
    if topics.len() >= TOPICS_MAX && !topics.contains(name) {
        return Err(Reply::refusal(format!("ERR too many subscriptions, maximum {TOPICS_MAX}")));
    }
    // A slice would keep the whole request in memory.
    Ok(topics.insert(Bytes::copy_from_slice(name)))
}

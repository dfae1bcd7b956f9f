//! A connection's subscriptions.

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

use super::Connection;
use crate::{
    command::Arguments,
    cpu,
    pubsub::{Mailbox, Topic},
    resp::Reply,
};

/// [Cost](cpu) of adding or removing a subscription.
const TOPIC_COST: usize = 5 * cpu::ITEM;

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub(super) async fn subscription_command(&mut self, args: Arguments<'_>) -> Vec<Reply> {
        match args.command {
            "subscribe" => self.subscribe(args, Topic::Channel).await,
            "psubscribe" => self.subscribe(args, Topic::Pattern).await,
            command => self.unsubscribe(args, command == "punsubscribe").await,
        }
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.mailbox.as_ref().is_some_and(|mailbox| !mailbox.topics().is_empty())
    }

    /// Returns the number of subscriptions to channels, to patterns and to shard channels.
    pub(super) fn subscription_counts(&self) -> [usize; 3] {
        let topics = self.mailbox.iter().flat_map(Mailbox::topics);
        let (channels, patterns): (Vec<_>, Vec<_>) = topics.partition(|topic| matches!(topic, Topic::Channel(_)));
        [channels.len(), patterns.len(), 0]
    }

    async fn subscribe(&mut self, mut args: Arguments<'_>, topic: fn(Bytes) -> Topic) -> Vec<Reply> {
        let (id, mut replies) = (self.session.id, Vec::new());
        let mailbox = self.mailbox.get_or_insert_with(|| Mailbox::new(self.node.services.hub.clone(), id));
        for name in args.rest() {
            cpu::spend(TOPIC_COST).await;
            // A slice would keep the whole request in memory.
            let topic = topic(Bytes::copy_from_slice(name));
            replies.push(match mailbox.subscribe(&self.node.caller.access, topic.clone()).await {
                Ok(()) => subscription(&topic, true, mailbox.topics().len()),
                Err(error) => error,
            });
        }
        replies
    }

    /// Writes the messages that were published before the current command, among others by this client.
    async fn take_messages(&mut self) {
        let Some(mailbox) = &mut self.mailbox else { return };
        self.node.services.hub.flush().await;
        cpu::spend(mailbox.queued_bytes()).await;
        while let Some(message) = mailbox.next(&self.node.caller.access) {
            message.encode(self.session.protocol, &mut self.output);
        }
    }

    /// Ends subscriptions to the given names, or to all channels or patterns.
    async fn unsubscribe(&mut self, mut args: Arguments<'_>, has_patterns: bool) -> Vec<Reply> {
        self.take_messages().await;
        cpu::spend(TOPIC_COST * self.mailbox.as_ref().map_or(0, |mailbox| mailbox.topics().len())).await;
        let topic = if has_patterns { Topic::Pattern } else { Topic::Channel };
        let mut topics: Vec<Topic> = args.rest().iter().cloned().map(topic).collect();
        if topics.is_empty() {
            let all = self.mailbox.iter().flat_map(Mailbox::topics);
            topics = all.filter(|topic| matches!(topic, Topic::Pattern(_)) == has_patterns).cloned().collect();
        }
        if topics.is_empty() {
            let event = if has_patterns { "punsubscribe" } else { "unsubscribe" };
            let count = self.mailbox.as_ref().map_or(0, |mailbox| mailbox.topics().len());
            return vec![Reply::Push(vec![Reply::copy(event), Reply::Null, Reply::count(count)])];
        }
        let end = |topic| {
            let count = self.mailbox.as_mut().map_or(0, |mailbox| {
                mailbox.unsubscribe(&topic);
                mailbox.topics().len()
            });
            subscription(&topic, false, count)
        };
        topics.into_iter().map(end).collect()
    }
}

/// Returns the confirmation of a subscription or of its end, with the number of all subscriptions.
fn subscription(topic: &Topic, begins: bool, count: usize) -> Reply {
    let (event, name) = match (topic, begins) {
        (Topic::Channel(name), true) => ("subscribe", name),
        (Topic::Channel(name), false) => ("unsubscribe", name),
        (Topic::Pattern(name), true) => ("psubscribe", name),
        (Topic::Pattern(name), false) => ("punsubscribe", name),
    };
    Reply::Push(vec![Reply::copy(event), Reply::Bulk(name.clone()), Reply::count(count)])
}

//! A connection's subscriptions.

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

use super::Connection;
use crate::{
    command::Arguments,
    cpu,
    options::PortKind,
    pubsub::{Mailbox, TOPIC_COST, Topic},
    resp::Reply,
};

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub(super) async fn subscription_command(&mut self, args: Arguments<'_>) -> Vec<Reply> {
        match args.command {
            _ if self.node.kind == PortKind::Sentinel => self.sentinel_subscription_command(args).await,
            "subscribe" => self.subscribe(args, Topic::Channel).await,
            "psubscribe" => self.subscribe(args, Topic::Pattern).await,
            "ssubscribe" => self.subscribe(args, Topic::Shard).await,
            "unsubscribe" => self.unsubscribe(args, Topic::Channel).await,
            "punsubscribe" => self.unsubscribe(args, Topic::Pattern).await,
            _ => self.unsubscribe(args, Topic::Shard).await,
        }
    }

    pub(super) fn is_subscribed(&self) -> bool {
        self.subscription_counts() != [0; 3]
    }

    /// Returns the channel, pattern and shard channel subscription counts.
    pub(super) fn subscription_counts(&self) -> [usize; 3] {
        match &self.sentinel_subscriptions {
            Some(subscriptions) => [subscriptions.channels.len(), subscriptions.patterns.len(), 0],
            None => self.mailbox.as_ref().map_or([0; 3], Mailbox::counts),
        }
    }

    async fn subscribe(&mut self, mut args: Arguments<'_>, topic: fn(Bytes) -> Topic) -> Vec<Reply> {
        let id = self.client.id;
        let mut replies = Vec::new();
        for name in args.rest() {
            cpu::spend(TOPIC_COST).await;
            // A slice would keep the whole request in memory.
            let name = Bytes::copy_from_slice(name);
            let mailbox = self.mailbox.get_or_insert_with(|| Mailbox::new(self.node.services.hub.clone(), id));
            replies.push(match mailbox.subscribe(&self.node.caller.access, topic(name.clone())).await {
                Ok(()) => self.confirmation(args.command, Some(name)),
                Err(error) => error,
            });
        }
        replies
    }

    /// Writes the messages that were published before the current command, including this client's own.
    async fn take_messages(&mut self) {
        let Some(mailbox) = &mut self.mailbox else { return };
        if !mailbox.topics().is_empty() {
            self.node.services.hub.flush().await;
        }
        cpu::spend(mailbox.queued_bytes()).await;
        while let Some(message) = mailbox.next(&self.node.caller.access) {
            message.encode(self.session.protocol, &mut self.output);
        }
    }

    /// Unsubscribes from the given names, or from all topics of this kind if none are given.
    async fn unsubscribe(&mut self, mut args: Arguments<'_>, topic: fn(Bytes) -> Topic) -> Vec<Reply> {
        self.take_messages().await;
        let mut names = args.rest().to_vec();
        if let Some(mailbox) = self.mailbox.as_mut().filter(|_| names.is_empty()) {
            let first = topic(Bytes::new());
            cpu::spend(cpu::ITEM * mailbox.counts()[first.kind()]).await;
            let topics = mailbox.topics().range(&first..).take_while(|topic| topic.kind() == first.kind());
            names = topics.map(|topic| topic.name().clone()).collect();
        }
        if names.is_empty() {
            return vec![self.confirmation(args.command, None)];
        }
        let mut replies = Vec::with_capacity(names.len());
        for name in names {
            cpu::spend(TOPIC_COST).await;
            if let Some(mailbox) = &mut self.mailbox {
                mailbox.unsubscribe(&topic(name.clone()));
            }
            replies.push(self.confirmation(args.command, Some(name)));
        }
        replies
    }

    /// Returns a subscribe or unsubscribe confirmation. Shard channels are counted separately.
    pub(super) fn confirmation(&self, command: &'static str, name: Option<Bytes>) -> Reply {
        let [channels, patterns, shards] = self.subscription_counts();
        let count = if matches!(command, "ssubscribe" | "sunsubscribe") { shards } else { channels + patterns };
        Reply::Push(vec![Reply::Bulk(command.into()), Reply::value(name), Reply::count(count)])
    }
}

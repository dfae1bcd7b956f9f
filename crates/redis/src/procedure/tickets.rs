//! Tracks this node's procedures until their outcome arrives.
//!
//! A session stores the applied attempt's number, followed by the reply if it is small. A larger reply reaches the
//! ticket separately, before the attempt is proposed.

use std::{
    collections::HashMap,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use coracle_level::{
    Error, Revision,
    store::{Answer, WriteResponse},
};
use coracle_listener::{Account, Purpose, Reservation};
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::message::TicketKey;

/// Answers that a pipeline has not polled yet.
#[derive(Default)]
pub(super) struct Inbox {
    answers: Mutex<Vec<(u64, Result<Answer, Error>)>>,
    task: AtomicWaker,
}

impl Inbox {
    fn deliver(&self, number: u64, answer: Result<Answer, Error>) {
        self.answers.lock().push((number, answer));
        self.task.wake();
    }

    pub(super) fn poll(&self, cx: &Context<'_>, answers: &mut Vec<(u64, Result<Answer, Error>)>) -> Poll<()> {
        self.task.register(cx.waker());
        let mut ready = self.answers.lock();
        if ready.is_empty() {
            return Poll::Pending;
        }
        answers.append(&mut ready);
        Poll::Ready(())
    }
}

/// A call that waits for an answer.
pub(super) struct Receiver {
    pub(super) inbox: Arc<Inbox>,
    pub(super) number: u64,
    /// The term in which the order was sent to the leader, and when it times out. `None` if this node executes it.
    pub(super) forwarded: Option<(u64, Instant)>,
}

struct Ticket {
    /// `None` between a failure and the retry.
    receiver: Option<Receiver>,
    /// Large replies from attempts that may still be applied.
    replies: Vec<(u64, Vec<u8>)>,
    /// The memory for those replies.
    memory: Reservation,
}

#[derive(Default)]
pub(super) struct Tickets(Mutex<HashMap<TicketKey, Ticket>>);

impl Tickets {
    /// Starts a call. The ticket remains until the procedure completes, or until [`Tickets::close`].
    pub(super) fn open(&self, key: TicketKey, receiver: Receiver, account: &Account) {
        let new = || Ticket { receiver: None, replies: Vec::new(), memory: account.reservation(Purpose::Write) };
        self.0.lock().entry(key).or_insert_with(new).receiver = Some(receiver);
    }

    pub(super) fn is_open(&self, key: TicketKey) -> bool {
        self.0.lock().contains_key(&key)
    }

    pub(super) fn close(&self, key: TicketKey) {
        self.0.lock().remove(&key);
    }

    /// Appends a chunk to an attempt's reply.
    pub(super) fn hold(&self, key: TicketKey, attempt: u64, part: Bytes) {
        let mut tickets = self.0.lock();
        let Some(Ticket { replies, memory, .. }) = tickets.get_mut(&key) else { return };
        memory.resize(replies.iter().map(|(_, reply)| reply.len()).sum::<usize>() + part.len());
        match replies.iter_mut().find(|(held, _)| *held == attempt) {
            Some((_, reply)) => reply.extend_from_slice(&part),
            None => replies.push((attempt, part.into())),
        }
    }

    /// Drops the reply from an attempt that was certainly not applied.
    pub(super) fn release(&self, key: TicketKey, attempt: u64) {
        if let Some(ticket) = self.0.lock().get_mut(&key) {
            ticket.replies.retain(|(held, _)| *held != attempt);
        }
    }

    /// Answers a call with the reply that its session keeps.
    pub(super) fn complete(&self, key: TicketKey, revision: Revision, kept: &Bytes) {
        let mut tickets = self.0.lock();
        // Without a receiver, the retry will find the same reply in the session.
        let Some(Receiver { inbox, number, .. }) = tickets.get_mut(&key).and_then(|it| it.receiver.take()) else {
            return;
        };
        let Some(Ticket { replies, memory, .. }) = tickets.remove(&key) else { return };
        drop(tickets);
        let reply = match kept.split_first_chunk() {
            Some((attempt, [])) => {
                let mut held = replies.into_iter().filter(|(held, _)| *held == u64::from_le_bytes(*attempt));
                // If a snapshot has skipped the reply, the empty one fails to decode, and the outcome is unknown.
                let (_, reply) = held.next().unwrap_or_default();
                // The connection may have to wait for a thread before it can decode the reply (C34).
                memory.attach(reply.into())
            }
            reply => kept.slice_ref(reply.map_or(&[], |(_, reply)| reply)),
        };
        inbox.deliver(number, Ok(Answer::Updated(WriteResponse::Completed(revision, reply))));
    }

    /// Answers a call with an error. If `is_forwarded`, this applies only to a call that went to the leader.
    pub(super) fn fail(&self, key: TicketKey, is_forwarded: bool, error: Error) {
        let is_meant = |receiver: &mut Receiver| receiver.forwarded.is_some() == is_forwarded;
        let receiver = self.0.lock().get_mut(&key).and_then(|ticket| ticket.receiver.take_if(is_meant));
        if let Some(Receiver { inbox, number, .. }) = receiver {
            inbox.deliver(number, Err(error));
        }
    }

    /// Returns the calls that wait for the leader, each with the term in which it was sent and its deadline.
    pub(super) fn forwarded(&self) -> Vec<(TicketKey, (u64, Instant))> {
        self.0.lock().iter().filter_map(|(key, ticket)| Some((*key, ticket.receiver.as_ref()?.forwarded?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use coracle_level::MemoryKv;

    use super::*;
    use crate::{
        Options,
        node::Node,
        procedure::{Outcome, message},
    };

    #[tokio::test]
    async fn c34_large_reply_is_charged_once_until_it_is_dropped() {
        let node = Node::new(Arc::new(MemoryKv::new()), Options::default());
        let account = &node.caller.account;
        let outcome = Outcome::Replies { replies: vec![vec![0; 1 << 20].into()], database: 0, has_messages: false };
        let encoded = message::encode(&Ok::<_, Error>(outcome));
        let tickets = Tickets::default();
        let inbox = Arc::new(Inbox::default());
        let key = TicketKey::default();
        tickets.open(key, Receiver { inbox: inbox.clone(), number: 0, forwarded: None }, account);
        tickets.hold(key, 7, encoded.clone());
        tickets.complete(key, Revision(1), &Bytes::copy_from_slice(&7_u64.to_le_bytes()));
        assert_eq!(account.bytes(), encoded.len());

        let (_, answer) = inbox.answers.lock().remove(0);
        let decoded = node.caller.outcome(answer.unwrap()).unwrap();
        assert_eq!(account.bytes(), 1 << 20);
        drop(decoded);
        assert_eq!(account.bytes(), 0);
    }
}

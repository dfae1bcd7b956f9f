//! Messages in flight.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    mem::discriminant,
    sync::Arc,
};

use coracle_core::{Body, EntryBatch, Message, NodeId, Term};

/// Messages in flight.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    /// Whether the messages of each link arrive in the order in which they were sent.
    is_ordered: bool,
    envelopes: Vec<Envelope>,
}

/// Message and its hash for comparisons.
#[derive(Clone, Debug)]
pub(crate) struct Envelope {
    pub(crate) message: Arc<Message>,
    /// Hash of the message without the number of its round.
    form: u64,
}

impl Envelope {
    /// Returns the leader and the term of the message's heartbeat round, and the number of the round.
    fn round(&self) -> Option<(NodeId, Term, u64)> {
        match self.message.body {
            Body::Heartbeat { round, .. } if round > 0 => Some((self.message.from, self.message.term, round)),
            Body::HeartbeatResponse { round, .. } if round > 0 => Some((self.message.to, self.message.term, round)),
            _ => None,
        }
    }

    fn link(&self) -> (NodeId, NodeId) {
        (self.message.from, self.message.to)
    }

    /// Returns the hash for comparisons. `is_awaited` returns whether a leader's reads and its change wait for a round.
    pub(crate) fn form(&self, is_awaited: &impl Fn(NodeId, Term, u64) -> [bool; 2]) -> u64 {
        match self.round() {
            Some((leader, term, round)) => {
                let [by_reads, by_change] = is_awaited(leader, term, round);
                self.form ^ u64::from(by_reads) ^ (u64::from(by_change) << 1)
            }
            None => self.form,
        }
    }
}

impl Network {
    pub(crate) fn new(is_ordered: bool) -> Network {
        Network { is_ordered, envelopes: Vec::new() }
    }

    pub(crate) fn len(&self) -> usize {
        self.envelopes.len()
    }

    pub(crate) fn message(&self, at: usize) -> &Arc<Message> {
        &self.envelopes[at].message
    }

    /// Returns a form of the network for comparisons: the messages of each link, in their order.
    /// If the order has no meaning, there is only one of several equal messages, and sorting makes equal sets equal.
    pub(crate) fn form(&self, is_awaited: &impl Fn(NodeId, Term, u64) -> [bool; 2]) -> Vec<u64> {
        let mut forms: Vec<_> = self.envelopes.iter().map(|it| (it.link(), it.form(is_awaited))).collect();
        if self.is_ordered {
            forms.sort_by_key(|(link, _)| *link);
        } else {
            forms.sort_unstable();
        }
        forms.into_iter().map(|(_, form)| form).collect()
    }

    /// Returns whether the message may arrive next.
    pub(crate) fn may_arrive(&self, at: usize) -> bool {
        if !self.is_ordered {
            return true;
        }
        let link = self.envelopes[at].link();
        self.envelopes[..at].iter().all(|earlier| earlier.link() != link)
    }

    pub(crate) fn remove(&mut self, at: usize) {
        self.envelopes.remove(at);
    }

    /// Adds a message at the end of its link. If the order has no meaning, it replaces an equal message,
    /// which may have another round number.
    pub(crate) fn insert(&mut self, message: Arc<Message>, is_awaited: &impl Fn(NodeId, Term, u64) -> [bool; 2]) {
        let envelope = Envelope { form: form_of(&message), message };
        if self.is_ordered {
            return self.envelopes.push(envelope);
        }
        let form = envelope.form(is_awaited);
        match self.envelopes.iter().position(|other| other.form(is_awaited) == form) {
            Some(at) => self.envelopes[at] = envelope,
            None => self.envelopes.push(envelope),
        }
    }
}

/// Returns the hash of a message. Round numbers and the division of entries into runs make no difference.
fn form_of(message: &Message) -> u64 {
    let Message { from, to, term, body } = message;
    let mut hasher = DefaultHasher::new();
    (from, to, term, discriminant(body)).hash(&mut hasher);
    match body {
        Body::AppendEntries { prev_log_index, prev_log_term, leader_commit, entries } => {
            (prev_log_index, prev_log_term, leader_commit).hash(&mut hasher);
            hash_runs(entries, &mut hasher);
        }
        Body::Heartbeat { round, leader_commit } => (*round > 0, leader_commit).hash(&mut hasher),
        Body::HeartbeatResponse { round, promise } => (*round > 0, promise).hash(&mut hasher),
        body => body.hash(&mut hasher),
    }
    hasher.finish()
}

pub(crate) fn hash_runs(runs: &[EntryBatch], hasher: &mut impl Hasher) {
    for run in runs {
        for (index, entry) in run.iter() {
            (index, run.term(), entry).hash(hasher);
        }
    }
    // This marks the end of the entries.
    u64::MAX.hash(hasher);
}

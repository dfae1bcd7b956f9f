//! Client commands that this replica forwards to the leader (C21).

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use coracle_core::{Body, Forwarded, Index, NodeId, RejectReason, Term, Time};

use super::{Leadership, Replica, proposals::Waiting};
use crate::{
    ReplicaOptions, Reply, RequestError, RequestId,
    internal::probes,
    latency::LatencyEstimate,
    numbered_queue::{NumberedQueue, pop_front_if},
};

/// Maximum amount of commands in flight to the leader, in messages of maximum size.
const WINDOW: usize = 2;
/// Maximum factor by which slow responses extend the timeout.
const TIMEOUT_FACTOR_MAX: u32 = 8;
/// Extra time for each KiB of a command, which crosses the link twice at 4 Mbit/s in that time.
const TIME_PER_KIB: Duration = Duration::from_millis(4);

/// Commands in flight to the leader.
#[derive(Debug)]
pub(super) struct Forwarding {
    /// Boot nonce of this node.
    nonce: u64,
    /// Commands in flight by sequence number, all to `target`.
    sent: NumberedQueue<Sent>,
    /// Total size of the commands in flight.
    sent_bytes: usize,
    /// The leader that the commands were sent to, and its term.
    target: Option<(NodeId, Term)>,
    /// Leader that gets no commands for now.
    blocked: Option<Blocked>,
    /// The response time of `target`.
    latency: LatencyEstimate,
    /// The last time that a timeout raised `latency`.
    backed_off_at: Time,
}

#[derive(Debug)]
struct Sent {
    request: RequestId,
    /// Kept for the case that the leader rejects the command.
    command: Bytes,
    sent_at: Time,
    /// Latest time to find another leader if this one rejects the command.
    deadline: Time,
}

#[derive(Debug)]
struct Blocked {
    leader: NodeId,
    term: Term,
    /// True if the leader was unreachable: any message from it ends the block. False if it rejected a command: then it
    /// never leads in this term again.
    until_message: bool,
}

impl Forwarding {
    pub(super) fn new(nonce: u64) -> Forwarding {
        let sent = NumberedQueue::new(1);
        let latency = LatencyEstimate::default();
        Forwarding { nonce, sent, sent_bytes: 0, target: None, blocked: None, latency, backed_off_at: Time::ZERO }
    }

    /// Ends the block of an unreachable leader when a message from it arrives.
    pub(super) fn on_message_from(&mut self, from: NodeId, term: Term) {
        if self.blocked.as_ref().is_some_and(|it| it.until_message && it.leader == from && it.term == term) {
            self.blocked = None;
        }
    }

    /// Returns whether the window is full.
    pub(super) fn is_full(&self, options: &ReplicaOptions) -> bool {
        self.sent_bytes >= options.forward_bytes_max.saturating_mul(WINDOW)
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.sent.shrink_to_fit();
    }

    fn is_blocked(&self, leader: NodeId, term: Term) -> bool {
        self.blocked.as_ref().is_some_and(|it| it.leader == leader && it.term == term)
    }

    fn take(&mut self, sequence: u64) -> Option<Sent> {
        let sent = self.sent.take(sequence)?;
        self.sent_bytes -= sent.command.len();
        Some(sent)
    }

    fn pop(&mut self) -> Option<Sent> {
        let sent = self.sent.pop_front()?;
        self.sent_bytes -= sent.command.len();
        Some(sent)
    }
}

impl Replica {
    /// Sends waiting commands to the leader, if it is known and not blocked.
    pub(super) fn forward_waiting(&mut self) {
        let Leadership { term, leader } = self.leadership;
        let Some(leader) = leader.filter(|leader| *leader != self.options.raft.id) else { return };
        // A message may leave only after its term is durable (C5).
        if self.proposals.waiting.is_empty()
            || self.durable_term.term != term
            || self.forwarding.is_blocked(leader, term)
        {
            return;
        }
        self.forwarding.target = Some((leader, term));
        while !self.forwarding.is_full(&self.options) {
            let sequence = self.forwarding.sent.next();
            let commands = self.take_message();
            if commands.is_empty() {
                return;
            }
            let nonce = self.forwarding.nonce;
            self.effects.send_early(leader, term, Body::Propose { nonce, sequence, commands });
        }
    }

    /// Takes as many waiting commands as fit into one message.
    fn take_message(&mut self) -> Vec<Bytes> {
        let mut commands = Vec::new();
        let mut bytes = 0;
        let bytes_max = self.options.forward_bytes_max;
        while let Some(next) = pop_front_if(&mut self.proposals.waiting, |next| {
            // The extra 16 bytes bound the number of empty commands.
            bytes += next.command.len() + 16;
            commands.is_empty() || bytes <= bytes_max
        }) {
            let Waiting { request, command, deadline } = next;
            if !self.requests.is_live(request) {
                self.requests.release(command.len());
                self.requests.finish(request);
                continue;
            }
            self.forwarding.sent_bytes += command.len();
            self.forwarding.sent.push(Sent { request, command: command.clone(), sent_at: self.now, deadline });
            commands.push(command);
        }
        commands
    }

    /// Handles the leader's outcomes for forwarded commands.
    pub(super) fn on_forward_outcomes(&mut self, from: NodeId, nonce: u64, sequence: u64, outcomes: Vec<Forwarded>) {
        let Some((leader, term)) = self.forwarding.target.filter(|(leader, _)| *leader == from) else { return };
        if nonce != self.forwarding.nonce {
            return;
        }
        let mut returned = VecDeque::new();
        for (offset, outcome) in outcomes.into_iter().enumerate() {
            let Some(sequence) = sequence.checked_add(offset as u64) else { return };
            let Some(sent) = self.forwarding.take(sequence) else { continue };
            if offset == 0 {
                self.forwarding.latency.record(self.now.since(sent.sent_at));
            }
            match outcome {
                Forwarded::NotLeader => returned.push_back(sent),
                // No command has index 0, so the leader uses it to report this rejection.
                Forwarded::Applied { index: Index::ZERO, .. } => {
                    self.complete_forward(&sent, Err(RequestError::LowSpace))
                }
                Forwarded::Applied { index, reply } => self.complete_forward(&sent, Ok(Reply { data: reply, index })),
                Forwarded::Busy => self.complete_forward(&sent, Err(RequestError::Rejected(RejectReason::Busy))),
                Forwarded::Unknown => self.complete_forward(&sent, Err(RequestError::Unknown)),
            }
        }
        if !returned.is_empty() {
            probes::FORWARD_RETURNED.reach();
            self.forwarding.blocked = Some(Blocked { leader, term, until_message: false });
            self.requeue(returned);
        }
    }

    /// Puts commands that were certainly not appended back into the queue, to wait for another leader.
    fn requeue(&mut self, mut returned: VecDeque<Sent>) {
        while let Some(Sent { request, command, deadline, .. }) = returned.pop_back() {
            self.proposals.waiting.push_front(Waiting { request, command, deadline });
        }
    }

    fn complete_forward(&mut self, sent: &Sent, result: Result<Reply, RequestError>) {
        self.requests.release(sent.command.len());
        self.reply(sent.request, result);
    }

    /// Aborts forwarded commands after a change of the term or leader. Their outcome is unknown.
    pub(super) fn abort_outdated_forwards(&mut self) {
        let Leadership { term, leader } = self.leadership;
        if self.forwarding.target.is_some_and(|target| leader.map(|leader| (leader, term)) != Some(target)) {
            self.abort_forwards();
        }
    }

    /// Aborts forwarded commands if the leader is unreachable, and sends it no more.
    pub(super) fn on_unreachable_leader(&mut self, peer: NodeId) {
        let Leadership { term, leader } = self.leadership;
        if leader == Some(peer) {
            self.forwarding.blocked = Some(Blocked { leader: peer, term, until_message: true });
        }
        if self.forwarding.target.is_some_and(|(leader, _)| leader == peer) {
            self.abort_forwards();
        }
    }

    pub(super) fn abort_forwards(&mut self) {
        (self.forwarding.target, self.forwarding.latency) = (None, LatencyEstimate::default());
        while let Some(sent) = self.forwarding.pop() {
            self.complete_forward(&sent, Err(RequestError::Unknown));
        }
    }

    /// Returns the time at which the oldest forwarded command gets an unknown outcome.
    pub(super) fn forward_deadline(&self) -> Option<Time> {
        let oldest = self.forwarding.sent.front()?;
        let min = self.options.forward_timeout;
        let mut latency = self.forwarding.latency;
        // The leader's disk is probably as slow as this one.
        latency.record(self.raft.write_time());
        let transfer_time = TIME_PER_KIB.saturating_mul((oldest.command.len() >> 10) as u32);
        Some(oldest.sent_at.plus(latency.timeout(min, min.saturating_mul(TIMEOUT_FACTOR_MAX))).plus(transfer_time))
    }

    pub(super) fn expire_forwards(&mut self) {
        let mut first_sent_at = None;
        while self.forward_deadline().is_some_and(|deadline| deadline <= self.now)
            && let Some(sent) = self.forwarding.pop()
        {
            first_sent_at.get_or_insert(sent.sent_at);
            self.complete_forward(&sent, Err(RequestError::Unknown));
        }
        // If the link is only slow, the retries get more time. Commands that were in flight together back off once, or
        // each lost one would extend the wait for the next.
        if let Some(sent_at) = first_sent_at.filter(|sent_at| *sent_at >= self.forwarding.backed_off_at) {
            self.forwarding.latency.record(self.now.since(sent_at) / 2);
            self.forwarding.backed_off_at = self.now;
        }
    }
}

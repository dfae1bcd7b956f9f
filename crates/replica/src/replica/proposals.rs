//! Commands of clients and peers, from arrival to outcome.

use std::{collections::VecDeque, num::NonZeroU16, time::Duration};

use bytes::Bytes;
use coracle_core::{
    Forwarded, Index, Input as RaftInput, NodeId, Outcome, ProposalId, RejectReason, Term, Time, internal::Bug,
};

use super::Replica;
use crate::{
    Effect, ReplicaOptions, Reply, RequestError, RequestId,
    forwarded::ForwardedCommand,
    numbered_queue::{NumberedQueue, pop_front_if},
};

/// Commands that wait for the core or the state machine. [`Forwarding`](super::forward::Forwarding) has those that were
/// sent to another leader.
#[derive(Debug)]
pub(super) struct Proposals {
    /// Client commands that wait for a leader or for the end of a delay, the oldest first.
    pub(super) waiting: VecDeque<Waiting>,
    /// Commands of peers that wait for the core.
    forwarded: VecDeque<(ForwardedCommand, Bytes)>,
    /// Commands in the core, by proposal ID.
    pub(super) proposed: NumberedQueue<Origin>,
    /// Committed commands that wait to be applied, by index.
    committed: VecDeque<(Index, Origin)>,
    /// Latest end of the delay that the driver has requested.
    pub(super) delayed_until: Option<Time>,
    /// Whether the driver has asked to reject all commands.
    are_peers_missing: bool,
    run_length: Option<RunLength>,
}

/// Returns the number of application commands that a command holds, if it is a run.
pub type RunLength = fn(&[u8]) -> Option<NonZeroU16>;

/// Client command that is not proposed or forwarded yet.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) request: RequestId,
    pub(super) command: Bytes,
    /// Latest time to find a leader.
    pub(super) deadline: Time,
}

/// Receiver of a command's outcome.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    /// Client of this replica.
    Client(RequestId),
    /// Peer that forwarded the command.
    Peer(ForwardedCommand),
    /// Operator who changes the membership.
    Change(RequestId),
}

/// Commands that are proposed to the core together.
/// The core accepts or rejects a batch as a whole, so a very large one is split.
struct Batch {
    commands: Vec<Bytes>,
    bytes: usize,
    bytes_max: usize,
}

impl Batch {
    fn new(options: &ReplicaOptions) -> Batch {
        Batch { commands: Vec::new(), bytes: 0, bytes_max: options.raft.uncommitted_bytes_max / 16 }
    }
}

impl Default for Proposals {
    fn default() -> Proposals {
        Proposals {
            waiting: VecDeque::new(),
            forwarded: VecDeque::new(),
            proposed: NumberedQueue::new(1),
            committed: VecDeque::new(),
            delayed_until: None,
            are_peers_missing: false,
            run_length: None,
        }
    }
}

impl Proposals {
    /// Returns the number of commands that wait for the core or a leader.
    pub(super) fn count(&self) -> usize {
        self.waiting.len() + self.forwarded.len()
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.waiting.shrink_to_fit();
        self.forwarded.shrink_to_fit();
        self.proposed.shrink_to_fit();
        self.committed.shrink_to_fit();
    }
}

impl Replica {
    /// Starts or stops rejecting commands with [`RejectReason::PeersMissing`]. Reads and membership changes continue.
    /// A new leader's log time starts only afterwards, unless the state machine has expiring keys.
    pub fn set_peers_missing(&mut self, are_missing: bool) {
        self.proposals.are_peers_missing = are_missing;
    }

    pub(super) fn are_peers_missing(&self) -> bool {
        self.proposals.are_peers_missing
    }

    /// Tells the replica how to recognize runs. As the leader, it then reserves an index for each of their commands,
    /// with [fillers](coracle_core::Entry::filler). Every replica in a group with runs needs this.
    pub fn set_run_length(&mut self, run_length: RunLength) {
        self.proposals.run_length = Some(run_length);
    }

    /// Returns the number of requests for which a command stands: 1 unless it is a run.
    #[inline]
    pub fn weight(&self, command: &[u8]) -> u16 {
        self.proposals.run_length.and_then(|run_length| run_length(command)).map_or(1, NonZeroU16::get)
    }

    pub(super) fn on_propose(&mut self, request: RequestId, command: Bytes) {
        if self.proposals.are_peers_missing && !self.requests.is_live(request) {
            return self.reject(request, RejectReason::PeersMissing);
        }
        let max = self.options.command_bytes_max;
        let got = command.len();
        if got > max && !self.requests.is_live(request) {
            let result = Err(RequestError::TooLarge { max, got });
            return self.effects.late.push_back(Effect::Reply { request, result });
        }
        let weight = self.weight(&command);
        if self.admit(request, weight, got) {
            self.end_delay_for(weight);
            let deadline = self.now.plus(self.options.leader_wait);
            self.proposals.waiting.push_back(Waiting { request, command, deadline });
        }
    }

    /// Handles commands that a peer forwarded to this replica as the leader of `term` (C21).
    pub(super) fn on_forwarded(&mut self, peer: NodeId, term: Term, nonce: u64, sequence: u64, commands: Vec<Bytes>) {
        if sequence.checked_add(commands.len() as u64).is_none() {
            let fault = "forwarded commands with sequence numbers out of range";
            let event = coracle_core::Event::PeerFault { peer, fault };
            return self.effects.late.push_back(Effect::Event(event));
        }
        let leads = self.raft.is_leader() && self.raft.term() == term;
        for (sequence, command) in (sequence..).zip(commands) {
            let forwarded = ForwardedCommand { peer, term, nonce, sequence, weight: self.weight(&command) };
            if !leads {
                if let Some(outcome) = self.seen_commands.outcome_if_not_leading(&forwarded) {
                    self.forward_responses.push(forwarded, outcome);
                }
            } else if self.seen_commands.insert(&forwarded) || self.options.raft.has_bug(Bug::ForwardedTwice) {
                // The peer has a higher limit if a command exceeds this one. `Busy` means that the command was not
                // appended.
                let fits = command.len() <= self.options.command_bytes_max;
                if fits
                    && !self.proposals.are_peers_missing
                    && self.requests.admit_forwarded(forwarded.weight, command.len()).is_ok()
                {
                    self.end_delay_for(forwarded.weight);
                    self.proposals.forwarded.push_back((forwarded, command));
                } else {
                    self.forward_responses.push(forwarded, Forwarded::Busy);
                }
            }
        }
    }

    /// Passes waiting commands to the core if this node leads, or to the leader.
    pub(super) fn dispatch_commands(&mut self) {
        // No node accepts commands during a leadership transfer. Its end is near, so they wait (C14).
        if self.raft.is_transferring() || self.is_format_switch_near() {
            return;
        }
        if !self.raft.is_leader() {
            while let Some((forwarded, command)) = self.proposals.forwarded.pop_front() {
                self.requests.release(command.len());
                self.complete_forwarded(forwarded, Forwarded::NotLeader);
            }
        }
        if self.is_below_floor() {
            return;
        }
        if self.raft.is_leader() { self.propose_waiting() } else { self.forward_waiting() }
    }

    fn propose_waiting(&mut self) {
        if self.proposals.count() == 0 || self.has_delayed_commands() || self.awaits_log_clock() || self.awaits_date() {
            return;
        }
        // End the delay: the write of this batch begins as soon as the log is free, and later commands should not miss
        // it.
        self.proposals.delayed_until = None;
        self.write_time_for_commands();
        let mut batch = Batch::new(&self.options);
        while let Some((forwarded, command)) = self.proposals.forwarded.pop_front() {
            self.requests.release(command.len());
            if forwarded.term == self.raft.term() {
                self.propose(&mut batch, Origin::Peer(forwarded), command);
            } else {
                self.complete_forwarded(forwarded, Forwarded::NotLeader);
            }
        }
        while let Some(Waiting { request, command, .. }) = self.proposals.waiting.pop_front() {
            self.requests.release(command.len());
            if self.requests.is_live(request) {
                self.propose(&mut batch, Origin::Client(request), command);
            } else {
                self.requests.finish(request);
            }
        }
        self.send_batch(&mut batch);
    }

    fn propose(&mut self, batch: &mut Batch, origin: Origin, command: Bytes) {
        if let Err(error) = self.admit_to_disk(&command) {
            return self.complete(origin, Err(error));
        }
        let fillers = self.weight(&command) - 1;
        if fillers > 0 {
            self.send_batch(batch);
            let id = ProposalId(self.proposals.proposed.push(origin));
            return self.step_core(RaftInput::ProposeRun { id, fillers, command });
        }
        if batch.bytes.saturating_add(command.len()) > batch.bytes_max {
            self.send_batch(batch);
        }
        batch.bytes += command.len();
        batch.commands.push(command);
        self.proposals.proposed.push(origin);
    }

    /// Proposes the batch. Its commands have the latest IDs.
    fn send_batch(&mut self, batch: &mut Batch) {
        let commands = std::mem::take(&mut batch.commands);
        batch.bytes = 0;
        if !commands.is_empty() {
            let first = ProposalId(self.proposals.proposed.next() - commands.len() as u64);
            self.step_core(RaftInput::Propose { first, commands });
        }
    }

    /// Handles the core's outcome of consecutive proposals. Committed commands are answered after they were applied.
    pub(super) fn on_done(&mut self, first: ProposalId, count: u32, outcome: Outcome) {
        if matches!(outcome, Outcome::Rejected(_)) {
            self.reserve.refund();
        }
        for offset in 0..u64::from(count) {
            let Some(origin) = self.proposals.proposed.take(first.0.saturating_add(offset)) else { continue };
            match (outcome, origin) {
                (Outcome::Committed { first_index }, Origin::Change(request)) => {
                    self.reply(request, Ok(Reply { data: Bytes::new(), index: first_index.plus(offset) }));
                }
                (Outcome::Committed { first_index }, _) => self.commit(first_index.plus(offset), origin),
                (Outcome::Rejected(reason), _) => self.complete(origin, Err(RequestError::Rejected(reason))),
                (Outcome::Unknown, _) => self.complete(origin, Err(RequestError::Unknown)),
            }
        }
    }

    /// Waits for the command at `index` to be applied.
    /// Its reply is lost if it was already applied, or if an installed snapshot covers it.
    fn commit(&mut self, index: Index, origin: Origin) {
        let is_ahead = self.proposals.committed.back().is_none_or(|(last, _)| *last < index);
        if index > self.applying.applied.applied && is_ahead {
            self.proposals.committed.push_back((index, origin));
        } else {
            self.complete(origin, Err(RequestError::Unknown));
        }
    }

    /// Sends the state machine's reply to the command at `index`.
    pub(super) fn on_reply(&mut self, index: Index, reply: Bytes) {
        self.skip_committed(index.prev());
        if let Some((_, origin)) = pop_front_if(&mut self.proposals.committed, |(at, _)| *at == index) {
            self.complete(origin, Ok(Reply { data: reply, index }));
        }
    }

    /// Reports an unknown outcome for commands up to this index, because a snapshot replaced them and their replies are
    /// lost.
    pub(super) fn skip_committed(&mut self, up_to: Index) {
        while let Some((_, origin)) = pop_front_if(&mut self.proposals.committed, |(at, _)| *at <= up_to) {
            self.complete(origin, Err(RequestError::Unknown));
        }
    }

    fn complete(&mut self, origin: Origin, result: Result<Reply, RequestError>) {
        match origin {
            Origin::Client(request) | Origin::Change(request) => self.reply(request, result),
            Origin::Peer(forwarded) => self.complete_forwarded(
                forwarded,
                match result {
                    Ok(Reply { data, index }) => Forwarded::Applied { index, reply: data },
                    // `Busy` means that the command was not appended and may be retried.
                    Err(RequestError::Rejected(RejectReason::Busy | RejectReason::NoSpace)) => Forwarded::Busy,
                    Err(RequestError::Rejected(_)) => Forwarded::NotLeader,
                    // `Forwarded` cannot gain a variant. No command has index 0, so that stands for the refusal.
                    Err(RequestError::LowSpace) => Forwarded::Applied { index: Index::ZERO, reply: Bytes::new() },
                    Err(_) => Forwarded::Unknown,
                },
            ),
        }
    }

    fn complete_forwarded(&mut self, forwarded: ForwardedCommand, outcome: Forwarded) {
        self.requests.finish_forwarded(forwarded.weight);
        self.forward_responses.push(forwarded, outcome);
    }

    /// Returns the time at which the first waiting command is rejected.
    pub(super) fn waiting_deadline(&self) -> Option<Time> {
        let first = self.proposals.waiting.front()?.deadline;
        Some(Time(first.0.saturating_sub(self.early_rejection().as_nanos() as u64)))
    }

    /// Returns how much earlier than their deadline commands are rejected. Without space and without a leader there is
    /// no hope for them, and the client should get this reason before its own timeout (C18).
    fn early_rejection(&self) -> Duration {
        let is_hopeless = self.raft.is_full() && self.raft.leader().is_none();
        if is_hopeless { self.options.leader_wait / 2 } else { Duration::ZERO }
    }

    /// Rejects commands that found no leader in time.
    pub(super) fn expire_waiting(&mut self) {
        let now = self.now.plus(self.early_rejection());
        while let Some(waiting) = pop_front_if(&mut self.proposals.waiting, |waiting| waiting.deadline <= now) {
            self.requests.release(waiting.command.len());
            let reason =
                if self.forwarding.is_full(&self.options) { RejectReason::Busy } else { self.no_leader_reason() };
            self.reply(waiting.request, Err(RequestError::Rejected(reason)));
        }
    }

    /// Ends all commands. Those that were never proposed are rejected, and all others have an unknown outcome.
    pub(super) fn stop_proposals(&mut self) {
        while let Some(waiting) = self.proposals.waiting.pop_front() {
            self.reply(waiting.request, Err(RequestError::Rejected(RejectReason::Stopped)));
        }
        self.proposals.forwarded.clear();
        while let Some((_, origin)) = self.proposals.committed.pop_front() {
            self.complete(origin, Err(RequestError::Unknown));
        }
        while let Some(origin) = self.proposals.proposed.pop_front() {
            self.complete(origin, Err(RequestError::Unknown));
        }
    }
}

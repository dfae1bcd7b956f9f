//! The replica: takes inputs, and returns effects.
//!
//! The files, in reading order:
//!
//! | File | Contents |
//! |---|---|
//! | `mod.rs` | State, inputs, and the order of effects |
//! | `proposals.rs` | Commands of clients and peers, from arrival to outcome |
//! | `delay.rs` | Commands that wait on the leader for further ones |
//! | `forward.rs` | Commands that are forwarded to the leader |
//! | `reserve.rs` | Commands that the leader refuses while disks are low on space |
//! | `apply.rs` | Entries that the state machine applies, and the replies |
//! | `reads.rs` | Queries |
//! | `compact.rs` | Log compaction, and snapshots of this replica's state |
//! | `send.rs` | Snapshots that are sent to peers |
//! | `pinned.rs` | States that are pinned for those snapshots |
//! | `receive.rs` | Snapshots that are received from the leader |
//! | `rebuild.rs` | Replacing a damaged state |
//! | `suspend.rs` | Running without a state, until the next start |
//! | `scrub.rs` | Background checks of the stored log and snapshot |
//! | `change.rs` | Requests of operators: membership changes, and snapshots |
//! | `format.rs` | Upgrade of the group to a later cluster format |
//! | `log_time.rs` | Time entries and clock readings |
//! | `prompt_expiry.rs` | How often deadlines cause time entries |
//! | `wall_time.rs` | The voters' agreement on the time of day |
//! | `archive.rs` | The log that an archive needs, and its date entries |
//! | `hibernation.rs` | Idle groups, and leader priorities |
//! | `time.rs` | Timers |
//!
//! One folder up are `pending_requests.rs` (limits on requests), `forwarded.rs` (commands that peers forward to this
//! replica) and `recover.rs` (the state after a start).

mod apply;
mod archive;
mod change;
mod compact;
mod delay;
mod format;
mod forward;
mod hibernation;
mod log_time;
mod pinned;
mod prompt_expiry;
pub(crate) mod proposals;
mod reads;
mod rebuild;
mod receive;
mod reserve;
mod scrub;
mod send;
mod shrink;
mod suspend;
#[cfg(test)]
mod tests;
mod time;
mod wall_time;

use std::{collections::VecDeque, time::Duration};

use coracle_core::{
    Body, ConfigError, Fatal, Index, Input as RaftInput, Message, NodeId, Output, Raft, RejectReason, SideMessage,
    Status, Term, Time, Withdrawal, WriteSeq, internal::Bug,
};
use coracle_storage::{Health, internal::simulator};

use self::{
    apply::Applying, compact::Compaction, format::Formats, forward::Forwarding, log_time::LogTimes,
    proposals::Proposals, reads::Reads, rebuild::Rebuilding, receive::Receiving, scrub::Scrub, send::Sending,
};
use crate::{
    Completion, Effect, Input, ReplicaOptions, Reply, RequestError, RequestId, Start,
    effects::Effects,
    forwarded::{ForwardResponses, SeenCommands},
    internal::probes,
    numbered_queue::pop_front_if,
    pending_requests::{AdmitError, PendingRequests},
};

/// The server simulator's switches for bugs in the core.
const SIMULATED_BUGS: [(simulator::Bug, Bug); 2] =
    [(probes::LATE_READ_ANSWER_IGNORED, Bug::LateReadAnswerIgnored), (probes::RESEND_ON_TIMEOUT, Bug::ResendOnTimeout)];

/// One replica of a group, without I/O.
///
/// Pass all pending inputs to [`handle`](Replica::handle), then call [`poll`](Replica::poll) until it returns
/// [`Effect::Wake`]. Each client request receives exactly one [`Effect::Reply`], unless it is cancelled.
#[derive(Debug)]
pub struct Replica {
    options: ReplicaOptions,
    raft: Raft,
    /// Time of the latest input.
    now: Time,
    /// The core's last wake-up time; `None` while the core may have outputs.
    core_idle: Option<CoreIdle>,
    /// True when only the queued `effects` are left to poll.
    is_drained: bool,
    /// True after a permanent stop.
    is_stopped: bool,
    /// Term and leader at the last check.
    leadership: Leadership,
    /// Last index when the term or leader last changed. On a leader, the entry there is the first of its term.
    term_start: Index,
    durable_term: DurableTerm,
    effects: Effects,
    requests: PendingRequests,
    proposals: Proposals,
    forwarding: Forwarding,
    seen_commands: SeenCommands,
    forward_responses: ForwardResponses,
    reads: Reads,
    applying: Applying,
    compaction: Compaction,
    sending: Sending,
    pinned: pinned::Pinned,
    receiving: Receiving,
    formats: Formats,
    times: LogTimes,
    observers: prompt_expiry::Observers,
    wall: wall_time::WallTimes,
    dates: archive::Dates,
    reserve: reserve::Reserve,
    rebuilding: Rebuilding,
    /// The state machine's reason for suspending this replica.
    suspension: Option<String>,
    scrub: Scrub,
    rest: hibernation::Rest,
}

/// State of a core without outputs.
#[derive(Clone, Copy, Debug)]
struct CoreIdle {
    /// Time to wake the core if there is no earlier input.
    wake: Option<Time>,
}

/// Leader of a term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Leadership {
    term: Term,
    leader: Option<NodeId>,
}

/// Latest durable term. This node sends its own messages of a term only after the term is durable (C5).
#[derive(Debug)]
struct DurableTerm {
    term: Term,
    /// Terms whose writes are in flight.
    pending: VecDeque<(WriteSeq, Term)>,
}

impl Replica {
    /// Creates a replica from its recovered state.
    ///
    /// # Errors
    /// Returns an error if the options are inconsistent or the recovered log is invalid.
    pub fn new(options: ReplicaOptions, start: Start, now: Time) -> Result<Replica, ConfigError> {
        options.validate()?;
        let term = start.recovered.hard_state.term;
        let compaction = Compaction::new(&start);
        let applying = Applying::new(start.applied);
        let mut raft = Raft::new(options.raft.clone(), start.recovered, now)?;
        raft.set_format_max(options.format_max);
        SIMULATED_BUGS.into_iter().filter(|(switch, _)| switch.is_on()).for_each(|(_, bug)| raft.inject(bug));
        let times = LogTimes::new(raft.term_at(start.applied.applied).unwrap_or(term));
        let format = raft.format_at(Index::MAX);
        let supported = options.format_max;
        if format > supported {
            return Err(ConfigError::Format { format, supported });
        }
        Ok(Replica {
            raft,
            now,
            core_idle: None,
            is_drained: false,
            is_stopped: false,
            leadership: Leadership { term, leader: None },
            term_start: Index::ZERO,
            durable_term: DurableTerm { term, pending: VecDeque::new() },
            effects: Effects::new(options.raft.id),
            requests: PendingRequests::new(&options),
            proposals: Proposals::default(),
            forwarding: Forwarding::new(options.boot_nonce),
            seen_commands: SeenCommands::new(term),
            forward_responses: ForwardResponses::default(),
            reads: Reads::default(),
            applying,
            compaction,
            sending: Sending::default(),
            pinned: pinned::Pinned::default(),
            receiving: Receiving::default(),
            formats: Formats::new(&options),
            times,
            observers: prompt_expiry::Observers::default(),
            wall: wall_time::WallTimes::default(),
            dates: archive::Dates::default(),
            reserve: reserve::Reserve::default(),
            rebuilding: Rebuilding::default(),
            suspension: None,
            scrub: Scrub::default(),
            rest: hibernation::Rest::default(),
            options,
        })
    }

    /// Handles an input. The resulting effects are returned by [`poll`](Replica::poll).
    pub fn handle(&mut self, now: Time, input: Input) {
        self.now = self.now.max(now);
        // The answer to a query only adds a reply, so nothing else has to be considered again, unless a delay has
        // expired.
        self.is_drained &= matches!(input, Input::Done(Completion::Answered { .. })) && !self.is_delay_over();
        if self.is_stopped {
            return self.handle_stopped(input);
        }
        if self.suspension.is_some() && self.rejects_while_suspended(&input) {
            return;
        }
        if matches!(input, Input::Transfer { .. } | Input::Weaken { .. }) {
            self.propose_delayed();
            self.write_time_for_transfer();
        }
        match input {
            Input::Message(message) => self.on_message(message),
            Input::Propose { request, command } => self.on_propose(request, command),
            Input::Query { request, query, consistency } => self.on_query(request, Some(query), consistency),
            Input::Barrier { request, consistency } => self.on_query(request, None, consistency),
            Input::Transfer { to } => self.step_core(RaftInput::Transfer { to }),
            Input::Weaken { duration } => self.step_core(RaftInput::Weaken { duration }),
            Input::ChangeMembership { request, change } => self.on_change_membership(request, change),
            Input::TakeSnapshot { request } => self.on_take_snapshot(request),
            Input::Cancel { request } => self.requests.cancel(request),
            Input::Done(completion) => self.on_completion(completion),
            Input::Unreachable { peer } => {
                self.step_core(RaftInput::Unreachable { peer });
                self.on_unreachable_leader(peer);
                self.fail_transfer(peer);
            }
            Input::Time => self.on_time(),
        }
    }

    /// Returns the next effect, or [`Effect::Wake`] if there is none.
    pub fn poll(&mut self) -> Effect {
        while !self.is_drained {
            self.dispatch();
            if let Some(effect) = self.effects.early.pop_front() {
                return effect;
            }
            if self.core_idle.is_none() && !self.is_stopped {
                match self.poll_core() {
                    Some(effect) => return effect,
                    None => continue,
                }
            }
            self.forward_responses.send(&mut self.effects, self.options.forward_bytes_max);
            self.is_drained = true;
        }
        match self.effects.late.pop_front() {
            Some(effect) => effect,
            None => {
                if self.rest.is_asleep {
                    self.shrink_to_fit();
                }
                Effect::Wake { at: self.next_timer() }
            }
        }
    }

    /// Changes the heartbeat interval and the election timeout range.
    ///
    /// # Errors
    /// Returns an error, and changes nothing, if the values conflict with each other or with another option.
    pub fn set_timeouts(
        &mut self,
        heartbeat_interval: Duration,
        election_timeout_min: Duration,
        election_timeout_max: Duration,
    ) -> Result<(), ConfigError> {
        self.raft.set_timeouts(heartbeat_interval, election_timeout_min, election_timeout_max)?;
        let raft = &mut self.options.raft;
        raft.heartbeat_interval = heartbeat_interval;
        (raft.election_timeout_min, raft.election_timeout_max) = (election_timeout_min, election_timeout_max);
        // The core may have to wake earlier.
        (self.core_idle, self.is_drained) = (None, false);
        Ok(())
    }

    /// Makes this replica ignore its peers until it is restarted; see [`Raft::withdraw`]. It still answers stale
    /// queries, which a driver should allow only for backups.
    pub fn withdraw(&mut self, now: Time, reason: Withdrawal) {
        self.now = self.now.max(now);
        self.raft.withdraw(self.now, reason);
        self.poll_again();
    }

    /// Returns the Raft core. Querying it is cheaper than [`Replica::status`], which makes a copy.
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Returns the number of pending requests and the total size of their commands and queries, both of which
    /// [`ReplicaOptions`] limits.
    pub fn held(&self) -> (usize, usize) {
        (self.requests.count(), self.requests.bytes())
    }

    /// Returns the current status of the Raft core.
    pub fn status(&self) -> Status {
        self.raft.status()
    }

    /// Rejects new requests after the replica has stopped.
    fn handle_stopped(&mut self, input: Input) {
        if let Some(request) = input.request() {
            self.reject(request, RejectReason::Stopped);
        }
    }

    fn on_message(&mut self, message: Message) {
        let Message { from, to, term, .. } = message;
        if to != self.options.raft.id || from == to {
            return self.step_core(RaftInput::Message(message));
        }
        self.forwarding.on_message_from(from, term);
        if let Body::Side(side) = message.body {
            match side {
                SideMessage::ClockReading(reading) => {
                    self.on_clock_reading(term, reading);
                    self.report_watchers(from, term);
                }
                SideMessage::AwaitingExpiry => return self.note_watcher(),
                SideMessage::WallTimeRequest(request) => return self.on_wall_time_request(from, request),
                SideMessage::WallTimeResponse { request, unix_millis } => {
                    return self.on_wall_time_response(from, request, unix_millis);
                }
                SideMessage::TimeRequest => self.refresh_time(),
                SideMessage::DiskReport { free, applied } => self.on_disk_report(from, term, free, applied),
                SideMessage::Signal(_) => {}
                SideMessage::ProcessHeartbeat { .. } | SideMessage::GroupStopped(_) | SideMessage::Unknown => return,
            }
            // The core handles signals, and learns the term from the others.
            return self.step_core(RaftInput::Message(message));
        }
        // The core gets these messages without their payload, since it has to learn their terms.
        let with_body = |body| RaftInput::Message(Message { from, to, term, body });
        match message.body {
            Body::Propose { nonce, sequence, commands } => {
                self.step_core(with_body(Body::Propose { nonce, sequence, commands: Vec::new() }));
                self.on_forwarded(from, term, nonce, sequence, commands);
            }
            Body::ProposeResponse { nonce, sequence, outcomes } => {
                self.step_core(with_body(Body::ProposeResponse { nonce, sequence, outcomes: Vec::new() }));
                self.on_forward_outcomes(from, nonce, sequence, outcomes);
            }
            Body::InstallSnapshotResponse { content, offset, done } => {
                self.step_core(with_body(Body::InstallSnapshotResponse { content, offset, done }));
                self.on_snapshot_response(from, term, content, offset, done);
            }
            body @ Body::ReadIndex { .. } => {
                self.note_reader();
                self.step_core(with_body(body));
            }
            body => self.step_core(with_body(body)),
        }
    }

    fn on_completion(&mut self, completion: Completion) {
        if self.is_from_abandoned_state(&completion) {
            return;
        }
        match completion {
            Completion::Written { ticket } => {
                self.durable_term.written(ticket);
                self.step_core(RaftInput::Persisted { ticket });
            }
            Completion::NoSpace(_) => {
                self.step_core(RaftInput::NoSpace);
                self.compaction.mark_due();
            }
            Completion::LogRead { request, result } => self.step_core(RaftInput::EntriesRead { request, result }),
            Completion::LogScrubbed(result) => self.on_log_scrubbed(result),
            Completion::Applied { applied, replies } => self.on_applied(applied, replies),
            Completion::Answered { request, answer } => self.on_answered(request, answer),
            Completion::Checked(Health::MayDiscard) => self.abandon_state(),
            Completion::Checked(_) | Completion::SnapshotsPruned => {}
            Completion::Reset(outcome) => self.on_reset(*outcome),
            Completion::Flushed { applied } => self.on_flushed(applied),
            Completion::SnapshotTaken { meta } => self.on_snapshot_taken(*meta),
            Completion::SnapshotNotTaken { .. } => self.on_snapshot_not_taken(None),
            Completion::SnapshotRefused { why } => self.on_snapshot_not_taken(Some(why)),
            Completion::SnapshotRead { peer, content, offset, data } => {
                self.on_snapshot_read(peer, content, offset, data);
            }
            Completion::SnapshotScrubbed { len } => self.on_snapshot_scrubbed(len),
            Completion::SnapshotDamaged { content, .. } => {
                self.stop_scrubbing(content);
                self.on_snapshot_damaged(content);
            }
            Completion::SnapshotStored { from, term, meta, offset, whole } => {
                self.on_snapshot_stored(from, term, meta, offset, whole);
            }
            // The leader sends the chunk again.
            Completion::SnapshotNotStored { .. } => self.receiving.chunk_done(),
            Completion::SnapshotInstalled { applied } => self.on_snapshot_installed(applied),
            Completion::Suspended { reason } => self.suspend(reason),
            Completion::Failed { .. } if self.survives(&completion) => self.abandon_state(),
            // The core reports the outcomes of its proposals before it stops the replica.
            Completion::Failed { is_log: true, .. } => self.step_core(RaftInput::PersistFailed),
            Completion::Failed { what, is_log: false, .. } => self.stop(None, what),
        }
    }

    /// Passes an input to the core. All inputs of the core go through here, because each may cause outputs.
    fn step_core(&mut self, input: RaftInput) {
        self.raft.handle(self.now, input);
        self.core_idle = None;
    }

    /// Passes everything that waits to the core or to the leader.
    /// Called once for many inputs, so that their commands leave as one batch.
    fn dispatch(&mut self) {
        if self.is_stopped {
            return;
        }
        self.track_hibernation();
        self.detect_leader_change();
        self.advance_rebuild();
        self.start_log_clock();
        self.resume_after_outage();
        self.consider_format();
        self.consider_room_report();
        self.dispatch_commands();
        self.dispatch_reads();
        self.start_transfers();
        self.consider_compaction();
    }

    /// Checks whether the term or the leader has changed.
    fn detect_leader_change(&mut self) {
        let leadership = Leadership { term: self.raft.term(), leader: self.raft.leader() };
        if leadership == self.leadership {
            return;
        }
        self.leadership = leadership;
        self.term_start = self.raft.last_index();
        self.times.note_leader_change(self.now);
        self.observers = prompt_expiry::Observers::default();
        self.dates = archive::Dates::default();
        self.restart_wall_clock();
        self.reset_rooms();
        self.abort_outdated_forwards();
        self.reads.retry_now();
        if !self.raft.is_leader() {
            self.stop_sending();
        }
    }

    /// Takes one output from the core. Returns sends and writes at once, and queues everything else behind them (C10).
    fn poll_core(&mut self) -> Option<Effect> {
        match self.raft.poll() {
            Output::Send(message) => return Some(self.send_with_reading(message)),
            Output::Persist(write) => {
                self.durable_term.issued(&write);
                self.compaction.log.record(&write);
                if let Some(base) = &write.base {
                    self.compaction.base_index = base.index;
                }
                return Some(Effect::Write(write));
            }
            Output::ReadEntries { request, from, to, bytes_max } => {
                return Some(Effect::ReadLog { request, from, to, bytes_max });
            }
            Output::Done { first, count, outcome } => self.on_done(first, count, outcome),
            Output::ReadReady { first, count, index } => self.on_read_ready(first, count, index),
            Output::ReadFailed { first, count, reason } => self.on_read_failed(first, count, reason),
            Output::Apply { entries } => self.on_apply(entries),
            Output::SendSnapshot { peer } => self.on_send_snapshot(peer),
            Output::StopSnapshot { peer } => self.sending.stop(peer),
            Output::StoreSnapshot { from, term, piece } => self.on_store_snapshot(from, term, piece),
            Output::InstallSnapshot { meta } => self.on_install_snapshot(meta),
            Output::Event(event) => self.effects.late.push_back(Effect::Event(event)),
            Output::Fatal(reason) => self.stop(Some(reason), reason.to_string()),
            Output::Wake { at } => self.core_idle = Some(CoreIdle { wake: at }),
        }
        None
    }

    /// Admits a client request, or rejects it. Returns whether it was admitted.
    fn admit(&mut self, request: RequestId, weight: u16, bytes: usize) -> bool {
        match self.requests.admit(request, weight, bytes) {
            Ok(()) => true,
            Err(AdmitError::Full) => {
                self.reject(request, RejectReason::Busy);
                false
            }
            // The reply belongs to the earlier request of the same name.
            Err(AdmitError::Duplicate) => false,
        }
    }

    /// Rejects a request that was not admitted.
    fn reject(&mut self, request: RequestId, reason: RejectReason) {
        self.effects.late.push_back(Effect::Reply { request, result: Err(RequestError::Rejected(reason)) });
    }

    /// Replies to an admitted request.
    fn reply(&mut self, request: RequestId, result: Result<Reply, RequestError>) {
        if self.requests.finish(request) {
            self.effects.late.push_back(Effect::Reply { request, result });
        }
    }

    /// Returns the reason for rejecting a request that found no leader in time.
    fn no_leader_reason(&self) -> RejectReason {
        match self.raft.leader() {
            Some(_) if self.is_known_below_floor() => RejectReason::FormatTooOld,
            Some(leader) => RejectReason::NotLeader { leader: Some(leader) },
            None if self.raft.is_full() => RejectReason::NoSpace,
            None => RejectReason::NoQuorum,
        }
    }

    /// Stops the replica permanently. All pending requests get their outcome first.
    fn stop(&mut self, reason: Option<Fatal>, what: String) {
        if self.is_stopped {
            return;
        }
        self.is_stopped = true;
        self.effects.early.clear();
        self.effects.late.retain(|effect| matches!(effect, Effect::Reply { .. } | Effect::Event(_)));
        self.stop_proposals();
        self.abort_forwards();
        self.reject_reads(&RequestError::Rejected(RejectReason::Stopped));
        self.fail_snapshot_requests(&RequestError::Rejected(RejectReason::Stopped));
        // A stopped replica sends nothing to its peers.
        self.forward_responses = ForwardResponses::default();
        self.stop_sending();
        self.effects.late.push_back(Effect::Fatal { reason, what });
    }

    /// Returns the last index that was submitted to the state machine.
    fn submitted_index(&self) -> Index {
        self.applying.submitted
    }
}

impl DurableTerm {
    fn issued(&mut self, write: &coracle_core::Persist) {
        if let Some(hard_state) = &write.hard_state
            && self.pending.back().map_or(self.term, |(_, term)| *term) != hard_state.term
        {
            self.pending.push_back((write.ticket, hard_state.term));
        }
    }

    fn written(&mut self, ticket: WriteSeq) {
        while let Some((_, term)) = pop_front_if(&mut self.pending, |(issued, _)| *issued <= ticket) {
            self.term = term;
        }
    }
}

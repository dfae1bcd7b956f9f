//! Protocol of a replica: one small handler for each role and message.
//!
//! The files, in reading order:
//!
//! | File | Contents |
//! |---|---|
//! | `mod.rs` | State of a replica; dispatch of inputs and messages |
//! | `outputs.rs` | Order of the outputs; time of the next wake-up |
//! | `election.rs` | Campaigns and votes (Raft §5.2, §5.4.1; thesis §9.6) |
//! | `timeouts.rs` | Timeouts that adapt to slow disks and links |
//! | `leader.rs` | Start and end of leadership; heartbeats; quorum check |
//! | `proposals.rs` | Proposals: append, commit, and outcome |
//! | `replication.rs` | Requests to each peer and their responses |
//! | `stall.rs` | A leader whose entries do not arrive |
//! | `follower.rs` | Requests from a leader |
//! | `persist.rs` | Log writes, and messages that wait for them |
//! | `apply.rs` | Entries for the state machine; compaction |
//! | `reads.rs` | Linearizable reads in rounds |
//! | `lease.rs` | Linearizable reads without a round |
//! | `transfer.rs` | Leadership transfer (thesis §3.10) |
//! | `priority.rs` | Leader priorities |
//! | `hibernation.rs` | Idle groups without timers |
//! | `change.rs` | Membership changes (Raft §6; thesis §4) |
//! | `promotion.rs` | Progress of new voters; reasons to abort a change |
//! | `rejoin.rs` | A deleted replica that joins again |
//! | `snapshot.rs` | Snapshots from a leader |
//! | `repair.rs` | Damaged entries, and their repair from peers |
//! | `rebuild.rs` | Replacing a damaged state |
//! | `caretaker.rs` | Leadership without a state, only to hand over |
//! | `withdrawal.rs` | A replica that leaves the protocol to protect its data |
//! | `status.rs` | Public view of a replica |
//! | `rules.rs` | Safety rules, which the simulator can break |
//! | `queue.rs` | Queue for outputs |
//! | `checks.rs`, `canonical.rs` | Invariants and state comparison, for tests and the model checker |
//!
//! Functions on the path of each entry are `inline(always)`: a call would cost as much as many of them do.

mod apply;
mod canonical;
mod caretaker;
mod change;
mod checks;
mod election;
mod follower;
mod hibernation;
mod leader;
mod lease;
mod outputs;
mod persist;
mod priority;
mod promotion;
mod proposals;
mod queue;
mod reads;
mod rebuild;
mod rejoin;
mod repair;
mod replication;
mod rules;
mod snapshot;
mod stall;
mod status;
mod timeouts;
mod transfer;
mod withdrawal;

use core::mem;

pub use checks::Usage;
pub use status::{Progress, Role, Status};

use self::{
    apply::Applying,
    caretaker::CaretakerLeader,
    election::{Campaign, Timeouts},
    follower::Following,
    hibernation::{Hibernation, Phase},
    leader::Leader,
    lease::VoteHold,
    outputs::{Dirty, Outputs},
    persist::Persistence,
    priority::Preference,
    reads::FollowerReads,
    repair::Repair,
    snapshot::Installing,
    stall::StalledTerms,
};
use crate::{
    Body, Bug, Config, ConfigError, Event, Fatal, Index, Input, Membership, Message, NodeId, Outcome, Output,
    Recovered, RejectReason, Rng, Term, Time, Withdrawal, log::Log, quorum::Quorum, side_message::SideMessage,
};

/// Maximum distance between a message's term and the receiver's (C20). At a thousand elections a second, this many
/// terms take seven weeks.
const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// The Raft state machine for one replica. A driver feeds it inputs with [`handle`](Raft::handle) and collects actions
/// with [`poll`](Raft::poll).
#[derive(Clone, Debug)]
pub struct Raft {
    config: Config,
    rng: Rng,
    timeouts: Timeouts,
    /// Time of the newest input.
    now: Time,
    /// Current term. It only grows.
    term: Term,
    /// Node that got this node's vote in `term`. It is set at most once per term.
    voted_for: Option<NodeId>,
    /// Last index known to be committed. It only grows.
    commit_index: Index,
    log: Log,
    /// Voters of the membership in force.
    quorum: Quorum,
    role: RoleState,
    /// Time of the next campaign, unless a leader's message arrives before. A leader ignores it.
    election_deadline: Time,
    /// Number of terms that this node has entered since it last knew a leader.
    leaderless_terms: u32,
    following: Following,
    /// Promise not to help elect another leader (C13).
    vote_hold: VoteHold,
    /// Time until which this node prefers other leaders.
    weakened_until: Time,
    stalled_terms: StalledTerms,
    preference: Preference,
    hibernation: Hibernation,
    /// Whether this replica abstains from elections because it replaces a deleted one (C32).
    is_rejoining: bool,
    /// Index of the last membership that was reported as committed.
    reported_membership: Index,
    /// Last cluster format that was reported as committed.
    reported_format: u32,
    persistence: Persistence,
    repair: Repair,
    applying: Applying,
    caretaker: CaretakerLeader,
    installing: Option<Installing>,
    reads: FollowerReads,
    /// Number of the last request for entries from the log.
    last_log_request: u64,
    withdrawal: Option<Withdrawal>,
    fatal: Option<Fatal>,
    /// The server simulator's bug.
    injected: Option<Bug>,
    outputs: Outputs,
}

/// Role of a replica, with the state that it needs.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "each replica has one, and the largest variant is the one in use")]
enum RoleState {
    Follower,
    PreCandidate(Campaign),
    Candidate(Campaign),
    Leader(Leader),
}

impl Raft {
    /// Creates a replica from the state recovered from its store.
    ///
    /// # Errors
    /// Returns an error if the configuration is invalid or the recovered log is inconsistent.
    pub fn new(config: Config, mut recovered: Recovered, now: Time) -> Result<Raft, ConfigError> {
        config.validate()?;
        let repair = Repair::new(&recovered)?;
        let log = Log::new(&mut recovered, config.tail_bytes_max)?;
        let hard_state = recovered.hard_state;
        if recovered.applied > log.last_index() {
            return Err(ConfigError::Recovered { what: "the state machine is ahead of the log" });
        }
        if hard_state.commit_index > log.last_index() || hard_state.term < log.last_term() {
            return Err(ConfigError::Recovered { what: "it does not match the stored term or commit index" });
        }
        let mut rng = Rng::new(config.seed ^ config.id.0.rotate_left(32));
        let timeouts = Timeouts::new(&config);
        let quorum = rules::quorum_of(&config, log.membership().1, None);
        let commit_index = hard_state.commit_index.max(log.base().index).max(recovered.applied);
        // An earlier vote hold is lost with the restart, so this node waits until it has surely ended (C13). The only
        // voter held its vote for itself and need not wait. But if its membership may be uncommitted, another leader
        // may still rely on the vote hold.
        let is_only_voter = quorum.is_only_voter(config.id);
        let needs_no_wait = is_only_voter && log.membership().0 <= commit_index;
        let held_until = if needs_no_wait { now } else { now.plus(rules::vote_hold_after_start(&config)) };
        let election_deadline = if is_only_voter { held_until } else { timeouts.random_deadline(&mut rng, now) };
        let mut raft = Raft {
            rng,
            timeouts,
            now,
            term: hard_state.term,
            voted_for: hard_state.voted_for.filter(|_| !hard_state.is_rejoining()),
            commit_index,
            quorum,
            vote_hold: VoteHold::after_start(held_until),
            weakened_until: Time::ZERO,
            stalled_terms: StalledTerms::default(),
            preference: Preference::default(),
            hibernation: Hibernation::default(),
            is_rejoining: hard_state.is_rejoining(),
            reported_membership: log.membership_at(commit_index).0,
            reported_format: log.membership_at(commit_index).1.format,
            role: RoleState::Follower,
            election_deadline,
            leaderless_terms: 0,
            following: Following::new(commit_index, now),
            persistence: Persistence::new(log.base().index, log.last_index()),
            repair,
            applying: Applying::new(recovered.applied),
            caretaker: CaretakerLeader::default(),
            installing: None,
            reads: FollowerReads::default(),
            last_log_request: 0,
            withdrawal: None,
            fatal: None,
            injected: None,
            outputs: Outputs { dirty: Dirty::Everything, ..Outputs::default() },
            config,
            log,
        };
        raft.begin_repair(recovered.is_membership_damaged);
        Ok(raft)
    }

    /// Handles an input. Collect the resulting actions with [`poll`](Raft::poll).
    // Each caller passes a known variant. Inlining therefore saves the match and a move of the input.
    #[inline(always)]
    pub fn handle(&mut self, now: Time, input: Input) {
        self.now = self.now.max(now);
        let dirty = match input {
            Input::Applied { .. } if !self.has_more_to_apply() => Dirty::Nothing,
            // Their handlers set it.
            Input::Persisted { .. } | Input::Message(_) => Dirty::Nothing,
            Input::Applied { .. } | Input::Propose { .. } | Input::ProposeRun { .. } => Dirty::Entries,
            _ => Dirty::Everything,
        };
        self.outputs.dirty = self.outputs.dirty.max(dirty);
        if self.fatal.is_some() {
            return self.handle_stopped(input);
        }
        match input {
            Input::Message(message) => self.on_message(message),
            Input::Propose { first, commands } => self.on_propose(first, commands),
            Input::Persisted { ticket } => {
                // There is nothing to drop, and `forget` saves the compiler's check.
                mem::forget(input);
                self.on_persisted(ticket);
            }
            Input::Applied { applied, flushed } => {
                mem::forget(input);
                self.on_applied(applied, flushed);
            }
            input => self.handle_other_input(input),
        }
    }

    /// Handles the inputs that do not come with each entry.
    fn handle_other_input(&mut self, input: Input) {
        match input {
            // Handled by the caller.
            Input::Message(_) | Input::Propose { .. } | Input::Persisted { .. } | Input::Applied { .. } => {}
            Input::ProposeRun { id, fillers, command } => self.on_propose_run(id, fillers, command),
            Input::Read { first, count, is_lease } => self.on_read(first, count, is_lease),
            Input::NoSpace => self.on_no_space(),
            Input::PersistFailed => self.stop(Fatal::PersistFailed),
            Input::EntriesRead { request, result } => self.on_entries_read(request, result),
            Input::Compact { up_to } => self.on_compact(up_to),
            Input::ChangeMembership { id, change } => self.on_change_membership(id, change),
            Input::Weaken { duration } => self.on_weaken(duration),
            Input::Transfer { to } => self.on_transfer(to),
            Input::SnapshotSendFailed { peer } => self.on_snapshot_send_failed(peer),
            Input::SnapshotSending { peer, index } => self.on_snapshot_sending(peer, index),
            Input::SnapshotStored { from, term, content, offset, done } => {
                self.on_snapshot_stored(from, term, content, offset, done);
            }
            Input::SnapshotReceived { meta } => self.on_snapshot_received(meta),
            Input::SnapshotInstalled { index } => self.on_snapshot_installed(index),
            Input::Unreachable { peer } => self.on_unreachable(peer),
            Input::Time => self.on_time(),
        }
    }

    /// Rejects requests of clients after the group has stopped, and ignores all other inputs.
    fn handle_stopped(&mut self, input: Input) {
        let reason = RejectReason::Stopped;
        match input {
            Input::Propose { first, commands } => {
                self.reject_proposals(first, commands.len() as u32, reason);
            }
            Input::ChangeMembership { id, .. } | Input::ProposeRun { id, .. } => self.reject_proposals(id, 1, reason),
            Input::Read { first, count, .. } => self.outputs.results.push(Output::ReadFailed { first, count, reason }),
            _ => {}
        }
    }

    /// Fires the timers. No other input does (C11).
    fn on_time(&mut self) {
        self.check_disk();
        self.check_repair();
        match &self.role {
            RoleState::Leader(_) if self.hibernation.phase == Phase::Awake => self.on_leader_time(),
            RoleState::Leader(_) => self.on_dozing_time(),
            _ if self.is_hibernating() || self.is_persisting_vote() => {}
            _ if self.now >= self.election_deadline => self.on_election_timeout(),
            _ => {}
        }
        self.check_follower_reads();
    }

    /// Handles the messages that leaders and followers exchange all the time. All others go to
    /// [`handle_other_message`](Raft::handle_other_message).
    fn on_message(&mut self, message: Message) {
        if self.withdrawal.is_some() {
            return;
        }
        if let Some(fault) = self.find_fault(&message) {
            self.outputs.dirty = Dirty::Everything;
            return self.report_fault(message.from, fault);
        }
        if message.term != self.term {
            return self.handle_other_message(message);
        }
        let from = message.from;
        match message.body {
            Body::AppendEntries { prev_log_index, prev_log_term, leader_commit, entries } => {
                if self.accept_leader(from) {
                    self.on_append_entries(from, prev_log_index, prev_log_term, leader_commit, entries);
                }
            }
            Body::AppendEntriesResponse { result, needs_snapshot } => {
                self.on_append_entries_response(from, result, needs_snapshot);
            }
            Body::Heartbeat { round, leader_commit } => {
                if self.accept_leader(from) {
                    self.on_heartbeat(from, round, leader_commit);
                }
            }
            Body::HeartbeatResponse { round, promise } => self.on_heartbeat_response(from, round, promise),
            _ => return self.handle_other_message(message),
        }
        self.outputs.dirty = self.outputs.dirty.max(Dirty::Entries);
    }

    /// Handles rare messages, and messages of another term.
    #[inline(never)]
    fn handle_other_message(&mut self, mut message: Message) {
        self.outputs.dirty = Dirty::Everything;
        if let Body::Side(SideMessage::Signal(signal)) = message.body {
            return self.on_signal(message.from, message.term, signal);
        }
        self.note_campaign(&message);
        match &message.body {
            Body::PreVote { next_term, last_log_index, last_log_term } => {
                self.note_resignation(message.from, message.term);
                return self.on_pre_vote(message.from, *next_term, *last_log_index, *last_log_term);
            }
            // The sender of a grant may be in an earlier term than this node.
            Body::PreVoteResponse { next_term, granted } if message.term <= self.term => {
                return self.on_pre_vote_response(message.from, *next_term, *granted);
            }
            // Repairs do not depend on the term.
            Body::FetchEntries { first, last, entry_term } => {
                return self.on_fetch_entries(message.from, *first, *last, *entry_term);
            }
            Body::FetchEntriesResponse { first, entries, base } => {
                return self.on_fetch_entries_response(message.from, *first, entries, base.clone());
            }
            // A node with a leader or a vote hold ignores vote requests. They do not even change its term (thesis
            // §4.2.3).
            Body::RequestVote { is_transfer: false, .. }
                if message.term > self.term
                    && (self.has_other_leader(message.from) || self.has_vote_hold_against(message.from)) =>
            {
                return;
            }
            _ => {}
        }
        if message.term > self.term {
            let is_unopposed = self.is_learner_response(&message);
            self.become_follower(message.term);
            if is_unopposed {
                // The followers grant their votes to their own leader at once (C15).
                self.election_deadline = self.now;
            }
        } else if self.is_stale(&message) {
            return self.on_stale_message(message);
        }
        // The message now counts for the current term.
        message.term = self.term;
        self.handle_current_message(message);
    }

    /// Handles a rare message of the current term.
    fn handle_current_message(&mut self, message: Message) {
        let Message { from, term, .. } = message;
        match message.body {
            Body::RequestVote { last_log_index, last_log_term, is_transfer } => {
                self.on_request_vote(from, last_log_index, last_log_term, is_transfer);
            }
            Body::RequestVoteResponse { granted } => self.on_request_vote_response(from, granted),
            Body::ReadIndex { nonce, sequence } => self.on_read_index(from, nonce, sequence),
            Body::ReadIndexResponse { nonce, sequence, index } => {
                self.on_read_index_response(from, nonce, sequence, index);
            }
            Body::InstallSnapshot(piece) => {
                if self.accept_leader(from) {
                    self.on_install_snapshot(from, term, piece);
                }
            }
            Body::TimeoutNow => self.on_timeout_now(from),
            Body::InstallSnapshotResponse { done, offset, .. } => {
                self.record_snapshot_progress(from, offset);
                self.on_install_snapshot_response(from, done);
            }
            // Handled before the terms were compared.
            Body::PreVote { .. } | Body::PreVoteResponse { .. } => {}
            Body::FetchEntries { .. } | Body::FetchEntriesResponse { .. } => {}
            // The replica crate handles these. The core only compares the terms.
            Body::Propose { .. } | Body::ProposeResponse { .. } | Body::Side(_) => {}
            Body::AppendEntries { .. }
            | Body::AppendEntriesResponse { .. }
            | Body::Heartbeat { .. }
            | Body::HeartbeatResponse { .. } => self.on_message(message),
        }
    }

    /// Answers a request of an earlier term with the current term, so that the sender learns of it (Raft §5.1).
    fn on_stale_message(&mut self, message: Message) {
        let body = match message.body {
            Body::RequestVote { .. } => Body::RequestVoteResponse { granted: false },
            Body::AppendEntries { .. } | Body::Heartbeat { .. } | Body::InstallSnapshot(_) => {
                Body::HeartbeatResponse { round: 0, promise: 0 }
            }
            _ => return,
        };
        self.send(message.from, body);
    }

    /// Returns a description of the fault if no correct peer sends this message (C20).
    fn find_fault(&self, message: &Message) -> Option<&'static str> {
        if message.to != self.config.id {
            return Some("a message addressed to another node");
        }
        if message.from == self.config.id {
            return Some("a message with this node's ID as the sender");
        }
        if message.term.0 == 0 {
            return Some("a term out of range");
        }
        if message.term != self.term {
            if message.term > Term::MAX {
                return Some("a term out of range");
            }
            // A joining node has no term to compare with, and a restored cluster starts at a high one.
            if message.term.0 > self.term.0.saturating_add(TERMS_AHEAD_MAX) && self.log.last_index() > Index::ZERO {
                return Some("a term too far ahead");
            }
        }
        let (index, term) = match &message.body {
            Body::PreVote { next_term, last_log_index, last_log_term } => {
                (*last_log_index, (*next_term).max(*last_log_term))
            }
            Body::RequestVote { last_log_index, last_log_term, .. } => (*last_log_index, *last_log_term),
            Body::AppendEntries { prev_log_index, prev_log_term, leader_commit, .. } => {
                ((*prev_log_index).max(*leader_commit), *prev_log_term)
            }
            Body::Heartbeat { leader_commit, .. } => (*leader_commit, Term(0)),
            Body::InstallSnapshot(piece) => (piece.meta.last_included_index, piece.meta.last_included_term),
            Body::FetchEntries { first, last, entry_term } => ((*first).max(*last), *entry_term),
            Body::FetchEntriesResponse { base: Some(base), .. } => (base.index, base.term),
            _ => (Index::ZERO, Term(0)),
        };
        if index > Index::MAX || term > Term::MAX {
            return Some("an index or term out of range");
        }
        // A log has no entries of later terms than its node, and a pre-vote is for the next term.
        if term > message.term.next() {
            return Some("a term higher than the sender's");
        }
        None
    }

    fn report_fault(&mut self, peer: NodeId, fault: &'static str) {
        self.outputs.events.push(Event::PeerFault { peer, fault });
    }

    /// Stops the group permanently (C18, C20). All pending requests get an outcome.
    fn stop(&mut self, reason: Fatal) {
        self.fail_leadership(RejectReason::Stopped);
        self.fail_follower_reads(RejectReason::Stopped);
        self.role = RoleState::Follower;
        self.hibernation.phase = Phase::Awake;
        self.fatal = Some(reason);
        self.outputs.dirty = Dirty::Everything;
        self.outputs.ready.retain(|output| !matches!(output, Output::Send(_)));
        self.outputs.results.push(Output::Fatal(reason));
    }

    fn reject_proposals(&mut self, first: crate::ProposalId, count: u32, reason: RejectReason) {
        if count > 0 {
            self.outputs.results.push(Output::Done { first, count, outcome: Outcome::Rejected(reason) });
        }
    }

    /// Sends a message of the current term as soon as (term, vote) is durable (C5).
    fn send(&mut self, to: NodeId, body: Body) {
        if self.persistence.is_vote_durable() {
            return self.send_at_once(to, body);
        }
        self.persistence.withhold(Message { from: self.config.id, to, term: self.term, body });
    }

    /// Sends a message whose claims are all durable.
    fn send_at_once(&mut self, to: NodeId, body: Body) {
        let message = Message { from: self.config.id, to, term: self.term, body };
        self.outputs.ready.push(Output::Send(message));
    }

    /// Updates the quorum and the peers after another membership came into force.
    fn on_membership_changed(&mut self) {
        let (index, membership) = self.log.membership();
        self.quorum = rules::quorum_of(&self.config, membership, Some(&self.quorum));
        self.outputs.events.push(Event::Membership { index });
        self.update_peers();
        // The new voters may already hold more entries than the commit index shows.
        self.outputs.dirty = Dirty::Everything;
    }

    /// Returns whether this replica is the leader.
    pub fn is_leader(&self) -> bool {
        matches!(self.role, RoleState::Leader(_))
    }

    /// Returns the current term.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Returns the leader of the current term, if known.
    pub fn leader(&self) -> Option<NodeId> {
        if self.is_leader() { Some(self.config.id) } else { self.following.leader }
    }

    /// Returns the last index that this replica knows to be committed.
    pub fn commit_index(&self) -> Index {
        self.commit_index
    }

    /// Returns the last log index.
    pub fn last_index(&self) -> Index {
        self.log.last_index()
    }

    /// Returns the term of the entry at `index`, or `None` if it is not in the log.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.log.term_at(index)
    }

    /// Returns the cluster format in effect at `index`, which must be in the retained log. All replicas agree on it.
    pub fn format_at(&self, index: Index) -> u32 {
        self.log.membership_at(index).1.format
    }

    /// Overrides the highest supported cluster format, [`FORMAT_MAX`](crate::FORMAT_MAX) by default. The replica
    /// then rejects memberships of later formats, as an older version would.
    pub fn set_format_max(&mut self, format: u32) {
        self.log.format_max = format;
    }

    /// Returns the membership in effect at `index`, along with the index of its entry. `index` must be in the retained
    /// log.
    pub fn membership_at(&self, index: Index) -> (Index, &Membership) {
        self.log.membership_at(index)
    }
}

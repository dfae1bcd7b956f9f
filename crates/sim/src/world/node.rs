//! Simulated node. Its disk survives a crash, and everything else is lost.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
    sync::Arc,
    time::Duration,
};

use coracle_core::{Config, Incarnation, Index, Membership, NodeId, Persist, Recovered, Term, Time};
use coracle_replica::{
    Effect, GroupWrites, Input, LogWorker, Replica, ReplicaOptions, RequestId, SnapshotJob, SnapshotWorker, Start,
    StateEffect, StateWorker, recover_node,
};
use coracle_storage::{LogStore, SnapshotStore, StateMachine, StorageError};

use super::{Checked, Event, World, hibernation::Monitor, lease::VoteHold, pace::NodePace};
use crate::{
    Bug, Invariant, Phase, Violation, bugs,
    clock::{Clock, Rate},
    coverage::Milestone,
    disk::{Disk, GROUP, LogState, SimLog},
    faults::exponential,
    overlap::{self, Brief, View, is_quorum},
};

/// Node, running or not.
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) incarnation: Incarnation,
    /// Name of the node in the checkers. A replaced disk gets a new one.
    pub(super) key: usize,
    /// Whether the node has lost its disk and wrongly continues under its old ID.
    pub(super) reuses_id: bool,
    pub(super) disk: Disk,
    /// Number of crashes. Results of workers from before the last crash are ignored.
    pub(super) restarts: u32,
    pub(super) running: Option<Running>,
    /// Log with all writes that the replica has requested, durable or not.
    pub(super) issued: LogState,
    pub(super) paused_until: Time,
    /// Whether the node crashes before one of its next effects.
    pub(super) is_crash_due: bool,
    /// Whether the node crashes right after it has answered a client as the leader.
    pub(super) is_crash_due_after_reply: bool,
    /// Speed of its clock.
    pub(super) rate: Rate,
    /// Time before which no write to its disk ends.
    pub(super) slow_until: Time,
    /// Whether the node has installed a snapshot.
    pub(super) has_installed: bool,
    /// Whether the node's state was damaged and is not rebuilt yet.
    pub(super) has_lost_state: bool,
    /// Latest vote hold that the node gave to a leader. It survives a crash.
    pub(super) vote_hold: Option<VoteHold>,
}

/// Parts of a node that a crash removes.
pub(super) struct Running {
    pub(super) replica: Replica,
    pub(super) log: LogWorker,
    pub(super) state: StateWorker,
    pub(super) snapshots: SnapshotWorker,
    pub(super) inbox: Vec<Input>,
    /// Time at which the node handles its inputs next.
    pub(super) run_at: Option<Time>,
    pub(super) clock: Clock,
    /// Pending writes. There is more than one only with a bug that acknowledges early.
    pub(super) log_queue: VecDeque<Persist>,
    /// Write in progress. It is kept while there is no space for it.
    pub(super) log_writes: GroupWrites,
    pub(super) is_log_busy: bool,
    pub(super) state_queue: VecDeque<StateEffect>,
    pub(super) is_state_busy: bool,
    pub(super) snapshot_job: Option<SnapshotJob>,
    /// Time at which the snapshots' worker becomes idle.
    pub(super) snapshots_free_at: Time,
    /// Linearizable queries without an answer.
    pub(super) queries: BTreeSet<RequestId>,
    /// Requests without an answer.
    pub(super) waiting: BTreeSet<RequestId>,
    /// Requests that were cancelled with the latest inputs.
    pub(super) cancelled: BTreeSet<RequestId>,
    pub(super) term: Term,
    pub(super) commit: Index,
    /// Whether the node leads, according to its last event.
    pub(super) leads: bool,
    pub(super) pace: NodePace,
    /// State of the other nodes' process heartbeats.
    pub(super) monitors: BTreeMap<NodeId, Monitor>,
}

impl Node {
    pub(super) fn new(slot: usize, start: &Recovered, is_state_rebuilt: bool) -> Node {
        let id = NodeId(slot as u64 + 1);
        let disk = Disk::founded(id, start, is_state_rebuilt);
        let issued = disk.log.durable(LogState::clone);
        Node {
            id,
            incarnation: Incarnation(0),
            key: slot,
            reuses_id: false,
            disk,
            restarts: 0,
            running: None,
            issued,
            paused_until: Time::ZERO,
            is_crash_due: false,
            is_crash_due_after_reply: false,
            rate: Rate::EVEN,
            slow_until: Time::ZERO,
            has_installed: false,
            has_lost_state: false,
            vote_hold: None,
        }
    }
}

impl Node {
    /// Returns the membership that the replica uses, which it may not have written yet.
    pub(super) fn membership(&self) -> Option<&Membership> {
        let running = self.running.as_ref();
        running.map(|running| running.replica.raft().membership_at(Index::MAX).1).or_else(|| self.issued.membership())
    }

    /// Replaces the disk by one that only has `start`.
    pub(super) fn begin_with(&mut self, start: &Recovered) {
        self.disk = Disk::founded(self.id, start, self.disk.is_state_rebuilt);
        self.issued = self.disk.log.durable(LogState::clone);
        (self.has_installed, self.has_lost_state) = (false, false);
    }
}

impl World {
    /// Starts a node from its disk. If an operation of the disk fails, the node starts again later.
    pub(super) fn start(&mut self, node: usize) -> Checked {
        if self.bug == Some(Bug::TruncateLog) && self.nodes[node].restarts > 0 {
            self.nodes[node].disk.log.lose_entries(2);
        }
        self.choose_build(node);
        let opened = self.open(node);
        let disk = &self.nodes[node].disk;
        for _ in 0..disk.log.take_torn_tails() {
            self.report.milestones.count(Milestone::TornTail.name());
        }
        match opened {
            Ok((machine, start)) => self.start_with(node, machine, start),
            Err(StorageError::Damaged { .. }) if !disk.log.damaged().is_empty() => self.replace_damaged(node),
            // A process that cannot start ends, and is started again.
            Err(error) if disk.injector.has_failed() || matches!(error, StorageError::Full { .. }) => {
                self.trace.line(self.now, || format!("n{node} fails to start: {error}"));
                self.power_off(node)
            }
            Err(error) => Err(broken(node, &error)),
        }
    }

    fn open(&self, node: usize) -> Result<(Box<dyn StateMachine>, Start), StorageError> {
        let disk = &self.nodes[node].disk;
        let opened =
            self.clients.workload.open_on(self.nodes[node].id, bugs::wrap_store(disk.kv_store(GROUP), self.bug))?;
        let mut machine = bugs::wrap_machine(opened, self.bug, node);
        let snapshots = disk.snapshot_store(GROUP);
        let log = disk.format_log();
        let log: &dyn LogStore = if self.skips_format() { &*disk.log } else { &log };
        let start =
            recover_node(self.nodes[node].id, log, &*snapshots, &mut *machine, GROUP, self.shape.tail_bytes_max)?;
        let start = start.unwrap_or_else(|| Start {
            recovered: Recovered::joining(self.ghost.membership().cluster),
            applied: machine.applied(),
            snapshot: None,
            is_durable: machine.is_durable(),
            damaged_snapshots: Vec::new(),
        });
        Ok((machine, start))
    }

    fn start_with(&mut self, node: usize, mut machine: Box<dyn StateMachine>, mut start: Start) -> Checked {
        if self.bug == Some(Bug::ForgetVote) {
            start.recovered.hard_state.voted_for = None;
        }
        let offset = self.rng.duration(Duration::ZERO, CLOCK_OFFSET_MAX);
        let nonce = self.rng.next_u64();
        let this = &mut self.nodes[node];
        this.issued = this.disk.log.durable(LogState::clone);
        let clock = Clock::new(self.now, self.now.plus(offset), this.rate);
        let term = start.recovered.hard_state.term;
        let options = self.replica_options(node, nonce);
        let mut replica = Replica::new(options, start, clock.read(self.now)).map_err(|error| broken(node, &error))?;
        if coracle_typed::internal::Link::of(&mut *machine).is_some() {
            replica.set_run_length(coracle_typed::wire::run_length);
        }
        if self.shape.has_damage {
            replica.start_scrub();
        }
        if self.shape.has_hibernation {
            replica.set_hibernation(Some(self.pulses.idle_timeout()));
        }
        self.trace.line(self.now, || format!("n{node} starts in term {term}"));
        let running = Running::new(replica, machine, &self.nodes[node].disk.log, self.snapshots(node), clock, term);
        self.nodes[node].running = Some(running);
        self.start_comparer(node);
        self.draw_priority(node);
        self.deliver_delayed(node);
        self.observe_disk(node)?;
        self.check_hold_after_start(node)?;
        self.wake(node, self.now);
        Ok(())
    }

    fn replica_options(&self, node: usize, nonce: u64) -> ReplicaOptions {
        let shape = &self.shape;
        let mut raft = Config::new(self.nodes[node].id, nonce);
        #[cfg(feature = "bugs")]
        {
            raft.bug = self.bug.and_then(Bug::in_core);
        }
        raft.heartbeat_interval = shape.heartbeat_interval;
        raft.commit_news_delay = shape.commit_news_delay;
        raft.election_timeout_max = shape.election_timeout_max;
        raft.promotion_timeout = shape.promotion_timeout;
        raft.election_timeout_min = shape.election_timeout_max / 2;
        if let Some(percent) = shape.lease_drift_percent {
            raft.lease_duration = raft.election_timeout_min;
            raft.clock_drift_percent = percent;
        }
        raft.append_bytes_max = shape.append_bytes_max;
        raft.inflight_messages_max = shape.inflight_messages_max;
        raft.inflight_bytes_max = shape.inflight_bytes_max;
        raft.uncommitted_bytes_max = shape.uncommitted_bytes_max;
        raft.unapplied_bytes_max = shape.unapplied_bytes_max;
        raft.apply_bytes_max = shape.apply_bytes_max;
        raft.reads_max = shape.reads_max;
        raft.tail_bytes_max = shape.tail_bytes_max;
        let mut options = ReplicaOptions::new(raft, nonce);
        options.log_entries_max = shape.log_entries_max;
        options.log_entries_kept = shape.log_entries_kept;
        options.snapshot_chunk_bytes = shape.snapshot_chunk_bytes;
        options.snapshot_timeout = shape.election_timeout_max * 3;
        options.requests_max = shape.requests_max;
        options.forward_timeout = shape.forward_timeout;
        options.format_max = self.format_max(node);
        options.format_hold = self.format_hold(node);
        options
    }

    /// Cuts the power of a node. Everything that is not on its disk is lost.
    pub(super) fn crash(&mut self, node: usize) -> Checked {
        if self.nodes[node].running.is_none() {
            return Ok(());
        }
        self.observe(node)?;
        self.trace.line(self.now, || format!("n{node} crashes"));
        self.report.crashes += 1;
        self.power_off(node)
    }

    /// Drops everything that is not on the disk, and schedules a restart.
    pub(super) fn power_off(&mut self, node: usize) -> Checked {
        let this = &mut self.nodes[node];
        this.running = None;
        this.restarts += 1;
        this.is_crash_due = false;
        this.is_crash_due_after_reply = false;
        this.disk.crash(&mut self.rng, self.faults.disk.torn);
        this.issued = this.disk.log.durable(LogState::clone);
        self.observe_disk(node)?;
        let down = match self.phase {
            Phase::Faults => exponential(&mut self.rng, self.faults.down),
            Phase::Drain | Phase::Verify => Duration::ZERO,
        };
        let restarts = self.nodes[node].restarts;
        self.schedule(down, Event::Restart { node, restarts });
        self.disconnect(node);
        Ok(())
    }

    pub(super) fn restart(&mut self, node: usize, restarts: u32) -> Checked {
        let this = &self.nodes[node];
        if this.running.is_some() || this.restarts != restarts { Ok(()) } else { self.start(node) }
    }

    /// Schedules the node to handle its inputs at `at`, unless it does so earlier.
    pub(super) fn wake(&mut self, node: usize, at: Time) {
        let at = at.max(self.now).max(self.nodes[node].paused_until);
        let Some(running) = &mut self.nodes[node].running else { return };
        if running.run_at.is_none_or(|earlier| earlier > at) {
            running.run_at = Some(at);
            self.queue.push(at, Event::Run { node });
        }
    }

    /// Adds an input, which the node handles soon.
    pub(super) fn input(&mut self, node: usize, input: Input) {
        if let Some(running) = &mut self.nodes[node].running {
            running.inbox.push(input);
            let at = self.now.plus(self.shape.loop_delay);
            self.wake(node, at);
        }
    }

    /// Passes all inputs and then the time to the replica, and carries out its effects (C10, C11).
    pub(super) fn run_node(&mut self, node: usize) -> Checked {
        let now = self.now;
        let paused_until = self.nodes[node].paused_until;
        let Some(running) = &mut self.nodes[node].running else { return Ok(()) };
        if running.run_at != Some(now) {
            return Ok(());
        }
        running.run_at = None;
        if paused_until > now {
            self.wake(node, paused_until);
            return Ok(());
        }
        let clock = running.clock.read(now);
        let handing_over = running.handing_over();
        let was_reading = running.replica.raft().is_leader() && !running.queries.is_empty();
        let was_asleep = running.replica.is_hibernating();
        let has_request =
            running.inbox.iter().any(|input| matches!(input, Input::Propose { .. } | Input::Query { .. }));
        for input in mem::take(&mut running.inbox) {
            if let Input::Cancel { request } = &input {
                // An answer that was made just before the cancellation is still returned.
                running.waiting.remove(request);
                running.cancelled.insert(*request);
                running.queries.remove(request);
            }
            running.replica.handle(clock, input);
        }
        running.replica.handle(clock, Input::Time);
        if was_reading && !running.replica.raft().is_leader() {
            self.reach(Milestone::ReadAcrossStepDown);
        }
        self.drain(node)?;
        self.note_appends(node);
        if let Some(running) = &mut self.nodes[node].running {
            running.cancelled.clear();
            let now = running.handing_over();
            if let (Some((term, index)), Some((term_now, index_now))) = (handing_over, now)
                && term == term_now
                && index != index_now
            {
                let what = format!(
                    "n{node} appends the membership at {index_now} during a leadership transfer in term {term}"
                );
                return Err(Violation::new(Invariant::Handover, what));
            }
        }
        self.note_hibernation(node, was_asleep, has_request);
        self.note_rebuild(node);
        self.observe_usage(node)?;
        self.observe(node)?;
        self.observe_pace(node)
    }

    fn drain(&mut self, node: usize) -> Checked {
        let restarts = self.nodes[node].restarts;
        for _ in 0..EFFECTS_MAX {
            if self.nodes[node].is_crash_due && self.rng.chance(self.faults.crash_between_effects) {
                return self.crash(node);
            }
            let Some(running) = &mut self.nodes[node].running else { return Ok(()) };
            match running.replica.poll() {
                Effect::Wake { at } => {
                    if let Some(at) = at {
                        let when = running.clock.when(at);
                        self.wake(node, when);
                    }
                    return Ok(());
                }
                effect => {
                    self.note_appends(node);
                    self.act(node, effect)?;
                }
            }
            if self.nodes[node].restarts != restarts {
                return Ok(());
            }
        }
        let what = format!("n{node} has more than {EFFECTS_MAX} effects at once");
        Err(Violation::new(Invariant::Liveness, what))
    }

    /// Checks I5, I6, I7 and I16 for the entries that a replica reports as committed.
    pub(super) fn observe(&mut self, node: usize) -> Checked {
        let this = &mut self.nodes[node];
        let Some(running) = &mut this.running else { return Ok(()) };
        let raft = running.replica.raft();
        let term = raft.term();
        // The replica may know of entries that it has not written yet. These are checked later.
        let mut commit = raft.commit_index().min(this.issued.last());
        while commit > running.commit && this.issued.term_at(commit) != raft.term_at(commit) {
            commit = commit.prev();
        }
        if term < running.term || commit < running.commit {
            let what = format!("n{node} regresses from term {} and commit index {}", running.term, running.commit);
            let what = format!("{what} to term {term} and commit index {commit}");
            return Err(Violation::new(Invariant::Monotonic, what));
        }
        if self.bug == Some(Bug::Canary) && term > Term(2) {
            return Err(Violation::new(Invariant::Canary, "no term is above 2"));
        }
        let id = this.id;
        self.ghost
            .check_new_term(node, id, term, || raft.membership_at(Index::MAX).1.voters().all(|voter| voter == id))?;
        let known = raft.commit_index();
        if raft.is_leader() && known > running.commit && raft.term_at(known) != Some(term) {
            let what = format!("n{node}, leader in term {term}, commits {known} from an earlier term");
            return Err(Violation::new(Invariant::CommitOnQuorum, what));
        }
        running.term = term;
        let known = mem::replace(&mut running.commit, commit);
        if this.issued.memberships_above(self.ghost.committed().max(commit)) > 1 {
            let what = format!("n{node} has more than one membership above {commit}, its last committed index");
            return Err(Violation::new(Invariant::ConfigOverlap, what));
        }
        if commit == known || !self.ghost.check_commit((this.key, term), known, commit, &this.issued)? {
            return Ok(());
        }
        self.check_quorum(node)?;
        self.check_pace()?;
        if self.ghost.membership_at(commit) { self.check_overlap() } else { Ok(()) }
    }

    /// Checks I1: a leader has the votes of a majority of each half on their disks.
    pub(super) fn check_votes(&self, node: usize, term: Term) -> Checked {
        let Some(membership) = self.nodes[node].membership() else { return Ok(()) };
        let id = self.nodes[node].id;
        let voted = |key: usize| self.ghost.vote_of(key, term) == Some(id);
        // A vote still counts after its disk was lost.
        let has_voted = |voter: NodeId| {
            let here = self.slot_of(voter).is_some_and(|slot| voted(self.nodes[slot].key));
            here || self.operator.former_disks(voter).any(|former| voted(former.key))
        };
        if is_quorum(membership, has_voted) {
            return Ok(());
        }
        let what = format!("n{node} is leader in term {term} without a quorum of votes from {}", Brief(membership));
        Err(Violation::new(Invariant::ElectionSafety, what))
    }

    /// Checks I6 for an entry that a node has just reported as committed.
    fn check_quorum(&self, node: usize) -> Checked {
        let index = self.ghost.committed();
        let term = self.ghost.committed_term();
        let log = &self.nodes[node].issued;
        let holds = |id: NodeId| {
            let here =
                self.slot_of(id).is_some_and(|slot| self.nodes[slot].disk.log.durable(|log| log.holds(index, term)));
            // An acknowledgement still counts after the disk was lost.
            here || self.operator.former_disks(id).any(|former| former.log.holds(index, term))
        };
        // A leader counts by its latest membership, even before that is written. A follower may report the commit
        // first.
        let leader = self.leader().and_then(|leader| self.nodes[leader].membership());
        self.ghost.check_quorum([log.membership_at(index), self.nodes[node].membership(), leader], holds)
    }

    /// Checks I11 for all nodes.
    pub(super) fn check_overlap(&self) -> Checked {
        let views: Vec<View<'_>> = self.nodes.iter().enumerate().filter_map(|(slot, node)| view(slot, node)).collect();
        let durable: Vec<_> =
            views.iter().map(|view| self.nodes[view.node].disk.log.durable(LogState::last_position)).collect();
        let views: Vec<View<'_>> =
            views.into_iter().zip(durable).map(|(view, durable)| View { durable, ..view }).collect();
        overlap::check(&views)
    }

    /// Checks I1 for the durable hard state.
    pub(super) fn observe_disk(&mut self, node: usize) -> Checked {
        let mut hard_state = self.nodes[node].disk.log.durable(|log| log.hard_state);
        hard_state.voted_for = hard_state.voted_for.filter(|_| !hard_state.is_rejoining());
        self.ghost.check_hard_state(self.nodes[node].key, hard_state)?;
        self.check_format_raised(node)
    }
}

/// Maximum difference between the clocks of two nodes at the start.
const CLOCK_OFFSET_MAX: Duration = Duration::from_secs(1200);
/// Maximum number of effects at one time. No correct replica has more.
const EFFECTS_MAX: usize = 100_000;

impl Running {
    /// Returns the term and the index of the latest membership during a leadership transfer.
    fn handing_over(&self) -> Option<(Term, Index)> {
        let raft = self.replica.raft();
        raft.is_transferring().then(|| (raft.term(), raft.membership_at(Index::MAX).0))
    }

    fn new(
        mut replica: Replica,
        machine: Box<dyn StateMachine>,
        log: &Arc<SimLog>,
        snapshots: Arc<dyn SnapshotStore>,
        clock: Clock,
        term: Term,
    ) -> Running {
        let state = StateWorker::new(machine, snapshots.clone());
        replica.set_state_time(state.time());
        replica.set_state_health(state.health().cloned());
        Running {
            replica,
            log: LogWorker::new(log.clone(), GROUP),
            state,
            snapshots: SnapshotWorker::new(snapshots),
            inbox: Vec::new(),
            run_at: None,
            clock,
            log_queue: VecDeque::new(),
            log_writes: GroupWrites::default(),
            is_log_busy: false,
            state_queue: VecDeque::new(),
            is_state_busy: false,
            snapshot_job: None,
            snapshots_free_at: Time::ZERO,
            queries: BTreeSet::new(),
            waiting: BTreeSet::new(),
            cancelled: BTreeSet::new(),
            term,
            commit: Index::ZERO,
            leads: false,
            pace: NodePace::default(),
            monitors: BTreeMap::new(),
        }
    }
}

/// Returns the facts that decide whether a node can take part in a majority. The durable ones come from the disk.
fn view(slot: usize, node: &Node) -> Option<View<'_>> {
    let abstains = node.reuses_id || node.disk.log.durable(|log| log.hard_state.is_rejoining());
    let membership = node.membership().filter(|_| !abstains)?;
    let last = node.issued.last_position();
    let raft = node.running.as_ref().map(|running| running.replica.raft());
    let term = raft.map_or_else(|| node.issued.hard_state.term, coracle_core::Raft::term);
    let is_leader = raft.is_some_and(coracle_core::Raft::is_leader);
    Some(View { node: slot, id: node.id, membership, last, durable: last, term, is_leader })
}

fn broken(node: usize, error: &dyn std::error::Error) -> Violation {
    Violation::new(Invariant::NoPanic, format!("n{node} fails to start: {error}"))
}

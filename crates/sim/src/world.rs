//! State of a run, and its events.

mod clients;
mod compare;
mod convergence;
mod effects;
mod efficiency;
mod format;
mod hibernation;
mod lease;
mod limits;
mod nemesis;
mod node;
mod operator;
mod pace;
mod priority;
mod rebuild;
mod refresh;
mod rejoin;

use std::time::Duration;

use coracle_core::{Membership, Message, NodeId, Recovered, Rng, Time};
use coracle_replica::Completion;

use self::{clients::Clients, format::Builds, node::Node, operator::Operator};
use crate::{
    Bug, Invariant, Operation, Phase, Plan, Report, Request, Violation, Workload,
    check::{Checked, Ghost},
    coverage::Milestone,
    faults::Faults,
    network::Network,
    queue::Queue,
    schedule::Fault,
    trace::Trace,
};

/// State of a run.
pub(crate) struct World {
    now: Time,
    queue: Queue<Event>,
    nodes: Vec<Node>,
    network: Network,
    clients: Clients,
    operator: Operator,
    builds: Builds,
    comparisons: compare::Comparisons,
    pulses: hibernation::Pulses,
    priorities: priority::Priorities,
    rejoins: rejoin::Rejoins,
    ghost: Ghost,
    rounds: lease::Rounds,
    pace: pace::Pace,
    efficiency: efficiency::Efficiency,
    faults: Faults,
    /// Random numbers for nodes and disks. The network and the clients have their own, so that a change to one part
    /// does not affect the others.
    rng: Rng,
    phase: Phase,
    /// Whether the next node that installs a snapshot crashes during the installation.
    is_crash_due_in_install: bool,
    /// Time at which faults stopped.
    healed: Option<Time>,
    /// Latest time for the group to converge after faults have stopped.
    deadline: Time,
    shape: Shape,
    bug: Option<Bug>,
    /// Whether only the linearizability of the history is checked.
    history_only: bool,
    report: Report,
    trace: Trace,
}

/// Configuration that all nodes of a run share, drawn from the seed.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    pub(crate) election_timeout_max: Duration,
    pub(crate) heartbeat_interval: Duration,
    pub(crate) commit_news_delay: Duration,
    /// Time for which a node collects inputs before it handles them.
    pub(crate) loop_delay: Duration,
    pub(crate) log_entries_max: u64,
    pub(crate) log_entries_kept: u64,
    pub(crate) snapshot_chunk_bytes: usize,
    pub(crate) append_bytes_max: usize,
    pub(crate) inflight_messages_max: usize,
    pub(crate) inflight_bytes_max: usize,
    pub(crate) uncommitted_bytes_max: usize,
    pub(crate) unapplied_bytes_max: usize,
    pub(crate) apply_bytes_max: usize,
    pub(crate) reads_max: usize,
    pub(crate) requests_max: usize,
    pub(crate) tail_bytes_max: usize,
    pub(crate) forward_timeout: Duration,
    pub(crate) promotion_timeout: Duration,
    /// Maximum clock drift in percent if reads use leases.
    pub(crate) lease_drift_percent: Option<u32>,
    /// Whether the state machines are in memory. After a crash they are rebuilt from a snapshot and the log.
    pub(crate) is_state_rebuilt: bool,
    /// Whether nodes begin with an earlier build and are later restarted with one that supports a later cluster format.
    pub(crate) is_upgraded: bool,
    /// Whether members also move, so that some changes of the membership only record a new address. No seed draws it,
    /// because the recorded seeds would then run differently.
    pub(crate) has_moves: bool,
    /// Whether nodes that need a snapshot also load states from other places. No seed draws it, for the same reason.
    pub(crate) has_refreshes: bool,
    /// Whether leaders delay commands during a write, as real nodes do. No seed draws it, for the same reason.
    pub(crate) has_delays: bool,
    /// Whether key-value clients also edit values in place. No seed draws it, for the same reason.
    pub(crate) has_edits: bool,
    /// Whether key-value data gets damaged at run time, and nodes scrub their logs. No seed draws it, for the same
    /// reason.
    pub(crate) has_damage: bool,
    /// Whether clients regularly go quiet, so that deadlines pass in an idle group.
    pub(crate) has_lulls: bool,
    /// Whether the replicas of the key-value store are compared periodically.
    pub(crate) has_comparisons: bool,
    /// Whether one replica silently diverges, for the comparisons to find. No seed draws it.
    pub(crate) has_divergence: bool,
    /// Whether the group hibernates when it is idle. Its clients then have lulls.
    pub(crate) has_hibernation: bool,
    /// Whether nodes have leader priorities.
    pub(crate) has_priorities: bool,
    /// Whether removed replicas are deleted, and rejoin under the same ID.
    pub(crate) has_rejoins: bool,
    /// Whether nothing is a reason for an election, a failed read, or an entry that is sent twice.
    pub(crate) is_steady: bool,
    /// Mean duration of a step of a state machine.
    pub(crate) state_latency: Duration,
}

/// Event of a run.
#[derive(Debug)]
enum Event {
    /// A node handles its inputs.
    Run { node: usize },
    /// A message arrives.
    Deliver { from: usize, to: usize, sent: Time, message: Box<Message>, witness: Option<pace::Witness> },
    /// A worker of a node has finished. Ignored if the node has restarted.
    Done { node: usize, restarts: u32, what: Done },
    /// A client may begin an operation.
    Tick { client: usize },
    /// A client's request reaches a node.
    Arrive { request: u64, what: Request },
    /// A client's request times out.
    Timeout { request: u64 },
    /// A client retries an operation.
    Retry { client: usize, operation: Operation },
    /// A fault is due.
    Fault(Fault),
    /// A node loses its power, unless it has restarted in the meantime.
    Crash { node: usize, restarts: u32 },
    /// All partitions end.
    EndPartitions,
    /// A node that lost its disk and reused its old ID gets a new one.
    ReplaceId { node: usize },
    /// A disk has space again.
    DiskFreed { node: usize },
    /// A node restarts.
    Restart { node: usize, restarts: u32 },
    /// The nodes work on their comparison.
    Compare,
    /// The nodes' processes exchange heartbeats.
    Pulse,
    /// All faults stop.
    Heal,
    /// Check whether the group has converged.
    CheckConvergence,
}

/// Work that a worker has finished, or begins after a delay.
#[derive(Debug)]
enum Done {
    /// The log's worker has written, and the write is now durable.
    Log(Completion),
    /// The log's worker retries a write that found no space.
    LogAgain,
    /// The state machine's worker has finished; `None` if the completion follows later.
    State(Option<Completion>),
    /// Write the next part of a snapshot of the node's own state.
    SnapshotPiece,
    /// Read from the log.
    ReadLog { request: u64, from: coracle_core::Index, to: coracle_core::Index, bytes_max: usize },
    /// Read from the log for the scrub.
    ScrubLog { from: coracle_core::Index, to: coracle_core::Index, bytes_max: usize },
    /// Do the work of the snapshots' worker.
    Snapshot(effects::SnapshotWork),
    /// A write becomes durable that was already reported as such.
    LateSync,
}

impl World {
    /// Creates a bootstrapped group that has not started, with its clients and faults.
    pub(crate) fn new(plan: &Plan, workload: Box<dyn Workload>, trace: Trace) -> World {
        let count = plan.members;
        let all = plan.nodes();
        let format = format::first_format(&plan.shape);
        let first_members = Membership::of_voters((1..=count as u64).map(NodeId)).with_format(format);
        let founded = Recovered::founded(first_members.clone());
        let joining = Recovered::joining(first_members.cluster);
        let node = |slot| Node::new(slot, if slot < count { &founded } else { &joining }, plan.shape.is_state_rebuilt);
        World {
            now: Time::ZERO,
            queue: Queue::new(),
            nodes: (0..all).map(node).collect(),
            network: Network::new(all, plan.faults.network.clone(), plan.stream("network")),
            clients: Clients::new(workload, plan.stream("clients")),
            operator: Operator::new(all),
            builds: Builds::new(all, format, plan.stream("builds")),
            comparisons: compare::Comparisons::new(all, plan.stream("comparers")),
            pulses: hibernation::Pulses::new(plan.stream("pulses")),
            priorities: priority::Priorities::new(plan.stream("priority levels")),
            rejoins: rejoin::Rejoins::new(plan.stream("deletions")),
            ghost: Ghost::new(first_members),
            rounds: lease::Rounds::default(),
            pace: pace::Pace::new(),
            efficiency: efficiency::Efficiency::default(),
            faults: plan.faults.clone(),
            rng: plan.stream("world"),
            phase: Phase::Faults,
            is_crash_due_in_install: false,
            healed: None,
            deadline: Time(u64::MAX),
            shape: plan.shape.clone(),
            bug: plan.options.bug,
            history_only: plan.options.history_only,
            report: Report { seeds: 1, ..Report::default() },
            trace,
        }
    }

    /// Runs the plan until the group has converged, or until a checker finds a violation.
    pub(crate) fn run(mut self, plan: &Plan) -> Result<Report, (Violation, Time)> {
        let result = self.run_events(plan);
        match result {
            Ok(()) => Ok(self.finish_report()),
            Err(violation) => {
                self.trace.line(self.now, || format!("VIOLATION {violation}"));
                Err((violation, self.now))
            }
        }
    }

    fn run_events(&mut self, plan: &Plan) -> Checked {
        let options = &plan.options;
        self.trace.line(self.now, || format!("{} nodes, {:?}, {:?}", self.nodes.len(), self.shape, self.faults));
        for node in 0..self.nodes.len() {
            self.start(node)?;
        }
        self.begin_clients();
        if self.shape.has_comparisons {
            self.compare()?;
        }
        if self.shape.has_hibernation {
            self.pulse()?;
        }
        for fault in &plan.schedule {
            self.queue.push(fault.at, Event::Fault(*fault));
        }
        self.queue.push(Time::ZERO.plus(options.duration), Event::Heal);
        while let Some((at, event)) = self.queue.pop() {
            debug_assert!(at >= self.now, "time does not fall");
            self.now = at;
            self.report.events += 1;
            if self.report.events > options.events_max {
                let what = format!("the run exceeded events_max ({} events)", options.events_max);
                return Err(Violation::new(Invariant::Liveness, what));
            }
            self.hash(event.digest());
            if matches!(event, Event::CheckConvergence) && self.check_convergence()? {
                return Ok(());
            }
            self.handle(event)?;
        }
        Err(Violation::new(Invariant::Liveness, "no events left"))
    }

    fn handle(&mut self, event: Event) -> Checked {
        match event {
            Event::Run { node } => self.run_node(node),
            Event::Deliver { from, to, sent, message, witness } => self.deliver((from, to), sent, *message, witness),
            Event::Done { node, restarts, what } => self.done(node, restarts, what),
            Event::Tick { client } => self.tick(client),
            Event::Arrive { request, what } => self.arrive(request, what),
            Event::Timeout { request } => self.time_out(request),
            Event::Retry { client, operation } => self.attempt(client, operation),
            Event::Fault(fault) => self.inject(fault),
            Event::Restart { node, restarts } => self.restart(node, restarts),
            Event::Crash { node, restarts } => self.crash_in_install(node, restarts),
            Event::EndPartitions => {
                self.end_partitions();
                Ok(())
            }
            Event::ReplaceId { node } => self.replace_reused_id(node),
            Event::DiskFreed { node } => {
                self.nodes[node].disk.injector.set_full(false);
                Ok(())
            }
            Event::Compare => self.compare(),
            Event::Pulse => self.pulse(),
            Event::Heal => self.heal(),
            Event::CheckConvergence => Ok(()),
        }
    }

    /// Mixes a number into the hash of the run.
    fn hash(&mut self, number: u64) {
        let mixed = self.report.hash ^ number ^ self.now.0;
        self.report.hash = mixed.wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29);
    }

    /// Records that the run has reached a milestone.
    fn reach(&mut self, milestone: Milestone) {
        self.report.milestones.count(milestone.name());
    }

    fn schedule(&mut self, after: Duration, event: Event) {
        self.queue.push(self.now.plus(after), event);
    }

    fn finish_report(mut self) -> Report {
        self.report.virtual_time = self.now.since(Time::ZERO);
        self.report.dropped = self.network.dropped;
        self.report.duplicated = self.network.duplicated;
        self.report.committed = self.ghost.committed().0;
        self.report.leader_changes = (self.ghost.terms_led() as u64).saturating_sub(1);
        for _ in 0..self.ghost.split_votes() {
            self.reach(Milestone::SplitVote);
        }
        self.report.milestones.add(&self.clients.workload.milestones());
        let committed = self.report.committed;
        self.hash(committed);
        self.report
    }
}

impl Event {
    fn digest(&self) -> u64 {
        let (kind, detail) = match self {
            Event::Run { node } => (1, *node as u64),
            Event::Deliver { from, to, message, .. } => (2, (*from * 16 + *to) as u64 ^ message.term.0 << 16),
            Event::Done { node, restarts, .. } => (3, *node as u64 ^ u64::from(*restarts) << 16),
            Event::Tick { client } => (4, *client as u64),
            Event::Arrive { request, .. } => (5, *request),
            Event::Timeout { request } => (6, *request),
            Event::Retry { operation, .. } => (7, operation.0),
            Event::Fault(fault) => (8, fault.seed),
            Event::Restart { node, .. } => (9, *node as u64),
            Event::Compare => (29, 0),
            Event::Pulse => (30, 0),
            Event::Heal => (10, 0),
            Event::CheckConvergence => (11, 0),
            Event::EndPartitions => (12, 0),
            Event::DiskFreed { node } => (13, *node as u64),
            Event::ReplaceId { node } => (14, *node as u64),
            Event::Crash { node, .. } => (15, *node as u64),
        };
        detail << 8 ^ kind
    }
}

impl Shape {
    pub(crate) fn draw(rng: &mut Rng) -> Shape {
        let bytes = |rng: &mut Rng| if rng.chance(0.5) { 1 << 20 } else { 1 + rng.below(2000) as usize };
        let count = |rng: &mut Rng, many| if rng.chance(0.5) { many } else { 1 + rng.below(8) as usize };
        let range = if rng.chance(0.5) { 60 } else { 1000 };
        let log_entries_max = 5 + rng.below(range);
        Shape {
            election_timeout_max: Duration::from_millis(1000),
            heartbeat_interval: Duration::from_millis(100),
            commit_news_delay: Duration::ZERO,
            loop_delay: rng.duration(Duration::ZERO, Duration::from_micros(500)),
            log_entries_max,
            log_entries_kept: rng.below(log_entries_max),
            snapshot_chunk_bytes: if rng.chance(0.5) { 64 + rng.below(4000) as usize } else { 1 << 20 },
            append_bytes_max: bytes(rng),
            inflight_messages_max: count(rng, 64),
            inflight_bytes_max: bytes(rng),
            uncommitted_bytes_max: bytes(rng),
            unapplied_bytes_max: bytes(rng),
            apply_bytes_max: bytes(rng),
            reads_max: count(rng, 1 << 16),
            requests_max: count(rng, 1 << 16),
            tail_bytes_max: bytes(rng),
            forward_timeout: rng.duration(Duration::from_millis(500), Duration::from_secs(5)),
            promotion_timeout: rng.duration(Duration::from_secs(1), Duration::from_secs(8)),
            lease_drift_percent: rng.chance(0.5).then(|| 5 + rng.below(40) as u32),
            is_state_rebuilt: false,
            is_upgraded: false,
            has_moves: false,
            has_refreshes: false,
            has_delays: false,
            has_edits: false,
            has_damage: false,
            has_lulls: false,
            has_comparisons: false,
            has_divergence: false,
            has_hibernation: false,
            has_priorities: false,
            has_rejoins: false,
            is_steady: false,
            state_latency: if rng.chance(0.5) {
                Duration::ZERO
            } else {
                rng.duration(Duration::ZERO, Duration::from_millis(20))
            },
        }
    }
}

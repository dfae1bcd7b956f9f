//! Result of a run.

use std::{fmt, time::Duration};

use crate::{Counts, FaultMix, Nodes, Options, coverage::Milestone};

/// Result of one or more runs without a violation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// Number of seeds.
    pub seeds: u64,
    /// A hash of all events and the final state. The same seed and options always give the same hash.
    pub hash: u64,
    /// Virtual time of the run.
    pub virtual_time: Duration,
    /// Number of events.
    pub events: u64,
    /// Faults that were injected, by kind.
    pub faults: Counts,
    /// Number of times each milestone was reached. The simulator must reach every milestone over many runs.
    pub milestones: Counts,
    /// Node crashes. A power cut counts once per node.
    pub crashes: u64,
    /// Membership changes whose intent was committed.
    pub membership_changes: u64,
    /// Messages sent.
    pub messages: u64,
    /// Dropped messages.
    pub dropped: u64,
    /// Messages that were delivered twice.
    pub duplicated: u64,
    /// Elections won.
    pub elections: u64,
    /// Terms with a leader, excluding the first.
    pub leader_changes: u64,
    /// Snapshots of a node's own state.
    pub snapshots_taken: u64,
    /// Snapshots that were installed on a node that had fallen behind.
    pub snapshots_installed: u64,
    /// Truncations of uncommitted entries.
    pub truncations: u64,
    /// Log compactions.
    pub compactions: u64,
    /// Committed entries.
    pub committed: u64,
    /// Client commands that were acknowledged.
    pub acknowledged: u64,
    /// Queries that were answered.
    pub answered: u64,
    /// Client attempts with an unknown outcome.
    pub unknown: u64,
    /// Operations that clients did not retry after an unknown outcome.
    pub left_open: u64,
    /// Retries that were answered from the session table.
    pub answered_from_session: u64,
}

impl Report {
    /// Adds the result of another run.
    pub fn add(&mut self, other: &Report) {
        self.seeds += other.seeds;
        self.hash = self.hash.wrapping_add(other.hash);
        self.virtual_time += other.virtual_time;
        self.faults.add(&other.faults);
        self.milestones.add(&other.milestones);
        for (sum, part) in [
            (&mut self.events, other.events),
            (&mut self.crashes, other.crashes),
            (&mut self.membership_changes, other.membership_changes),
            (&mut self.messages, other.messages),
            (&mut self.dropped, other.dropped),
            (&mut self.duplicated, other.duplicated),
            (&mut self.elections, other.elections),
            (&mut self.leader_changes, other.leader_changes),
            (&mut self.snapshots_taken, other.snapshots_taken),
            (&mut self.snapshots_installed, other.snapshots_installed),
            (&mut self.truncations, other.truncations),
            (&mut self.compactions, other.compactions),
            (&mut self.committed, other.committed),
            (&mut self.acknowledged, other.acknowledged),
            (&mut self.answered, other.answered),
            (&mut self.unknown, other.unknown),
            (&mut self.left_open, other.left_open),
            (&mut self.answered_from_session, other.answered_from_session),
        ] {
            *sum += part;
        }
    }

    /// Returns the milestones that groups of this size should have reached but did not. Situations that are never
    /// reached are not being tested.
    pub fn never_happened(&self, nodes: Nodes) -> Vec<&'static str> {
        let has_peers = nodes != Nodes::Exactly(1);
        let mut missing: Vec<&'static str> = [
            (self.snapshots_installed == 0 && has_peers, "a snapshot was installed"),
            (self.truncations == 0 && has_peers, "uncommitted entries were truncated"),
            (self.leader_changes == 0, "the leader changed"),
            (self.left_open == 0, "a client gave up on an operation with an unknown outcome"),
            (self.answered_from_session == 0, "a retry was answered from the session table"),
        ]
        .into_iter()
        .filter_map(|(is_missing, what)| is_missing.then_some(what))
        .collect();
        // Milestones that only groups of several nodes can reach.
        let names = Milestone::ALL.map(Milestone::name);
        missing.extend(names.into_iter().filter(|name| has_peers && self.milestones.of(name) == 0));
        missing
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "seeds {}, virtual time {:.0} s, events {}",
            self.seeds,
            self.virtual_time.as_secs_f64(),
            self.events
        )?;
        writeln!(
            f,
            "faults: {}; {} nodes crashed, {} of {} messages dropped, {} duplicated",
            self.faults, self.crashes, self.dropped, self.messages, self.duplicated
        )?;
        writeln!(
            f,
            "group: {} elections won, {} leader changes, {} snapshots taken, {} installed, {} truncations, {} compactions, {} membership changes, {} entries committed",
            self.elections,
            self.leader_changes,
            self.snapshots_taken,
            self.snapshots_installed,
            self.truncations,
            self.compactions,
            self.membership_changes,
            self.committed
        )?;
        writeln!(
            f,
            "clients: {} commands acknowledged, {} queries answered, {} outcomes unknown, {} of them not retried, {} retries answered from the session table",
            self.acknowledged, self.answered, self.unknown, self.left_open, self.answered_from_session
        )?;
        let milestones: Vec<String> = self.milestones.iter().map(|(name, count)| format!("{name} ({count})")).collect();
        write!(f, "milestones: {}", milestones.join("; "))
    }
}

/// An invariant verified by a checker. The numbers refer to `docs/internals/hazards.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Invariant {
    /// I1: each term has at most one leader, consistent with the persisted votes.
    ElectionSafety,
    /// I2: two logs that contain an entry with the same index and term are identical up to that entry.
    LogMatching,
    /// I3: every later leader has all committed entries.
    LeaderCompleteness,
    /// I4: all nodes apply the same entries, and equal applied indexes mean equal states.
    StateMachineSafety,
    /// I5: a committed entry never changes.
    CommitImmutable,
    /// I6: a committed entry is durable on a majority.
    CommitOnQuorum,
    /// I7: the term, commit index and applied index never decrease.
    Monotonic,
    /// I8: a node sends an acknowledgement, vote or claim only after persisting it.
    AckDurability,
    /// I9: the client history is linearizable.
    Linearizability,
    /// I10: a read sees all earlier acknowledged writes.
    ReadFreshness,
    /// I11: quorums that can decide at the same time overlap, and at most one membership is uncommitted.
    ConfigOverlap,
    /// I12: a command takes effect once, and its response never changes.
    ExactlyOnce,
    /// I13: after faults stop, the group converges and every request completes.
    Liveness,
    /// I14: every queue stays within its limit.
    BoundedResources,
    /// I15: no node panics, or stops without a reason.
    NoPanic,
    /// I16: indexes are in order.
    Ordering,
    /// I17: log time never goes backwards and keeps pace with real time, and a state machine's time is that of its last
    /// applied entry.
    LogTime,
    /// A new term starts only after a successful pre-vote or a leadership transfer (thesis §9.6).
    PreVote,
    /// A node with a lease is the only leader.
    Lease,
    /// A leader does not change the membership during a leadership transfer.
    Handover,
    /// The key-value store's replies, states, pinned revisions and watches match a simple model that replays the log.
    Model,
    /// The same seed gives the same run.
    Determinism,
    /// A deliberately false invariant, for testing the simulator.
    Canary,
    /// Without faults, there is no election, no failed read, and no entry that is sent twice.
    Efficiency,
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = match self {
            Invariant::ElectionSafety => "I1 ",
            Invariant::LogMatching => "I2 ",
            Invariant::LeaderCompleteness => "I3 ",
            Invariant::StateMachineSafety => "I4 ",
            Invariant::CommitImmutable => "I5 ",
            Invariant::CommitOnQuorum => "I6 ",
            Invariant::Monotonic => "I7 ",
            Invariant::AckDurability => "I8 ",
            Invariant::Linearizability => "I9 ",
            Invariant::ReadFreshness => "I10 ",
            Invariant::ConfigOverlap => "I11 ",
            Invariant::ExactlyOnce => "I12 ",
            Invariant::Liveness => "I13 ",
            Invariant::BoundedResources => "I14 ",
            Invariant::NoPanic => "I15 ",
            Invariant::Ordering => "I16 ",
            Invariant::LogTime => "I17 ",
            Invariant::PreVote
            | Invariant::Lease
            | Invariant::Handover
            | Invariant::Model
            | Invariant::Efficiency
            | Invariant::Determinism
            | Invariant::Canary => "",
        };
        write!(f, "{number}{self:?}")
    }
}

/// An invariant violation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{invariant}: {what}")]
pub struct Violation {
    /// The invariant.
    pub invariant: Invariant,
    /// Observed and expected behaviour.
    pub what: String,
}

impl Violation {
    /// Creates a violation of `invariant`.
    pub fn new(invariant: Invariant, what: impl Into<String>) -> Violation {
        Violation { invariant, what: what.into() }
    }
}

/// Run in which a checker found a violation.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub struct Failure {
    /// Seed of the run.
    pub seed: u64,
    /// The violation.
    pub violation: Violation,
    /// Virtual time of the violation.
    pub virtual_time: Duration,
    /// Last events before the violation, one per line.
    pub lines: Vec<String>,
    /// The command that reproduces the run.
    pub command: String,
}

impl Failure {
    pub(crate) fn command(seed: u64, options: &Options) -> String {
        let mut command = format!("cargo xtask sim --seed {seed} --nodes {}", options.nodes);
        if options.nodes == Nodes::Mixed {
            command.truncate(command.len() - " --nodes mixed".len());
        }
        if options.faults != FaultMix::Mixed {
            command.push_str(&format!(" --faults {}", options.faults));
        }
        if options.duration != Options::default().duration {
            command.push_str(&format!(" --seconds {}", options.duration.as_secs()));
        }
        if options.history_only {
            command.push_str(" --history-only");
        }
        if let Some(bug) = options.bug {
            command.push_str(&format!(" --bug {bug}"));
        }
        command
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.lines {
            writeln!(f, "{line}")?;
        }
        writeln!(f, "seed {} failed at {:.6} s: {}", self.seed, self.virtual_time.as_secs_f64(), self.violation)?;
        write!(f, "replay: {}", self.command)
    }
}

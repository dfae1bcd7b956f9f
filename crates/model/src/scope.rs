//! Scopes: limits for the nodes and events of a model.

/// The bounds of a model: how many nodes there are, and how often each event can happen.
#[derive(Clone, Debug)]
pub struct Scope {
    /// Name on the command line.
    pub name: &'static str,
    /// Description on the command line.
    pub about: &'static str,
    /// Number of initial voters. Their IDs start at 1.
    pub initial_nodes: u64,
    /// Total number of nodes, including those that are not initially members.
    pub nodes: u64,
    /// Number of terms in which elections can start.
    pub terms: u64,
    /// Total number of election timeouts across all nodes, or `None` for no limit.
    pub timeouts: Option<u8>,
    /// Number of proposed commands. Each goes to a node that considers itself the leader.
    pub commands: u8,
    /// Number of reads, on any node.
    pub reads: u8,
    /// Number of crashes. A node restarts immediately, because a longer downtime is equivalent to lost messages.
    pub crashes: u8,
    /// Number of lost messages.
    pub losses: u8,
    /// Number of messages that arrive twice.
    pub duplicates: u8,
    /// Number of heartbeat rounds, excluding read rounds.
    pub heartbeats: u8,
    /// Number of times that a leader steps down after losing contact with a quorum.
    pub resignations: u8,
    /// Number of leadership transfers.
    pub transfers: u8,
    /// Number of nodes that become voters.
    pub joins: u8,
    /// Number of removed voters. One of them can be the leader.
    pub removals: u8,
    /// Number of times that a node flushes its state machine and compacts its log.
    pub compactions: u8,
    /// Whether each link delivers messages in order.
    pub is_ordered: bool,
    /// Whether other events can happen during a write. If not, each write is durable immediately.
    pub is_writing_slow: bool,
    /// Whether pre-votes are treated like other messages. If not, they are answered immediately and never lost.
    pub is_pre_vote_slow: bool,
    /// Maximum path length in states, or `None` for no limit.
    pub depth_max: Option<usize>,
    /// Goals that must be reached.
    pub goals: &'static [Goal],
    /// Number of steps that one thread needs to reach the goals. Lower step limits are raised to this.
    pub steps_min: usize,
}

/// A situation that a scope must reach, to show that it covers that case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// A leader is elected.
    Elected,
    /// A command is committed, and its client receives the outcome.
    Committed,
    /// A second leader is elected, in a later term.
    Deposed,
    /// Two nodes are leaders at the same time, in different terms.
    TwoLeaders,
    /// A leader overwrites another leader's entries.
    Overwritten,
    /// A read is answered.
    Read,
    /// A node installs a snapshot.
    Installed,
    /// The entry that leaves joint consensus is committed.
    JointLeft,
}

/// Three voters without any events.
const NOTHING: Scope = Scope {
    name: "nothing",
    about: "nothing happens",
    initial_nodes: 3,
    nodes: 3,
    terms: 0,
    timeouts: None,
    commands: 0,
    reads: 0,
    crashes: 0,
    losses: 0,
    duplicates: 0,
    heartbeats: 0,
    resignations: 0,
    transfers: 0,
    joins: 0,
    removals: 0,
    compactions: 0,
    is_ordered: false,
    is_writing_slow: false,
    is_pre_vote_slow: false,
    depth_max: None,
    goals: &[],
    steps_min: 0,
};

impl Scope {
    /// Returns the scopes that `cargo xtask model` checks.
    pub fn all() -> Vec<Scope> {
        vec![
            Scope::elections(),
            Scope::disks(),
            Scope::overwriting(),
            Scope::terms(),
            Scope::replication(),
            Scope::reads(),
            Scope::rounds(),
            Scope::snapshots(),
            Scope::membership(),
            Scope::everything(),
        ]
    }

    /// Votes, and crashes that may lose them.
    pub fn elections() -> Scope {
        Scope {
            name: "elections",
            about: "elections and crashes, with slow writes",
            terms: 2,
            crashes: 1,
            is_writing_slow: true,
            depth_max: Some(12),
            goals: &[Goal::Elected, Goal::Deposed],
            steps_min: 1_200_000,
            ..NOTHING
        }
    }

    /// Commands, and crashes that may lose them.
    pub fn disks() -> Scope {
        Scope {
            name: "disks",
            about: "commands and crashes, with slow writes",
            terms: 1,
            commands: 1,
            crashes: 1,
            is_ordered: true,
            is_writing_slow: true,
            depth_max: Some(19),
            goals: &[Goal::Elected, Goal::Committed],
            ..NOTHING
        }
    }

    /// Acknowledgements for entries that are later overwritten.
    pub fn overwriting() -> Scope {
        Scope {
            name: "overwriting",
            about: "two successive leaders, with slow writes",
            terms: 2,
            timeouts: Some(2),
            is_ordered: true,
            is_writing_slow: true,
            goals: &[Goal::Elected, Goal::Deposed, Goal::TwoLeaders, Goal::Overwritten],
            ..NOTHING
        }
    }

    /// Committing entries from earlier terms.
    pub fn terms() -> Scope {
        Scope {
            name: "terms",
            about: "three successive leaders, with only their no-op entries",
            terms: 3,
            timeouts: Some(3),
            is_ordered: true,
            goals: &[Goal::Elected, Goal::Deposed, Goal::TwoLeaders, Goal::Overwritten],
            ..NOTHING
        }
    }

    /// Logs that diverge and converge again.
    pub fn replication() -> Scope {
        Scope {
            name: "replication",
            about: "commands with several leaders, and a lost message",
            terms: 3,
            commands: 2,
            losses: 1,
            heartbeats: 1,
            is_ordered: true,
            depth_max: Some(12),
            goals: &[Goal::Elected, Goal::Committed, Goal::Deposed, Goal::TwoLeaders, Goal::Overwritten],
            ..NOTHING
        }
    }

    /// Reads on leaders, deposed leaders and followers.
    pub fn reads() -> Scope {
        Scope {
            name: "reads",
            about: "reads on any node, with several leaders",
            terms: 2,
            timeouts: Some(2),
            reads: 1,
            is_ordered: true,
            goals: &[Goal::Elected, Goal::Deposed, Goal::Read],
            ..NOTHING
        }
    }

    /// Consecutive read rounds, which are not sent to all peers.
    pub fn rounds() -> Scope {
        Scope {
            name: "rounds",
            about: "consecutive read rounds",
            terms: 1,
            reads: 2,
            is_ordered: true,
            goals: &[Goal::Elected, Goal::Read],
            ..NOTHING
        }
    }

    /// Compacted logs, and nodes that need a snapshot.
    pub fn snapshots() -> Scope {
        Scope {
            name: "snapshots",
            about: "compaction and snapshots, with a crash",
            terms: 1,
            commands: 1,
            crashes: 1,
            compactions: 1,
            heartbeats: 1,
            is_ordered: true,
            goals: &[Goal::Elected, Goal::Committed, Goal::Installed],
            steps_min: 1_700_000,
            ..NOTHING
        }
    }

    /// A group that grows from two voters to three, and shrinks to two.
    pub fn membership() -> Scope {
        Scope {
            name: "membership",
            about: "from two voters to three and back to two, with a crash",
            initial_nodes: 2,
            nodes: 3,
            terms: 2,
            timeouts: Some(2),
            crashes: 1,
            joins: 1,
            removals: 1,
            is_ordered: true,
            goals: &[Goal::Elected, Goal::Deposed, Goal::JointLeft],
            ..NOTHING
        }
    }

    /// All events together, up to a small depth.
    pub fn everything() -> Scope {
        Scope {
            name: "everything",
            about: "three terms, three commands, two crashes, two lost messages, a duplicate, slow writes, reordering",
            terms: 3,
            commands: 3,
            reads: 1,
            crashes: 2,
            losses: 2,
            duplicates: 1,
            heartbeats: 1,
            resignations: 1,
            transfers: 1,
            compactions: 1,
            is_writing_slow: true,
            is_pre_vote_slow: true,
            depth_max: Some(9),
            goals: &[Goal::Elected],
            ..NOTHING
        }
    }
}

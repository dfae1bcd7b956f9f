//! The options that in-memory and external state machines share.

use std::collections::BTreeSet;

use coracle_core::Index;

/// One node's options for a typed state machine.
#[derive(Clone, Debug)]
pub struct Options {
    /// Entries for which the application is not called.
    pub skips: BTreeSet<Index>,
    /// Last index up to which data that does not decode may be lost.
    pub accepted: Index,
    /// Whether the state is migrated without waiting for a command.
    pub migrates_early: bool,
    /// Whether any difference between replicas raises the alarm.
    pub is_exact: bool,
    /// Memory budget for recent changes, in bytes.
    pub history_bytes: usize,
}

impl Default for Options {
    fn default() -> Options {
        let skips = BTreeSet::new();
        let accepted = Index::ZERO;
        Options { skips, accepted, migrates_early: false, is_exact: false, history_bytes: 4 << 20 }
    }
}

/// Defines the setters for [`Options`], on a type that has a `configure` method.
#[macro_export]
macro_rules! option_setters {
    () => {
        /// Migrates an existing cluster's state as soon as all members support this code's `VERSION`, so that queries
        /// need not wait for the first new command. The upgrade can then no longer be rolled back once it has reached
        /// the last member.
        #[must_use]
        pub fn migrate_early(self) -> Self {
            self.configure(|options| options.migrates_early = true)
        }

        /// Makes replica comparisons treat every difference as a divergence. Set it on all nodes.
        ///
        /// By default, a difference in sequence order makes the verdict inconclusive, because serde cannot tell a `Vec`
        /// from a `HashSet` or a `BinaryHeap`. The same goes for the bytes in a custom or external snapshot. With this
        /// option it can suspend a replica, so the state must contain no such type. Map order never matters.
        #[must_use]
        pub fn compare_exactly(self) -> Self {
            self.configure(|options| options.is_exact = true)
        }

        /// Sets how many bytes of recent commands, replies and wake-ups are kept in memory for `TypedHandle::changes`.
        /// Default: 4 MiB.
        #[must_use]
        pub fn change_history(self, bytes: usize) -> Self {
            self.configure(|options| options.history_bytes = bytes)
        }

        /// Skips the command or wake-up at `index` **on every replica**, even if it has already been acknowledged. This
        /// is the last resort for an entry that stops the group, and that no fixed release can apply.
        ///
        /// Restart each stopped node with this option. Such a node answers nothing until it has recorded the skip in
        /// the log, which needs a quorum and cluster format 15. A replica that has applied the entry then rebuilds its
        /// state without it, or stops and explains how to do so.
        ///
        /// - Do not skip an entry that a majority has applied if the state is external, because those replicas stop.
        ///   Restart such a node with this option and an empty database. If it stops again, its snapshot includes the
        ///   entry, so replace the node.
        /// - Keep a node with this option running until the others have rebuilt, because it may hold the only state
        ///   without the entry.
        /// - If the leader has already compacted the entry, a stopped node receives its snapshot, and nothing is
        ///   skipped.
        ///
        /// A node refuses to start if its log does not reach `index`, unless it is empty and joins a cluster. Remove
        /// the option once all logs are compacted past the entry, and never set it for another group.
        #[must_use]
        pub fn skip_entry(self, index: $crate::internal::Index) -> Self {
            self.configure(|options| options.skips.extend([index]))
        }

        /// Accepts losing the data up to `index` that this code cannot use: commands from before cluster format 15 that
        /// do not decode, fields that it does not know, and an earlier initial state. Otherwise, such data suspends the
        /// replica. Set it on all nodes, or they diverge.
        #[must_use]
        pub fn accept_undecodable_up_to(self, index: $crate::internal::Index) -> Self {
            self.configure(|options| options.accepted = index)
        }
    };
}

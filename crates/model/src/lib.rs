//! An exhaustive model checker for Coracle's Raft implementation.
//!
//! The real core runs against a small model of nodes, disks and a network. Every possible event is explored in every
//! order: messages are delayed or lost, timers fire, and nodes crash between any two steps and restart from disk.
//! [`check()`] visits every reachable state and verifies the invariants. States with the same canonical form are
//! visited only once.
//!
//! Start with [`Scope`], then see [`Action`]. `docs/internals/testing.md` lists what the model leaves out.

mod actions;
mod check;
mod disk;
mod ghost;
mod network;
mod node;
mod properties;
mod scope;
mod world;

pub use actions::Action;
pub use check::{Extent, HEAD, Limits, Report, check};
pub use ghost::Fault;
pub use scope::{Goal, Scope};
pub use world::World;

/// A scope and how to check it.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Scope to check.
    pub scope: Scope,
    /// Bug to inject, if any.
    pub bug: Option<Bug>,
    /// Whether to compare complete states instead of their canonical forms. This shows how many states the canonical
    /// form saves.
    pub is_naive: bool,
}

impl From<Scope> for Settings {
    /// Returns settings without a bug.
    fn from(scope: Scope) -> Settings {
        Settings { scope, bug: None, is_naive: false }
    }
}

/// A bug injected into the model's driver, which the checker must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A node forgets its vote when it crashes.
    ForgetVote,
    /// A disk reports a write as durable as soon as it starts.
    LyingDisk,
}

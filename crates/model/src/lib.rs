//! Exhaustive checks of Coracle's consensus in small scopes.
//!
//! The real core runs in a model of nodes, disks and a network. Everything that can happen does happen, in every order: messages arrive late or never, timers fire, and nodes crash between any two steps and restart from their disks.
//! [`check()`] visits every state of such a world and checks its invariants. States with the same canonical form (C25) are visited once.
//!
//! Read [`Scope`] first, then [`Action`].
//! `docs/internals/testing.md` lists the parts that the model leaves out.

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

/// Scope, and the way to check it.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Scope to check.
    pub scope: Scope,
    /// Deliberate bug, if any.
    pub bug: Option<Bug>,
    /// Whether to compare complete states instead of their canonical forms. This shows how many states the canonical form saves.
    pub is_naive: bool,
}

impl From<Scope> for Settings {
    /// Returns settings without a bug.
    fn from(scope: Scope) -> Settings {
        Settings { scope, bug: None, is_naive: false }
    }
}

/// Deliberate bug in the model's driver. The checks have to find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A node forgets its vote when it crashes.
    ForgetVote,
    /// A disk reports a write as durable when it has only begun.
    LyingDisk,
}

//! The types of Coracle's key-value store, and the [`Kv`] trait that its stores implement.
//!
//! Applications use `coracle-level`, which re-exports these types and adds the `Level` handle. The state machine is in
//! `coracle-kv-machine`.

mod backoff;
mod call;
pub mod collection;
mod error;
mod failure;
pub mod history;
mod kv;
pub mod limits;
mod list;
pub mod packed;
mod pipeline;
mod plain;
pub mod procedure;
mod range;
mod ranking;
pub mod reach;
pub mod resume;
mod retry;
mod steps;
mod transaction;
mod user;
mod watch;

pub use coracle_tables::{
    Revision, UserId,
    session::{IdempotencyKey, SessionId, SessionLimits},
};

pub use self::{
    backoff::*,
    call::*,
    error::*,
    failure::*,
    kv::*,
    limits::Limits,
    list::*,
    pipeline::*,
    plain::*,
    procedure::{Effect, Effects, LocalReplica},
    range::*,
    ranking::*,
    retry::*,
    steps::copy,
    transaction::*,
    user::*,
    watch::*,
};

/// Helpers for other Coracle crates.
#[doc(hidden)]
pub mod internal {
    pub mod probes;

    pub use coracle_storage::internal::simulator;
}

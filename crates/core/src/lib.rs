//! Raft as a pure state machine.
//!
//! This crate uses no I/O, clocks, threads, async, global randomness or logging. The time and a random seed are passed
//! in, and effects are returned as values. The same configuration and inputs always produce the same outputs, bit for
//! bit.
//!
//! Start with [`Raft`], then see [`Input`] and [`Output`]. A driver passes in all pending inputs, then polls for
//! outputs until it receives [`Output::Wake`]:
//!
//! ```
//! use coracle_core::{Config, Input, Membership, NodeId, Output, Raft, Recovered, Time};
//!
//! let id = NodeId(1);
//! let recovered = Recovered::founded(Membership::of_voters([id]));
//! let mut raft = Raft::new(Config::new(id, 7), recovered, Time::ZERO)?;
//! let mut now = Time::ZERO;
//! while !raft.is_leader() {
//!     raft.handle(now, Input::Time);
//!     loop {
//!         match raft.poll() {
//!             Output::Wake { at } => {
//!                 now = at.unwrap_or(now);
//!                 break;
//!             }
//!             Output::Persist(persist) => raft.handle(now, Input::Persisted { ticket: persist.ticket }),
//!             _ => {}
//!         }
//!     }
//! }
//! # Ok::<(), coracle_core::ConfigError>(())
//! ```
//!
//! Bad input never causes a panic; any panic is a bug in this crate.
#![no_std]

extern crate alloc;
#[cfg(test)]
extern crate std;

mod bugs;
mod config;
mod entry;
mod filler;
mod format;
mod input;
mod log;
mod log_time;
mod membership;
mod message;
mod output;
mod quorum;
mod raft;
mod rng;
mod runs;
mod side_message;
mod types;

use bugs::Bug;
pub use config::{Config, ConfigError};
pub use entry::{DecodeError, Entry, EntryBatch, EntryKind, decode_runs, encode_runs, encoded_len, salvage_run};
pub use filler::FillerGate;
pub use format::{ClusterFormat, FORMAT_MAX, FORMAT_MIN, HIBERNATION_FORMAT};
pub use input::{Input, LogRead, Recovered};
pub use log_time::{DATE_RESOLUTION, LogTime, TIME_RESOLUTION, WallTime};
pub use membership::{Membership, MembershipChange, NodeRecord, Role as MemberRole};
pub use message::{AppendResult, Body, Forwarded, InstallSnapshot, Message, SnapshotMeta};
pub use output::{
    Base, CallOff, CalledOff, Event, Fatal, HardState, Outcome, Output, Persist, RejectReason, Withdrawal,
};
pub use raft::{Progress, Raft, Role, Status, Usage};
pub use rng::Rng;
pub use runs::{EntryBatches, IntoRuns};
pub use side_message::{ClockReading, FreeSpace, SideMessage, Signal, Standing, WallTimeRequest};
pub use types::{ClusterId, GroupId, Incarnation, Index, NodeId, ProposalId, ReadId, Term, Time, WriteSeq};

/// Support for other Coracle crates. Not covered by the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub use crate::{bugs::Bug, membership::StoredMembership};
}

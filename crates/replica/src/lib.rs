//! One replica of a Raft group, without I/O.
//!
//! [`Replica`] wraps the Raft core. It batches requests, forwards them to the leader, applies committed entries, takes
//! snapshots and compacts the log. It returns all of this work as effects, which a driver carries out with a
//! [`LogWorker`], a [`StateWorker`] and a [`SnapshotWorker`]. `coracle-node` drives it on tokio, and `coracle-sim` in
//! virtual time.
//!
//! Start with [`Input`] and [`Effect`], then see [`Replica`].
//!
//! This driver runs a single replica in virtual time until one command is applied. It only pretends to write the log.
//!
//! ```
//! use coracle_core::{Config, EntryKind, Membership, NodeId, Recovered, Time};
//! use coracle_replica::{Completion, Effect, Input, Replica, ReplicaOptions, RequestId, Start, StateEffect};
//! use coracle_storage::Applied;
//!
//! let (id, mut now) = (NodeId(1), Time::ZERO);
//! let recovered = Recovered::founded(Membership::of_voters([id]));
//! let applied = Applied::default();
//! let start = Start { recovered, applied, snapshot: None, is_durable: false, damaged_snapshots: Vec::new() };
//! let mut replica = Replica::new(ReplicaOptions::new(Config::new(id, 7), 1), start, now)?;
//! let mut command = Some("coracle".into());
//! let reply = loop {
//!     let input = match replica.poll() {
//!         Effect::Write(persist) => Input::Done(Completion::Written { ticket: persist.ticket }),
//!         // This state machine replies with the command in upper case.
//!         Effect::State(StateEffect::Apply { entries }) => {
//!             let all = entries.iter().flat_map(|batch| batch.iter());
//!             let commands = all.filter(|(_, entry)| entry.kind == EntryKind::Command);
//!             let replies = commands.map(|(_, entry)| entry.data.to_ascii_uppercase().into()).collect();
//!             let last = entries.iter().last().ok_or("no entries")?.last();
//!             Input::Done(Completion::Applied { applied: Applied { applied: last, ..applied }, replies })
//!         }
//!         Effect::Reply { result, .. } => break result?,
//!         Effect::Wake { at } => match command.take_if(|_| replica.raft().is_leader()) {
//!             Some(command) => Input::Propose { request: RequestId(1), command },
//!             None => {
//!                 now = at.ok_or("nothing left to do")?;
//!                 Input::Time
//!             }
//!         },
//!         _ => continue,
//!     };
//!     replica.handle(now, input);
//! };
//! assert_eq!(reply.data, "CORACLE");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod balancer;
mod bootstrap;
mod compaction_policy;
mod effects;
mod envelope;
mod format_log;
mod format_snapshots;
mod forwarded;
mod group_writes;
mod io;
mod joining;
mod latency;
mod loaded_state;
mod log_clock;
mod log_hold;
mod log_size;
mod log_worker;
mod long_query;
mod numbered_queue;
mod options;
mod pending_requests;
mod recover;
mod replica;
mod snapshot_job;
mod snapshot_worker;
mod state_health;
mod state_time;
mod state_worker;
mod store_format;
mod streams;
#[cfg(test)]
mod testing;
mod tombstone;
mod wall_clock;

pub use balancer::Balancer;
pub use bootstrap::{
    Answer, AnswerState, Founder, Founding, FoundingRefusal, Inquiry, LeaveOutError, Question, Search, SearchStep,
    Step, Wire, WireError, list_differs,
};
pub use compaction_policy::{CompactionPolicy, LogUse};
pub use coracle_core::HIBERNATION_FORMAT;
pub use envelope::Envelope;
pub use format_log::FormatLog;
pub use format_snapshots::FormatSnapshots;
pub use group_writes::{GroupWrites, NoSpace, Written};
pub use io::*;
pub use joining::{
    Asked, Bond, Invite, InviteAnswer, JoinAnswer, JoinRefusal, JoinRequest, JoinRole, Verdict, conflict, is_member,
    members, proposed, unsupported, with_format_max,
};
pub use loaded_state::{StateAnswer, StateRefusal, snapshot_of};
pub use log_worker::LogWorker;
pub use long_query::{LongQuery, QueryWork};
pub use options::{ReplicaOptions, Start};
pub use pending_requests::{IdHasher, RequestMap};
pub use recover::{recover, recover_node};
pub use replica::{Replica, proposals::RunLength};
pub use snapshot_job::SnapshotJob;
pub use snapshot_worker::SnapshotWorker;
pub use state_health::StateHealth;
pub use state_time::StateTime;
pub use state_worker::{StateWorker, Work};
pub use streams::SnapshotStreams;
pub use tombstone::{Tombstone, TombstoneError};

/// Support for other Coracle crates. Not covered by the compatibility promise.
#[doc(hidden)]
pub mod internal {
    pub mod probes;

    pub use crate::{log_hold::LogHold, state_worker::StateView, streams::KeptSnapshots};
}

//! One replica of a Raft group, without I/O.
//!
//! [`Replica`] wraps the Raft core. It batches requests, forwards them to the leader, applies committed entries, takes
//! snapshots and compacts the log. It returns all of this work as effects, which a driver carries out with a
//! [`LogWorker`], a [`StateWorker`] and a [`SnapshotWorker`]. `coracle-node` drives it on tokio, and `coracle-sim` in
//! virtual time.
//!
//! Start with [`Input`] and [`Effect`], then see [`Replica`].

mod balancer;
mod clock_reading;
mod compaction_policy;
mod compat;
mod effects;
mod envelope;
mod format_log;
mod format_snapshots;
mod forwarded;
mod founding;
mod group_writes;
mod io;
mod joining;
mod loaded_state;
mod log_clock;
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
#[cfg(test)]
mod testing;
mod tombstone;

pub use balancer::Balancer;
pub use compaction_policy::{CompactionPolicy, LogUse};
pub use envelope::Envelope;
pub use format_log::FormatLog;
pub use format_snapshots::FormatSnapshots;
pub use founding::{
    Answer, AnswerState, Founder, Founding, FoundingRefusal, Inquiry, LeaveOutError, Question, Search, SearchStep,
    Step, Wire, WireError, list_differs,
};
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
pub use recover::recover;
pub use replica::Replica;
pub use snapshot_job::SnapshotJob;
pub use snapshot_worker::SnapshotWorker;
pub use state_health::StateHealth;
pub use state_time::StateTime;
pub use state_worker::{StateWorker, Work};
pub use tombstone::{Tombstone, TombstoneError};

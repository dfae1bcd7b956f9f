//! Storage and state machine traits for Coracle replicas.
//!
//! Storage adapters implement [`Store`], which provides a [`LogStore`], a [`SnapshotStore`] and a [`KvStore`], and
//! holds the node's [`Identity`]. With [`OwnLog`], you implement only the log.
//!
//! Raw state machines implement [`StateMachine`]. Most applications use the `coracle` crate's `typed` module instead,
//! which adds encoding, retries and snapshots. To wrap another state machine, implement [`Interceptor`].
//!
//! Optional features are roles: see [`MachineRoles`], [`StoreRoles`] and [`KvRoles`].
//!
//! All traits are synchronous and object-safe, so the caller chooses which thread they run on.
//!
//! A state machine needs no cluster to apply entries. For brevity, this one uses the simpler [`Machine`] trait:
//!
//! ```
//! use bytes::Bytes;
//! use coracle_core::{Entry, EntryBatch, Index, Term};
//! use coracle_storage::{InMemory, Machine, StateMachine};
//!
//! /// Remembers the last command, and replies with the previous one.
//! struct Register(Bytes);
//!
//! impl Machine for Register {
//!     fn apply(&mut self, command: &[u8]) -> Bytes {
//!         std::mem::replace(&mut self.0, Bytes::copy_from_slice(command))
//!     }
//!     fn query(&self, _: &[u8]) -> Bytes {
//!         self.0.clone()
//!     }
//!     fn save(&self) -> Bytes {
//!         self.0.clone()
//!     }
//!     fn load(&mut self, state: &[u8]) -> Result<(), String> {
//!         self.0 = Bytes::copy_from_slice(state);
//!         Ok(())
//!     }
//! }
//!
//! let mut machine = InMemory::new(Register("raft".into()));
//! let (entries, mut replies) = (EntryBatch::new(Index(1), Term(1), [Entry::command("coracle")]), Vec::new());
//! machine.apply(&[entries], &mut replies)?;
//! assert_eq!(replies, ["raft"]);
//! assert_eq!(machine.query(b"")?, "coracle");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod changes;
mod checksum;
mod consistency;
mod disk_policy;
mod error;
mod external;
mod in_memory;
mod incoming;
mod interceptor;
mod kv;
mod lock_file;
mod log;
mod machine;
mod machine_id;
mod own_log;
mod required_files;
mod roles;
mod row_engine;
mod shape;
mod snapshot;
mod store;

#[cfg(feature = "codec")]
pub mod codec;
#[cfg(feature = "conformance")]
pub mod conformance;
#[cfg(feature = "faulty")]
pub mod faulty;
#[cfg(feature = "files")]
pub mod files;
#[doc(hidden)]
pub mod internal;
#[cfg(feature = "rows")]
mod rows;

pub use changes::scan_with_changes;
pub use consistency::Consistency;
pub use disk_policy::{DiskMeasurement, Growth};
pub use error::{Result, StorageError};
pub use external::{ExternalMachine, LoadedState, StatePosition};
pub use in_memory::{EntryContext, InMemory, Machine};
pub use incoming::{IncomingData, SnapshotReceiver};
pub use interceptor::{Intercepted, Interceptor};
pub use kv::{
    Detail, FlushJob, KV_COMPATIBLE_KEY_BYTES_MAX, KV_KEY_BYTES_MAX, KV_VALUE_BYTES_MAX, KvBatch, KvEngine, KvOp,
    KvStore, MakeValue, Page, ScanRange, ValueStart, VisitRow, VisitValue,
};
pub use log::{LogBatch, LogStore, RecoveredLog};
pub use machine::{Applied, MachineCall, Queried, QueryJob, SnapshotReader, SnapshotSource, StateMachine};
pub use machine_id::{MachineId, MachineKind};
pub use own_log::OwnLog;
pub use required_files::RequiredFiles;
pub use roles::{
    BackgroundWrites, Closable, CountKeys, DeleteGroups, ExpiringKeys, Health, KvFiles, KvRepair, KvRoles,
    MachineRoles, Prefetch, Rebuild, Rebuildable, RemoteStore, StoreRoles, Streamed, TableMachine, Timed, Volume,
};
pub use row_engine::{PinnedRows, RowEngine};
#[cfg(feature = "rows")]
pub use rows::Rows;
#[cfg(feature = "rows")]
pub use rows::kv::MemoryKvStore;
pub use shape::{Bounded, LogEnd, LogShape};
pub use snapshot::{SnapshotStore, SnapshotWriter};
pub use store::{Durability, Identity, Store};

//! Storage and state machine traits for Coracle replicas.
//!
//! Storage adapters implement [`Store`], which provides a [`LogStore`], a [`SnapshotStore`] and a [`KvStore`], and
//! holds the node's [`Identity`].
//!
//! Applications implement [`StateMachine`]. For an in-memory state machine, implement the simpler [`Machine`] trait and
//! wrap it in [`InMemory`]. For state kept in your own file or database, implement `ExternalState` from `coracle-node`.
//!
//! All traits are synchronous and object-safe, so the caller chooses which thread they run on.

mod compat;
mod error;
mod external;
mod in_memory;
mod kv;
mod lock_file;
mod log;
mod machine;
mod machine_id;
mod shape;
mod snapshot;
mod store;

#[cfg(feature = "conformance")]
pub mod conformance;
#[cfg(feature = "faulty")]
pub mod faulty;
#[cfg(feature = "files")]
pub mod files;
#[cfg(feature = "rows")]
mod rows;

pub use error::{Result, StorageError};
#[doc(hidden)]
pub use external::ExternalMachine;
pub use external::{LoadedState, StatePosition};
pub use in_memory::{EntryContext, InMemory, Machine};
pub use kv::{FlushJob, KvBatch, KvEngine, KvOp, KvStore, MakeValue, Page, ScanRange, VisitRow};
pub use log::{LogBatch, LogStore, RecoveredLog};
pub use machine::{Applied, Queried, QueryJob, Rebuild, SnapshotReader, SnapshotSource, StateMachine};
pub use machine_id::{MachineId, MachineKind};
#[cfg(feature = "rows")]
pub use rows::Rows;
pub use shape::{Bounded, LogEnd, LogShape};
pub use snapshot::{SnapshotStore, SnapshotWriter};
pub use store::{Durability, Identity, Store};

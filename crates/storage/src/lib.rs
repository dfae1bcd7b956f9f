//! Storage and state machine traits of a replica.
//!
//! [`Store`] is the trait of a storage adapter.
//! It provides a [`LogStore`], a [`SnapshotStore`] and a [`KvStore`], and holds the node's [`Identity`].
//! [`StateMachine`] is the trait of an application.
//! For a state machine that lives in memory, implement the shorter [`Machine`] and wrap it in [`InMemory`].
//! For a state in a file or a database of your own, implement `ExternalState` of the crate `coracle-node`.
//! All traits are synchronous and object-safe: the caller chooses the thread.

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

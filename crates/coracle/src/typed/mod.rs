//! Typed state machines with exactly-once commands.
//!
//! For a state in memory or in [`tables`], put [`machine`](macro@crate::machine) on an `impl` block, or implement
//! [`TypedMachine`] by hand. For one in your own file or database, implement [`TypedExternalState`]. Pass it to
//! [`Builder::state_machine`](crate::Builder::state_machine), and get a [`TypedHandle`] from
//! [`Node::typed`](crate::Node::typed). The handle works on any node, and retries across elections.
//!
//! ```
#![doc = include_str!("../../examples/counter.rs")]
//! ```

mod attempt;
mod changes;
mod chores;
mod client;
mod external;
pub(crate) mod gateway;
mod handle;
#[cfg(feature = "memory")]
pub(crate) mod roaming;
mod runs;
mod subscription;
pub(crate) mod waits;

#[cfg(feature = "client")]
pub use coracle_client::typed::RemoteHandle;
pub use coracle_core::{Index, LogTime};
pub use coracle_macros::{TableKey, Tables};
pub use coracle_typed::{
    ApplyContext, Argument, Caller, CommandCall, Connection, CustomSnapshot, Method, Permit, Protocol, QueryCall,
    SnapshotError, State, StateLayout, Timers, Typed, TypedError, TypedMachine, Watch, tables,
};

pub use self::{
    changes::{Change, ChangeKind, TypedChanges},
    external::{OpenError, Record, RecordChange, TypedExternal, TypedExternalState},
    handle::TypedHandle,
    subscription::{AppliedCommand, TypedSubscription},
};
pub(crate) use self::{chores::catch_up, client::TypedClient};

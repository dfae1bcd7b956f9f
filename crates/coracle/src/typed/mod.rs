//! Typed state machines with exactly-once commands.
//!
//! Implement [`TypedMachine`] for a state in memory, or [`TypedExternalState`] for one in a file or database. Pass it
//! to [`Builder::state_machine`](crate::Builder::state_machine), and get a [`TypedHandle`] from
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
mod runs;
mod subscription;

#[cfg(feature = "client")]
pub use coracle_client::typed::RemoteHandle;
pub use coracle_core::{Index, LogTime};
pub use coracle_typed::{ApplyContext, CustomSnapshot, Protocol, SnapshotError, Typed, TypedError, TypedMachine};

pub use self::{
    changes::{Change, ChangeKind, TypedChanges},
    external::{OpenError, Record, RecordChange, TypedExternal, TypedExternalState},
    handle::TypedHandle,
    subscription::{AppliedCommand, TypedSubscription},
};
pub(crate) use self::{chores::catch_up, client::TypedClient};

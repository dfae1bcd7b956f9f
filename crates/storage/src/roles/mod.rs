//! The optional features of state machines, stores and key-value data.
//!
//! Each of the three traits hands out all of its roles through one required method. A wrapper therefore cannot lose a
//! feature by forgetting a method, and a role's trait has no defaults, so that nobody implements half of one.

mod kv;
mod machine;
mod store;

pub use kv::{BackgroundWrites, CountKeys, KvFiles, KvRepair, KvRoles, Prefetch};
pub use machine::{ExpiringKeys, Health, MachineRoles, Rebuild, Rebuildable, Streamed, TableMachine, Timed};
pub use store::{Closable, DeleteGroups, RemoteStore, StoreRoles, Volume};

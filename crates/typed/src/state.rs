//! The trait that says where a state is kept.

use std::fmt;

use serde::{Serialize, de::DeserializeOwned};

use crate::{
    in_memory::InMemory,
    tables::{Fields, stored::ListFields},
};

/// A state that [`Typed::new`](crate::Typed::new) can keep.
///
/// A type with serde's traits is kept in memory. One that derives `Tables` is kept in [tables](crate::tables).
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be stored",
    note = "derive `Serialize` and `Deserialize` for a state in memory, or `Tables` for one on disk"
)]
pub trait State: Sized {
    /// Returns where the state is kept.
    fn layout() -> StateLayout<Self>;
}

impl<M: Serialize + DeserializeOwned> State for M {
    fn layout() -> StateLayout<M> {
        StateLayout(Layout::Memory(InMemory::with_serde))
    }
}

/// The kind of storage for a [`State`]: memory or tables.
pub struct StateLayout<M>(pub(crate) Layout<M>);

pub(crate) enum Layout<M> {
    Memory(fn(&M) -> InMemory<M>),
    Tables(ListFields<M>),
}

impl<M> StateLayout<M> {
    /// Keeps a state in tables. `list` must [add](Fields::add) every field, always in the same order.
    pub fn tables(list: fn(&mut M, &mut Fields<'_>)) -> StateLayout<M> {
        StateLayout(Layout::Tables(list))
    }

    /// Returns whether the state is kept in tables.
    pub fn has_tables(&self) -> bool {
        matches!(self.0, Layout::Tables(_))
    }
}

impl<M> fmt::Debug for StateLayout<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.has_tables() { "Tables" } else { "Memory" })
    }
}

//! The most commonly used types: `use coracle::prelude::*;`.

pub use coracle_level::{Level, Lock, ReadAt, store::Kv};
pub use coracle_storage::{InMemory, Machine, StateMachine};

pub use crate::{
    Builder, Consistency, Groups, JoinRole, Node,
    typed::{
        ApplyContext, Connection, TableKey, Tables, Timers, Typed, TypedError, TypedExternal, TypedExternalState,
        TypedHandle, TypedMachine,
        tables::{Prefix, Single, Table},
    },
};

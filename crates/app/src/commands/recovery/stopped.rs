//! Opens a stopped node's data with the running program's state machine. The functions block.

use std::path::Path;

use coracle::{
    RecoveryError, StoppedNode, StorageUrl,
    internal::{self, StoredData, open_typed_node},
    storage::StorageError,
};
use tokio::runtime::Handle;

use crate::{
    common::program,
    machine::{AnyMachine, Machine},
};

pub(super) fn open_node(url: &StorageUrl) -> Result<StoppedNode, RecoveryError> {
    let Some(machine) = program::machine() else { return internal::open_node(url) };
    open_typed_node(url, machine.name, machine_of(machine, url)?)
}

/// Creates the state machine on a stopped node's own files.
pub(super) fn machine_of(machine: &Machine, url: &StorageUrl) -> Result<Box<dyn AnyMachine>, RecoveryError> {
    // An external state must not create files outside this application's data, or change a running node's.
    drop(StoredData::open(url, machine.name)?);
    Ok(machine_in(machine, program::machine_directory(url)?)?)
}

/// Creates the state machine with its files in `directory`.
pub(super) fn machine_in(machine: &Machine, directory: &Path) -> Result<Box<dyn AnyMachine>, StorageError> {
    Handle::current().block_on(machine.open(directory)).map_err(StorageError::Application)
}

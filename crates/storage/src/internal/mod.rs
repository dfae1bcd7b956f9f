//! Support for other Coracle crates. Not covered by the compatibility promise.

pub mod simulator;

pub use crate::{
    disk_policy::{DiskMeasurement, DiskPolicy, DiskRoom},
    incoming::DisposableState,
    required_files::RequiredFiles,
};

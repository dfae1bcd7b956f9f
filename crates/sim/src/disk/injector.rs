//! Injection of disk faults.

use std::io;

use coracle_core::Rng;
use coracle_storage::{Result, StorageError};
use parking_lot::{Mutex, MutexGuard};

/// Operation that may fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskOp {
    LogWrite,
    LogRead,
    MapWrite,
    MapRead,
    SnapshotWrite,
    SnapshotRead,
}

impl DiskOp {
    const ALL: [DiskOp; 6] = [
        DiskOp::LogWrite,
        DiskOp::LogRead,
        DiskOp::MapWrite,
        DiskOp::MapRead,
        DiskOp::SnapshotWrite,
        DiskOp::SnapshotRead,
    ];

    /// Draws an operation. Half of them write the log.
    pub(crate) fn draw(rng: &mut Rng) -> DiskOp {
        if rng.chance(0.5) { DiskOp::LogWrite } else { DiskOp::ALL[rng.below(DiskOp::ALL.len() as u64) as usize] }
    }

    /// Draws a write of the log or the map, which runs out of space in the middle.
    pub(crate) fn draw_write(rng: &mut Rng) -> DiskOp {
        if rng.chance(0.5) { DiskOp::LogWrite } else { DiskOp::MapWrite }
    }

    /// Returns whether the operation checks for space before it writes. A write of the map does not, because a state
    /// machine cannot wait.
    fn reserves(self) -> bool {
        matches!(self, DiskOp::LogWrite | DiskOp::SnapshotWrite)
    }

    fn name(self) -> &'static str {
        match self {
            DiskOp::LogWrite => "write the log",
            DiskOp::LogRead => "read the log",
            DiskOp::MapWrite => "write the map",
            DiskOp::MapRead => "read the map",
            DiskOp::SnapshotWrite => "write a snapshot",
            DiskOp::SnapshotRead => "read a snapshot",
        }
    }
}

/// Faults of one disk, shared by all of its stores.
#[derive(Debug, Default)]
pub(crate) struct FaultInjector(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Operation that fails next, and its error.
    next: Option<(DiskOp, io::ErrorKind)>,
    is_full: bool,
    /// Whether an operation has failed since the last crash of the node.
    has_failed: bool,
}

impl FaultInjector {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Makes the next operation of this kind fail.
    pub(crate) fn fail_next(&self, op: DiskOp) {
        self.state().next = Some((op, io::ErrorKind::Other));
    }

    /// Makes the next write of this kind run out of space in the middle, which is an error like any other (C18).
    pub(crate) fn exhaust_next(&self, op: DiskOp) {
        self.state().next = Some((op, io::ErrorKind::StorageFull));
    }

    pub(crate) fn set_full(&self, is_full: bool) {
        self.state().is_full = is_full;
    }

    /// Ends all faults.
    pub(crate) fn clear(&self) {
        let state = &mut *self.state();
        state.next = None;
        state.is_full = false;
    }

    /// Runs an operation without faults, and keeps the pending fault for later.
    pub(crate) fn without_faults<T>(&self, operation: impl FnOnce() -> T) -> T {
        let next = self.state().next.take();
        let result = operation();
        self.state().next = next;
        result
    }

    /// Returns whether an operation has failed since the last crash.
    pub(crate) fn has_failed(&self) -> bool {
        self.state().has_failed
    }

    /// Resets the faults that the crashed node would have seen.
    pub(super) fn crash(&self) {
        let state = &mut *self.state();
        state.next = None;
        state.has_failed = false;
    }

    /// Checks for space before a write. If there is none, nothing was written and nothing has failed.
    pub(super) fn reserve(&self, op: DiskOp) -> Result<()> {
        match self.state().is_full && op.reserves() {
            true => Err(StorageError::Full { place: "the simulated disk".to_owned(), needed: 1 }),
            false => Ok(()),
        }
    }

    /// Returns the injected error, if there is one for this operation. A failed write may have written a part.
    pub(super) fn operate(&self, op: DiskOp) -> Result<()> {
        let state = &mut *self.state();
        let Some((_, kind)) = state.next.take_if(|(next, _)| *next == op) else { return Ok(()) };
        state.has_failed = true;
        Err(StorageError::io(op.name(), io::Error::new(kind, "injected by the simulator")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fail_next_affects_one_operation_of_its_kind() {
        let injector = FaultInjector::default();
        injector.fail_next(DiskOp::MapRead);
        assert!(injector.operate(DiskOp::LogWrite).is_ok() && !injector.has_failed());
        assert!(injector.operate(DiskOp::MapRead).is_err() && injector.has_failed());
        assert!(injector.operate(DiskOp::MapRead).is_ok());
    }

    #[test]
    fn full_disk_can_still_be_read() {
        let injector = FaultInjector::default();
        injector.set_full(true);
        assert!(injector.reserve(DiskOp::LogRead).is_ok() && injector.reserve(DiskOp::SnapshotWrite).is_err());
        assert!(!injector.has_failed(), "a lack of space counts as a failure");
        injector.crash();
        assert!(injector.reserve(DiskOp::LogWrite).is_err());
        injector.set_full(false);
        assert!(injector.reserve(DiskOp::LogWrite).is_ok());
    }
}

//! The engine's view of the disk reserve, which decides how far each kind of work may fill the disk.

use std::sync::atomic::Ordering;

use coracle_storage::{Result, internal::DiskPolicy};

use super::{Shared, rewrite::MARGIN_BYTES};

/// Stands for the volume's default reserve, unless the node is configured with another.
pub(super) const DEFAULT_RESERVE: u64 = u64::MAX;

impl Shared {
    pub(crate) fn set_reserve(&self, bytes: u64) {
        self.reserve.store(bytes.min(u64::MAX / 4), Ordering::Relaxed);
    }

    /// Takes over the reserve of the engine that this one replaces.
    pub(crate) fn inherit_reserve(&self, earlier: &Shared) {
        self.reserve.store(earlier.reserve.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Returns the space that the node keeps free.
    pub(crate) fn reserve_bytes(&self) -> Result<u64> {
        match self.reserve.load(Ordering::Relaxed) {
            DEFAULT_RESERVE => self.database.disk.reserve_bytes(&self.path),
            bytes => Ok(bytes),
        }
    }

    fn policy(&self) -> Result<DiskPolicy> {
        Ok(DiskPolicy { reserve_bytes: self.reserve_bytes()? })
    }

    /// Returns the space that a received snapshot leaves free.
    pub(super) fn snapshot_margin(&self) -> Result<u64> {
        Ok(self.policy()?.margin_threshold().max(2 * MARGIN_BYTES))
    }

    /// Returns whether the disk is so full that garbage is worth collecting at once.
    pub(super) fn is_low_on_space(&self) -> Result<bool> {
        self.is_low_on_space_after(0)
    }

    /// Returns whether writing `bytes` more would leave the disk low on space.
    pub(super) fn is_low_on_space_after(&self, bytes: u64) -> Result<bool> {
        Ok(self.database.disk.available_bytes(&self.path)? < self.policy()?.garbage_threshold() + bytes)
    }

    /// Checks that new rows fit into the free pages and the free space beyond `margin`. Otherwise returns
    /// [`StorageError::Full`](coracle_storage::StorageError::Full) with the missing size.
    pub(super) fn check_room(&self, bytes: u64, margin: u64) -> Result<()> {
        let available = self.database.disk.available_bytes(&self.path)?;
        let needed = bytes.saturating_sub(self.database.reusable_bytes()).saturating_add(margin);
        if available >= needed { Ok(()) } else { Err(self.full(needed - available)) }
    }
}

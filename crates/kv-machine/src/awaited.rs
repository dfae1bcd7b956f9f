//! Tells the replica whether anyone waits for the next deadlines (C27).

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use coracle_core::TIME_RESOLUTION;
use coracle_storage::ExpiringKeys;

use super::{ChangeFeed, expiry::Expiry};

/// Watches wait for keys, and locks for leases.
pub(super) struct Awaited {
    changes: ChangeFeed,
    /// Whether a lease ends before the next time entry that keys would share.
    is_lease_ending: AtomicBool,
}

impl Awaited {
    pub(super) fn new(changes: ChangeFeed) -> Awaited {
        Awaited { changes, is_lease_ending: AtomicBool::new(false) }
    }

    pub(super) fn update(&self, expiry: &Expiry) {
        let is_ending = expiry.leases.next_deadline().is_some_and(|next| next < expiry.time() + TIME_RESOLUTION);
        self.is_lease_ending.store(is_ending, Relaxed);
    }
}

impl ExpiringKeys for Awaited {
    fn is_awaited(&self) -> bool {
        self.is_lease_ending.load(Relaxed) || self.changes.reports_expiry()
    }
}

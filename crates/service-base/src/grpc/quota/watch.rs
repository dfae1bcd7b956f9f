//! Byte accounting and activity tracking for watch streams.

use std::sync::{Arc, atomic::Ordering};

use tonic::codegen::http;

use super::{Activity, InFlight, Reservation};

/// Accounts for the changes that a stream has fetched from the store but not yet sent. Also marks the connection as
/// busy while the stream waits for changes.
///
/// While a message is waiting for the client, the connection counts as idle, so a client that stops reading is
/// eventually disconnected.
pub(crate) struct WatchQuota {
    reservation: Option<Arc<Reservation>>,
    activity: Option<Activity>,
    waiting: Option<InFlight>,
    bytes: usize,
}

impl WatchQuota {
    /// Creates the quota for a new stream. The request's extensions contain its reservation and its connection's
    /// activity.
    pub(crate) fn open(extensions: &http::Extensions) -> WatchQuota {
        let reservation = extensions.get::<Arc<Reservation>>().cloned();
        WatchQuota { reservation, activity: extensions.get().cloned(), waiting: None, bytes: 0 }
    }

    /// Returns whether less than half the shared byte budget is in use. The other half is reserved for requests.
    pub(crate) fn has_room(&self) -> bool {
        let budget = self.reservation.as_ref().map(|reservation| &reservation.budget);
        budget.is_none_or(|budget| budget.bytes.load(Ordering::Acquire) < budget.bytes_max / 2)
    }

    /// Releases the bytes held by requests that have arrived.
    pub(crate) fn requests_read(&mut self) {
        if let Some(reservation) = &self.reservation {
            reservation.release(reservation.bytes.load(Ordering::Acquire) - self.bytes);
        }
    }

    /// Charges for fetched changes.
    pub(crate) fn charge(&mut self, bytes: usize) {
        self.bytes += bytes;
        if let Some(reservation) = &self.reservation {
            reservation.charge(bytes);
        }
    }

    /// Releases the bytes held by all changes.
    pub(crate) fn release(&mut self) {
        if let Some(reservation) = self.reservation.as_ref().filter(|_| self.bytes > 0) {
            reservation.release(self.bytes);
        }
        self.bytes = 0;
    }

    /// Records whether the stream is waiting for changes rather than for its client.
    pub(crate) fn set_waiting(&mut self, is_waiting: bool) {
        if is_waiting != self.waiting.is_some() {
            self.waiting = self.activity.as_ref().filter(|_| is_waiting).map(Activity::begin_request);
        }
    }
}

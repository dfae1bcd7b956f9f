//! Bytes and activity of a stream with one or many watches.

use std::sync::{Arc, atomic::Ordering};

use tonic::codegen::http;

use super::{Activity, InFlight, Reservation};

/// Bytes of the changes that a stream has taken from the store, until they are sent. Also marks the connection as busy
/// while the stream waits for changes.
///
/// While a message waits for its client, the connection is idle, so that a client that reads nothing is disconnected at
/// some time.
pub(crate) struct WatchQuota {
    reservation: Option<Arc<Reservation>>,
    activity: Option<Activity>,
    waiting: Option<InFlight>,
    bytes: usize,
}

impl WatchQuota {
    /// Creates the quota of a new stream. The request's extensions contain its reservation and its connection's
    /// activity.
    pub(crate) fn open(extensions: &http::Extensions) -> WatchQuota {
        let reservation = extensions.get::<Arc<Reservation>>().cloned();
        WatchQuota { reservation, activity: extensions.get().cloned(), waiting: None, bytes: 0 }
    }

    /// Returns whether less than half of the bytes for all clients are in use. The other half is for requests.
    pub(crate) fn has_room(&self) -> bool {
        let budget = self.reservation.as_ref().map(|reservation| &reservation.budget);
        budget.is_none_or(|budget| budget.bytes.load(Ordering::Acquire) < budget.bytes_max / 2)
    }

    /// Returns the bytes of the requests that have arrived to the budget.
    pub(crate) fn requests_read(&mut self) {
        if let Some(reservation) = &self.reservation {
            reservation.release(reservation.bytes.load(Ordering::Acquire) - self.bytes);
        }
    }

    /// Counts the bytes of changes.
    pub(crate) fn charge(&mut self, bytes: usize) {
        self.bytes += bytes;
        if let Some(reservation) = &self.reservation {
            reservation.charge(bytes);
        }
    }

    /// Returns the bytes of all changes to the budget.
    pub(crate) fn release(&mut self) {
        if let Some(reservation) = self.reservation.as_ref().filter(|_| self.bytes > 0) {
            reservation.release(self.bytes);
        }
        self.bytes = 0;
    }

    /// Records whether the stream waits for changes, and not for its client.
    pub(crate) fn set_waiting(&mut self, is_waiting: bool) {
        if is_waiting != self.waiting.is_some() {
            self.waiting = self.activity.as_ref().filter(|_| is_waiting).map(Activity::begin_request);
        }
    }
}

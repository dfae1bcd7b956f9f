//! State shared by an endpoint's tasks, and fault logging.

use std::{
    io, iter,
    sync::{Arc, OnceLock},
};

use coracle_core::GroupId;
use tokio::sync::Semaphore;

use super::{Adapter, SessionError, SessionOptions, line::Line};
use crate::{
    Address, Fault, FaultCounters, FrameError, Host, LogLimit, Refusal,
    links::{LOG_INTERVAL, Link, Peers},
};

/// Maximum number of log lines about inbound connections per [`LOG_INTERVAL`].
const LOG_LINES_MAX: u32 = 10;

pub(super) struct Shared {
    pub(super) options: SessionOptions,
    /// Set when the transport listens. Nothing is sent or received before.
    pub(super) host: OnceLock<Arc<dyn Host>>,
    pub(super) peers: Peers,
    /// The same peers on their urgent lines, if the adapter supports them.
    pub(super) urgent: Option<Peers>,
    pub(super) faults: Arc<FaultCounters>,
    /// One permit per inbound connection.
    pub(super) connections: Arc<Semaphore>,
    /// One permit per inbound connection that is still in the handshake.
    pub(super) handshakes: Arc<Semaphore>,
    log: LogLimit,
    fallback_log: LogLimit,
}

impl Shared {
    pub(super) fn new<A: Adapter>(options: SessionOptions) -> Shared {
        Shared {
            connections: Arc::new(Semaphore::new(options.connections_max)),
            handshakes: Arc::new(Semaphore::new(options.handshakes_max)),
            peers: Peers::new(options.queue, A::supports),
            urgent: A::HAS_URGENT_LINE.then(|| Peers::new(options.queue, A::supports)),
            options,
            host: OnceLock::new(),
            faults: Arc::default(),
            log: LogLimit::new(LOG_LINES_MAX, LOG_INTERVAL),
            fallback_log: LogLimit::new(1, LOG_INTERVAL),
        }
    }

    /// Returns each line with its peers.
    pub(super) fn lines(&self) -> impl Iterator<Item = (Line, &Peers)> {
        iter::once((Line::Main, &self.peers)).chain(self.urgent.iter().map(|peers| (Line::Urgent, peers)))
    }

    /// Logs a plain-text connection to a peer whose TLS address has failed.
    pub(super) fn fell_back(&self, tls: &Address, address: &Address) {
        if let Some(suppressed) = self.fallback_log.permit() {
            tracing::warn!(%tls, %address, suppressed, "cannot reach a peer over TLS; falling back to plain text");
        }
    }

    /// Counts and logs the error that closed an inbound connection.
    pub(super) fn incoming_ended(&self, from: &str, error: &SessionError) {
        let Some(fault) = error.fault() else {
            tracing::debug!(from, %error, "inbound peer connection closed");
            return;
        };
        self.faults.count(fault);
        if let Some(suppressed) = self.log.permit() {
            tracing::warn!(from, %error, suppressed, "closed an inbound peer connection");
        }
    }

    /// Counts and logs a received frame that was dropped while its connection stays open.
    pub(super) fn frame_dropped(&self, error: &FrameError) {
        self.faults.count(error.fault());
        if matches!(error, FrameError::Receiver { .. }) {
            // Normal after a group was closed here: the other process learns it from the next hello.
            tracing::debug!(%error, "dropped an inbound frame");
            return;
        }
        if let Some(suppressed) = self.log.permit() {
            tracing::warn!(%error, suppressed, "dropped an inbound frame");
        }
    }

    /// Counts and logs a refused group that an admitted process announced.
    pub(super) fn group_refused(&self, group: GroupId, refusal: &Refusal) {
        let Some(fault) = SessionError::Refused(refusal.clone()).fault() else { return };
        self.faults.count(fault);
        if let Some(suppressed) = self.log.permit() {
            tracing::warn!(%group, %refusal, suppressed, "refused a peer");
        }
    }

    /// Logs that the system could not accept a connection, for example because too many files are open.
    pub(super) fn accept_failed(&self, error: &io::Error) {
        if let Some(suppressed) = self.log.permit() {
            tracing::warn!(%error, suppressed, "failed to accept a peer connection");
        }
    }

    /// Counts and logs a connection that exceeds a limit.
    pub(super) fn overloaded(&self, from: &str) {
        self.faults.count(Fault::Overload);
        if let Some(suppressed) = self.log.permit() {
            let SessionOptions { connections_max, handshakes_max, .. } = self.options;
            tracing::warn!(
                from,
                connections_max,
                handshakes_max,
                suppressed,
                "rejected a peer connection: too many connections"
            );
        }
    }

    /// Counts and logs that either side refused one group, on a connection that stays open.
    pub(super) fn group_unreachable(&self, link: &Link, group: GroupId, error: &SessionError) {
        let Some(fault) = error.fault() else { return };
        self.faults.count(fault);
        if let Some(suppressed) = link.log.permit() {
            tracing::warn!(addresses = ?link.addresses, %group, %error, suppressed, "peer unreachable");
        }
    }

    /// Counts and logs an outbound connection failure for one peer address.
    pub(super) fn outgoing_ended(&self, link: &Link, address: &Address, error: &SessionError) {
        let Some(fault) = error.fault() else {
            if let Some(suppressed) = link.absence_log.permit() {
                tracing::info!(%address, %error, suppressed, "peer unreachable");
            }
            return;
        };
        self.faults.count(fault);
        if let Some(suppressed) = link.log.permit() {
            tracing::warn!(%address, %error, suppressed, "peer unreachable");
        }
    }
}

//! The TCP transport.

use std::sync::Arc;

use coracle_transport::{FaultCounters, session::Endpoint};

use crate::{
    TcpOptions,
    adapter::StreamAdapter,
    sockets::{Resolve, Sockets, SystemResolver},
};

/// A peer transport for MessagePack over TCP and Unix sockets. Dropping it stops its tasks.
pub struct TcpTransport {
    endpoint: Endpoint<StreamAdapter<Sockets>>,
}

impl TcpTransport {
    /// Creates a transport that is not listening yet.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime, on which the transport spawns its tasks.
    pub fn new(options: TcpOptions) -> TcpTransport {
        TcpTransport::with_resolver(options, Arc::new(SystemResolver))
    }

    /// Creates a transport that resolves host names with `resolver` instead of the system resolver.
    ///
    /// # Panics
    /// Like [`TcpTransport::new`].
    pub fn with_resolver(options: TcpOptions, resolver: Arc<dyn Resolve>) -> TcpTransport {
        TcpTransport { endpoint: StreamAdapter::new(Sockets::new(resolver), options).into_endpoint() }
    }

    /// Returns the counters for faults caused by remote processes.
    pub fn faults(&self) -> Arc<FaultCounters> {
        self.endpoint.faults()
    }
}

coracle_transport::forward_to_endpoint!(TcpTransport);

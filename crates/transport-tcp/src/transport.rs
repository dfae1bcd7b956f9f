//! The TCP transport: an [`Endpoint`] with its options and adapter.

use std::sync::Arc;

use bytes::Bytes;
use coracle_transport::{
    Address, FaultCounters, Route,
    links::{HostNames, LinkLimits},
    session::{Adapter, Endpoint, Questions, Security, Server, SessionError, SessionOptions},
};
use tokio::sync::Semaphore;

use crate::{
    TcpOptions,
    connection::TcpConnection,
    dial::{Resolve, SystemResolver},
    listen::{self, Listener},
    question::Asking,
};

/// A peer transport for MessagePack over TCP and Unix sockets. Dropping it stops its tasks.
pub struct TcpTransport {
    endpoint: Endpoint<TcpAdapter>,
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
        let TcpOptions { queue_bytes_max, queue_frames_max, frame_bytes_max, .. } = options;
        let session_options = SessionOptions {
            queue: LinkLimits { queue_bytes_max, queue_frames_max, frame_bytes_max },
            batch_bytes_max: options.batch_bytes_max,
            connections_max: options.connections_max,
            handshakes_max: options.handshakes_max,
            handshake_timeout: options.handshake_timeout,
            write_timeout: options.write_timeout,
            idle_timeout: options.idle_timeout,
            backoff_min: options.backoff_min,
            backoff_max: options.backoff_max,
            shutdown_timeout: options.shutdown_timeout,
        };
        let questions = Questions::new(options.handshake_timeout);
        let adapter = TcpAdapter { tcp: Arc::new(Tcp::new(options, resolver)), questions };
        TcpTransport { endpoint: Endpoint::new(adapter, session_options) }
    }

    /// Returns the counters for faults caused by remote processes.
    pub fn faults(&self) -> Arc<FaultCounters> {
        self.endpoint.faults()
    }
}

coracle_transport::forward_to_endpoint!(TcpTransport);

/// The adapter: sockets and MessagePack.
struct TcpAdapter {
    tcp: Arc<Tcp>,
    questions: Questions,
}

/// State shared by all connections.
pub(crate) struct Tcp {
    pub(crate) options: TcpOptions,
    pub(crate) resolver: Arc<dyn Resolve>,
    pub(crate) names: HostNames,
    pub(crate) security: Security,
    /// One permit for each connection that another process keeps open for questions.
    pub(crate) askers: Arc<Semaphore>,
}

impl Tcp {
    pub(crate) fn new(options: TcpOptions, resolver: Arc<dyn Resolve>) -> Tcp {
        #[cfg(feature = "tls")]
        let security = Security::new(options.tls.as_ref(), b"coracle-msgpack");
        #[cfg(not(feature = "tls"))]
        let security = Security::default();
        let askers = Arc::new(Semaphore::new(options.handshakes_max));
        Tcp { options, resolver, names: HostNames::default(), security, askers }
    }
}

impl Adapter for TcpAdapter {
    const NAME: &'static str = "tcp";
    const HAS_URGENT_LINE: bool = true;
    type Connection = TcpConnection;
    type Listener = Listener;

    fn supports(address: &Address) -> bool {
        matches!(address.route(), Route::Tcp { .. } | Route::Unix { .. })
    }

    async fn connect(&self, address: &Address) -> Result<TcpConnection, SessionError> {
        Ok(TcpConnection::dialed(self.tcp.dial(address).await?, &self.tcp.options))
    }

    async fn bind(&self, address: &Address) -> Result<(Listener, Address), SessionError> {
        self.tcp.security.check(address)?;
        if address.is_tls() {
            self.tcp.security.warn_of_expiry();
        }
        listen::bind(address, self.tcp.resolver.as_ref()).await
    }

    async fn serve(self: Arc<Self>, listener: Listener, mut server: Server) {
        while let Some((stream, visitor)) = server.accept(|| listener.accept(&self.tcp.options)).await {
            let address = listener.address.clone();
            server
                .spawn(visitor.from.clone(), listen::serve(self.tcp.clone(), server.clone(), address, stream, visitor));
        }
        self.questions.close();
    }

    async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, SessionError> {
        let len = question.len();
        let max = self.tcp.options.question_bytes_max;
        if len > max {
            return Err(SessionError::Oversized(format!("the question is too large: {len} bytes, maximum {max}")));
        }
        let tcp = self.tcp.clone();
        let to = address.clone();
        self.questions.ask(address, question, move || Asking::dial(tcp.clone(), to.clone())).await
    }
}

#[cfg(test)]
#[path = "legacy_tests.rs"]
mod tests;

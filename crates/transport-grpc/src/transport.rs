//! The gRPC transport: an [`Endpoint`] with its options and adapter.

use std::sync::Arc;

use bytes::Bytes;
use coracle_transport::{
    Address, FaultCounters, Route,
    links::{HostNames, LinkLimits, TcpListeners, listen_tcp},
    session::{Adapter, Endpoint, Questions, Security, Server, SessionError, SessionOptions},
};

use crate::{GrpcOptions, dial, errors::check_len, listen, question::Asking, stream::EnvelopeStream};

/// A peer transport over gRPC streams. Dropping it stops its tasks.
pub struct GrpcTransport {
    endpoint: Endpoint<GrpcAdapter>,
}

impl GrpcTransport {
    /// Creates a transport that is not listening yet.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime, on which the transport spawns its tasks.
    pub fn new(options: GrpcOptions) -> GrpcTransport {
        let GrpcOptions { queue_bytes_max, queue_frames_max, message_bytes_max: frame_bytes_max, .. } = options;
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
        let adapter = GrpcAdapter { grpc: Arc::new(Grpc::new(options)), questions };
        GrpcTransport { endpoint: Endpoint::new(adapter, session_options) }
    }

    /// Returns the counters for faults caused by remote processes.
    pub fn faults(&self) -> Arc<FaultCounters> {
        self.endpoint.faults()
    }
}

coracle_transport::forward_to_endpoint!(GrpcTransport);

/// The adapter: HTTP/2 connections and protobuf messages.
struct GrpcAdapter {
    grpc: Arc<Grpc>,
    questions: Questions,
}

/// State shared by all connections.
pub(crate) struct Grpc {
    pub(crate) options: GrpcOptions,
    pub(crate) names: HostNames,
    pub(crate) security: Security,
}

impl Grpc {
    pub(crate) fn new(options: GrpcOptions) -> Grpc {
        // RFC 9113 §3.2 defines the ALPN protocol name.
        #[cfg(feature = "tls")]
        let security = Security::new(options.tls.as_ref(), b"h2");
        #[cfg(not(feature = "tls"))]
        let security = Security::default();
        Grpc { options, names: HostNames::default(), security }
    }
}

impl Adapter for GrpcAdapter {
    const NAME: &'static str = "grpc";
    const HAS_URGENT_LINE: bool = true;
    type Connection = EnvelopeStream;
    /// The sockets and their address.
    type Listener = (TcpListeners, Address);

    fn supports(address: &Address) -> bool {
        matches!(address.route(), Route::Grpc { .. })
    }

    async fn connect(&self, address: &Address) -> Result<EnvelopeStream, SessionError> {
        Ok(EnvelopeStream::outgoing(self.grpc.dial(address).await?, &self.grpc.options))
    }

    async fn bind(&self, address: &Address) -> Result<(Self::Listener, Address), SessionError> {
        self.grpc.security.check(address)?;
        if address.is_tls() {
            self.grpc.security.warn_of_expiry();
        }
        let (listeners, bound) = listen_tcp(address, dial::host_and_port(address)?).await?;
        Ok(((listeners, bound.clone()), bound))
    }

    async fn serve(self: Arc<Self>, listener: Self::Listener, server: Server) {
        listen::serve(self.grpc.clone(), listener, server).await;
        self.questions.close();
    }

    async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, SessionError> {
        check_len("the question", question.len(), self.grpc.options.question_bytes_max)?;
        let grpc = self.grpc.clone();
        let to = address.clone();
        self.questions.ask(address, question, move || Asking::dial(grpc.clone(), to.clone())).await
    }
}

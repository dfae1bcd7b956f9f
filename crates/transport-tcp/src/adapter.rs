//! The MessagePack protocol on any kind of byte stream.

use std::{io, sync::Arc};

use bytes::Bytes;
use coracle_transport::{
    Address,
    links::{Io, LinkLimits},
    session::{Adapter, Endpoint, Questions, Security, Server, SessionError, SessionOptions},
};
use tokio::sync::Semaphore;

use crate::{TcpOptions, connection::TcpConnection, inbound, question::Asking};

/// A source of connections.
pub(crate) trait Streams: Send + Sync + 'static {
    /// The transport's name in error messages.
    const NAME: &'static str;
    type Listener: Send + Sync + 'static;

    fn supports(address: &Address) -> bool;

    /// Opens a stream, and applies the connect timeout.
    fn connect(&self, address: &Address, options: &TcpOptions) -> impl Future<Output = io::Result<Box<dyn Io>>> + Send;

    /// Returns a listener and its address, including the assigned port.
    fn bind(&self, address: &Address) -> impl Future<Output = io::Result<(Self::Listener, Address)>> + Send;

    /// Waits for a stream, and returns it with its remote address. Cancel safe.
    fn accept(listener: &Self::Listener, options: &TcpOptions) -> impl Future<Output = io::Result<Accepted>> + Send;
}

/// An inbound stream, and its remote address for logging.
pub(crate) type Accepted = (Box<dyn Io>, String);

/// State shared by all connections.
pub(crate) struct Protocol {
    pub(crate) options: TcpOptions,
    pub(crate) security: Security,
    /// One permit for each connection that another process keeps open for questions.
    pub(crate) askers: Arc<Semaphore>,
}

impl Protocol {
    pub(crate) fn new(options: TcpOptions) -> Protocol {
        #[cfg(feature = "tls")]
        let security = Security::new(options.tls.as_ref(), b"coracle-msgpack");
        #[cfg(not(feature = "tls"))]
        let security = Security::default();
        let askers = Arc::new(Semaphore::new(options.handshakes_max));
        Protocol { options, security, askers }
    }

    /// Connects to an address, and secures the stream if the address requires TLS.
    async fn dial(&self, streams: &impl Streams, address: &Address) -> Result<Box<dyn Io>, SessionError> {
        self.security.check(address)?;
        let secured = self.security.connect(address, streams.connect(address, &self.options).await?);
        tokio::time::timeout(self.options.handshake_timeout, secured).await.map_err(|_| SessionError::Timeout)?
    }
}

pub(crate) struct StreamAdapter<S> {
    streams: Arc<S>,
    protocol: Arc<Protocol>,
    questions: Questions,
}

impl<S: Streams> StreamAdapter<S> {
    pub(crate) fn new(streams: S, options: TcpOptions) -> StreamAdapter<S> {
        let questions = Questions::new(options.handshake_timeout);
        StreamAdapter { streams: Arc::new(streams), protocol: Arc::new(Protocol::new(options)), questions }
    }

    pub(crate) fn into_endpoint(self) -> Endpoint<StreamAdapter<S>> {
        let options = &self.protocol.options;
        let TcpOptions { queue_bytes_max, queue_frames_max, frame_bytes_max, .. } = *options;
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
        Endpoint::new(self, session_options)
    }
}

impl<S: Streams> Adapter for StreamAdapter<S> {
    const NAME: &'static str = S::NAME;
    const HAS_URGENT_LINE: bool = true;
    type Connection = TcpConnection;
    type Listener = (S::Listener, Address);

    fn supports(address: &Address) -> bool {
        S::supports(address)
    }

    async fn connect(&self, address: &Address) -> Result<TcpConnection, SessionError> {
        Ok(TcpConnection::dialed(self.protocol.dial(&*self.streams, address).await?, &self.protocol.options))
    }

    async fn bind(&self, address: &Address) -> Result<(Self::Listener, Address), SessionError> {
        self.protocol.security.check(address)?;
        if address.is_tls() {
            self.protocol.security.warn_of_expiry();
        }
        let (listener, address) = self.streams.bind(address).await?;
        Ok(((listener, address.clone()), address))
    }

    async fn serve(self: Arc<Self>, (listener, address): Self::Listener, mut server: Server) {
        while let Some((stream, visitor)) = server.accept(|| S::accept(&listener, &self.protocol.options)).await {
            let from = visitor.from.clone();
            server.spawn(from, inbound::serve(self.protocol.clone(), server.clone(), address.clone(), stream, visitor));
        }
        self.questions.close();
    }

    async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, SessionError> {
        let len = question.len();
        let max = self.protocol.options.question_bytes_max;
        if len > max {
            return Err(SessionError::Oversized(format!("the question is too large: {len} bytes, maximum {max}")));
        }
        let target = Arc::new((self.protocol.clone(), self.streams.clone(), address.clone()));
        let dial = move || {
            let target = target.clone();
            async move {
                let (protocol, streams, address) = &*target;
                Ok(Asking::new(protocol.dial(&**streams, address).await?, max))
            }
        };
        self.questions.ask(address, question, dial).await
    }
}

//! A transport on byte streams that the application opens and accepts.

use std::{
    future::pending,
    io,
    pin::Pin,
    sync::{Arc, Mutex as SyncMutex},
};

use coracle_transport::{
    Address, FaultCounters, Route,
    links::{Io, connect_within},
    session::Endpoint,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{Mutex, mpsc},
};

use crate::{
    TcpOptions,
    adapter::{Accepted, StreamAdapter, Streams},
};

/// A peer transport on any kind of byte stream, such as an upgraded HTTP connection or a tunnel. It speaks the same
/// protocol as [`TcpTransport`](crate::TcpTransport), at addresses of the form `custom:TEXT`.
///
/// The application supplies a function that connects to `TEXT`, and passes each inbound stream to
/// [`accept`](StreamTransport::accept). A stream must deliver its bytes in order and unchanged, or fail. Several
/// streams to one peer are open at a time, and the transport reconnects by itself.
///
/// **Authenticate peers before you hand over their streams**, because anyone on such a stream can act as a member.
/// Encryption is up to the application too.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> std::io::Result<()> {
/// use std::sync::Arc;
///
/// use coracle_transport_tcp::StreamTransport;
/// use tokio::net::{TcpListener, TcpStream};
///
/// let transport = Arc::new(StreamTransport::new(|peer: String| TcpStream::connect(peer)));
/// let listener = TcpListener::bind("127.0.0.1:0").await?;
/// let inbound = transport.clone();
/// tokio::spawn(async move {
///     while let Ok((stream, from)) = listener.accept().await {
///         inbound.accept(stream, from);
///     }
/// });
/// // Pass `transport` to the node's builder, with the address `custom:127.0.0.1:PORT`.
/// # Ok(())
/// # }
/// ```
pub struct StreamTransport {
    endpoint: Endpoint<StreamAdapter<Supplied>>,
    accepted: mpsc::Sender<Accepted>,
}

impl StreamTransport {
    /// Creates a transport that calls `connect` with the text after `custom:` whenever it needs a stream to a peer.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime, on which the transport spawns its tasks.
    pub fn new<F, S>(connect: impl Fn(String) -> F + Send + Sync + 'static) -> StreamTransport
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        StreamTransport::with_options(connect, TcpOptions::default())
    }

    /// Like [`StreamTransport::new`], with other limits and timeouts. A custom address never uses the TLS option.
    /// `connect`, including any handshake of its own, must finish within `connect_timeout` plus `handshake_timeout`.
    ///
    /// # Panics
    /// Like [`StreamTransport::new`].
    pub fn with_options<F, S>(
        connect: impl Fn(String) -> F + Send + Sync + 'static,
        options: TcpOptions,
    ) -> StreamTransport
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let (accepted, inbound) = mpsc::channel(options.handshakes_max.max(1));
        let connect: Connect = Box::new(move |text| {
            let connecting = connect(text);
            Box::pin(async move { Ok(Box::new(connecting.await?) as Box<dyn Io>) })
        });
        let streams = Supplied { connect, inbound: SyncMutex::new(Some(inbound)) };
        StreamTransport { endpoint: StreamAdapter::new(streams, options).into_endpoint(), accepted }
    }

    /// Hands over a stream that a peer has opened. `from` describes the peer in log lines.
    ///
    /// Never blocks. The stream is dropped if too many are waiting or the transport has shut down, and the peer then
    /// reconnects.
    pub fn accept(&self, stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static, from: impl ToString) {
        let _ = self.accepted.try_send((Box::new(stream), from.to_string()));
    }

    /// Returns the counters for faults caused by remote processes.
    pub fn faults(&self) -> Arc<FaultCounters> {
        self.endpoint.faults()
    }
}

coracle_transport::forward_to_endpoint!(StreamTransport);

type Connect = Box<dyn Fn(String) -> Pin<Box<dyn Future<Output = io::Result<Box<dyn Io>>> + Send>> + Send + Sync>;

struct Supplied {
    connect: Connect,
    /// Moves to the listener, so that waiting streams are closed when the transport shuts down.
    inbound: SyncMutex<Option<mpsc::Receiver<Accepted>>>,
}

impl Streams for Supplied {
    const NAME: &'static str = "stream";
    type Listener = Mutex<mpsc::Receiver<Accepted>>;

    fn supports(address: &Address) -> bool {
        matches!(address.route(), Route::Custom { .. })
    }

    async fn connect(&self, address: &Address, options: &TcpOptions) -> io::Result<Box<dyn Io>> {
        let Route::Custom { text } = address.route() else { return Err(io::ErrorKind::Unsupported.into()) };
        // The application's own handshake is part of connecting.
        connect_within(options.connect_timeout + options.handshake_timeout, (self.connect)(text.clone())).await
    }

    async fn bind(&self, address: &Address) -> io::Result<(Self::Listener, Address)> {
        let inbound = self.inbound.lock().ok().and_then(|mut inbound| inbound.take());
        Ok((Mutex::new(inbound.ok_or(io::ErrorKind::AddrInUse)?), address.clone()))
    }

    async fn accept(listener: &Self::Listener, _: &TcpOptions) -> io::Result<Accepted> {
        match listener.lock().await.recv().await {
            Some(accepted) => Ok(accepted),
            // The transport has been dropped, which stops this task.
            None => pending().await,
        }
    }
}

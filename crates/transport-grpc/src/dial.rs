//! Connects to other processes.

use std::{
    future::{self, Ready},
    io,
    net::Ipv6Addr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

#[cfg(feature = "tls")]
use coracle_transport::tls::TlsError;
use coracle_transport::{
    Address, Route,
    links::{Io, MESSAGEPACK_MAGIC, Spoken, connect_resolved},
    session::SessionError,
};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::lookup_host,
    time::timeout,
};
use tonic::{
    codegen::{Service, http::Uri},
    transport::{Channel, Endpoint},
};

use crate::{GrpcOptions, errors::connection_failed, pb::peer_client::PeerClient, transport::Grpc};

/// An outbound connection, which closes when this is dropped.
pub(crate) struct Dialed {
    pub(crate) client: PeerClient<Channel>,
    reason: Reason,
}

impl Dialed {
    /// Returns the error below HTTP/2 if there was one, and `error` otherwise.
    pub(crate) fn explain(&self, error: SessionError) -> SessionError {
        self.reason.0.lock().take().unwrap_or(error)
    }
}

/// The first error below HTTP/2, which HTTP/2's own errors do not include.
#[derive(Clone, Default)]
struct Reason(Arc<Mutex<Option<SessionError>>>);

impl Reason {
    fn set(&self, error: SessionError) {
        self.0.lock().get_or_insert(error);
    }
}

/// Returns a gRPC address's host and port.
pub(crate) fn host_and_port(address: &Address) -> io::Result<(&str, u16)> {
    match address.route() {
        Route::Grpc { host, port } => Ok((host, *port)),
        _ => Err(io::Error::new(io::ErrorKind::Unsupported, "it is not a gRPC address")),
    }
}

impl Grpc {
    /// Connects to an address, and secures the connection if the address requires TLS.
    pub(crate) async fn dial(&self, address: &Address) -> Result<Dialed, SessionError> {
        let options = &self.options;
        let (host, port) = host_and_port(address)?;
        self.security.check(address)?;
        let name = (host.to_owned(), port);
        let look_up = async move { Ok(lookup_host(name).await?.collect()) };
        let resolved = self.names.resolve((host, port), options.connect_timeout, look_up).await?;
        let stream = connect_resolved(address, resolved, options.connect_timeout, options.write_timeout).await?;
        let secured = self.security.connect(address, Box::new(stream));
        let io = timeout(options.handshake_timeout, secured).await.map_err(|_| SessionError::Timeout)??;
        let reason = Reason::default();
        let io = CheckedIo { io, address: address.to_string(), first: [0; 8], len: 0, reason: reason.clone() };
        let channel = endpoint(host, port, options)?.connect_with_connector(Once(Some(io))).await;
        let channel = channel.map_err(|error| connection_failed(&error))?;
        let client = PeerClient::new(channel).max_encoding_message_size(options.message_bytes_max);
        Ok(Dialed { client, reason })
    }
}

fn endpoint(host: &str, port: u16, options: &GrpcOptions) -> Result<Endpoint, SessionError> {
    /// Maximum total size of response header names and values.
    const HEADER_BYTES_MAX: u32 = 16 << 10;
    let uri = match host.parse::<Ipv6Addr>() {
        Ok(ip) => format!("http://[{ip}]:{port}"),
        Err(_) => format!("http://{host}:{port}"),
    };
    Ok(Endpoint::from_shared(uri)
        .map_err(|error| connection_failed(&error))?
        .initial_stream_window_size(options.window_bytes)
        .initial_connection_window_size(options.connection_window_bytes())
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .http2_keep_alive_interval(options.keep_alive_interval)
        .keep_alive_timeout(options.write_timeout)
        .keep_alive_while_idle(true))
}

/// A connector that yields an existing connection once. It never reconnects, because the remote process is verified
/// only once.
struct Once(Option<CheckedIo>);

impl Service<Uri> for Once {
    type Response = TokioIo<CheckedIo>;
    type Error = io::Error;
    type Future = Ready<io::Result<TokioIo<CheckedIo>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let closed = || io::Error::new(io::ErrorKind::NotConnected, "the connection is closed");
        future::ready(self.0.take().map(TokioIo::new).ok_or_else(closed))
    }
}

/// Sniffs the first received bytes, so that the error can name a wrong protocol.
struct CheckedIo {
    io: Box<dyn Io>,
    address: String,
    first: [u8; MESSAGEPACK_MAGIC.len()],
    len: usize,
    reason: Reason,
}

impl CheckedIo {
    /// Checks the bytes of one read, as long as the protocol is unknown.
    fn check(&mut self, bytes: &[u8]) -> io::Result<()> {
        /// Bytes that identify an HTTP/2 frame: its length and its type.
        const HTTP2_BYTES: usize = 4;
        let taken = bytes.len().min(self.first.len() - self.len);
        self.first[self.len..self.len + taken].copy_from_slice(&bytes[..taken]);
        self.len += taken;
        let first = &self.first[..self.len];
        let protocol = Spoken::of(first);
        let needs_more = protocol.is_none() && MESSAGEPACK_MAGIC.starts_with(first);
        if protocol == Some(Spoken::Http2) || self.len < HTTP2_BYTES || needs_more {
            return Ok(());
        }
        self.reason.set(SessionError::OtherProtocol(match protocol {
            Some(protocol) => protocol.instead_of(Spoken::Http2, &self.address),
            None => "the peer does not speak gRPC".to_owned(),
        }));
        Err(io::Error::new(io::ErrorKind::InvalidData, "the peer uses another protocol"))
    }
}

impl AsyncRead for CheckedIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        if let Err(error) = ready!(Pin::new(&mut self.io).poll_read(cx, buf)) {
            // A TLS rejection arrives with the first read.
            #[cfg(feature = "tls")]
            if let Some(error) = TlsError::within(&error) {
                self.reason.set(SessionError::Tls(error));
            }
            return Poll::Ready(Err(error));
        }
        Poll::Ready(if self.len < self.first.len() { self.check(&buf.filled()[before..]) } else { Ok(()) })
    }
}

impl AsyncWrite for CheckedIo {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

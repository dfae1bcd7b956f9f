//! Accepts connections, and rejects other protocols before HTTP/2 sees them.

use std::{io, sync::Arc};

use coracle_transport::{
    Address, Host,
    links::{HTTP2_PREFACE, HTTP2_SETTINGS, Io, MESSAGEPACK_MAGIC, Spoken, TcpListeners, part, prepare_tcp},
    session::{Server, SessionError, Visitor},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    net::TcpStream,
    sync::mpsc,
    time::timeout,
};
use tokio_stream::{StreamExt, wrappers::ReceiverStream};

use crate::{
    GrpcOptions,
    service::LimitedService,
    transport::Grpc,
    visitor::{LimitedIo, PeerConnection},
};

/// Maximum number of streams per connection: two questions, or one frame stream plus a second that is rejected.
pub(crate) const STREAMS_MAX: u32 = 2;

/// Accepts and serves connections until the transport closes.
pub(crate) async fn serve(grpc: Arc<Grpc>, (listeners, address): (TcpListeners, Address), mut server: Server) {
    /// Queue length between `open` and HTTP/2. The session enforces the connection limits.
    const OPENED_MAX: usize = 16;
    let (opened, incoming) = mpsc::channel(OPENED_MAX);
    let incoming = ReceiverStream::new(incoming).map(Ok::<LimitedIo, io::Error>);
    let service = LimitedService::new(grpc.clone(), server.clone());
    let mut closing = server.clone();
    let serving = http2_server(&grpc.options)
        .serve_with_incoming_shutdown(service, incoming, async move { closing.closed().await });
    let accepting = async {
        let accept = || async { listeners.accept().await.map(|(stream, from)| (stream, from.to_string())) };
        while let Some((stream, visitor)) = server.accept(accept).await {
            let grpc = grpc.clone();
            let address = address.clone();
            let opened = opened.clone();
            server.spawn(visitor.from.clone(), open(grpc, server.clone(), address, stream, visitor, opened));
        }
    };
    let ((), served) = tokio::join!(accepting, serving);
    if let Err(error) = served {
        tracing::error!(%error, "the transport stopped accepting connections");
    }
}

fn http2_server(options: &GrpcOptions) -> tonic::transport::Server {
    /// Maximum total size of request header names and values. This transport's headers take a few hundred bytes.
    const HEADER_BYTES_MAX: u32 = 16 << 10;
    /// Maximum HTTP/2 frame size. Fewer, larger frames are cheaper.
    const FRAME_BYTES_MAX: u32 = 256 << 10;
    tonic::transport::Server::builder()
        .initial_stream_window_size(options.window_bytes)
        .initial_connection_window_size(options.connection_window_bytes())
        .max_concurrent_streams(STREAMS_MAX)
        .max_frame_size(FRAME_BYTES_MAX)
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .http2_keepalive_interval(Some(options.keep_alive_interval))
        .http2_keepalive_timeout(Some(options.write_timeout))
}

/// Checks a new connection's protocol, and hands it to HTTP/2.
async fn open(
    grpc: Arc<Grpc>,
    server: Server,
    address: Address,
    stream: TcpStream,
    visitor: Visitor,
    opened: mpsc::Sender<LimitedIo>,
) -> Result<(), SessionError> {
    prepare_tcp(&stream, grpc.options.write_timeout)?;
    let begun = timeout(grpc.options.handshake_timeout, begin(&grpc, &server, &address, stream)).await;
    let (io, host) = begun.map_err(|_| SessionError::Timeout)??;
    let connection = Arc::new(PeerConnection::new(visitor, host));
    // Fails if the transport closes.
    let _ = opened.send(LimitedIo::new(io, connection, server, &grpc.options)).await;
    Ok(())
}

/// Secures a connection if its address requires TLS, and reads its preface.
async fn begin(
    grpc: &Grpc,
    server: &Server,
    address: &Address,
    stream: TcpStream,
) -> Result<(Box<dyn Io>, Arc<dyn Host>), SessionError> {
    let (mut stream, host) = grpc.security.accept(address, Box::new(stream), server.host().clone()).await?;
    match read_preface(&mut stream).await? {
        Some(Spoken::Http2) => Ok((stream, host)),
        Some(protocol) => {
            // This lets the remote side recognize gRPC.
            part(&mut stream, &HTTP2_SETTINGS).await;
            let text = format!("the peer speaks {}, but this is a gRPC address", protocol.name());
            Err(SessionError::OtherProtocol(text))
        }
        None => Err(SessionError::OtherProtocol("the peer does not speak gRPC".to_owned())),
    }
}

/// Reads exactly the HTTP/2 preface. Stops at the first mismatch, and returns the other protocol if it is recognized.
async fn read_preface(stream: &mut (impl AsyncRead + Unpin)) -> Result<Option<Spoken>, SessionError> {
    let mut first = [0; HTTP2_PREFACE.len()];
    let mut len = 0;
    while len < first.len() {
        match stream.read(&mut first[len..]).await? {
            0 => return Err(SessionError::Closed),
            read => len += read,
        }
        let may_become = |whole: &[u8]| first[..len].iter().zip(whole).all(|(a, b)| a == b);
        let is_short = len < MESSAGEPACK_MAGIC.len();
        let needs_more = may_become(&HTTP2_PREFACE)
            || is_short && may_become(&MESSAGEPACK_MAGIC)
            || matches!(first[..len], [0x15 | 0x16]);
        if !needs_more {
            return Ok(Spoken::of(&first[..len]).filter(|protocol| *protocol != Spoken::Http2));
        }
    }
    Ok(Some(Spoken::Http2))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read(bytes: &[u8]) -> Result<Option<Spoken>, SessionError> {
        read_preface(&mut &bytes[..]).await
    }

    #[tokio::test]
    async fn protocols_are_recognized_by_the_preface() {
        assert_eq!(read(&HTTP2_PREFACE).await.unwrap(), Some(Spoken::Http2));
        assert_eq!(read(b"\xC0RACLE\r\n\x00\x00\x00\x01\x01").await.unwrap(), Some(Spoken::MessagePack));
        assert_eq!(read(b"PRI * HTTP/3.0\r\n\r\nSM\r\n\r\n").await.unwrap(), None);
        assert_eq!(read(b"GE").await.unwrap(), None, "two bytes are enough");
        for len in 0..HTTP2_PREFACE.len() {
            assert!(matches!(read(&HTTP2_PREFACE[..len]).await, Err(SessionError::Closed)), "{len} bytes");
        }
    }
}

//! A complete transport over TCP. `cargo test -p coracle-transport --example own_transport` runs the conformance suite
//! against it.
//!
//! `Plain` connects and listens, and `Packets` sends and receives. An `Endpoint` makes a `Transport` of them: it has
//! the queues, the handshake, the reconnects and the checks of received frames. A transport without connections needs
//! less: `crates/coracle/examples/udp.rs`.
#![allow(clippy::unwrap_used, reason = "an example stops at the first error")]

use std::{sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use coracle_transport::codec::{Packet, PacketDecoder, encode_packet};
use coracle_transport::{Address, Frame, Route, Transport, conformance, links, session::*};
use tokio::{io::AsyncReadExt, io::AsyncWriteExt, net::TcpListener, net::TcpStream, time::timeout};

const TIMEOUT: Duration = Duration::from_secs(5);
const FRAME_BYTES_MAX: usize = 8 << 20;
/// Limit of a question, and of any packet of a process that is not admitted yet.
const OTHER_BYTES_MAX: usize = 1 << 20;

struct Plain;

impl Adapter for Plain {
    const NAME: &'static str = "plain";
    type Connection = Packets;
    type Listener = TcpListener;

    fn supports(address: &Address) -> bool {
        matches!(address.route(), Route::Tcp { .. }) && !address.is_tls()
    }

    async fn connect(&self, address: &Address) -> Result<Packets, SessionError> {
        let Route::Tcp { host, port } = address.route() else { return Err(SessionError::Closed) };
        Ok(Packets::new(links::connect_tcp(address, (host, *port), TIMEOUT, TIMEOUT).await?))
    }

    async fn bind(&self, address: &Address) -> Result<(TcpListener, Address), SessionError> {
        let Route::Tcp { host, port } = address.route() else { return Err(SessionError::Closed) };
        Ok(links::bind_tcp(address, (host, *port)).await?)
    }

    async fn serve(self: Arc<Self>, listener: TcpListener, mut server: Server) {
        let accept = || async { listener.accept().await.map(|(stream, from)| (stream, from.to_string())) };
        while let Some((stream, visitor)) = server.accept(accept).await {
            server.spawn(visitor.from.clone(), converse(Packets::new(stream), server.clone(), visitor));
        }
    }

    async fn ask(&self, address: &Address, question: Bytes) -> Result<Bytes, SessionError> {
        let mut packets = self.connect(address).await?;
        packets.add(&Packet::Question(question), OTHER_BYTES_MAX)?;
        packets.write().await?;
        match timeout(TIMEOUT, packets.next(OTHER_BYTES_MAX)).await {
            Ok(Ok((Packet::Answer(answer), _))) => Ok(answer),
            Ok(other) => other.and(Err(SessionError::Closed)),
            Err(_) => Err(SessionError::Timeout),
        }
    }
}

/// Serves a connection that another process made: answers a question, or receives frames.
async fn converse(mut packets: Packets, server: Server, visitor: Visitor) -> Result<(), SessionError> {
    let first = timeout(TIMEOUT, packets.next(OTHER_BYTES_MAX)).await.map_err(|_| SessionError::Timeout)??;
    if let (Packet::Question(question), _) = first {
        packets.add(&Packet::Answer(server.host().answer(question)), OTHER_BYTES_MAX)?;
        return packets.write().await;
    }
    packets.first = Some(first);
    let session = timeout(TIMEOUT, server.introduce(packets, server.host().clone())).await;
    let session = session.map_err(|_| SessionError::Timeout)??;
    // The number of unfinished handshakes is limited, and this one is finished.
    drop(visitor.handshake);
    session.receive().await
}

/// A connection that carries packets.
struct Packets {
    stream: TcpStream,
    received: PacketDecoder,
    /// A packet that was read already, and its length.
    first: Option<(Packet, usize)>,
    out: Vec<u8>,
}

impl Packets {
    fn new(stream: TcpStream) -> Packets {
        Packets { stream, received: PacketDecoder::default(), first: None, out: Vec::new() }
    }

    fn add(&mut self, packet: &Packet, bytes_max: usize) -> Result<usize, SessionError> {
        encode_packet(packet, bytes_max, &mut self.out)
    }

    /// Waits for a packet. Cancel safe, because the decoder keeps the bytes of an incomplete one.
    async fn next(&mut self, bytes_max: usize) -> Result<(Packet, usize), SessionError> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        loop {
            if let Some(packet) = self.received.next(bytes_max)? {
                return Ok(packet);
            }
            let mut bytes = BytesMut::with_capacity(64 << 10);
            if self.stream.read_buf(&mut bytes).await? == 0 {
                return Err(SessionError::Closed);
            }
            self.received.push(&bytes);
        }
    }
}

fn unexpected(packet: &str) -> SessionError {
    SessionError::Malformed(format!("it is not {packet}"))
}

impl Connection for Packets {
    fn add_greeting(&mut self, greeting: Greeting) -> Result<(), SessionError> {
        self.add(&Packet::Greeting(greeting), OTHER_BYTES_MAX).map(drop)
    }

    fn add_frame(&mut self, frame: Frame) -> Result<usize, SessionError> {
        self.add(&Packet::Frame(frame), FRAME_BYTES_MAX)
    }

    async fn write(&mut self) -> Result<(), SessionError> {
        self.stream.write_all(&self.out).await?;
        self.out.clear();
        Ok(())
    }

    async fn read_greeting(&mut self) -> Result<Greeting, SessionError> {
        match self.next(OTHER_BYTES_MAX).await? {
            (Packet::Greeting(greeting), _) => Ok(greeting),
            _ => Err(unexpected("a greeting")),
        }
    }

    async fn read(&mut self) -> Result<Received, SessionError> {
        match self.next(FRAME_BYTES_MAX).await? {
            (Packet::Greeting(greeting), _) => Ok(Received::Greeting(greeting)),
            (Packet::Frame(frame), len) => Ok(Received::Frames(vec![(frame, len)])),
            _ => Err(unexpected("a frame or a greeting")),
        }
    }
}

impl conformance::Factory for Plain {
    fn transport(&self) -> Arc<dyn Transport> {
        // The suite cuts hundreds of connections, and waits after each.
        let options = SessionOptions { backoff_max: Duration::from_millis(5), ..SessionOptions::default() };
        Arc::new(Endpoint::new(Plain, options))
    }

    fn bind(&self) -> Address {
        "/ip4/127.0.0.1/tcp/0".parse().unwrap()
    }

    fn is_reliable(&self) -> bool {
        true
    }
}

#[tokio::main]
#[cfg_attr(test, test)]
async fn main() {
    assert_eq!(conformance::transport(Plain).await.skipped, [""; 0]);
}

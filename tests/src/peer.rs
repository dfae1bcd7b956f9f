//! Low-level client of the protocol between peers, which can send invalid bytes.

use std::{
    io::{ErrorKind, Read, Write},
    net::TcpStream,
    time::{Duration, Instant},
};

use coracle::transport::{Hello, PROTOCOL_VERSION};
use serde::Serialize;

use crate::wait::TIMEOUT;

/// First packet of a connection, with the variant's name on the wire.
#[derive(Serialize)]
enum Greeting<'a> {
    Hello(&'a Hello),
}

/// Returns the first bytes of a connection for frames.
pub fn preamble(version: u32) -> Vec<u8> {
    [&b"\xC0RACLE\r\n"[..], &version.to_be_bytes(), &[1]].concat()
}

/// Returns the bytes of a valid handshake.
///
/// # Panics
/// Never panics, since a hello can always be encoded.
pub fn handshake(hello: &Hello) -> Vec<u8> {
    let body = rmp_serde::to_vec_named(&Greeting::Hello(hello)).unwrap();
    let len = u32::try_from(body.len() + 1).unwrap();
    [&preamble(PROTOCOL_VERSION)[..], &len.to_be_bytes(), &[1], &body].concat()
}

/// Sends `bytes`, and returns the response when the node has closed the connection.
///
/// # Panics
/// Panics if the node does not close it in time.
#[track_caller]
pub fn send_until_closed(port: u16, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    // The node may close the connection before it has read everything.
    let _ = stream.write_all(bytes);
    read_until_closed(&mut stream)
}

/// Returns all bytes until the node closes the connection.
///
/// # Panics
/// Panics if the node does not close it in time.
#[track_caller]
pub fn read_until_closed(stream: &mut TcpStream) -> Vec<u8> {
    let deadline = Instant::now() + TIMEOUT;
    // Ignore the error that macOS returns for a closed connection, where reads cannot block.
    let _ = stream.set_read_timeout(Some(Duration::from_millis(100)));
    let mut response = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        match stream.read(&mut buffer) {
            Ok(0) => return response,
            Ok(read) => response.extend_from_slice(&buffer[..read]),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                assert!(Instant::now() < deadline, "deadline missed: the node did not close the connection in time");
            }
            Err(_) => return response,
        }
    }
}

//! Requests as bytes, for clients that send only a part of them, or invalid ones.

use std::io;

use bytes::Bytes;
use coracle_client::pb;
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

/// Number of requests that a client sends and cancels at once.
const CANCELLED: u32 = 100;
/// Number of kinds of misbehaviour on each port.
const MISBEHAVIOURS: usize = 7;

/// Port of a node for clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Port {
    Grpc,
    Redis,
}

impl Port {
    /// Returns the bytes that precede the first request of a connection.
    pub(super) fn beginning(self) -> Vec<u8> {
        match self {
            Port::Grpc => beginning(),
            Port::Redis => Vec::new(),
        }
    }

    /// Returns the first request of a connection, which reads a key.
    pub(super) fn get(self, key: &'static [u8]) -> Vec<u8> {
        match self {
            Port::Grpc => get(1, key),
            Port::Redis => command(&[b"GET", key]),
        }
    }

    /// Returns the first request of a connection, which sets a key.
    pub(super) fn put(self, key: &'static [u8], value: Bytes) -> Vec<u8> {
        match self {
            Port::Grpc => {
                let put = pb::PutRequest { key: Bytes::from_static(key), value, ..pb::PutRequest::default() };
                call(1, PUT, &put.encode_to_vec())
            }
            Port::Redis => command(&[b"SET", key, &value]),
        }
    }

    /// Returns the next bytes of a client that misbehaves. `number` decides on the kind, and the first kind is silence.
    /// `earlier` is the number of misbehaviours on the connection so far.
    pub(super) fn misbehaviour(self, key: &'static [u8], number: usize, earlier: u32) -> Vec<u8> {
        // Clients use odd numbers for their streams, and each number once.
        let first = 2 * CANCELLED * earlier + 1;
        match (self, number % MISBEHAVIOURS) {
            (_, 0) => Vec::new(),
            // A frame for no stream, headers that do not decode, and a message that does not.
            (Port::Grpc, 1) => frame(DATA, 0, 0, &[0; 64]),
            (Port::Grpc, 2) => frame(HEADERS, END_HEADERS, first, &[0xff; 64]),
            (Port::Grpc, 3) => call(first, GET_MANY, &[0xff; 64]),
            (Port::Grpc, 4) => {
                let cancelled = (0..CANCELLED).map(|number| first + 2 * number);
                let cancelled = cancelled.flat_map(|stream| [get(stream, key), frame(RESET, 0, stream, &CANCEL)]);
                cancelled.collect::<Vec<_>>().concat()
            }
            // Lengths of 16 MiB for a frame, and of 4 GiB for a message.
            (Port::Grpc, 5) => [&[0xff, 0xff, 0xff, DATA, 0, 0, 0, 0, 1][..], &[0; 64]].concat(),
            (Port::Grpc, _) => [headers(first, PUT), frame(DATA, 0, first, &[0, 0xff, 0xff, 0xff, 0xff])].concat(),
            (Port::Redis, 1) => b"*1\r\n:5\r\n".to_vec(),
            (Port::Redis, 2) => b"SET \"a\n".to_vec(),
            (Port::Redis, 3) => b"NONSENSE\r\n".repeat(CANCELLED as usize),
            (Port::Redis, 4) => command(&[b"GET", key]).repeat(CANCELLED as usize),
            (Port::Redis, 5) => b"*1000000000\r\n".to_vec(),
            (Port::Redis, _) => b"*2\r\n$3\r\nGET\r\n$1000000000\r\n".to_vec(),
        }
    }

    /// Reads the next part of the node's answers, and responds to pings. Returns whether the part has a value.
    pub(super) async fn read(self, stream: &mut TcpStream) -> io::Result<bool> {
        if self == Port::Redis {
            // An error begins with another character. The rest of a value may contain this one, too.
            return Ok(stream.read_u8().await? == b'$');
        }
        let mut head = [0; 9];
        stream.read_exact(&mut head).await?;
        let [a, b, c, kind, flags, ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        stream.read_exact(&mut payload).await?;
        if kind == PING && flags & ACKNOWLEDGED == 0 {
            stream.write_all(&frame(PING, ACKNOWLEDGED, 0, &payload)).await?;
        }
        Ok(kind == DATA)
    }
}

/// Encodes a command for the Redis port.
fn command(words: &[&[u8]]) -> Vec<u8> {
    let word = |&word: &&[u8]| [format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat();
    [format!("*{}\r\n", words.len()).into_bytes(), words.iter().map(word).collect::<Vec<_>>().concat()].concat()
}

// Frames of HTTP/2 (RFC 9113 §6), and their flags.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const ACKNOWLEDGED: u8 = 1;
const END: u8 = 1;
const END_HEADERS: u8 = 4;
/// Error code of a cancelled request.
const CANCEL: [u8; 4] = [0, 0, 0, 8];

const PUT: &str = "/coracle.v1.KeyValueStore/Put";
const GET_MANY: &str = "/coracle.v1.KeyValueStore/GetMany";

/// Encodes a frame.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let [_, a, b, c] = (payload.len() as u32).to_be_bytes();
    [&[a, b, c, kind, flags][..], &stream.to_be_bytes(), payload].concat()
}

/// Returns the beginning of a connection. The node may send as much as it wants, so that only the client's socket
/// limits it.
fn beginning() -> Vec<u8> {
    const WINDOW_MAX: u32 = (1 << 31) - 1;
    const WINDOW_AT_FIRST: u32 = (1 << 16) - 1;
    /// Setting for the windows of new streams.
    const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];
    let settings = [&INITIAL_WINDOW_SIZE[..], &WINDOW_MAX.to_be_bytes()].concat();
    let window = (WINDOW_MAX - WINDOW_AT_FIRST).to_be_bytes();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    [preface, frame(SETTINGS, 0, 0, &settings), frame(WINDOW_UPDATE, 0, 0, &window)].concat()
}

/// Encodes the headers of a call, without compression (RFC 7541 §6.2.2).
fn headers(stream: u32, path: &str) -> Vec<u8> {
    let fields = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", "localhost"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ];
    let text = |text: &str| [&[text.len() as u8][..], text.as_bytes()].concat();
    let field = |(name, value): (&str, &str)| [vec![0], text(name), text(value)].concat();
    frame(HEADERS, END_HEADERS, stream, &fields.map(field).concat())
}

/// Encodes a call with one message.
fn call(stream: u32, path: &str, message: &[u8]) -> Vec<u8> {
    let message = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
    [headers(stream, path), frame(DATA, END, stream, &message)].concat()
}

/// Encodes a call that reads a key.
fn get(stream: u32, key: &'static [u8]) -> Vec<u8> {
    let request = pb::GetManyRequest { at: None, keys: vec![Bytes::from_static(key)] };
    call(stream, GET_MANY, &request.encode_to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_have_the_form_of_the_redis_protocol() {
        assert_eq!(Port::Redis.get(b"key"), b"*2\r\n$3\r\nGET\r\n$3\r\nkey\r\n");
        assert_eq!(Port::Redis.put(b"k", Bytes::from_static(b"v")), b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nv\r\n");
    }

    #[test]
    fn each_misbehaviour_on_a_connection_has_streams_of_its_own() {
        let streams = |earlier| {
            let bytes = Port::Grpc.misbehaviour(b"k", 3, earlier);
            u32::from_be_bytes([bytes[5], bytes[6], bytes[7], bytes[8]])
        };
        assert_eq!([0, 1, 2].map(streams), [1, 201, 401]);
    }

    #[test]
    fn frames_begin_with_their_length() {
        assert_eq!(frame(PING, ACKNOWLEDGED, 3, &[7; 8])[..9], [0, 0, 8, 6, 1, 0, 0, 0, 3]);
    }
}

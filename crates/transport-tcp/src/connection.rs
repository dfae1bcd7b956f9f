//! Frames and greetings over a byte stream.

use coracle_transport::{
    Frame, Refusal,
    links::{Io, part},
    session::{Connection, Greeting, Received, SessionError},
};
use tokio::io::AsyncWriteExt;

use crate::{
    TcpOptions,
    wire::{
        Kind, PacketBuffer, Purpose, decode_frame, decode_greeting, preamble, put_frame, put_greeting, read_preamble,
        write_whole,
    },
};

/// A connection for frames.
pub(crate) struct TcpConnection {
    stream: Box<dyn Io>,
    frame_bytes_max: usize,
    hello_bytes_max: usize,
    batch_bytes_max: usize,
    /// Whether the remote preamble has been read.
    has_preamble: bool,
    packets: PacketBuffer,
    /// A greeting or error deferred until after the frames that [`read`](Connection::read) last returned.
    next: Option<Result<Received, SessionError>>,
    /// Buffer for the next write. The first write starts with this side's preamble.
    out: Vec<u8>,
}

impl TcpConnection {
    /// Creates an outbound connection.
    pub(crate) fn dialed(stream: Box<dyn Io>, options: &TcpOptions) -> TcpConnection {
        TcpConnection {
            stream,
            frame_bytes_max: options.frame_bytes_max,
            hello_bytes_max: options.hello_bytes_max,
            batch_bytes_max: options.batch_bytes_max,
            has_preamble: false,
            packets: PacketBuffer::default(),
            next: None,
            out: preamble(Purpose::Frames).to_vec(),
        }
    }

    /// Creates an inbound connection, after its preamble has been read.
    pub(crate) fn accepted(stream: Box<dyn Io>, options: &TcpOptions) -> TcpConnection {
        TcpConnection { has_preamble: true, ..TcpConnection::dialed(stream, options) }
    }

    /// Takes all complete frames from the buffer, or the greeting before them. Returns `None` if nothing is complete.
    fn next_received(&mut self) -> Result<Option<Received>, SessionError> {
        if let Some(next) = self.next.take() {
            return next.map(Some);
        }
        let mut frames = Vec::new();
        let after = loop {
            let frame = match self.packets.next(self.frame_bytes_max.max(self.hello_bytes_max)) {
                Ok(Some((Kind::Frame, body))) => self.decode(&body).map(|frame| (frame, body.len())),
                Ok(Some((Kind::Greeting, body))) => break Some(decode_greeting(&body).map(Received::Greeting)),
                Ok(Some((Kind::Raw, _))) => {
                    break Some(Err(SessionError::Malformed("unexpected question in a frame stream".to_owned())));
                }
                Ok(None) => break None,
                Err(error) => break Some(Err(error)),
            };
            match frame {
                Ok(frame) => frames.push(frame),
                Err(error) => break Some(Err(error)),
            }
        };
        if frames.is_empty() {
            return after.transpose();
        }
        self.next = after;
        Ok(Some(Received::Frames(frames)))
    }

    fn decode(&self, body: &[u8]) -> Result<Frame, SessionError> {
        // The buffer also accepts greetings, whose limit may be higher.
        if body.len() > self.frame_bytes_max {
            let len = body.len();
            let max = self.frame_bytes_max;
            return Err(SessionError::Oversized(format!("frame too large: {len} bytes, maximum {max}")));
        }
        decode_frame(body)
    }
}

impl Connection for TcpConnection {
    fn add_greeting(&mut self, greeting: Greeting) -> Result<(), SessionError> {
        put_greeting(&mut self.out, &greeting, self.hello_bytes_max)
    }

    fn add_frame(&mut self, frame: Frame) -> Result<usize, SessionError> {
        let start = self.out.len();
        put_frame(&mut self.out, &frame, self.frame_bytes_max)?;
        Ok(self.out.len() - start)
    }

    async fn write(&mut self) -> Result<(), SessionError> {
        write_whole(&mut self.stream, &self.out).await?;
        self.out.clear();
        // Release the memory that a single large frame needed.
        self.out.shrink_to(self.batch_bytes_max);
        Ok(())
    }

    async fn read_greeting(&mut self) -> Result<Greeting, SessionError> {
        if !self.has_preamble {
            read_preamble(&mut self.stream).await?.purpose()?;
            self.has_preamble = true;
        }
        match self.packets.read(&mut self.stream, self.hello_bytes_max).await? {
            (Kind::Greeting, body) => decode_greeting(&body),
            _ => Err(SessionError::Malformed("expected a greeting".to_owned())),
        }
    }

    async fn read(&mut self) -> Result<Received, SessionError> {
        loop {
            if let Some(received) = self.next_received()? {
                return Ok(received);
            }
            self.packets.fill(&mut self.stream).await?;
        }
    }

    async fn refuse(&mut self, refusal: Refusal) {
        if self.add_greeting(Greeting::Refused(refusal)).is_ok() {
            part(&mut self.stream, &self.out).await;
        }
    }

    async fn close(mut self) {
        // Everything was written. If the connection has failed since, the next one carries the next frames.
        let _ = self.stream.shutdown().await;
    }
}

#[cfg(test)]
#[path = "connection_tests.rs"]
mod tests;

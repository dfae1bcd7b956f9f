//! Greetings, frames and questions over a datagram connection.

use std::sync::Arc;

use bytes::Bytes;

use super::channel::Channel;
use crate::{
    Frame, Refusal,
    codec::{Packet, PacketDecoder, encode_packet},
    session::{Connection, Greeting, QuestionLine, Received, SessionError},
};

/// Maximum size of a greeting, question or answer. This bounds the memory that an unadmitted process can use.
pub(super) const OTHER_BYTES_MAX: usize = 1 << 20;
/// Capacity above which the write buffer is freed after a large frame.
const KEEP_BYTES_MAX: usize = 1 << 20;

/// A connection. Dropping it closes it.
pub(super) struct DatagramConnection {
    channel: Arc<Channel>,
    frame_bytes_max: usize,
    packets: PacketDecoder,
    /// The first packet, if it was read before the session began.
    first: Option<(Packet, usize)>,
    /// Buffer for the next write.
    out: Vec<u8>,
    /// Whether the other process has offered to answer further questions, which it does after its first answer.
    is_welcome: bool,
}

impl DatagramConnection {
    pub(super) fn new(channel: Arc<Channel>, frame_bytes_max: usize) -> DatagramConnection {
        let packets = PacketDecoder::default();
        DatagramConnection { channel, frame_bytes_max, packets, first: None, out: Vec::new(), is_welcome: false }
    }

    pub(super) fn address(&self) -> &str {
        &self.channel.address
    }

    /// Waits until the other process has accepted the connection.
    pub(super) async fn requested(&self) -> Result<(), SessionError> {
        self.channel.requested().await
    }

    /// Waits for a question. Returns `None` if something else arrives, such as the greeting that starts a session.
    pub(super) async fn question(&mut self) -> Result<Option<Bytes>, SessionError> {
        match self.next(OTHER_BYTES_MAX).await? {
            (Packet::Question(question), _) => Ok(Some(question)),
            first => {
                self.first = Some(first);
                Ok(None)
            }
        }
    }

    /// Adds an answer to the next write.
    pub(super) fn add_answer(&mut self, answer: Bytes) -> Result<(), SessionError> {
        encode_packet(&Packet::Answer(answer), OTHER_BYTES_MAX, &mut self.out).map(drop)
    }

    /// Waits for a packet, and returns it with its size in bytes. Cancel safe.
    async fn next(&mut self, bytes_max: usize) -> Result<(Packet, usize), SessionError> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        loop {
            if let Some(packet) = self.packets.next(bytes_max)? {
                return Ok(packet);
            }
            let bytes = self.channel.read().await?;
            self.packets.push(&bytes);
        }
    }
}

impl Drop for DatagramConnection {
    fn drop(&mut self) {
        self.channel.close();
    }
}

impl QuestionLine for DatagramConnection {
    async fn send(&mut self, questions: Vec<Bytes>) -> Result<(), SessionError> {
        for question in questions {
            encode_packet(&Packet::Question(question), OTHER_BYTES_MAX, &mut self.out)?;
        }
        self.write().await
    }

    async fn receive(&mut self) -> Result<Bytes, SessionError> {
        match self.next(OTHER_BYTES_MAX).await? {
            (Packet::Answer(answer), _) => Ok(answer),
            _ => Err(SessionError::Malformed("expected an answer".to_owned())),
        }
    }

    async fn is_reusable(&mut self) -> bool {
        // Earlier versions close the connection instead.
        self.is_welcome = self.is_welcome || matches!(self.read_greeting().await, Ok(Greeting::Welcome));
        self.is_welcome
    }
}

impl Connection for DatagramConnection {
    fn add_greeting(&mut self, greeting: Greeting) -> Result<(), SessionError> {
        encode_packet(&Packet::Greeting(greeting), OTHER_BYTES_MAX, &mut self.out).map(drop)
    }

    fn add_frame(&mut self, frame: Frame) -> Result<usize, SessionError> {
        encode_packet(&Packet::Frame(frame), self.frame_bytes_max, &mut self.out)
    }

    async fn write(&mut self) -> Result<(), SessionError> {
        self.channel.write(&self.out).await?;
        self.out.clear();
        self.out.shrink_to(KEEP_BYTES_MAX);
        Ok(())
    }

    async fn read_greeting(&mut self) -> Result<Greeting, SessionError> {
        match self.next(OTHER_BYTES_MAX).await? {
            (Packet::Greeting(greeting), _) => Ok(greeting),
            _ => Err(SessionError::Malformed("expected a greeting".to_owned())),
        }
    }

    async fn read(&mut self) -> Result<Received, SessionError> {
        match self.next(self.frame_bytes_max.max(OTHER_BYTES_MAX)).await? {
            (Packet::Greeting(greeting), _) => Ok(Received::Greeting(greeting)),
            (Packet::Frame(frame), size) => Ok(Received::Frames(vec![(frame, size)])),
            _ => Err(SessionError::Malformed("unexpected question in a frame stream".to_owned())),
        }
    }

    async fn refuse(&mut self, refusal: Refusal) {
        if self.add_greeting(Greeting::Refused(refusal)).is_ok() && self.write().await.is_ok() {
            self.channel.flushed().await;
        }
    }

    async fn close(self) {
        self.channel.flushed().await;
    }
}

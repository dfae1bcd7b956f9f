//! Questions outside any group. They use separate connections, and need no admission.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_transport::{
    Host,
    links::{Io, part},
    session::{Greeting, QuestionLine, SessionError},
};
use tokio::{sync::OwnedSemaphorePermit, time::timeout};

use crate::{
    TcpOptions,
    adapter::Protocol,
    wire::{Kind, PacketBuffer, Purpose, decode_greeting, preamble, put_greeting, put_raw, read_preamble, write_whole},
};

/// An outbound question connection.
pub(crate) struct Asking {
    stream: Box<dyn Io>,
    packets: PacketBuffer,
    bytes_max: usize,
    /// Whether the other process has offered to answer further questions, which it does after its first answer.
    is_welcome: bool,
}

impl Asking {
    pub(crate) fn new(stream: Box<dyn Io>, bytes_max: usize) -> Asking {
        Asking { stream, packets: PacketBuffer::default(), bytes_max, is_welcome: false }
    }
}

impl QuestionLine for Asking {
    async fn send(&mut self, questions: Vec<Bytes>) -> Result<(), SessionError> {
        let mut out = if self.is_welcome { Vec::new() } else { preamble(Purpose::Question).to_vec() };
        questions.iter().try_for_each(|question| put_raw(&mut out, question, self.bytes_max))?;
        Ok(write_whole(&mut self.stream, &out).await?)
    }

    async fn receive(&mut self) -> Result<Bytes, SessionError> {
        if !self.is_welcome {
            read_preamble(&mut self.stream).await?.purpose()?;
        }
        expect_raw(self.packets.read(&mut self.stream, self.bytes_max).await?)
    }

    async fn is_reusable(&mut self) -> bool {
        // Earlier versions close the connection instead.
        if !self.is_welcome
            && let Ok((Kind::Greeting, body)) = self.packets.read(&mut self.stream, self.bytes_max).await
        {
            self.is_welcome = matches!(decode_greeting(&body), Ok(Greeting::Welcome));
        }
        self.is_welcome
    }
}

/// An inbound question connection that stays open for further questions.
pub(crate) struct Answering {
    stream: Box<dyn Io>,
    packets: PacketBuffer,
    host: Arc<dyn Host>,
    _place: OwnedSemaphorePermit,
}

impl Answering {
    /// Answers the first question on a connection whose preamble has been read. Returns `None` if too many question
    /// connections are already open.
    pub(crate) async fn first(
        protocol: &Protocol,
        mut stream: Box<dyn Io>,
        host: Arc<dyn Host>,
    ) -> Result<Option<Answering>, SessionError> {
        /// The other process closes the connection as soon as it has the answer.
        const TIMEOUT: Duration = Duration::from_secs(1);
        let mut packets = PacketBuffer::default();
        let bytes_max = protocol.options.question_bytes_max;
        let question = expect_raw(packets.read(&mut stream, bytes_max).await?)?;
        let mut out = preamble(Purpose::Question).to_vec();
        put_raw(&mut out, &host.answer(question), bytes_max)?;
        let Ok(place) = protocol.askers.clone().try_acquire_owned() else {
            write_whole(&mut stream, &out).await?;
            let _ = timeout(TIMEOUT, part(&mut stream, &[])).await;
            return Ok(None);
        };
        put_greeting(&mut out, &Greeting::Welcome, protocol.options.hello_bytes_max)?;
        write_whole(&mut stream, &out).await?;
        Ok(Some(Answering { stream, packets, host, _place: place }))
    }

    /// Answers questions in order, until the other process closes the connection or stops asking.
    pub(crate) async fn serve(mut self, options: &TcpOptions) -> Result<(), SessionError> {
        let TcpOptions { question_bytes_max: bytes_max, handshake_timeout, batch_bytes_max, .. } = *options;
        loop {
            let mut next = match timeout(handshake_timeout, self.packets.read(&mut self.stream, bytes_max)).await {
                Err(_) | Ok(Err(SessionError::Closed)) => return Ok(()),
                Ok(packet) => Some(packet?),
            };
            let mut out = Vec::new();
            while let Some(packet) = next {
                put_raw(&mut out, &self.host.answer(expect_raw(packet)?), bytes_max)?;
                next = if out.len() < batch_bytes_max { self.packets.next(bytes_max)? } else { None };
            }
            let written = timeout(options.write_timeout, write_whole(&mut self.stream, &out)).await;
            written.map_err(|_| SessionError::Timeout)??;
        }
    }
}

fn expect_raw(packet: (Kind, Bytes)) -> Result<Bytes, SessionError> {
    match packet {
        (Kind::Raw, body) => Ok(body),
        _ => Err(SessionError::Malformed("expected a question or an answer".to_owned())),
    }
}

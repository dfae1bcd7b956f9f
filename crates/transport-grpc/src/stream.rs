//! Frames and greetings over a gRPC stream.

use std::{collections::VecDeque, mem, pin::Pin};

use coracle_transport::{
    Frame, Refusal,
    session::{Connection, Greeting, Received, SessionError},
};
use futures_core::Stream;
use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};

use crate::{
    GrpcOptions,
    convert::{Content, decode_envelope, decode_frame, encode_frame, encode_greeting},
    dial::Dialed,
    errors::{ENVELOPE_BYTES_MAX, check_len, from_status},
    pb,
    visitor::StreamPermit,
};

/// A stream that carries frames in one direction and greetings in both.
pub(crate) struct EnvelopeStream {
    side: Side,
    /// Outgoing envelopes. The channel is short, so that [`write`](Connection::write) applies HTTP/2's backpressure.
    sender: mpsc::Sender<Result<pb::Envelope, Status>>,
    receiver: Pin<Box<dyn Stream<Item = Result<pb::Envelope, Status>> + Send>>,
    message_bytes_max: usize,
    hello_bytes_max: usize,
    /// Envelopes queued for the next write.
    added: VecDeque<pb::Envelope>,
    /// Frames for the next write that are not in an envelope yet, and their total size.
    frames: Vec<pb::Frame>,
    frames_len: usize,
    /// An error deferred until after the frames that [`read`](Connection::read) last returned.
    next_error: Option<SessionError>,
}

enum Side {
    /// This process opened the stream.
    Outgoing(Dialed),
    /// Another process opened the stream.
    Incoming(StreamPermit),
}

impl EnvelopeStream {
    /// Opens a stream on a connection. The call starts with the first read, once the hello is queued.
    pub(crate) fn outgoing(dialed: Dialed, options: &GrpcOptions) -> EnvelopeStream {
        let (sender, envelopes) = mpsc::channel(1);
        // The other side sends only greetings.
        let reply_bytes_max = options.hello_bytes_max + ENVELOPE_BYTES_MAX;
        let mut client = dialed.client.clone().max_decoding_message_size(reply_bytes_max);
        let request = tokio_stream::StreamExt::filter_map(ReceiverStream::new(envelopes), Result::ok);
        let call = async move { client.connect(request).await.map(Response::into_inner) };
        EnvelopeStream::new(Side::Outgoing(dialed), sender, stream::once(call).try_flatten(), options)
    }

    /// Accepts an inbound stream. `sender` feeds its response.
    pub(crate) fn incoming(
        permit: StreamPermit,
        sender: mpsc::Sender<Result<pb::Envelope, Status>>,
        request: Streaming<pb::Envelope>,
        options: &GrpcOptions,
    ) -> EnvelopeStream {
        EnvelopeStream::new(Side::Incoming(permit), sender, request, options)
    }

    fn new(
        side: Side,
        sender: mpsc::Sender<Result<pb::Envelope, Status>>,
        receiver: impl Stream<Item = Result<pb::Envelope, Status>> + Send + 'static,
        options: &GrpcOptions,
    ) -> EnvelopeStream {
        EnvelopeStream {
            side,
            sender,
            receiver: Box::pin(receiver),
            message_bytes_max: options.message_bytes_max,
            hello_bytes_max: options.hello_bytes_max,
            added: VecDeque::new(),
            frames: Vec::new(),
            frames_len: 0,
            next_error: None,
        }
    }

    /// Puts the added frames into an envelope.
    fn wrap_frames(&mut self) {
        if !self.frames.is_empty() {
            let frames = pb::Frames { frames: mem::take(&mut self.frames) };
            self.added.push_back(pb::Envelope { content: Some(pb::envelope::Content::Frames(frames)) });
            self.frames_len = 0;
        }
    }

    /// Waits for the next envelope. Cancel safe.
    async fn receive(&mut self) -> Result<Content, SessionError> {
        let error = match self.receiver.next().await {
            Some(Ok(envelope)) => {
                if !matches!(envelope.content, Some(pb::envelope::Content::Frames(_))) {
                    check_len("a greeting", envelope.encoded_len(), self.hello_bytes_max + ENVELOPE_BYTES_MAX)?;
                }
                return Ok(decode_envelope(envelope)?);
            }
            Some(Err(status)) => from_status(status),
            None => SessionError::Closed,
        };
        Err(match &self.side {
            Side::Outgoing(dialed) => dialed.explain(error),
            Side::Incoming(_) => error,
        })
    }
}

impl Connection for EnvelopeStream {
    fn add_greeting(&mut self, greeting: Greeting) -> Result<(), SessionError> {
        if let (Side::Incoming(permit), Greeting::Hello(_)) = (&self.side, &greeting) {
            // Only an admitted process gets a hello, and may send frames afterwards.
            permit.admit();
        }
        let envelope = encode_greeting(greeting);
        check_len("the greeting to be sent", envelope.encoded_len(), self.hello_bytes_max + ENVELOPE_BYTES_MAX)?;
        self.wrap_frames();
        self.added.push_back(envelope);
        Ok(())
    }

    fn add_frame(&mut self, frame: Frame) -> Result<usize, SessionError> {
        let frame = encode_frame(frame);
        let frame_len = frame.encoded_len();
        // The field's number and its length precede the frame.
        let len = 1 + prost::length_delimiter_len(frame_len) + frame_len;
        let bytes_max = self.message_bytes_max.saturating_sub(ENVELOPE_BYTES_MAX);
        check_len("the frame", len, bytes_max)?;
        if self.frames_len + len > bytes_max {
            self.wrap_frames();
        }
        self.frames_len += len;
        self.frames.push(frame);
        Ok(len)
    }

    async fn write(&mut self) -> Result<(), SessionError> {
        self.wrap_frames();
        while let Some(envelope) = self.added.pop_front() {
            if self.sender.send(Ok(envelope)).await.is_err() {
                // The remote side has closed the stream. Its status follows any greetings.
                loop {
                    self.receive().await?;
                }
            }
        }
        Ok(())
    }

    async fn read_greeting(&mut self) -> Result<Greeting, SessionError> {
        match self.receive().await? {
            Content::Greeting(greeting) => Ok(greeting),
            Content::RefusedOtherwise(reason) => Err(SessionError::RefusedThereOtherwise(reason)),
            Content::Frames(_) => Err(SessionError::Malformed("expected a greeting, got frames".to_owned())),
        }
    }

    async fn read(&mut self) -> Result<Received, SessionError> {
        if let Some(error) = self.next_error.take() {
            return Err(error);
        }
        let encoded = match self.receive().await? {
            Content::Greeting(greeting) => return Ok(Received::Greeting(greeting)),
            Content::RefusedOtherwise(reason) => return Err(SessionError::RefusedThereOtherwise(reason)),
            Content::Frames(frames) => frames,
        };
        let mut frames = Vec::with_capacity(encoded.len());
        for frame in encoded {
            let len = frame.encoded_len();
            match decode_frame(frame) {
                Ok(frame) => frames.push((frame, len)),
                Err(error) => {
                    self.next_error = Some(error.into());
                    break;
                }
            }
        }
        Ok(Received::Frames(frames))
    }

    async fn refuse(&mut self, refusal: Refusal) {
        let is_written = self.add_greeting(Greeting::Refused(refusal)).is_ok() && self.write().await.is_ok();
        if is_written && matches!(self.side, Side::Outgoing(_)) {
            // The other side closes the stream as soon as it has read the refusal.
            let _ = self.receiver.next().await;
        }
    }

    async fn close(self) {
        let EnvelopeStream { side: _connection, sender, mut receiver, .. } = self;
        drop(sender);
        // The other side closes its half after it has read everything.
        while let Some(Ok(_)) = receiver.next().await {}
    }
}

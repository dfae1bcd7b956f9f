//! A test-only gRPC client that knows only HTTP/2 and the messages, like clients in other languages.

use std::{
    convert::Infallible,
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use coracle::client::pb;
use futures_util::future::BoxFuture;
use http_body::{Body, Frame};
use hyper::{
    body::Incoming,
    client::conn::http2::{SendRequest, handshake},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::mpsc,
    time::timeout,
};
use tonic::{
    Status,
    codegen::http::{Request, Response},
};

const LONG: Duration = Duration::from_secs(20);
/// Size of the gRPC message header: a compression flag and the message length.
const HEADER_LEN: usize = 5;

/// A client with a single connection.
pub(super) struct PlainClient {
    sender: SendRequest<Messages>,
    /// Maximum response size. Defaults to the limit in most gRPC libraries, and is not sent to the server.
    pub(super) answer_bytes_max: usize,
}

impl PlainClient {
    pub(super) async fn connect(address: &str) -> PlainClient {
        let stream = TcpStream::connect(address).await.unwrap();
        let (sender, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        PlainClient { sender, answer_bytes_max: 4 << 20 }
    }

    /// Sends a request of any kind without a message.
    pub(super) async fn request(&self, request: Request<()>) -> Response<Incoming> {
        let (_, nothing) = mpsc::unbounded_channel();
        let response = self.sender.clone().send_request(request.map(|()| Messages(nothing)));
        timeout(LONG, response).await.expect("a response in time").unwrap()
    }

    /// Begins a call with additional metadata.
    pub(super) fn open(&self, path: &str, metadata: &[(&str, &str)]) -> PlainStream {
        let (requests, messages) = mpsc::unbounded_channel();
        let mut request = Request::post(format!("http://localhost{path}")).header("content-type", "application/grpc");
        for (name, value) in metadata {
            request = request.header(*name, *value);
        }
        let response = self.sender.clone().send_request(request.body(Messages(messages)).unwrap());
        PlainStream {
            requests: Some(requests),
            response: Some(Box::pin(response)),
            body: None,
            received: Vec::new(),
            answer_bytes_max: self.answer_bytes_max,
        }
    }

    /// Makes a call with one message and one answer.
    pub(super) async fn call<A: Message + Default>(
        &self,
        path: &str,
        metadata: &[(&str, &str)],
        message: &impl Message,
    ) -> Result<A, Status> {
        let mut stream = self.open(path, metadata);
        stream.send(message);
        stream.finish();
        let answer = stream.next().await?.expect("an answer");
        assert!(stream.next::<A>().await?.is_none(), "a call has one answer");
        Ok(answer)
    }
}

/// A request body that streams messages as they come.
struct Messages(mpsc::UnboundedReceiver<Bytes>);

impl Body for Messages {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|message| message.map(|message| Ok(Frame::data(message))))
    }
}

/// A call in flight.
pub(super) struct PlainStream {
    requests: Option<mpsc::UnboundedSender<Bytes>>,
    response: Option<BoxFuture<'static, hyper::Result<Response<Incoming>>>>,
    body: Option<Incoming>,
    /// Received bytes that do not form a complete message yet.
    received: Vec<u8>,
    answer_bytes_max: usize,
}

impl PlainStream {
    pub(super) fn send(&self, message: &impl Message) {
        let len = u32::try_from(message.encoded_len()).unwrap();
        let bytes = [&[0][..], &len.to_be_bytes(), &message.encode_to_vec()].concat();
        self.requests.as_ref().unwrap().send(bytes.into()).unwrap();
    }

    /// Half-closes the stream.
    pub(super) fn finish(&mut self) {
        self.requests = None;
    }

    /// Returns the next response, or `None` once the stream has ended successfully.
    pub(super) async fn next<A: Message + Default>(&mut self) -> Result<Option<A>, Status> {
        timeout(LONG, self.wait_for_next()).await.expect("an answer in time")
    }

    async fn wait_for_next<A: Message + Default>(&mut self) -> Result<Option<A>, Status> {
        if let Some(response) = self.response.take() {
            let (parts, body) = response.await.unwrap().into_parts();
            assert_eq!(parts.status, 200);
            if let Some(status) = Status::from_header_map(&parts.headers) {
                return Err(status);
            }
            self.body = Some(body);
        }
        let body = self.body.as_mut().expect("the response has begun");
        loop {
            if let Some(message) = take_message(&mut self.received, self.answer_bytes_max) {
                return Ok(Some(A::decode(&message[..]).unwrap()));
            }
            let frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await;
            match frame.expect("a response ends with a status").unwrap().into_data() {
                Ok(data) => self.received.extend_from_slice(&data),
                Err(trailers) => {
                    let status = Status::from_header_map(trailers.trailers_ref().unwrap()).expect("a status");
                    return if status.code() == tonic::Code::Ok { Ok(None) } else { Err(status) };
                }
            }
        }
    }
}

/// Removes a complete message. Fails like other libraries if it is too large.
fn take_message(received: &mut Vec<u8>, bytes_max: usize) -> Option<Vec<u8>> {
    let &[_, a, b, c, d] = received.first_chunk()?;
    let len = u32::from_be_bytes([a, b, c, d]) as usize;
    assert!(len <= bytes_max, "an answer has {len} bytes");
    let end = HEADER_LEN + len;
    (received.len() >= end).then(|| received.drain(..end).skip(HEADER_LEN).collect())
}

/// A raw connection on which a test sends arbitrary frames.
pub(super) struct FrameStream(TcpStream);

pub(super) struct ReceivedFrame {
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) stream: u32,
    pub(super) payload: Vec<u8>,
}

pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const RESET: u8 = 3;
const SETTINGS: u8 = 4;
pub(super) const GOAWAY: u8 = 7;
/// The flag on a request's last frame.
pub(super) const END: u8 = 1;
/// The flag on headers that fit into one frame.
pub(super) const END_HEADERS: u8 = 4;

impl FrameStream {
    /// Connects, and sends the preface with empty settings.
    pub(super) async fn connect(address: &str) -> FrameStream {
        let mut stream = FrameStream(TcpStream::connect(address).await.unwrap());
        let preface = &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..];
        stream.send(&[preface, &frame(SETTINGS, 0, 0, &[])].concat()).await;
        stream
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.unwrap();
    }

    /// Returns the next frame, or `None` once the connection closes.
    pub(super) async fn next(&mut self) -> Option<ReceivedFrame> {
        let mut header = [0; 9];
        timeout(LONG, self.0.read_exact(&mut header)).await.expect("a frame in time").ok()?;
        let [a, b, c, kind, flags, s, t, u, v] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        self.0.read_exact(&mut payload).await.ok()?;
        Some(ReceivedFrame { kind, flags, stream: u32::from_be_bytes([s, t, u, v]), payload })
    }
}

/// Encodes a frame (RFC 9113 §4.1).
pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let [_, a, b, c] = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&[a, b, c, kind, flags][..], &stream.to_be_bytes(), payload].concat()
}

/// Encodes a call's headers, without compression (RFC 7541 §6.2.2 and appendix A).
pub(super) fn call_headers(path: &str) -> Vec<u8> {
    let literal = |name: &[u8], value: &str| [name, &[u8::try_from(value.len()).unwrap()], value.as_bytes()].concat();
    const POST_OVER_HTTP: [u8; 2] = [0x83, 0x86];
    let headers = [literal(&[4], path), literal(&[1], "localhost"), literal(&[15, 16], "application/grpc")];
    [&POST_OVER_HTTP[..], &headers.concat()].concat()
}

/// Returns a request for one unconditional step.
pub(super) fn blind(step: pb::step::Step) -> pb::TransactRequest {
    let transaction = pb::Transaction { then: vec![pb::Step { step: Some(step) }], ..Default::default() };
    pb::TransactRequest { transaction: Some(transaction), idempotency_key: None, blind: true }
}

/// Returns a request that sets a key.
pub(super) fn blind_put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> pb::TransactRequest {
    blind(pb::step::Step::Put(pb::PutStep { key: key.into(), value: value.into(), expiry: None }))
}

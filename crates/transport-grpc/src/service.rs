//! The gRPC service that answers peers.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use coracle_transport::session::{Server, SessionError};
use http_body::Frame;
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Request, Response, Status, Streaming,
    body::Body,
    codegen::{Bytes, Service, http},
};

use crate::{
    errors::{ENVELOPE_BYTES_MAX, check_len, to_status},
    pb::{self, peer_server::PeerServer},
    stream::EnvelopeStream,
    transport::Grpc,
    visitor::PeerConnection,
};

#[derive(Clone)]
pub(crate) struct PeerService {
    grpc: Arc<Grpc>,
    server: Server,
}

#[tonic::async_trait]
impl pb::peer_server::Peer for PeerService {
    type ConnectStream = ReceiverStream<Result<pb::Envelope, Status>>;

    async fn connect(
        &self,
        request: Request<Streaming<pb::Envelope>>,
    ) -> Result<Response<Self::ConnectStream>, Status> {
        /// Capacity for unread greetings and a final status. Usually only one is queued.
        const ANSWERS_MAX: usize = 4;
        let connection = connection(request.extensions())?;
        let Some(permit) = connection.clone().open_stream() else {
            let error = SessionError::Overload("too many streams: only one per connection is allowed");
            self.server.report(&connection.from, &error);
            return Err(to_status(&error));
        };
        let (answers, stream) = mpsc::channel(ANSWERS_MAX);
        let envelopes = EnvelopeStream::incoming(permit, answers.clone(), request.into_inner(), &self.grpc.options);
        let server = self.server.clone();
        let host = connection.host.clone();
        let handshake_timeout = self.grpc.options.handshake_timeout;
        self.server.spawn(connection.from.clone(), async move {
            let session = async {
                let introduced = timeout(handshake_timeout, server.introduce(envelopes, host)).await;
                introduced.map_err(|_| SessionError::Timeout)??.receive().await
            };
            session.await.inspect_err(|error| {
                // Fails if the other side does not read the answers.
                let _ = answers.try_send(Err(to_status(error)));
            })
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn ask(&self, request: Request<pb::AskRequest>) -> Result<Response<pb::AskResponse>, Status> {
        let connection = connection(request.extensions())?;
        let question = request.into_inner().question;
        let bytes_max = self.grpc.options.question_bytes_max;
        let answer = check_len("the question", question.len(), bytes_max).and_then(|()| {
            let answer = connection.host.answer(question);
            check_len("the answer", answer.len(), bytes_max).map(|()| answer)
        });
        match answer {
            Ok(answer) => Ok(Response::new(pb::AskResponse { answer })),
            Err(error) => {
                self.server.report(&connection.from, &error);
                Err(to_status(&error))
            }
        }
    }
}

fn connection(extensions: &http::Extensions) -> Result<Arc<PeerConnection>, Status> {
    extensions.get().cloned().ok_or_else(|| Status::internal("the call has no connection"))
}

/// Limits the bytes that a process can send before it is admitted.
#[derive(Clone)]
pub(crate) struct LimitedService {
    inner: PeerServer<PeerService>,
    grpc: Arc<Grpc>,
    server: Server,
}

impl LimitedService {
    pub(crate) fn new(grpc: Arc<Grpc>, server: Server) -> LimitedService {
        let bytes_max = grpc.options.message_bytes_max;
        let inner = PeerServer::new(PeerService { grpc: grpc.clone(), server: server.clone() })
            .max_decoding_message_size(bytes_max)
            .max_encoding_message_size(bytes_max);
        LimitedService { inner, grpc, server }
    }
}

impl Service<http::Request<Body>> for LimitedService {
    type Response = http::Response<Body>;
    type Error = std::convert::Infallible;
    type Future = <PeerServer<PeerService> as Service<http::Request<Body>>>::Future;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let options = &self.grpc.options;
        let is_question = request.uri().path().ends_with("/Ask");
        let limit = if is_question { options.question_bytes_max } else { options.hello_bytes_max } + ENVELOPE_BYTES_MAX;
        let connection = request.extensions().get().cloned();
        // The session reports stream errors, but no other code sees a question that never arrives.
        let reporter = is_question.then(|| self.server.clone());
        self.inner.call(request.map(|inner| Body::new(LimitedBody { inner, left: limit, limit, connection, reporter })))
    }
}

/// A request body with a size limit.
struct LimitedBody {
    inner: Body,
    /// Bytes that may still arrive before the process is admitted.
    left: usize,
    limit: usize,
    connection: Option<Arc<PeerConnection>>,
    /// Reports a body that exceeds the limit.
    reporter: Option<Server>,
}

impl LimitedBody {
    fn check(&mut self, len: usize) -> Result<(), Status> {
        let Some(connection) = self.connection.as_ref().filter(|connection| !connection.is_admitted()) else {
            return Ok(());
        };
        if let Some(left) = self.left.checked_sub(len) {
            self.left = left;
            return Ok(());
        }
        let text = format!("more than {} bytes from a process that is not admitted", self.limit);
        let error = SessionError::Oversized(text);
        if let Some(reporter) = &self.reporter {
            reporter.report(&connection.from, &error);
        }
        Err(to_status(&error))
    }
}

impl http_body::Body for LimitedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx));
        let len = match &frame {
            Some(Ok(frame)) => frame.data_ref().map_or(0, Bytes::len),
            _ => 0,
        };
        Poll::Ready(match self.check(len) {
            Ok(()) => frame,
            Err(status) => Some(Err(status)),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.inner.size_hint()
    }
}

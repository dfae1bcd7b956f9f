//! A fast path for unary key-value calls, which bypasses tonic's layers for streaming, compression and middleware.
//!
//! It is only an optimization: without [`fast_path`], the generated servers pass the same calls to the same handler.
//! In `bench cluster`, they need 12 % more server CPU per get, and 14 % more per put with 512 clients.

use std::{
    future::poll_fn,
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::{BufMut, Bytes, BytesMut};
use coracle::{
    client::{pb, status, wire},
    level::Error,
};
use http_body::{Body, Frame};
use hyper::body::Incoming;
use prost::Message;
use tonic::{
    Code, Status,
    codegen::http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header::CONTENT_TYPE, request::Parts},
    metadata::MetadataValue,
};

use super::{
    kv::{KvService, Rpc},
    protocol::STATUS,
    quota::{Activity, BodyKind, CHUNK_BYTES_MAX, MeteredBody, Reservation},
    service::{self, ResponseFuture, client_timeout, within},
};

/// Size of the gRPC message header: a compression flag and the message length.
const HEADER_LEN: usize = 5;

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const OK: HeaderValue = HeaderValue::from_static("0");

static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

type Handler = fn(&Arc<KvService>, Request<Incoming>, &Activity) -> ResponseFuture;

/// Returns the handler for a request path, if that call has a fast path.
pub(super) fn fast_path(path: &str) -> Option<Handler> {
    Some(match path.strip_prefix("/coracle.v1.")? {
        "KeyValueStore/Get" => serve::<pb::GetRequest>,
        "KeyValueStore/GetMany" => serve::<pb::GetManyRequest>,
        "KeyValueStore/ContainsMany" => serve::<pb::ContainsManyRequest>,
        "KeyValueStore/Scan" => serve::<pb::ScanRequest>,
        "KeyValueStore/Put" => serve::<pb::PutRequest>,
        "KeyValueStore/Delete" => serve::<pb::DeleteRequest>,
        "KeyValueStore/Transact" => serve::<pb::TransactRequest>,
        "KeyValueStore/GrantLease" => serve::<pb::GrantLeaseRequest>,
        "KeyValueStore/RenewLeases" => serve::<pb::RenewLeasesRequest>,
        "Kv/GetMany" => serve::<pb::GetManyRequest>,
        "Kv/ContainsMany" => serve::<pb::ContainsManyRequest>,
        "Kv/Page" => serve::<pb::PageRequest>,
        "Kv/Commit" => serve::<pb::CommitRequest>,
        "Store/Update" => serve::<pb::UpdateRequest>,
        "Store/Lookup" => serve::<pb::LookupRequest>,
        _ => return None,
    })
}

fn serve<R: Rpc>(kv: &Arc<KvService>, request: Request<Incoming>, activity: &Activity) -> ResponseFuture {
    let (Parts { headers, .. }, body) = request.into_parts();
    let timeout = client_timeout(&headers);
    let is_encoded = headers.get(&ENCODING).is_some_and(|encoding| encoding != "identity");
    let reservation = Reservation::new(&kv.budget, Some(activity));
    let body = MeteredBody::new(body, BodyKind::Request, Arc::clone(&reservation))
        .arriving_within(Some(kv.limits.request_time_max));
    let kv = Arc::clone(kv);
    Box::pin(async move {
        Ok(within(timeout, async move {
            let request: R = read_message(body, is_encoded, kv.limits.message_bytes_max).await?;
            Ok(response(&kv.execute(request, &headers).await?, reservation)?.map(service::ResponseBody::Unary))
        })
        .await)
    })
}

/// Reads a request's message. `is_encoded` says whether the request's headers allow compressed messages.
///
/// # Errors
/// Returns the body's error, or an error if the body is not exactly one message of at most `bytes_max`.
async fn read_message<M, B>(mut body: B, is_encoded: bool, bytes_max: usize) -> Result<M, Status>
where
    M: Message + Default + 'static,
    B: Body<Data = Bytes, Error = Status> + Unpin,
{
    let mut buffer = BodyBuffer::default();
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        // Trailers contain nothing that matters here.
        let Ok(data) = frame?.into_data() else { continue };
        buffer.add(data);
        buffer.check(is_encoded, bytes_max)?;
        if body.is_end_stream() {
            break;
        }
    }
    wire::decode(buffer.into_message()?)
}

/// A request's received bytes. Most requests arrive in one chunk, which is not copied.
#[derive(Default)]
struct BodyBuffer {
    first: Bytes,
    /// All received bytes, once a second chunk has arrived.
    all: Vec<u8>,
}

/// Minimum capacity for a message that arrives in several chunks.
const CAPACITY_MIN: usize = 16 << 10;

impl BodyBuffer {
    fn add(&mut self, data: Bytes) {
        // Many clients end each request with an empty chunk, which is no reason to copy the message.
        if data.is_empty() {
            return;
        }
        if self.bytes().is_empty() {
            self.first = data;
            return;
        }
        if self.all.is_empty() {
            self.all = mem::take(&mut self.first).into();
        }
        if self.all.capacity() - self.all.len() < data.len() {
            // The capacity at most doubles, so a bogus length reserves little memory, and it never exceeds the
            // message's length.
            let missing = self.message_len().map_or(0, |len| (HEADER_LEN + len).saturating_sub(self.all.len()));
            let room = missing.min(self.all.len().max(CAPACITY_MIN));
            self.all.reserve_exact(room.max(data.len()));
        }
        self.all.extend_from_slice(&data);
    }

    /// Returns the message length, once its header has arrived.
    fn message_len(&self) -> Option<usize> {
        let &[_, a, b, c, d] = self.bytes().first_chunk()?;
        Some(u32::from_be_bytes([a, b, c, d]) as usize)
    }

    fn bytes(&self) -> &[u8] {
        if self.all.is_empty() { &self.first } else { &self.all }
    }

    /// Returns an error as soon as the bytes cannot become a valid message.
    fn check(&self, is_encoded: bool, bytes_max: usize) -> Result<(), Status> {
        let (Some(flag), Some(len)) = (self.bytes().first(), self.message_len()) else { return Ok(()) };
        match flag {
            0 => {}
            1 if is_encoded => return Err(compression_not_supported()),
            other => return Err(Status::internal(format!("invalid compression flag {other}; expected 0"))),
        }
        if len > bytes_max {
            let text = format!("request too large: {len} bytes, maximum {bytes_max}");
            return Err(status::with_code(Code::ResourceExhausted, &Error::Protocol(text)));
        }
        if self.bytes().len() > HEADER_LEN + len {
            return Err(Status::unimplemented("the request has more than one message; expected one"));
        }
        Ok(())
    }

    fn into_message(self) -> Result<Bytes, Status> {
        let got = self.bytes().len();
        let missing = || Status::unimplemented("the request has no message; expected one");
        let len = self.message_len().ok_or_else(missing)?;
        if got < HEADER_LEN + len {
            let got = got - HEADER_LEN;
            return Err(Status::internal(format!("truncated message: got {got} of {len} bytes")));
        }
        let bytes = if self.all.is_empty() { self.first } else { self.all.into() };
        Ok(bytes.slice(HEADER_LEN..))
    }
}

/// Returns an error that names the supported encoding (gRPC, "Compression").
fn compression_not_supported() -> Status {
    let mut status = Status::unimplemented("compressed messages are not supported; send them uncompressed");
    status.metadata_mut().insert("grpc-accept-encoding", MetadataValue::from_static("identity"));
    status
}

/// Builds the HTTP response. Its bytes count against the budget until it has been written.
fn response(message: &impl Message, reservation: Arc<Reservation>) -> Result<Response<ResponseBody>, Status> {
    let message = encode(message)?;
    reservation.charge(message.len());
    reservation.mark_answered();
    let mut response = Response::new(ResponseBody { message, is_over: false, reservation });
    // By default, the first header allocates room for six.
    *response.headers_mut() = HeaderMap::with_capacity(1);
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    Ok(response)
}

fn encode(message: &impl Message) -> Result<Bytes, Status> {
    let len = message.encoded_len();
    let mut bytes = BytesMut::with_capacity(HEADER_LEN + len);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(len).map_err(|_| Status::internal("response too large"))?);
    message.encode(&mut bytes).map_err(|error| Status::internal(error.to_string()))?;
    Ok(bytes.freeze())
}

/// A successful response's body: one message, then trailers.
pub(super) struct ResponseBody {
    /// The unsent message bytes. They are sent in chunks as the client has room, so that waiting bytes still count
    /// against the budget.
    message: Bytes,
    is_over: bool,
    reservation: Arc<Reservation>,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if !self.message.is_empty() {
            let len = self.message.len().min(CHUNK_BYTES_MAX);
            if len < self.message.len() {
                self.reservation.mark_progress();
            }
            return Poll::Ready(Some(Ok(Frame::data(self.message.split_to(len)))));
        }
        if mem::replace(&mut self.is_over, true) {
            return Poll::Ready(None);
        }
        let mut trailers = HeaderMap::with_capacity(1);
        trailers.insert(&STATUS, OK);
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_over
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::VecDeque, sync::Arc};

    use coracle::client::pb::{CommitRequest, KeyValue, Op, PageResponse, SnapshotResponse};
    use futures_util::FutureExt;

    use super::{super::quota::ByteBudget, *};

    const MAX: usize = 100;

    /// A body that arrives in these chunks.
    struct Pieces(VecDeque<Bytes>);

    impl Body for Pieces {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Ready(self.0.pop_front().map(|piece| Ok(Frame::data(piece))))
        }
    }

    fn read(pieces: &[&[u8]]) -> Result<CommitRequest, Status> {
        let pieces = pieces.iter().map(|piece| Bytes::copy_from_slice(piece)).collect();
        read_message(Pieces(pieces), false, MAX).now_or_never().unwrap()
    }

    fn request() -> CommitRequest {
        CommitRequest { ops: vec![Op::default(); 3], once: None }
    }

    #[test]
    fn request_in_pieces_is_reassembled() {
        let bytes = encode(&request()).unwrap();
        assert_eq!(read(&[&bytes]).unwrap(), request());
        let single: Vec<&[u8]> = bytes.chunks(1).collect();
        assert_eq!(read(&single).unwrap(), request());
        for at in 0..=bytes.len() {
            let (head, tail) = bytes.split_at(at);
            assert_eq!(read(&[head, tail]).unwrap(), request(), "{at}");
        }
        assert_eq!(read(&[&[0; HEADER_LEN]]).unwrap(), CommitRequest::default(), "a message can be empty");
    }

    #[test]
    fn body_must_be_exactly_one_message() {
        let whole = encode(&request()).unwrap();
        for (pieces, code, why) in [
            (vec![], Code::Unimplemented, "no message"),
            (vec![&whole[..4]], Code::Unimplemented, "no message"),
            (vec![&whole[..whole.len() - 1]], Code::Internal, "got 5 of 6 bytes"),
            (vec![&whole[..], &whole[..]], Code::Unimplemented, "more than one"),
            (vec![&[1, 0, 0, 0, 0]], Code::Internal, "flag 1"),
            (vec![&[0, 0, 0, 0, 101]], Code::ResourceExhausted, "101 bytes, maximum 100"),
            (vec![&[0, 255, 255, 255, 255]], Code::ResourceExhausted, "4294967295 bytes"),
            (vec![&[0, 0, 0, 0, 1, 0xff]], Code::Internal, ""),
        ] {
            let status = read(&pieces).unwrap_err();
            assert!(status.code() == code && status.message().contains(why), "{pieces:?}: {status:?}");
        }
    }

    #[test]
    fn compressed_message_is_rejected_with_the_supported_encoding() {
        let body = Pieces([Bytes::from_static(&[1, 0, 0, 0, 0])].into());
        let status = read_message::<CommitRequest, _>(body, true, MAX).now_or_never().unwrap().unwrap_err();
        assert_eq!(status.code(), Code::Unimplemented);
        assert_eq!(status.metadata().get("grpc-accept-encoding").unwrap(), "identity");
    }

    #[test]
    fn message_before_an_empty_piece_is_not_copied() {
        let whole = encode(&request()).unwrap();
        let mut buffer = BodyBuffer::default();
        buffer.add(whole.clone());
        buffer.add(Bytes::new());
        assert_eq!(buffer.into_message().unwrap().as_ptr(), whole[HEADER_LEN..].as_ptr());
    }

    #[test]
    fn buffer_of_a_message_in_pieces_does_not_exceed_its_length() {
        let mut buffer = BodyBuffer::default();
        let len = 300 << 10_u32;
        let header = [&[0][..], &u32::to_be_bytes(len)].concat();
        buffer.add(header.into());
        for _ in 0..len / 1024 {
            buffer.add(Bytes::from(vec![0; 1024]));
            assert!(
                buffer.all.capacity() <= (2 * buffer.all.len()).max(CAPACITY_MIN + HEADER_LEN),
                "{}",
                buffer.all.len()
            );
        }
        assert_eq!(buffer.all.capacity(), HEADER_LEN + len as usize);
    }

    #[test]
    fn long_response_is_sent_in_chunks() {
        let reservation = Reservation::new(&Arc::new(ByteBudget::new(usize::MAX)), None);
        let entries = vec![KeyValue { value: vec![1; 3 * CHUNK_BYTES_MAX].into(), ..KeyValue::default() }];
        let long = PageResponse { entries, ..PageResponse::default() };
        let whole = encode(&long).unwrap();
        let mut body = response(&long, reservation).unwrap().into_body();
        let mut sent = Vec::new();
        loop {
            let frame = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).now_or_never().unwrap().unwrap().unwrap();
            let Ok(piece) = frame.into_data() else { break };
            assert!(piece.len() <= CHUNK_BYTES_MAX);
            sent.push(piece);
        }
        assert_eq!((sent.len(), sent.concat()), (4, whole.to_vec()));
    }

    #[test]
    fn response_holds_its_bytes_until_it_is_dropped() {
        let budget = Arc::new(ByteBudget::new(MAX));
        let reservation = Reservation::new(&budget, None);
        let response = self::response(&SnapshotResponse { revision: 7 }, Arc::clone(&reservation)).unwrap();
        assert_eq!(response.headers()[CONTENT_TYPE], "application/grpc");
        let mut body = response.into_body();
        let mut frame = || poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).now_or_never().unwrap();
        let data = frame().unwrap().unwrap().into_data().unwrap();
        assert_eq!(data[..], [0, 0, 0, 0, 2, 8, 7]);
        assert_eq!(frame().unwrap().unwrap().into_trailers().unwrap()[&STATUS], "0");
        assert!(frame().is_none());
        assert!(body.is_end_stream());
        assert_eq!(budget.bytes(), data.len());
        drop((body, reservation));
        assert_eq!(budget.bytes(), 0);
    }
}

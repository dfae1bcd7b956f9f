//! A fast path for unary key-value calls, which bypasses tonic's layers for streaming, compression and middleware.
//!
//! It is only an optimization: without [`fast_path`], the generated servers pass the same calls to the same handler.

use std::{
    mem,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use coracle::{
    client::{pb, status, wire},
    level::Error,
};
use coracle_proto::framing::{self, Reader};
use http_body::{Body, Frame};
use prost::Message;
use tonic::{
    Code, Status,
    codegen::http::{Request, Response, request::Parts},
};

use super::{
    kv::{KvService, Rpc},
    quota::{Activity, BodyKind, CHUNK_BYTES_MAX, Meter, MeteredBody},
    service::{self, ResponseFuture, client_timeout, within},
    spool::RequestBody,
};

type Handler = fn(&Arc<KvService>, Request<RequestBody>, &Activity) -> ResponseFuture;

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
        _ => return None,
    })
}

fn serve<R: Rpc>(kv: &Arc<KvService>, request: Request<RequestBody>, activity: &Activity) -> ResponseFuture {
    let (Parts { headers, .. }, body) = request.into_parts();
    let timeout = client_timeout(&headers);
    let meter = Meter::new(activity);
    let body =
        MeteredBody::new(body, BodyKind::Request, Arc::clone(&meter)).arriving_within(Some(kv.limits.request_time_max));
    let kv = Arc::clone(kv);
    Box::pin(async move {
        let respond = pin!(async {
            let message = Reader::new(body, &headers, kv.limits.message_bytes_max, too_large).only().await?;
            let request: R = wire::decode(message)?;
            Ok(response(&kv.execute(request, &headers).await?, meter)?.map(service::ResponseBody::Unary))
        });
        Ok(within(timeout, respond).await)
    })
}

fn too_large(len: usize, max: usize) -> Status {
    let text = format!("request too large: {len} bytes, maximum {max}");
    status::with_code(Code::ResourceExhausted, &Error::Protocol(text))
}

/// Builds the HTTP response. Its bytes count against the budget until it has been written.
fn response(message: &impl Message, meter: Arc<Meter>) -> Result<Response<ResponseBody>, Status> {
    let message = meter.charge_data(framing::encode(message)?);
    meter.mark_answered();
    Ok(framing::response(ResponseBody { message, is_over: false, meter }))
}

/// A successful response's body: one message, then trailers.
pub(super) struct ResponseBody {
    /// The unsent message bytes. They are sent in chunks as the client has room, so that waiting bytes still count
    /// against the budget.
    message: Bytes,
    is_over: bool,
    meter: Arc<Meter>,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if !self.message.is_empty() {
            let len = self.message.len().min(CHUNK_BYTES_MAX);
            if len < self.message.len() {
                self.meter.mark_progress();
            }
            return Poll::Ready(Some(Ok(Frame::data(self.message.split_to(len)))));
        }
        if mem::replace(&mut self.is_over, true) {
            return Poll::Ready(None);
        }
        Poll::Ready(Some(Ok(Frame::trailers(framing::trailers(None)))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_over
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::VecDeque, future::poll_fn};

    use coracle::client::pb::{GetManyRequest, KeyValue, ScanResponse, SnapshotResponse};
    use coracle_listener::Budget;
    use coracle_proto::framing::{PREFIX_BYTES, encode};
    use futures_util::FutureExt;
    use tonic::codegen::http::{HeaderMap, header::CONTENT_TYPE};

    use super::*;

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

    fn reader(pieces: &[&[u8]], headers: &HeaderMap) -> Reader<Pieces> {
        let pieces = pieces.iter().map(|piece| Bytes::copy_from_slice(piece)).collect();
        Reader::new(Pieces(pieces), headers, MAX, too_large)
    }

    fn read(pieces: &[&[u8]]) -> Result<GetManyRequest, Status> {
        wire::decode(reader(pieces, &HeaderMap::new()).only().now_or_never().unwrap()?)
    }

    fn request() -> GetManyRequest {
        GetManyRequest { keys: vec![Bytes::new(); 3], at: None }
    }

    #[test]
    fn stream_is_split_into_messages_wherever_its_chunks_end() {
        let bytes = [&[0, 0, 0, 0, 2, 7, 8][..], &[0; PREFIX_BYTES], &[0, 0, 0, 0, 1, 9]].concat();
        for len in 1..=bytes.len() {
            let mut reader = reader(&Vec::from_iter(bytes.chunks(len)), &HeaderMap::new());
            let messages = Vec::from_iter(std::iter::from_fn(|| reader.next().now_or_never().unwrap().unwrap()));
            assert_eq!(messages, [&[7, 8][..], &[], &[9]], "{len}");
        }
        let status = reader(&[&[0, 0]], &HeaderMap::new()).next().now_or_never().unwrap().unwrap_err();
        assert_eq!(status.code(), Code::Internal);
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
        assert_eq!(read(&[&[0; PREFIX_BYTES]]).unwrap(), GetManyRequest::default(), "a message can be empty");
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
        let mut headers = HeaderMap::new();
        headers.insert("grpc-encoding", "gzip".parse().unwrap());
        let status = reader(&[&[1, 0, 0, 0, 0]], &headers).only().now_or_never().unwrap().unwrap_err();
        assert_eq!(status.code(), Code::Unimplemented);
        assert_eq!(status.metadata().get("grpc-accept-encoding").unwrap(), "identity");
    }

    #[test]
    fn message_before_an_empty_piece_is_not_copied() {
        let whole = encode(&request()).unwrap();
        let reader = Reader::new(Pieces([whole.clone(), Bytes::new()].into()), &HeaderMap::new(), MAX, too_large);
        assert_eq!(reader.only().now_or_never().unwrap().unwrap().as_ptr(), whole[PREFIX_BYTES..].as_ptr());
    }

    #[test]
    fn long_response_is_sent_in_chunks() {
        let meter = Meter::new(&Activity::new(Budget::default().account("test", None)));
        let entries = vec![KeyValue { value: vec![1; 3 * CHUNK_BYTES_MAX].into(), ..KeyValue::default() }];
        let long = ScanResponse { entries, ..ScanResponse::default() };
        let whole = encode(&long).unwrap();
        let mut body = response(&long, meter).unwrap().into_body();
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
        let budget = Budget::default();
        let meter = Meter::new(&Activity::new(budget.account("test", None)));
        let response = self::response(&SnapshotResponse { revision: 7 }, Arc::clone(&meter)).unwrap();
        assert_eq!(response.headers()[CONTENT_TYPE], "application/grpc");
        let mut body = response.into_body();
        let mut frame = || poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).now_or_never().unwrap();
        let data = frame().unwrap().unwrap().into_data().unwrap();
        assert_eq!(data[..], [0, 0, 0, 0, 2, 8, 7]);
        assert_eq!(frame().unwrap().unwrap().into_trailers().unwrap()["grpc-status"], "0");
        assert!(frame().is_none());
        assert!(body.is_end_stream());
        assert_eq!(budget.bytes(), data.len());
        drop((body, meter));
        assert_eq!(budget.bytes(), 0);
    }
}

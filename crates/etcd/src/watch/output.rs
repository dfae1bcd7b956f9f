//! Encodes a watch stream's responses, so that those that are ready together are sent together.

use bytes::{BufMut, Bytes};
use coracle_proto::framing::PREFIX_BYTES;
use prost::{
    Message,
    encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len},
};

use crate::pb;

/// Field number for a response's events.
const EVENTS_TAG: u32 = 11;
/// Responses above this size are fragmented, if the client allows it.
const FRAGMENT_BYTES: usize = 3 << 19;

/// Whole gRPC messages.
#[derive(Default)]
pub(super) struct Output(Vec<u8>);

impl Output {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn take(&mut self) -> Option<Bytes> {
        Some(std::mem::take(&mut self.0)).filter(|bytes| !bytes.is_empty()).map(Bytes::from)
    }

    /// Adds a response with these encoded events. Their total size must be below 2 GiB.
    pub(super) fn push(&mut self, response: &pb::WatchResponse, events: &[&[u8]]) {
        let len = response.encoded_len() + events_len(events);
        self.0.reserve(PREFIX_BYTES + len);
        self.0.put_u8(0);
        self.0.put_u32(len as u32);
        response.encode_raw(&mut self.0);
        for event in events {
            encode_key(EVENTS_TAG, WireType::LengthDelimited, &mut self.0);
            encode_varint(event.len() as u64, &mut self.0);
            self.0.extend_from_slice(event);
        }
    }

    /// Like [`Output::push`], but splits a large response into fragments.
    pub(super) fn push_fragments(&mut self, mut response: pb::WatchResponse, mut events: &[&[u8]]) {
        self.0.reserve(events_len(events));
        while !events.is_empty() {
            let mut bytes = 0;
            let fits = |event: &&&[u8]| {
                bytes += event.len();
                bytes <= FRAGMENT_BYTES
            };
            let (fragment, rest) = events.split_at(events.iter().take_while(fits).count().max(1));
            response.fragment = !rest.is_empty();
            self.push(&response, fragment);
            events = rest;
        }
    }
}

/// Returns the size that encoded events add to a response.
pub(super) fn events_len(events: &[&[u8]]) -> usize {
    events.iter().map(|event| key_len(EVENTS_TAG) + encoded_len_varint(event.len() as u64) + event.len()).sum()
}

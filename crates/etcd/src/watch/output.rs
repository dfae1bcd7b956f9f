//! Encodes a watch stream's responses, so that those that are ready together are sent together.

use std::{collections::VecDeque, mem, ops::Deref};

use bytes::{BufMut, Bytes};
use coracle_listener::Reservation;
use coracle_proto::framing::PREFIX_BYTES;
use prost::{
    Message as _,
    encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len},
};

use crate::pb;

/// Field number for a response's events.
const EVENTS_TAG: u32 = 11;
/// Responses above this size are fragmented, if the client allows it.
const FRAGMENT_BYTES: usize = 3 << 19;

/// An encoded event.
pub(super) enum Message<'a> {
    Copied(&'a [u8]),
    /// A large event, which all streams send from the same memory.
    Shared(Bytes),
}

impl Deref for Message<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Message::Copied(bytes) => bytes,
            Message::Shared(bytes) => bytes,
        }
    }
}

/// Whole gRPC messages, which this iterator returns in chunks.
#[derive(Default)]
pub(crate) struct Output {
    chunks: VecDeque<Bytes>,
    /// The last chunk, which is still growing.
    last: Vec<u8>,
    len: usize,
    /// The memory for the chunks that have not been returned.
    pub(super) memory: Option<Reservation>,
}

impl Iterator for Output {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let chunk = self.chunks.pop_front().unwrap_or_else(|| mem::take(&mut self.last).into());
        self.len -= chunk.len();
        // The caller charges for the chunk from here on.
        self.memory.iter_mut().for_each(|memory| memory.resize(memory.bytes().min(self.len)));
        Some(chunk).filter(|chunk| !chunk.is_empty())
    }
}

impl Output {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns all chunks as one.
    pub(crate) fn concat(self) -> Bytes {
        Vec::from_iter(self).concat().into()
    }

    /// Adds a response with these events. Their total size must be below 2 GiB.
    pub(super) fn push(&mut self, response: &pb::WatchResponse, events: &[Message<'_>]) {
        let len = response.encoded_len() + events_len(events);
        self.len += PREFIX_BYTES + len;
        if events.iter().all(|event| matches!(event, Message::Copied(_))) {
            self.last.reserve(PREFIX_BYTES + len);
        }
        self.last.put_u8(0);
        self.last.put_u32(len as u32);
        response.encode_raw(&mut self.last);
        for event in events {
            encode_key(EVENTS_TAG, WireType::LengthDelimited, &mut self.last);
            encode_varint(event.len() as u64, &mut self.last);
            match event {
                Message::Copied(bytes) => self.last.extend_from_slice(bytes),
                Message::Shared(bytes) => self.chunks.extend([mem::take(&mut self.last).into(), bytes.clone()]),
            }
        }
    }

    /// Like [`Output::push`], but splits a large response into fragments.
    pub(super) fn push_fragments(&mut self, mut response: pb::WatchResponse, mut events: &[Message<'_>]) {
        while !events.is_empty() {
            let mut bytes = 0;
            let fits = |event: &&Message<'_>| {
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
pub(super) fn events_len(events: &[Message<'_>]) -> usize {
    events.iter().map(|event| key_len(EVENTS_TAG) + encoded_len_varint(event.len() as u64) + event.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_event_is_sent_without_a_copy() {
        let event = |value: &'static str| {
            let kv = Some(pb::KeyValue { value: value.into(), ..Default::default() });
            pb::Event { kv, ..Default::default() }
        };
        let small = event("small").encode_to_vec();
        let large = Bytes::from(event("large").encode_to_vec());
        let mut output = Output::default();
        let response = pb::WatchResponse { watch_id: 7, ..Default::default() };
        output.push(&response, &[Message::Shared(large.clone()), Message::Copied(&small)]);
        let len = output.len();
        let chunks = Vec::from_iter(output);
        assert!(chunks.iter().any(|chunk| chunk.as_ptr() == large.as_ptr()));
        let whole = pb::WatchResponse { events: vec![event("large"), event("small")], ..response };
        assert_eq!(
            (len, &chunks.concat()[PREFIX_BYTES..]),
            (PREFIX_BYTES + whole.encoded_len(), &whole.encode_to_vec()[..])
        );
    }
}

//! Encodes each event once, for all watchers that receive it.

use std::ops::Range;

use bytes::Bytes;
use coracle_kv::{Change, history::Event};
use coracle_listener::{SMALL_BYTES, history::Encoding};
use prost::{Message as _, encoding};

use super::output::Message;
use crate::convert;

/// Field number for an event's previous value.
const PREVIOUS_TAG: u32 = 3;

/// The buffer for a page's small messages.
#[derive(Default)]
pub(crate) struct Messages(Vec<u8>);

pub(crate) struct Encoded {
    pub(super) is_put: bool,
    /// A large message's own buffer, which streams share without keeping the page in memory.
    large: Option<Bytes>,
    /// The message's place in its own or the page's buffer, with its previous value.
    span: Range<usize>,
    /// The end of the message without its previous value, which is the last field.
    current_end: usize,
}

impl Encoding for Messages {
    type Event = Encoded;

    fn encode(&mut self, event: Event) -> (Encoded, usize) {
        let (is_put, mut event) = (matches!(event.change, Change::Put { .. }), convert::event(event));
        let len = event.encoded_len();
        let mut large = (len >= SMALL_BYTES).then(|| Vec::with_capacity(len));
        let (buffer, previous) = (large.as_mut().unwrap_or(&mut self.0), event.prev_kv.take());
        let start = buffer.len();
        event.encode_raw(buffer);
        let current_end = buffer.len();
        previous.inspect(|previous| encoding::message::encode(PREVIOUS_TAG, previous, buffer));
        (Encoded { is_put, large: large.map(Bytes::from), span: start..start + len, current_end }, len)
    }
}

impl Messages {
    pub(super) fn message(&self, event: &Encoded, has_previous: bool) -> Message<'_> {
        let span = event.span.start..if has_previous { event.span.end } else { event.current_end };
        match &event.large {
            Some(buffer) => Message::Shared(buffer.slice(span)),
            None => Message::Copied(&self.0[span]),
        }
    }
}

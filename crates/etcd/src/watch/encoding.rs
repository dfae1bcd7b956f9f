//! Encodes each event once, for all watchers that receive it.

use std::ops::Range;

use bytes::Bytes;
use coracle_level::{Change, history::Event};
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
        let is_put = matches!(event.change, Change::Put { .. });
        let mut event = convert::event(event);
        let len = event.encoded_len();
        let mut large = (len >= SMALL_BYTES).then(|| Vec::with_capacity(len));
        let buffer = large.as_mut().unwrap_or(&mut self.0);
        let previous = event.prev_kv.take();
        let start = buffer.len();
        event.encode_raw(buffer);
        let current_end = buffer.len();
        previous.inspect(|previous| encoding::message::encode(PREVIOUS_TAG, previous, buffer));
        (Encoded { is_put, large: large.map(Bytes::from), span: start..start + len, current_end }, len)
    }
}

impl Messages {
    pub(super) fn message<'a>(&'a self, event: &'a Encoded, has_previous: bool) -> Message<'a> {
        let span = event.span.start..if has_previous { event.span.end } else { event.current_end };
        match &event.large {
            // A stream is charged only for its slice, which keeps the whole buffer in memory.
            Some(buffer) if span.len() < buffer.len() / 2 => Message::Copied(&buffer[span]),
            Some(buffer) => Message::Shared(buffer.slice(span)),
            None => Message::Copied(&self.0[span]),
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_level::{Revision, Value, history::Record};

    use super::*;

    #[test]
    fn small_event_does_not_keep_its_large_previous_value_in_memory() {
        let key = Bytes::from("key");
        let revision = Revision(2);
        let value =
            Value { value: vec![0; SMALL_BYTES].into(), created: Revision(1), modified: Revision(1), version: 1 };
        let previous = Some(Record { key: key.clone(), value, lease: None });
        let mut messages = Messages::default();
        let (deletion, _) = messages.encode(Event { revision, change: Change::Deleted { key }, lease: None, previous });
        assert!(matches!(messages.message(&deletion, true), Message::Shared(_)));
        assert!(matches!(messages.message(&deletion, false), Message::Copied(_)));
    }
}

//! The rows through which the nodes exchange messages, events and subscriber counts.
//!
//! | Data | Key | Value |
//! |---|---|---|
//! | Message | `!redis!m`, number | Channel length, `:`, channel, payload |
//! | Sharded message | The same | `s`, then the same |
//! | A procedure's events | `!redis!e`, number | For each: class, name and store key, the last two with their lengths |
//! | Changes that element rows do not show | `!redis!ed`, number | The same |
//! | `notify-keyspace-events` | `!redis!ue` | The letters |
//! | Subscriber counts | `!redis!un`, node, `:`, page | For each topic: `c`, `p` or `s`, name with its length, count (u32) |
//!
//! Earlier versions ignore all but the first: a message must start with a digit for them.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
pub(crate) use coracle_level::procedure::EVENTS;
use coracle_level::{Expiry, procedure::Effect};

use super::Topic;
use crate::data::{
    Message,
    keys::{self, MESSAGES},
};

/// Prefix for the rows that add to the events that receivers derive.
pub(crate) const HINTS: &[u8] = b"!redis!ed";
/// Prefix for the rows that every node mirrors.
pub(super) const MIRRORED: &[u8] = b"!redis!u";
/// Key of `notify-keyspace-events`.
pub(crate) const SETTING: &[u8] = b"!redis!ue";
/// Row prefix for subscriber counts.
pub(super) const COUNTS: &[u8] = b"!redis!un";

/// Number of keys that messages overwrite in turn.
const MESSAGE_KEYS: u64 = 1024;
/// Size above which a procedure's events continue in another row.
const EVENT_ROW_BYTES: usize = 64 << 10;
/// Expiry for the extra rows that only a large procedure needs. Watches do not depend on a row's lifetime.
const TEMPORARY: Expiry = Expiry::After(Duration::from_secs(1));

/// A keyspace event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Notification {
    pub(super) class: u8,
    pub(super) name: Bytes,
    /// The store key.
    pub(super) key: Bytes,
}

/// Returns the row for message number `index` in an entry. `first` is the node's count of earlier messages.
pub(super) fn message_row(message: &Message, first: u64, index: u64) -> (Bytes, Bytes, Expiry) {
    let (number, expiry) =
        if index < MESSAGE_KEYS { ((first + index) % MESSAGE_KEYS, Expiry::Never) } else { (index, TEMPORARY) };
    let mut value = Vec::with_capacity(message.channel.len() + message.payload.len() + 8);
    value.extend(message.is_sharded.then_some(b's'));
    value = keys::with_len(value, &message.channel);
    value.extend_from_slice(&message.payload);
    ([MESSAGES, number.to_string().as_bytes()].concat().into(), value.into(), expiry)
}

pub(super) fn decode_message(value: &Bytes) -> Option<Message> {
    let sharded = value.strip_prefix(b"s");
    let (channel, payload) = keys::split_len(sharded.unwrap_or(value))?;
    let channel = value.slice_ref(channel);
    let payload = value.slice_ref(payload);
    Some(Message { channel, payload, is_sharded: sharded.is_some() })
}

/// Returns the rows with a procedure's events. There is at least one. Under [`EVENTS`], it tells the receivers not to
/// derive events from the entry's changes.
pub(super) fn event_rows(
    prefix: &'static [u8],
    events: impl Iterator<Item = Notification>,
) -> impl Iterator<Item = (Bytes, Effect)> {
    let mut values = Vec::new();
    let mut value = Vec::new();
    for Notification { class, name, key } in events {
        if value.len() >= EVENT_ROW_BYTES {
            values.push(std::mem::take(&mut value));
        }
        value.push(class);
        value = keys::with_len(keys::with_len(value, &name), &key);
    }
    values.into_iter().chain([value]).enumerate().map(move |(number, value)| {
        let expiry = if number == 0 { Expiry::Never } else { TEMPORARY };
        ([prefix, number.to_string().as_bytes()].concat().into(), Effect::Put(value.into(), expiry))
    })
}

/// Decodes events up to the first invalid one.
pub(super) fn decode_events(value: &Bytes) -> impl Iterator<Item = Notification> {
    let mut rest = &value[..];
    std::iter::from_fn(move || {
        let class = rest.try_get_u8().ok()?;
        let (name, after) = keys::split_len(rest)?;
        let (key, after) = keys::split_len(after)?;
        rest = after;
        Some(Notification { class, name: value.slice_ref(name), key: value.slice_ref(key) })
    })
}

pub(super) fn encode_counts<'a>(counts: impl IntoIterator<Item = (&'a Topic, &'a usize)>) -> Bytes {
    let mut value = Vec::new();
    for (topic, count) in counts {
        value.push(b"cps"[topic.kind()]);
        value = keys::with_len(value, topic.name());
        value.put_u32(u32::try_from(*count).unwrap_or(u32::MAX));
    }
    value.into()
}

/// Decodes counts up to the first invalid one. The names are copies, because they outlive the row.
pub(super) fn decode_counts(mut rest: &[u8]) -> impl Iterator<Item = (Topic, usize)> {
    std::iter::from_fn(move || {
        let topic = match rest.try_get_u8().ok()? {
            b'c' => Topic::Channel,
            b'p' => Topic::Pattern,
            b's' => Topic::Shard,
            _ => return None,
        };
        let (name, after) = keys::split_len(rest)?;
        rest = after;
        Some((topic(Bytes::copy_from_slice(name)), usize::try_from(rest.try_get_u32().ok()?).ok()?))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::{collection::vec, prelude::*, sample::select};

    use super::*;

    fn message(is_sharded: bool) -> Message {
        Message { channel: "news".into(), payload: "x".into(), is_sharded }
    }

    #[test]
    fn earlier_versions_read_only_ordinary_messages() {
        assert_eq!(message_row(&message(false), 1025, 0), ("!redis!m1".into(), "4:newsx".into(), Expiry::Never));
        let (_, sharded, _) = message_row(&message(true), 0, 0);
        assert_eq!((keys::split_len(&sharded), decode_message(&sharded)), (None, Some(message(true))));
    }

    #[test]
    fn messages_of_one_entry_have_distinct_keys() {
        let keys: BTreeSet<Bytes> = (0..3000).map(|index| message_row(&message(false), 1000, index).0).collect();
        assert_eq!(keys.len(), 3000);
    }

    #[test]
    fn events_and_counts_keep_their_encoding() {
        let event = Notification { class: b'g', name: "del".into(), key: "a".into() };
        let rows: Vec<_> = event_rows(EVENTS, [event].into_iter()).collect();
        assert_eq!(rows, [("!redis!e0".into(), Effect::Put("g3:del1:a".into(), Expiry::Never))]);
        let counts = BTreeMap::from([(Topic::Channel("a".into()), 1), (Topic::Pattern("b*".into()), 258)]);
        assert_eq!(encode_counts(&counts), "c1:a\0\0\0\x01p2:b*\0\0\x01\x02");
    }

    proptest! {
        #[test]
        fn any_value_decodes_to_what_it_starts_with(bytes in vec(select(&b"cps0012::-\0\xff"[..]), 0..24)) {
            let value = Bytes::from(bytes);
            if let Some(message) = decode_message(&value) {
                prop_assert_eq!(&message_row(&message, 0, 0).1, &value);
            }
            let counts: Vec<_> = decode_counts(&value).collect();
            prop_assert!(value.starts_with(&encode_counts(counts.iter().map(|(topic, count)| (topic, count)))));
            for (_, effect) in event_rows(EVENTS, decode_events(&value)) {
                prop_assert!(matches!(effect, Effect::Put(encoded, _) if value.starts_with(&encoded)));
            }
        }
    }
}

//! Decodes a value according to its type byte.

use std::io::Read;

use bytes::Bytes;

use crate::{
    Error, Field, Item, Kind,
    input::{Input, Result},
    packed::{Format, Packed},
    template::{PACKED_WITH_NAMES, PLAIN_WITH_ID},
};

pub(crate) const STRING: u8 = 0;
pub(crate) const LIST: u8 = 1;
pub(crate) const SET: u8 = 2;
const SORTED_SET_AS_TEXT: u8 = 3;
pub(crate) const HASH: u8 = 4;
pub(crate) const SORTED_SET: u8 = 5;
const LIST_ZIPLIST: u8 = 10;
const SET_INTSET: u8 = 11;
const SORTED_SET_ZIPLIST: u8 = 12;
const HASH_ZIPLIST: u8 = 13;
const LIST_OF_ZIPLISTS: u8 = 14;
pub(crate) const STREAM: u8 = 15;
const HASH_LISTPACK: u8 = 16;
const SORTED_SET_LISTPACK: u8 = 17;
const LIST_OF_LISTPACKS: u8 = 18;
pub(crate) const STREAM_WITH_COUNTERS: u8 = 19;
const SET_LISTPACK: u8 = 20;
pub(crate) const STREAM_WITH_ACTIVITY: u8 = 21;
const VALKEY_HASH_WITH_TTLS: u8 = 22;
pub(crate) const HASH_WITH_TTLS: u8 = 24;
const HASH_LISTPACK_WITH_TTLS: u8 = 25;
pub(crate) const STREAM_WITH_PRODUCERS: u8 = 26;
pub(crate) const STREAM_WITH_RELEASES: u8 = 27;
pub(crate) const ARRAY: u8 = 28;

/// RDB versions. Redis and Valkey give different meanings to the types above 21.
pub(crate) const REDIS_7_4: u16 = 12;
pub(crate) const REDIS_8_6: u16 = 13;
pub(crate) const REDIS_8_8: u16 = 14;
pub(crate) const REDIS_8_10: u16 = 15;
pub(crate) const VALKEY_VERSION: u16 = 80;

pub(crate) type Sink<'a, E> = &'a mut dyn FnMut(Item) -> Result<(), E>;

pub(crate) fn check_version(version: u16) -> Result<u16> {
    // Older files have no checksum.
    if matches!(version, 5..=REDIS_8_10 | VALKEY_VERSION) { Ok(version) } else { Err(Error::Version(version)) }
}

pub(crate) fn is_redis_since(first: u16, version: u16) -> bool {
    (first..VALKEY_VERSION).contains(&version)
}

pub(crate) fn kind(tag: u8, version: u16) -> Result<Kind> {
    Ok(match tag {
        STRING => Kind::String,
        LIST | LIST_ZIPLIST | LIST_OF_ZIPLISTS | LIST_OF_LISTPACKS => Kind::List,
        SET | SET_INTSET | SET_LISTPACK => Kind::Set,
        SORTED_SET_AS_TEXT | SORTED_SET | SORTED_SET_ZIPLIST | SORTED_SET_LISTPACK => Kind::SortedSet,
        HASH | HASH_ZIPLIST | HASH_LISTPACK => Kind::Hash,
        HASH_WITH_TTLS | HASH_LISTPACK_WITH_TTLS if is_redis_since(REDIS_7_4, version) => Kind::Hash,
        VALKEY_HASH_WITH_TTLS if version == VALKEY_VERSION => Kind::Hash,
        STREAM | STREAM_WITH_COUNTERS | STREAM_WITH_ACTIVITY => Kind::Stream,
        STREAM_WITH_PRODUCERS if is_redis_since(REDIS_8_6, version) => Kind::Stream,
        STREAM_WITH_RELEASES if is_redis_since(REDIS_8_8, version) => Kind::Stream,
        PACKED_WITH_NAMES..=PLAIN_WITH_ID if is_redis_since(REDIS_8_10, version) => Kind::Hash,
        _ => return Err(Error::Type(tag)),
    })
}

impl<R: Read> Input<R> {
    /// Reads a whole value. Once a string has been [skipped](Input::skipped), `sink` receives no more items.
    pub(crate) fn value<E: From<Error>>(&mut self, tag: u8, sink: Sink<'_, E>) -> Result<(), E> {
        let earliest = if matches!(tag, HASH_WITH_TTLS | HASH_LISTPACK_WITH_TTLS) { self.time()? } else { 0 };
        match tag {
            STREAM | STREAM_WITH_COUNTERS | STREAM_WITH_ACTIVITY | STREAM_WITH_PRODUCERS | STREAM_WITH_RELEASES => {
                self.stream(tag, sink)
            }
            PACKED_WITH_NAMES..=PLAIN_WITH_ID => self.compact_hash(tag, sink),
            STRING => self.item(tag, earliest, sink),
            LIST_OF_ZIPLISTS => (0..self.length()?).try_for_each(|_| self.packed(tag, Format::Ziplist, sink)),
            LIST_OF_LISTPACKS => (0..self.length()?).try_for_each(|_| match self.length()? {
                1 => self.item(tag, earliest, sink),
                2 => self.packed(tag, Format::Listpack, sink),
                _ => Err(Error::Invalid("list node").into()),
            }),
            SET_INTSET => self.packed(tag, Format::Intset, sink),
            LIST_ZIPLIST | SORTED_SET_ZIPLIST | HASH_ZIPLIST => self.packed(tag, Format::Ziplist, sink),
            SET_LISTPACK | SORTED_SET_LISTPACK | HASH_LISTPACK | HASH_LISTPACK_WITH_TTLS => {
                self.packed(tag, Format::Listpack, sink)
            }
            _ => (0..self.length()?).try_for_each(|_| self.item(tag, earliest, sink)),
        }
    }

    /// Reads an item that is not packed.
    fn item<E: From<Error>>(&mut self, tag: u8, earliest: i64, sink: Sink<'_, E>) -> Result<(), E> {
        let item = match tag {
            SORTED_SET => member(self.string()?, Some(f64::from_le_bytes(self.array()?)))?,
            SORTED_SET_AS_TEXT => member(self.string()?, self.score_as_text()?)?,
            HASH => field(self.string()?, self.string()?, 0),
            VALKEY_HASH_WITH_TTLS => field(self.string()?, self.string()?, self.time()?),
            HASH_WITH_TTLS => {
                // Zero means no deadline, so the distance from the earliest deadline counts from one.
                let distance = self.length()?.checked_sub(1);
                let deadline = distance.map_or(0, |distance| earliest.saturating_add_unsigned(distance));
                field(self.string()?, self.string()?, deadline)
            }
            _ => Item::Element(self.string()?),
        };
        if self.skipped.is_some() { Ok(()) } else { sink(item) }
    }

    fn score_as_text(&mut self) -> Result<Option<f64>> {
        Ok(match self.byte()? {
            253 => None,
            254 => Some(f64::INFINITY),
            255 => Some(f64::NEG_INFINITY),
            len => self.stored(len.into(), 0)?.and_then(|text| score(&text)),
        })
    }

    fn packed<E: From<Error>>(&mut self, tag: u8, format: Format, sink: Sink<'_, E>) -> Result<(), E> {
        let bytes = self.string()?;
        if self.skipped.is_some() {
            return Ok(());
        }
        let mut packed = Packed::open(format, bytes)?;
        while !packed.is_empty() {
            sink(match tag {
                SORTED_SET_ZIPLIST | SORTED_SET_LISTPACK => member(packed.string()?, score(&packed.string()?))?,
                HASH_ZIPLIST | HASH_LISTPACK => field(packed.string()?, packed.string()?, 0),
                HASH_LISTPACK_WITH_TTLS => field(packed.string()?, packed.string()?, packed.integer()?),
                _ => Item::Element(packed.string()?),
            })?;
        }
        Ok(())
    }
}

fn score(text: &[u8]) -> Option<f64> {
    str::from_utf8(text).ok()?.parse().ok()
}

fn member(name: Bytes, score: Option<f64>) -> Result<Item> {
    score.filter(|score| !score.is_nan()).map(|score| Item::Member(name, score)).ok_or(Error::Invalid("score"))
}

fn field(name: Bytes, value: Bytes, deadline: i64) -> Item {
    Item::Field(Field { name, value, expires_at: (deadline > 0).then_some(deadline) })
}

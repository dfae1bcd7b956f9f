//! Watches with typed keys and values.

use std::{
    future::poll_fn,
    marker::PhantomData,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use coracle_kv::{Change, Changes, Result, Revision};
use futures_core::Stream;

use crate::db::{
    Watch, WatchEvent,
    codec::{Codec, KeyCodec, strip_prefix},
};

/// A change to one key in a sublevel, with the key and value decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SublevelChange<K, V> {
    /// The key was written.
    Put {
        /// The key.
        key: K,
        /// The new value.
        value: V,
    },
    /// The key was deleted.
    Deleted {
        /// The key.
        key: K,
    },
    /// The key was deleted because its TTL or lease expired.
    Expired {
        /// The key.
        key: K,
    },
}

/// The changes that one log entry made to the watched keys in a sublevel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SublevelChanges<K, V> {
    /// The revision that made the changes.
    pub revision: Revision,
    /// The changes in order, one per key.
    pub changes: Vec<SublevelChange<K, V>>,
}

/// A [`Watch`] that decodes a [`Sublevel`](crate::Sublevel)'s keys and values.
///
/// If a key or value fails to decode, the stream yields [`Error::Codec`](crate::Error::Codec) and continues.
#[derive(Debug)]
pub struct SublevelWatch<K, V> {
    watch: Watch,
    prefix: Bytes,
    codecs: PhantomData<fn() -> (K, V)>,
}

impl<K: KeyCodec, V: Codec> SublevelWatch<K, V> {
    pub(super) fn new(watch: Watch, prefix: Bytes) -> SublevelWatch<K, V> {
        SublevelWatch { watch, prefix, codecs: PhantomData }
    }

    /// Returns the revision up to which all changes have been delivered.
    pub fn revision(&self) -> Revision {
        self.watch.revision()
    }

    /// Returns the next log entry's changes, or `None` once the underlying watch has failed.
    pub async fn next(&mut self) -> Option<Result<SublevelChanges<K::Item, V::Item>>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Returns the next changes, and also reports outages, like [`Watch::next_event`].
    pub async fn next_event(&mut self) -> Option<Result<WatchEvent<SublevelChanges<K::Item, V::Item>>>> {
        let event = self.watch.next_event().await?;
        Some(event.and_then(|event| match event {
            WatchEvent::Changes(changes) => self.decode(changes).map(WatchEvent::Changes),
            WatchEvent::Disconnected(error) => Ok(WatchEvent::Disconnected(error)),
            WatchEvent::Reconnected => Ok(WatchEvent::Reconnected),
        }))
    }

    fn decode(&self, changes: Changes) -> Result<SublevelChanges<K::Item, V::Item>> {
        let key = |key: &Bytes| K::decode(strip_prefix(key, &self.prefix)?);
        let decode = |change: Change| {
            Ok(match &change {
                Change::Put { key: name, value } => {
                    SublevelChange::Put { key: key(name)?, value: V::decode(value.value.clone())? }
                }
                Change::Deleted { key: name } => SublevelChange::Deleted { key: key(name)? },
                Change::Expired { key: name } => SublevelChange::Expired { key: key(name)? },
                _ => return Err(coracle_kv::Error::Protocol("unknown kind of change".to_owned())),
            })
        };
        let revision = changes.revision;
        Ok(SublevelChanges { revision, changes: changes.changes.into_iter().map(decode).collect::<Result<_>>()? })
    }
}

impl<K: KeyCodec, V: Codec> Stream for SublevelWatch<K, V> {
    type Item = Result<SublevelChanges<K::Item, V::Item>>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let changes = Pin::new(&mut this.watch).poll_next(context);
        changes.map(|changes| changes.map(|changes| this.decode(changes?)))
    }
}

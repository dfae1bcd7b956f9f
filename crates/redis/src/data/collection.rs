//! Code shared by all collection types.
//!
//! A small collection is [packed](super::packed) into its head. A larger one has a row per element, at home or wherever
//! its [placement](super::placement) says. The types see both as [`Rows`].

use std::{collections::HashSet, rc::Rc};

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use bytes::Bytes;
use coracle_level::{
    Expiry,
    procedure::{Effect, elements_prefix},
};

use super::{
    Db, Failure, Head, Kind, Packed, Placement, Result, Rows, Scan, keys,
    placement::{ELEMENT, INDEX},
    relocation,
    rows::{Proof, Storage},
    sorted_set,
};
use crate::error;

/// Maximum name length that is stored in full in a row key. The store permits 64 KiB keys.
pub(super) const NAME_BYTES_MAX: usize = 48 << 10;
/// Prefix for index rows that hold longer names, by hash.
pub(crate) const LONG_NAMES: &[u8] = b"#";

/// An open collection. Changes to its length and metadata take effect with [`Collection::save`], so a command that
/// uses the same key twice must save it before it opens it again.
pub(crate) struct Collection {
    /// The client's key.
    name: Bytes,
    /// The store key.
    pub(super) key: Bytes,
    /// The metadata, with the length that the collection had when it was opened.
    pub(super) head: Head,
    /// The length, or `None` for a hash or set with a marker that has not been counted.
    pub(super) len: Option<u64>,
    /// Whether the key has a marker instead of a head.
    pub(super) has_marker: bool,
    /// Whether the collection replaces whatever its key holds.
    pub(super) is_created: bool,
    pub(super) elements: Rows,
}

impl Collection {
    /// Opens a collection. Fails with `WRONGTYPE` if the key has another type.
    pub(crate) fn open(db: &mut Db<'_>, kind: Kind, name: &Bytes) -> Result<Option<Collection>> {
        match db.value(name)? {
            None => Ok(None),
            Some(value) if Kind::of(&value) == Some(kind) => Collection::load(db, kind, name, &value).map(Some),
            Some(_) => Err(error::wrong_type().into()),
        }
    }

    pub(crate) fn open_or_create(db: &mut Db<'_>, kind: Kind, name: &Bytes) -> Result<Collection> {
        Collection::open(db, kind, name)?.map_or_else(|| Collection::create(db, kind, name), Ok)
    }

    /// Starts an empty collection, which replaces the key's value and expiry when it is saved. Read everything that is
    /// needed from the old value first.
    pub(crate) fn create(db: &mut Db<'_>, kind: Kind, name: &Bytes) -> Result<Collection> {
        let key = db.locate(name, true)?;
        let head = new_head(kind, false);
        let prefix = Bytes::from(element_prefix(head.kind, &key, Some(&head)));
        let storage =
            (db.settings.has_third_layout && kind != Kind::Stream).then(|| Storage::packed(Packed::new(kind)));
        db.changes.created.extend(storage.is_none().then(|| prefix.clone()));
        let elements = Rows { prefix, is_new: true, proof: Proof::Head, storage: storage.map(Rc::new) };
        let name = name.clone();
        Ok(Collection { name, key, head, len: Some(0), has_marker: false, is_created: true, elements })
    }

    pub(super) fn load(db: &mut Db<'_>, kind: Kind, name: &Bytes, value: &Bytes) -> Result<Collection> {
        let key = db.locate(name, false)?;
        let head = Head::decode(value);
        let has_marker = head.is_none();
        let len = head.as_ref().map(|head| head.len);
        if has_marker && *value != kind.marker() {
            return Err(Failure::inconsistent());
        }
        let mut head = head.unwrap_or_else(|| new_head(kind, true));
        let packed = head.packed.take();
        if packed.is_some() {
            head.version = new_head(kind, false).version;
        } else if !has_marker {
            relocation::check_owner(db, &key, head.version)?;
        }
        let prefix = Bytes::from(element_prefix(head.kind, &key, Some(&head)));
        // With a head, the worst case is a store read that finds nothing. With a marker, the store may hold stale rows.
        let recent = if has_marker { usize::MAX } else { 4 };
        let is_new = packed.is_some() || db.changes.created.iter().rev().take(recent).any(|created| *created == prefix);
        let storage = if head.placement.is_empty() {
            packed.map(Storage::packed)
        } else {
            Some(Storage::placed(relocation::load(db, &key, &head)?, prefix.len(), None))
        };
        let proof = if has_marker { Proof::Marker } else { Proof::Head };
        let name = name.clone();
        let elements = Rows { prefix, is_new, proof, storage: storage.map(Rc::new) };
        let mut collection = Collection { name, key, head, len, has_marker, is_created: false, elements };
        if has_marker {
            collection.read_summary(db)?;
        }
        Ok(collection)
    }

    pub(crate) fn is_packed(&self) -> bool {
        self.elements.with_packed(|_| ()).is_some()
    }

    /// Returns the placement, unless the collection was settled when it was opened and still is.
    pub(super) fn placement(&self) -> Option<&Placement> {
        self.elements.storage.as_ref()?.placement.as_ref().map(|(placement, _)| placement)
    }

    pub(crate) fn kind(&self) -> Kind {
        self.head.kind
    }

    /// Returns the client's key.
    pub(crate) fn name(&self) -> &Bytes {
        &self.name
    }

    /// Returns the number of elements. This takes constant time, except for a hash or set in the first layout.
    pub(crate) fn len(&mut self, db: &mut Db<'_>) -> Result<u64> {
        let len = match self.len {
            Some(len) => len,
            None => self.elements.scan(.., false).expecting(usize::MAX).skip(db, u64::MAX)?,
        };
        Ok(*self.len.insert(len))
    }

    /// Records that elements were added or removed.
    pub(crate) fn grow(&mut self, elements: i64) {
        self.len = self.len.map(|len| len.saturating_add_signed(elements));
    }

    /// Returns the type-specific metadata, which is initially empty. The first layout stores it only for lists.
    pub(crate) fn extra(&self) -> &Bytes {
        &self.head.extra
    }

    pub(crate) fn set_extra(&mut self, extra: impl Into<Bytes>) {
        self.head.extra = extra.into();
    }

    /// Returns the element rows, which are the same in all layouts. Lists and sorted sets must not use the empty
    /// suffix.
    pub(crate) fn elements(&self) -> &Rows {
        &self.elements
    }

    /// Scans all elements of a hash or set, in Redis's order as long as they are packed.
    pub(crate) fn scan(&self) -> Scan {
        let packed = self.elements.with_packed(|packed| packed.stored_rows().collect());
        packed.map_or_else(|| self.elements.scan(.., false).expecting(128), Scan::over)
    }

    /// Returns the index rows for reading. Suffixes that start with `#` are reserved.
    pub(crate) fn index(&self) -> Rows {
        let prefix = Bytes::from([&elements_prefix(&self.key, self.head.version)[..], &[INDEX]].concat());
        let storage = self.placement().map(|it| Rc::new(Storage::placed(it.clone(), prefix.len(), None)));
        Rows { prefix, is_new: self.elements.is_new || !self.head.has_index, proof: Proof::Head, storage }
    }

    /// Returns the index rows for writing. A collection that has them is not packed when it is saved.
    pub(crate) fn index_mut(&mut self) -> Rows {
        self.head.has_index = true;
        self.index()
    }

    /// Encodes a field or member name for use in a row suffix. Very long names are truncated and hashed, so they sort
    /// only by their prefix.
    pub(crate) fn encode_name(name: &Bytes) -> Bytes {
        match name.get(..NAME_BYTES_MAX) {
            Some(start) if name.len() > NAME_BYTES_MAX => [start, digest(&SHA256, name).as_ref()].concat().into(),
            _ => name.clone(),
        }
    }

    /// Reverses [`Collection::encode_name`].
    pub(crate) fn decode_name(&self, db: &mut Db<'_>, encoded: Bytes) -> Result<Bytes> {
        let Some(row) = long_name_row(&encoded) else { return Ok(encoded) };
        let name = self.index().get(db, &row)?.ok_or_else(Failure::inconsistent)?;
        db.keep(name.len())?;
        Ok(name)
    }

    /// Counts a new named element, and stores its name if the encoded form is truncated.
    pub(crate) fn add_name(&mut self, db: &mut Db<'_>, name: &Bytes, encoded: &[u8]) -> Result<()> {
        self.grow(1);
        let Some(row) = long_name_row(encoded) else { return Ok(()) };
        self.index_mut().put(db, &row, name.clone())
    }

    /// Undoes [`Collection::add_name`].
    pub(crate) fn remove_name(&mut self, db: &mut Db<'_>, encoded: &[u8]) -> Result<()> {
        self.grow(-1);
        long_name_row(encoded).map_or(Ok(()), |row| self.index().delete(db, &row))
    }

    /// Copies all rows to `target`, a newly created collection with the same type, and saves it.
    pub(crate) fn copy_to(&mut self, db: &mut Db<'_>, mut target: Collection) -> Result<()> {
        (target.len, target.head.extra) = (Some(self.len(db)?), self.head.extra.clone());
        let mut stale_names = HashSet::new();
        let mut scan = if self.kind() == Kind::SortedSet { self.elements.scan(.., false) } else { self.scan() };
        while let Some((suffix, value)) = scan.next(db)? {
            if sorted_set::is_stale(db, self, &suffix, &value)? {
                stale_names.extend(long_name_row(&suffix[sorted_set::NAMES_START.len()..]));
            } else if !self.is_summary(&suffix) {
                target.elements.put(db, &suffix, value)?;
            }
        }
        if self.head.has_index {
            let index = target.index_mut();
            let mut scan = self.index().scan(.., false);
            while let Some((suffix, value)) = scan.next(db)? {
                if !stale_names.contains(&suffix[..]) {
                    index.put(db, &suffix, value)?;
                }
            }
        }
        target.save(db)
    }

    /// Stores the length and the metadata, which counts as a change for `WATCH`. An empty collection other than a
    /// stream is deleted, and emits `del` if its key existed. This converts a marker.
    pub(crate) fn save(mut self, db: &mut Db<'_>) -> Result<()> {
        db.check_access(&self.key, true)?;
        if let Some(is_written) = self.elements.storage.as_ref().and_then(|storage| storage.change.get()) {
            db.notify_change(self.head.kind, &self.name, is_written);
        }
        let len = self.len(db)?;
        if len == 0 && self.head.kind != Kind::Stream {
            return self.remove(db);
        }
        if self.has_marker {
            self.delete_summary(db)?;
        }
        let packed_bytes = self.elements.with_packed(|packed| self.head.packed_bytes(packed));
        if self.head.has_index || packed_bytes.is_some_and(|bytes| !db.may_pack(&self.key, bytes, self.is_created)) {
            self.elements.unpack(db)?;
        }
        self.repay(db, len.saturating_sub(self.head.len))?;
        let packed = self.elements.with_packed(|packed| packed.clone());
        if packed.is_some() && len < self.head.len {
            db.mark_removal()?;
        }
        let value = Head { stamp: fastrand::u64(..), len, packed, ..self.head }.encode();
        if self.is_created {
            db.replace(self.key, Effect::Put(value, Expiry::Never))
        } else {
            db.write_row(self.key, Effect::Put(value, Expiry::Keep))
        }
    }

    pub(super) fn remove(self, db: &mut Db<'_>) -> Result<()> {
        if db.read_row(&self.key)?.is_some() {
            db.notify(b'g', "del", &self.name);
        }
        // Queues are drained all the time, and leave no rows to garbage-collect.
        let stored = db.seen.get(&self.key).and_then(|seen| Head::decode(seen.value.as_ref()?));
        let has_more_rows = self.head.is_in_place || self.head.has_index || self.placement().is_some();
        if !has_more_rows && stored.is_some_and(|it| it.version == self.head.version) {
            return db.write_row(self.key, Effect::Release);
        }
        db.discard(&elements_prefix(&self.key, self.head.version));
        if self.head.is_in_place {
            db.discard(&keys::first_layout_prefix(self.head.kind, &self.key));
        }
        if db.read_row(&self.key)?.is_some() { db.replace(self.key, Effect::Delete) } else { Ok(()) }
    }
}

pub(crate) fn new_head(kind: Kind, is_in_place: bool) -> Head {
    // Keyspace events need an element row's type even after its head is gone.
    let version = fastrand::u64(..) << 8 | u64::from(kind.letter());
    Head { is_in_place, ..Head::empty(kind, version) }
}

/// Returns the prefix of a collection's element rows, which its placement may redirect. A collection without a head
/// uses the first layout.
pub(crate) fn element_prefix(kind: Kind, key: &[u8], head: Option<&Head>) -> Vec<u8> {
    let Some(head) = head.filter(|head| !head.is_in_place || !head.placement.is_empty()) else {
        return keys::first_layout_prefix(kind, key);
    };
    let mut prefix = elements_prefix(key, head.version);
    prefix.push(ELEMENT);
    prefix
}

/// Returns the index row suffix that holds the full name, if the encoded form is truncated.
pub(crate) fn long_name_row(encoded: &[u8]) -> Option<Vec<u8>> {
    let hash = encoded.get(NAME_BYTES_MAX..).filter(|hash| hash.len() == SHA256_OUTPUT_LEN)?;
    Some([LONG_NAMES, hash].concat())
}

//! Code shared by all collection types. Only this module knows the differences between the two layouts.

use bytes::Bytes;
use coracle_kv::{
    Expiry,
    collections::ListPositions,
    procedure::{Effect, elements_prefix},
};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};

use super::{Db, Failure, Head, Kind, Layout, Result, Rows, keys, rows::Proof};
use crate::{error, number};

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
    key: Bytes,
    /// The metadata. Its length is not used.
    head: Head,
    /// The length, or `None` for a hash or set with a marker that has not been counted.
    len: Option<u64>,
    /// Whether the key has a marker instead of a head.
    has_marker: bool,
    /// Whether elements were removed while the length was unknown.
    may_be_empty: bool,
    /// Whether the collection replaces whatever its key holds.
    is_created: bool,
    elements: Rows,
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
        if kind == Kind::Stream {
            db.require_format("streams")?;
        }
        let (key, has_marker) = (db.locate(name, true)?, db.settings.layout == Layout::First);
        let head = new_head(kind, has_marker);
        let prefix = Bytes::from(element_prefix(head.kind, &key, Some(&head)));
        if has_marker {
            db.discard(&prefix);
        }
        db.changes.created.push(prefix.clone());
        let elements = Rows { prefix, is_new: true, proof: Proof::Head };
        let name = name.clone();
        Ok(Collection { name, key, head, len: Some(0), has_marker, may_be_empty: false, is_created: true, elements })
    }

    pub(super) fn load(db: &mut Db<'_>, kind: Kind, name: &Bytes, value: &Bytes) -> Result<Collection> {
        let (key, head) = (db.locate(name, false)?, Head::decode(value));
        let (has_marker, mut len) = (head.is_none(), head.as_ref().map(|head| head.len));
        let mut head = head.unwrap_or_else(|| new_head(kind, true));
        let prefix = Bytes::from(element_prefix(head.kind, &key, Some(&head)));
        // With a head, the worst case is a store read that finds nothing. With a marker, the store may hold stale rows.
        let recent = if has_marker { usize::MAX } else { 4 };
        let is_new = db.changes.created.iter().rev().take(recent).any(|created| *created == prefix);
        let elements = Rows { prefix, is_new, proof: if has_marker { Proof::Marker } else { Proof::Head } };
        if has_marker && kind == Kind::List {
            let positions = ListPositions::decode(&elements.get(db, b"")?.unwrap_or_default());
            head.extra = Bytes::copy_from_slice(&positions.range().start.to_be_bytes());
            len = Some(positions.len().unsigned_abs());
        } else if has_marker && kind == Kind::SortedSet {
            len = Some(elements.get(db, b"")?.and_then(|count| number::integer(&count)).map_or(0, i64::unsigned_abs));
        }
        let name = name.clone();
        Ok(Collection { name, key, head, len, has_marker, may_be_empty: false, is_created: false, elements })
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
        self.may_be_empty |= elements < 0;
    }

    /// Returns the type-specific metadata, which is initially empty. For a list, it is the first element's position
    /// (i64). The first layout stores it only for lists.
    pub(crate) fn extra(&self) -> &Bytes {
        &self.head.extra
    }

    pub(crate) fn set_extra(&mut self, extra: impl Into<Bytes>) {
        self.head.extra = extra.into();
    }

    /// Returns the element rows, which are the same in both layouts. Lists and sorted sets must not use the empty
    /// suffix.
    pub(crate) fn elements(&self) -> &Rows {
        &self.elements
    }

    /// Returns the index rows for reading. Suffixes that start with `#` are reserved.
    pub(crate) fn index(&self) -> Rows {
        let prefix = [&elements_prefix(&self.key, self.head.version)[..], b"i"].concat().into();
        Rows { prefix, is_new: self.elements.is_new || !self.head.has_index, proof: Proof::Head }
    }

    /// Returns the index rows for writing, or `None` before cluster format 9.
    pub(crate) fn index_mut(&mut self, db: &Db<'_>) -> Option<Rows> {
        if self.has_marker && db.settings.layout == Layout::First {
            return None;
        }
        self.head.has_index = true;
        Some(self.index())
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
        match self.index_mut(db) {
            Some(index) => index.put(db, &row, name.clone()),
            None => db.require_format("long names"),
        }
    }

    /// Undoes [`Collection::add_name`].
    pub(crate) fn remove_name(&mut self, db: &mut Db<'_>, encoded: &[u8]) -> Result<()> {
        self.grow(-1);
        long_name_row(encoded).map_or(Ok(()), |row| self.index().delete(db, &row))
    }

    /// Copies all rows to `target`, a newly created collection with the same type, and saves it.
    pub(crate) fn copy_to(&mut self, db: &mut Db<'_>, mut target: Collection) -> Result<()> {
        (target.len, target.head.extra) = (Some(self.len(db)?), self.head.extra.clone());
        let has_summary = matches!(self.head.kind, Kind::List | Kind::SortedSet);
        let index = self.head.has_index.then(|| target.index_mut(db)).flatten().map(|index| (self.index(), index));
        for (source, copy) in [(self.elements.clone(), target.elements.clone())].into_iter().chain(index) {
            let mut scan = source.scan(.., false);
            while let Some((suffix, value)) = scan.next(db)? {
                if !(has_summary && suffix.is_empty()) {
                    copy.put(db, &suffix, value)?;
                }
            }
        }
        target.save(db)
    }

    /// Stores the length and the metadata, which counts as a change for `WATCH`. An empty collection other than a
    /// stream is deleted, and emits `del` if its key existed. From cluster format 9 on, this converts a marker.
    pub(crate) fn save(mut self, db: &mut Db<'_>) -> Result<()> {
        db.check_access(&self.key, true)?;
        let keeps_marker = self.has_marker && db.settings.layout == Layout::First;
        let is_empty = match self.len {
            None if keeps_marker => self.may_be_empty && self.elements.scan(.., false).take(db, 1)?.is_empty(),
            _ => self.len(db)? == 0,
        };
        if is_empty && self.head.kind != Kind::Stream {
            return self.remove(db);
        }
        let len = self.len.unwrap_or_default();
        let value = if keeps_marker {
            self.write_summary(db, len)?;
            self.head.kind.marker()
        } else {
            if self.has_marker && matches!(self.head.kind, Kind::List | Kind::SortedSet) {
                self.elements.delete(db, b"")?;
            }
            Head { stamp: fastrand::u64(..), len, ..self.head }.encode()
        };
        match (self.is_created, keeps_marker) {
            (true, _) => db.replace(self.key, Effect::Put(value, Expiry::Never)),
            (false, false) => db.write_row(self.key, Effect::Put(value, Expiry::Keep)),
            (false, true) => Ok(()),
        }
    }

    /// Writes the row in which the first layout keeps a list's positions or a sorted set's size.
    fn write_summary(&self, db: &mut Db<'_>, len: u64) -> Result<()> {
        match self.head.kind {
            Kind::List => {
                let first = self.head.extra.first_chunk().map_or(0, |first| i64::from_be_bytes(*first));
                let ends = [first, first.saturating_add_unsigned(len)].map(|end| ListPositions::key(b"", end));
                self.elements.put(db, b"", ends.concat())
            }
            Kind::SortedSet => self.elements.put(db, b"", len.to_string()),
            _ => Ok(()),
        }
    }

    fn remove(self, db: &mut Db<'_>) -> Result<()> {
        if db.read_row(&self.key)?.is_some() {
            db.notify(b'g', "del", &self.name);
        }
        // Queues are drained all the time, and leave no rows to garbage-collect.
        let stored = db.seen.get(&self.key).and_then(|seen| Head::decode(seen.value.as_ref()?));
        if !self.head.is_in_place && !self.head.has_index && stored.is_some_and(|it| it.version == self.head.version) {
            return db.write_row(self.key, Effect::Release);
        }
        db.discard(&elements_prefix(&self.key, self.head.version));
        if self.head.is_in_place {
            db.discard(&self.elements.prefix);
        }
        if db.read_row(&self.key)?.is_some() { db.replace(self.key, Effect::Delete) } else { Ok(()) }
    }
}

pub(crate) fn new_head(kind: Kind, is_in_place: bool) -> Head {
    // Keyspace events need an element row's type even after its head is gone.
    let version = fastrand::u64(..) << 8 | u64::from(kind.letter());
    Head { kind, version, stamp: 0, len: 0, is_in_place, has_index: false, extra: Bytes::new() }
}

/// Returns the prefix of a collection's element rows. A collection without a head uses the first layout.
pub(crate) fn element_prefix(kind: Kind, key: &[u8], head: Option<&Head>) -> Vec<u8> {
    let Some(head) = head.filter(|head| !head.is_in_place) else { return keys::first_layout_prefix(kind, key) };
    let mut prefix = elements_prefix(key, head.version);
    prefix.push(b'e');
    prefix
}

/// Returns the index row suffix that holds the full name, if the encoded form is truncated.
pub(crate) fn long_name_row(encoded: &[u8]) -> Option<Vec<u8>> {
    let hash = encoded.get(NAME_BYTES_MAX..).filter(|hash| hash.len() == SHA256_OUTPUT_LEN)?;
    Some([LONG_NAMES, hash].concat())
}

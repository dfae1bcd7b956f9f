//! Collections whose key holds a marker instead of a head.
//!
//! A list keeps its positions, and a sorted set its size, in a summary row with the empty suffix. A hash or set has to
//! be counted. From cluster format 9 on, the first change replaces the marker with a head.

use bytes::Bytes;
use coracle_kv::{Expiry, collections::ListPositions, procedure::Effect};

use crate::{
    data::{Collection, Db, Kind, Result, list},
    number,
};

impl Collection {
    fn has_summary(&self) -> bool {
        matches!(self.kind(), Kind::List | Kind::SortedSet)
    }

    /// Returns whether an element row is a summary. A collection with a head may also have one left.
    pub(in crate::data) fn is_summary(&self, suffix: &[u8]) -> bool {
        suffix.is_empty() && self.has_summary()
    }

    pub(in crate::data) fn read_summary(&mut self, db: &mut Db<'_>) -> Result<()> {
        if !self.has_summary() {
            return Ok(());
        }
        let summary = self.elements.get(db, b"")?.unwrap_or_default();
        self.len = Some(if self.kind() == Kind::List {
            let positions = ListPositions::decode(&summary);
            self.set_extra(Bytes::copy_from_slice(&positions.range().start.to_be_bytes()));
            positions.len().unsigned_abs()
        } else {
            number::integer(&summary).map_or(0, i64::unsigned_abs)
        });
        Ok(())
    }

    pub(in crate::data) fn delete_summary(&self, db: &mut Db<'_>) -> Result<()> {
        if self.has_summary() { self.elements.delete(db, b"") } else { Ok(()) }
    }

    /// Saves a collection before cluster format 9.
    pub(in crate::data) fn save_marker(self, db: &mut Db<'_>) -> Result<()> {
        let is_empty = match self.len {
            None => self.may_be_empty && self.elements.scan(.., false).take(db, 1)?.is_empty(),
            Some(len) => len == 0,
        };
        if is_empty {
            return self.remove(db);
        }
        let len = self.len.unwrap_or_default();
        if self.kind() == Kind::List {
            let first = list::first_position(self.extra());
            let ends = [first, first.saturating_add_unsigned(len)].map(|end| ListPositions::key(b"", end));
            self.elements.put(db, b"", ends.concat())?;
        } else if self.kind() == Kind::SortedSet {
            self.elements.put(db, b"", len.to_string())?;
        }
        let marker = Effect::Put(self.kind().marker(), Expiry::Never);
        if self.is_created { db.replace(self.key, marker) } else { Ok(()) }
    }
}

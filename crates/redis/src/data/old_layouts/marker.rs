//! Collections whose key holds a marker instead of a head.
//!
//! A list keeps its positions, and a sorted set its size, in a summary row with the empty suffix. A hash or set has to
//! be counted. The first change replaces the marker with a head.

use bytes::Bytes;
use coracle_level::collections::ListPositions;

use crate::{
    data::{Collection, Db, Kind, Result},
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
}

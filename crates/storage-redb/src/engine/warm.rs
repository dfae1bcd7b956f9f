//! Reads a group's rows into the page cache after a start, so that later reads need not wait for the device.

use std::{ops::Bound, sync::Arc};

use coracle_storage::Result;
use redb::ReadableTable;

use super::{Shared, group::Group};
use crate::{database::Part, row};

/// Row bytes that one step reads. The commit thread does its other work between steps.
const STEP_BYTES: usize = 8 << 20;

impl Shared {
    /// Reads a group's next rows, if the database fits in the cache. Requeues the group if more remain.
    pub(crate) fn continue_warming(&self, group: &Arc<Group>) -> Result<()> {
        let Some(from) = group.lock().cold_from.clone().filter(|_| self.is_cached()) else { return Ok(()) };
        let view = self.database.view().map_err(|error| self.fail(error))?;
        let mut pointers = Vec::new();
        let next = self.read("read the data", || {
            let (Some(table), mut bytes) = (view.table(group.id, Part::Rows)?, 0) else { return Ok(None) };
            for row in table.range((Bound::Included(&from[..]), Bound::Unbounded))? {
                let (key, value) = row?;
                if bytes >= STEP_BYTES {
                    return Ok(Some(key.value().to_vec()));
                }
                bytes += key.value().len() + value.value().len();
                if let Some(pointer) = row::pointer(key.value(), value.value()) {
                    bytes += pointer.len as usize;
                    pointers.push((key.value().to_vec(), pointer));
                }
            }
            Ok(None)
        })?;
        let mut value = Vec::new();
        pointers
            .iter()
            .try_for_each(|(key, pointer)| self.database.values.read(key, *pointer, &mut value))
            .map_err(|error| self.fail(error))?;
        let is_done = next.is_none();
        group.lock().cold_from = next;
        if !is_done {
            self.queue_commit(group);
        }
        Ok(())
    }
}

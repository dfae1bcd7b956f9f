//! Deletes a group's data. The maintenance thread then shrinks the file, if enough of it has become free.

use std::sync::Arc;

use coracle_core::GroupId;
use coracle_storage::Result;
use redb::ReadableTable;

use super::{Shared, group::Group};
use crate::database::{Part, usage::row_bytes};

impl Shared {
    /// Durably deletes a group's tables. Its handles no longer accept writes.
    pub(crate) fn delete_group(&self, id: GroupId) -> Result<()> {
        if let Some(group) = self.open_group(id) {
            self.discard_changes(&group)?;
        }
        // Dropping a table visits all its pages, and no other group can commit meanwhile.
        for part in [Part::Incoming, Part::Rows] {
            let is_large = || self.database.writer().usage.table_bytes(&part.name(id)) > self.pacing.drop_bytes;
            while is_large() && self.delete_first_rows(id, part)? {}
        }
        self.transact("delete a group", |transaction| transaction.delete_group(id))?;
        self.forget_group(id);
        self.close_tables();
        Ok(())
    }

    /// Drops a group's buffer, rejects further writes, and waits until the commit thread is done with the group.
    pub(crate) fn discard_changes(&self, group: &Arc<Group>) -> Result<()> {
        let mut layers = group.lock();
        self.check()?;
        layers.begin_replacing();
        self.request_merge(group, &mut layers);
        while !layers.frozen.is_empty() {
            layers = group.wait(layers);
            self.check()?;
        }
        layers.committed = layers.written;
        Ok(())
    }

    /// Deletes as many leading rows from a table as fit in a short transaction. Returns whether there were any.
    fn delete_first_rows(&self, id: GroupId, part: Part) -> Result<bool> {
        let view = self.database.view().map_err(|error| self.fail(error))?;
        let keys = self.read("read the data", move || {
            let mut keys = Vec::new();
            let mut bytes = 0;
            let Some(table) = view.table(id, part)? else { return Ok(keys) };
            for row in table.iter()? {
                let (key, row) = row?;
                bytes += row_bytes(key.value(), row.value());
                keys.push(key.value().to_vec());
                if bytes >= self.pacing.copy_bytes {
                    break;
                }
            }
            Ok(keys)
        })?;
        let rows = keys.iter().map(|key| (&key[..], None));
        self.transact("delete a group", |transaction| transaction.change(id, part, rows))?;
        self.close_tables();
        Ok(!keys.is_empty())
    }
}

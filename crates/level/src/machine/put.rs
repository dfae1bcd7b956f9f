//! Fast path for a transaction with a single put, which most commands are.

use coracle_core::Index;
use coracle_storage::Result;

use super::{
    LevelMachine,
    head::{KeyExpiry, ValueHead},
    layout,
};
use crate::Revision;

impl LevelMachine {
    /// Writes a put directly to the store, which looks up the key only once. Returns `false`, without any change, if the put must go through the batch.
    ///
    /// If there are unwritten changes, such as a session's, the put is staged, so that it becomes durable together with them (C7, C22).
    /// Three cases need the batch:
    ///
    /// - The batch already changes the key.
    /// - A pinned revision needs the old value, which then becomes history.
    /// - The key expires, so that other rows change with it.
    pub(super) fn put_directly(&mut self, index: u64, key: &[u8], value: &[u8]) -> Result<bool> {
        let is_staged = !self.batch.is_empty() || self.sessions.is_dirty();
        let mut row = std::mem::take(&mut self.row);
        layout::write_data_key(key, &mut row);
        let mut outcome = Ok(());
        let mut written = None;
        let mut make = |bytes: Option<&[u8]>, out: &mut Vec<u8>| match bytes
            .map(|bytes| ValueHead::decode(&row, bytes))
            .transpose()
        {
            Ok(before) => {
                let before = before.map(|(head, _)| head);
                let needs_batch =
                    |before: ValueHead| before.expiry != KeyExpiry::Never || self.is_needed(before.modified, index);
                if before.is_some_and(needs_batch) {
                    return false;
                }
                let head = ValueHead::after(before, Revision(index), KeyExpiry::Never);
                head.put(value, out);
                written = Some(head);
                true
            }
            Err(error) => {
                outcome = Err(error);
                false
            }
        };
        let is_written = match is_staged {
            false => self.kv.update(&row, Index(index), &mut make),
            true if self.batch.row(&row).is_some() => Ok(false),
            true => self.kv.stage(&row, &mut make),
        };
        if is_staged && written.is_some() {
            self.batch.count_staged(row.len() + value.len());
        }
        self.row = row;
        if let (Ok(true), Some(head)) = (&is_written, written)
            && self.changes.is_on()
        {
            self.changes.put(head.created, head.version);
        }
        outcome.and(is_written)
    }
}

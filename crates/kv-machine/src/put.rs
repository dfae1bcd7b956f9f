//! Fast path for single-put transactions, the most common command.

use coracle_core::{ClusterFormat::V0_1_2, Index};
use coracle_kv::{Limits, Revision};
use coracle_storage::Result;

use super::{
    LevelMachine,
    head::{KeyExpiry, ValueHead},
    layout, size,
};

impl LevelMachine {
    /// Writes a put directly to the store, which looks up the key only once. Returns `false`, without any change, if
    /// the put must go through the batch.
    ///
    /// If there are unwritten changes, such as to a session or the data size, the put is staged so that it becomes
    /// durable together with them (C7, C22). These cases need the batch:
    ///
    /// - History is enabled, or a range is hidden.
    /// - The batch already changes the key.
    /// - A pinned revision needs the old value, which then becomes history.
    /// - The key expires or holds a collection, so that other rows change with it.
    /// - The put may need an error, because it exceeds the quota or a limit, or writes a collection's element.
    /// - Procedures are reading, and would see the put before the batch's earlier changes.
    pub(super) fn put_directly(&mut self, index: u64, key: &[u8], value: &[u8]) -> Result<bool> {
        let is_tracked = self.past.history.is_enabled() || !self.past.hidden.is_empty();
        if is_tracked || self.batch.has_data() && self.procedures.is_used() {
            return Ok(false);
        }
        if self.is_element(key) || Limits::CEILING.check_lengths([(key, value.len())].into_iter()).is_err() {
            return Ok(false);
        }
        let stores_size = self.format >= V0_1_2 && self.batch.keeps_tables();
        let is_staged = stores_size || !self.batch.is_empty() || self.sessions.is_dirty();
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
                let needs_batch = |before: ValueHead| {
                    before.expiry != KeyExpiry::Never
                        || before.collection.is_some()
                        || self.past.is_needed(before.modified, index)
                };
                let head = ValueHead::after(before, Revision(index), KeyExpiry::Never, value);
                if before.is_some_and(needs_batch) || !self.size.allows(size::growth(&row, before, Some(head))) {
                    return false;
                }
                head.put(value, out);
                written = Some((before, head));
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
        if let (Ok(true), Some((before, head))) = (&is_written, written) {
            self.record(&row, before, Some(head));
            if self.past.changes.is_on() {
                self.past.changes.put(head.created, head.version);
            }
        }
        self.row = row;
        outcome.and(is_written)
    }
}

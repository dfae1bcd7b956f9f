//! The in-memory tables that are mirrored in rows, and the single list that registers them.

use bytes::Bytes;
use coracle_core::{ClusterFormat, LogTime};
use coracle_storage::{KvStore, Result};

use super::{
    LevelMachine,
    batch::Batch,
    collections::{garbage::Garbage, key_counts::KeyCounts},
    comparison::Comparisons,
    expiry::Expiry,
    head::ValueHead,
    layout,
    past::{
        deletions::Deletions,
        hidden::Hidden,
        history::{Blocks, History},
        pins::SharedPins,
    },
    sessions::Sessions,
    size::Size,
    users::Users,
};

/// A row's key and value.
pub(crate) type Row = (Bytes, Bytes);

/// A state machine subsystem. Each is registered in the `tables!` list below.
pub(crate) trait Table {
    /// The kinds of rows that the table holds completely in memory. A non-durable store deletes them after loading.
    const MIRRORED_KINDS: &[u8];

    /// Replaces the contents with the stored rows, when a state is opened or installed.
    fn load(&mut self, kv: &dyn KvStore) -> Result<()>;

    /// Adds any deferred changes to the batch.
    fn write(&mut self, _batch: &mut Batch) {}

    /// Follows the cluster format, after [`load`](Table::load) and at each upgrade.
    fn set_format(&mut self, _format: ClusterFormat, _batch: &mut Batch) {}

    /// Follows a change to the current value in `row`. `None` means that the key is absent.
    fn record(&mut self, _row: &[u8], _before: Option<ValueHead>, _after: Option<ValueHead>) {}

    /// Returns when the table next needs a time entry, given the log time `now`.
    fn next_work(&self, _now: LogTime, _format: ClusterFormat) -> Option<LogTime> {
        None
    }

    /// Returns the rows for a snapshot or a hash. They must be the same on all replicas.
    fn rows(&self, format: ClusterFormat) -> impl Iterator<Item = Row> + Send + use<Self>;

    /// Returns whether a snapshot's row is consistent with its revision, or `None` if the row is not this table's.
    fn check(row: &[u8], value: &Bytes, snapshot: SnapshotInfo) -> Result<Option<bool>>;
}

/// The revision and cluster format for the snapshot being read.
#[derive(Clone, Copy)]
pub(crate) struct SnapshotInfo {
    pub(crate) revision: u64,
    pub(crate) format: ClusterFormat,
}

impl SnapshotInfo {
    /// Rejects a row that only exists from `format` on. Otherwise passes `is_consistent` through.
    pub(crate) fn since(self, format: ClusterFormat, row: &[u8], is_consistent: bool) -> Result<bool> {
        if self.format < format {
            return Err(layout::damaged(row, "row type not allowed in the snapshot's cluster format"));
        }
        Ok(is_consistent)
    }
}

macro_rules! tables {
    ($($($field:ident).+: $table:ty,)+) => {
        impl LevelMachine {
            pub(super) fn load_tables(&mut self) -> Result<()> {
                $(<$table as Table>::load(&mut self.$($field).+, &*self.kv)?;)+
                Ok(())
            }

            pub(super) fn write_tables(&mut self) {
                $(<$table as Table>::write(&mut self.$($field).+, &mut self.batch);)+
            }

            pub(super) fn set_table_formats(&mut self) {
                $(<$table as Table>::set_format(&mut self.$($field).+, self.format, &mut self.batch);)+
            }

            pub(super) fn record(&mut self, row: &[u8], before: Option<ValueHead>, after: Option<ValueHead>) {
                $(<$table as Table>::record(&mut self.$($field).+, row, before, after);)+
            }

            pub(super) fn next_work(&self) -> Option<LogTime> {
                let now = self.expiry.time();
                [$(<$table as Table>::next_work(&self.$($field).+, now, self.format)),+].into_iter().flatten().min()
            }

            /// Returns the cluster format row, followed by every table's rows.
            pub(super) fn table_rows(&self) -> impl Iterator<Item = Row> + Send + use<> {
                super::format::row(self.format_number).into_iter()$(.chain(<$table as Table>::rows(&self.$($field).+, self.format)))+
            }
        }

        pub(super) fn kinds() -> impl Iterator<Item = u8> {
            [$(<$table>::MIRRORED_KINDS),+].into_iter().flatten().copied()
        }

        /// Calls [`Table::check`] on the table that owns the row, if any.
        pub(super) fn check(row: &[u8], value: &Bytes, snapshot: SnapshotInfo) -> Result<Option<bool>> {
            $(if let checked @ Some(_) = <$table as Table>::check(row, value, snapshot)? {
                return Ok(checked);
            })+
            Ok(None)
        }
    };
}

// Replicas on different releases hash the rows in this order, so new tables go last.
tables! {
    size: Size,
    comparisons: Comparisons,
    key_counts: KeyCounts,
    garbage: Garbage,
    sessions: Sessions,
    past.pins: SharedPins,
    past.deletions: Deletions,
    users: Users,
    past.history: History,
    past.blocks: Blocks,
    expiry: Expiry,
    past.hidden: Hidden,
}

#[cfg(test)]
mod tests {
    #[test]
    fn c29_tables_keep_the_released_order() {
        assert!(super::kinds().collect::<Vec<u8>>().starts_with(b"zvnwsrpguoybtxlm"));
    }
}

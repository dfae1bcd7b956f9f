//! Reclaims hidden rows, which completes their deletion at the revision that hid them.

use std::ops::Bound;

use bytes::Bytes;
use coracle_kv::{Revision, history::Position};
use coracle_storage::Result;

use super::work;
use crate::{
    LevelMachine,
    head::{KeyExpiry, ValueHead},
    internal::probes,
    layout::{self, RangeRows},
    tables::Table,
    transaction::{self, Changes},
};

/// Maximum work that a time entry adds to keep up with writes. The remainder carries over.
const CATCH_UP_MAX: u64 = 20_000;

impl LevelMachine {
    /// Completes the entry at `index`, which has added hidden ranges and recorded its other changes.
    pub(crate) fn finish_hiding(&mut self, index: u64) {
        let past = &mut self.past;
        let Some(clear) = past.hidden.clears_mut().last_mut() else { return };
        clear.changes = past.history.changes_at(index, self.expiry.time());
        past.changes.skip(clear.clone());
        // The ring cannot list the keys, so it restarts, as if they had displaced all others.
        past.deletions.begin(index, &mut self.batch);
        past.hidden.write(&mut self.batch);
        self.expiry.leases.forget_unwritable();
    }

    /// Reclaims the hidden rows that a transaction overwrites or deletes.
    pub(crate) fn reclaim_changed(&mut self, changes: &Changes) -> Result<()> {
        if self.past.hidden.is_empty() {
            return Ok(());
        }
        for (row, change) in changes.iter() {
            if change.before.is_none()
                && change.after.is_some()
                && self.past.hidden.covers(layout::user_key(row))
                && let Some(bytes) = transaction::current(&*self.kv, &self.batch, row, true, |it| {
                    it.map(|it| Bytes::copy_from_slice(it.bytes))
                })?
            {
                probes::HIDDEN_ROW_OVERWRITTEN.reach();
                self.reclaim_row(row.clone(), bytes)?;
            }
        }
        Ok(())
    }

    /// Reclaims the next rows, oldest clear first. All earlier entries must be in the store, and this entry may only
    /// have deleted keys.
    pub(crate) fn reclaim(&mut self) -> Result<()> {
        let hidden = &mut self.past.hidden;
        let catch_up = hidden.owed.min(CATCH_UP_MAX);
        hidden.owed -= catch_up;
        let mut room = hidden.pace.step + catch_up;
        while let Some(clear) = self.past.hidden.clears.first().filter(|_| room > 0) {
            let mut found = Vec::new();
            let mut next = None;
            layout::visit(&*self.kv, clear.ranges[0].data(false), room as usize + 1, |row, bytes| {
                if room == 0 {
                    next = Some(Bytes::copy_from_slice(layout::user_key(row)));
                } else if self.batch.row(row).is_none() {
                    let (head, _) = ValueHead::decode(row, bytes)?;
                    room = room.saturating_sub(work(row, head));
                    probes::RECLAIM_PASSES_NEW_ROW.reach_if(head.modified.0 >= clear.revision);
                    if head.modified.0 < clear.revision {
                        found.push((Bytes::copy_from_slice(row), Bytes::copy_from_slice(bytes)));
                    }
                }
                Ok(next.is_none())
            })?;
            found.into_iter().try_for_each(|(row, bytes)| self.reclaim_row(row, bytes))?;
            self.past.hidden.advance(next);
        }
        self.past.hidden.write(&mut self.batch);
        Ok(())
    }

    /// Does for a hidden row what a commit does for a deletion, except for telling watchers and the deletion ring.
    fn reclaim_row(&mut self, row: Bytes, bytes: Bytes) -> Result<()> {
        let (key, (head, _)) = (layout::user_key(&row), ValueHead::decode(&row, &bytes)?);
        let past = &mut self.past;
        let batch = &mut self.batch;
        let revision = past.hidden.deleted_at(key, head);
        let Some(clear) = past.hidden.clears_mut().iter_mut().find(|clear| Some(clear.revision) == revision) else {
            return Ok(());
        };
        let position = Position { revision: Revision(clear.revision), index: clear.changes };
        clear.changes = clear.changes.saturating_add(1);
        // Otherwise a compaction in this batch would leave a history row that no change row or pin leads to.
        past.pins.set_history(past.history.span());
        past.hidden.saved.add(position, &row, &bytes, batch);
        past.record_reclaimed(position, &row, (head, bytes), batch);
        self.record(&row, Some(head), None);
        self.end_collection(key, Some(head), None);
        self.expiry.set_key(key, head.expiry, KeyExpiry::Never, &mut self.batch);
        self.batch.set(row, None);
        Ok(())
    }
}

impl super::Hidden {
    /// Shortens the first range so that it starts at `next`, or removes it.
    fn advance(&mut self, next: Option<Bytes>) {
        let clears = self.clears_mut();
        match next {
            Some(next) => clears[0].ranges[0].from = Bound::Included(next),
            None if clears[0].ranges.len() > 1 => drop(clears[0].ranges.remove(0)),
            None => {
                clears.remove(0);
                let clears = &self.clears;
                self.survivors.retain(|key| clears.iter().any(|clear| clear.contains(key)));
                self.owed = if self.is_empty() { 0 } else { self.owed };
            }
        }
    }
}

//! Sets a damaged state aside (C31), or gives up a state for lack of space (C35), so that the replica can rebuild it.
//!
//! The replica sends no queries during a rebuild. Watches, users and backups bypass it, so this module hides the
//! incomplete state from them.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use coracle_core::{ClusterFormat::V0_1_1, Index};
use coracle_storage::{Result, SnapshotSource, StorageError};

use super::{LevelMachine, kept_users, layout, snapshot};

/// Tracks damage in the current state, and rebuild progress.
#[derive(Default)]
pub(super) struct Health {
    /// The first damage found, as its location and description. Shared with running backups.
    damage: Arc<OnceLock<(String, String)>>,
    /// Index that a rebuild must reach before the state is published again.
    hidden_until: Option<Index>,
    /// Whether the changes that were published before the rebuild may be wrong.
    are_changes_suspect: bool,
    /// Whether a replica comparison has found that the current state differs from the majority.
    pub(super) has_diverged: bool,
    /// Whether the next rebuild deletes the state instead of setting it aside.
    pub(super) is_given_up: bool,
    /// Whether the store may hold the users of a state that was given up.
    has_kept_users: bool,
    /// The applied index at the last housekeeping.
    tidied_at: Index,
}

impl Health {
    /// Returns whether a rebuild is in progress.
    pub(super) fn is_hidden(&self) -> bool {
        self.hidden_until.is_some()
    }
}

fn check(damage: &OnceLock<(String, String)>) -> Result<()> {
    damage.get().map_or(Ok(()), |(place, what)| Err(StorageError::damaged(place, what)))
}

/// A backup that reports damage to its state machine, and fails if damage is found before it finishes.
struct Backup {
    /// `None` after an error, so that a retry cannot mistake the gap for the end.
    source: Option<snapshot::Source>,
    damage: Arc<OnceLock<(String, String)>>,
}

impl SnapshotSource for Backup {
    fn read(&mut self, bytes_max: usize) -> Result<Option<Bytes>> {
        check(&self.damage)?;
        let mut source = self.source.take().ok_or_else(|| StorageError::Stopped("backup failed".to_owned()))?;
        let piece = source.read(bytes_max).inspect_err(|error| {
            if let StorageError::Damaged { place, what } = error {
                self.damage.get_or_init(|| (place.clone(), what.clone()));
            }
        })?;
        self.source = Some(source);
        Ok(piece)
    }
}

impl LevelMachine {
    pub(super) fn backup(&self) -> Box<dyn SnapshotSource> {
        // A backup omits the history, because a restored cluster starts a new one.
        let source = snapshot::Source::new(self, self.past.pins.pin_for_snapshot(self.applied.0));
        Box::new(Backup { source: Some(source), damage: self.health.damage.clone() })
    }

    pub(super) fn find_damage(&self) -> Result<()> {
        self.kv.check_health().and_then(|()| check(&self.health.damage))
    }

    /// Sets the data aside, or deletes it if it is given up. Continues with an empty state, which stays hidden until
    /// it has reached `required`.
    pub(super) fn start_rebuild(&mut self, reason: &str, required: Index) -> Result<()> {
        let is_given_up = std::mem::take(&mut self.health.is_given_up);
        let required = required.max(self.health.hidden_until.unwrap_or_default());
        // If the store is healthy, the rows themselves are wrong, and may have been for a long time.
        self.health.are_changes_suspect |= self.health.has_diverged || !is_given_up && self.kv.check_health().is_ok();
        std::mem::take(&mut self.health.damage).get_or_init(|| ("the state".to_owned(), reason.to_owned()));
        self.hide_until(Index::MAX);
        // Readers on other threads check their pin after each read, so they never use the empty store.
        self.past.pins.clear();
        if is_given_up {
            // Frees the copies that earlier rebuilds have set aside.
            self.kv.roles().incoming.map_or(Ok(()), |data| data.delete_damaged())?;
        } else if !self.incoming.replace(|_| self.kv.set_aside(reason))? && self.kv.is_durable() {
            let what = "this storage engine cannot keep a copy of damaged data, and the only copy is never deleted";
            return Err(StorageError::Invalid(what.to_owned()));
        }
        self.health.has_diverged = false;
        self.health.has_kept_users = is_given_up;
        let kept = if is_given_up { kept_users::rows(&self.users.feed(), required) } else { Vec::new() };
        // This deletes any remaining data, resets every table, and keeps the feeds.
        self.replace(Index::ZERO, |kv| kv.replace_add(kept))?;
        self.health.hidden_until = Some(required);
        self.publish_if_rebuilt();
        Ok(())
    }

    fn hide_until(&mut self, required: Index) {
        self.health.hidden_until = Some(required);
        self.past.changes.pause();
        self.procedures.hide();
        // An empty user table would admit anonymous clients.
        self.users.feed().set_paused(true);
    }

    /// Publishes the kept users instead of the state's own, if the node has restarted since it gave up its state.
    pub(super) fn resume_hiding(&mut self) -> Result<()> {
        let Some((required, format)) = kept_users::extent(&*self.kv)? else { return Ok(()) };
        self.health.has_kept_users = true;
        if self.applied < required {
            let feed = self.users.feed();
            feed.publish(Arc::new(kept_users::load(&*self.kv)?));
            feed.set_format(format);
            feed.set_stored(true);
            self.hide_until(required);
        }
        Ok(())
    }

    /// Deletes what a lagging replica has kept or received, once the log has made it unnecessary.
    pub(super) fn tidy_after_catching_up(&mut self) -> Result<()> {
        if std::mem::replace(&mut self.health.tidied_at, self.applied) < self.applied {
            self.incoming.end_shortage();
        }
        if !self.health.is_hidden() && std::mem::take(&mut self.health.has_kept_users) {
            layout::delete_all(&*self.kv, kept_users::KEPT, self.applied)?;
        }
        self.incoming.discard_if_obsolete(self.applied)
    }

    /// Publishes the state again once a rebuild has caught up.
    pub(super) fn publish_if_rebuilt(&mut self) {
        if self.health.hidden_until.take_if(|required| self.applied >= *required).is_none() {
            return;
        }
        let feed = self.users.feed();
        feed.set_paused(false);
        feed.set_format(self.format_number);
        self.users.publish_again();
        let keeps_buffer = !std::mem::take(&mut self.health.are_changes_suspect);
        self.past.changes.resume((self.format >= V0_1_1).then_some(self.applied.0), keeps_buffer);
        self.past.publish(self.applied.0);
        self.publish_for_procedures();
    }
}

//! Sets a damaged state aside, so that the replica can rebuild it (C31).
//!
//! The replica sends no queries during a rebuild. Watches, users and backups bypass it, so this module hides the
//! incomplete state from them.

use std::sync::{Arc, OnceLock};

use bytes::{Buf, Bytes, BytesMut};
use coracle_core::{ClusterFormat::V0_1_1, Index};
use coracle_storage::{Rebuild, Result, SnapshotSource, StateMachine, StorageError};

use super::{LevelMachine, snapshot};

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

    /// Only divergence can reach snapshots undetected. Other damage may hit every replica at once, and they must not
    /// all discard their snapshots.
    pub(super) fn rebuild_source(&self) -> Rebuild {
        if self.health.has_diverged { Rebuild::WithoutOwnSnapshots } else { Rebuild::WithOwnSnapshots }
    }

    /// Sets the data aside and continues with an empty state, which stays hidden until it has reached `required`.
    pub(super) fn start_rebuild(&mut self, reason: &str, required: Index) -> Result<()> {
        // If the store is healthy, the rows themselves are wrong, and may have been for a long time.
        self.health.are_changes_suspect |= self.health.has_diverged || self.kv.check_health().is_ok();
        self.health.hidden_until = Some(Index::MAX);
        std::mem::take(&mut self.health.damage).get_or_init(|| ("the state".to_owned(), reason.to_owned()));
        self.past.changes.pause();
        self.procedures.hide();
        // An empty user table would admit anonymous clients.
        self.users.feed().set_paused(true);
        // Readers on other threads check their pin after each read, so they never use the empty store.
        self.past.pins.clear();
        if !self.kv.set_aside(reason)? && self.kv.is_durable() {
            let what = "this storage engine cannot keep a copy of damaged data, and the only copy is never deleted";
            return Err(StorageError::Invalid(what.to_owned()));
        }
        self.health.has_diverged = false;
        // Installing an empty snapshot resets every table, and keeps the feeds.
        let (mut writer, mut empty) = (snapshot::Writer::default(), BytesMut::new());
        writer.write_header(snapshot::FIRST_VERSION, 0, &mut empty);
        writer.write_end(&mut empty);
        self.install(Index::ZERO, &mut empty.reader())?;
        self.health.hidden_until = Some(required);
        self.publish_if_rebuilt();
        Ok(())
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

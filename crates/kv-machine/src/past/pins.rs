//! Pinned revisions, whose old versions the machine retains.
//!
//! Pins held by clients and snapshot readers are local to one replica, and do not survive a restart. Replicated pins
//! come from the log, and expire by log time. Each has a row whose key is `p` and the revision, and whose value is a
//! version byte and the deadline.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use coracle_core::{ClusterFormat, LogTime};
use coracle_kv::{Error, Revision, UserId};
use coracle_storage::{KvStore, Page, Result, StorageError};
use parking_lot::{Mutex, MutexGuard};

use crate::tables::{Row, SnapshotInfo, Table};
use crate::{
    batch::Batch,
    internal::probes,
    layout::{self, RowScan, VERSION, after_version, damaged, numbered_key, parse_numbered},
    owners::{self, Actor},
};

/// Row kind for replicated pins.
pub(crate) const PIN: u8 = b'p';
/// Maximum number of replicated pins, excluding the admin reserve.
const PINS_MAX: usize = 1024;

/// A machine's pinned revisions, shared with snapshot readers on other threads.
#[derive(Debug, Default)]
pub(crate) struct Pins {
    table: Mutex<PinTable>,
    /// Locked while a batch is being written to the store.
    write: Mutex<()>,
}

pub(crate) type SharedPins = Arc<Pins>;

/// Pin counts by revision.
#[derive(Debug, Default)]
struct PinTable {
    /// Revisions that clients have pinned, with the number of users that hold each.
    clients: BTreeMap<u64, u32>,
    /// Client pins by user, since a client may send more releases than it holds pins.
    by_user: BTreeMap<UserId, BTreeMap<u64, u32>>,
    /// The expiry backlog at each revision in `clients` that had keys due but not yet deleted.
    expired_at: BTreeMap<u64, Backlog>,
    /// Pins for snapshot readers and long reads, kept separate from `clients` so that no client can release them.
    snapshots: BTreeMap<u64, u32>,
    /// The history's floor, and a revision after which the store has no changes, while history is enabled.
    history: Option<(u64, u64)>,
    /// Revisions from which readers need all history, even if it is compacted meanwhile.
    retained: BTreeMap<u64, u32>,
    /// Deadlines of replicated pins.
    replicated: BTreeMap<u64, LogTime>,
    /// Owners for the replicated pins that have one.
    owners: BTreeMap<u64, UserId>,
    /// Incremented when an installed snapshot replaces the state, which invalidates all pins.
    generation: u64,
    /// Whether a revision lost its last pin since the last [`Pins::take_released`].
    released: bool,
}

/// The keys that were due at a pinned revision, but not deleted yet.
#[derive(Clone, Copy, Debug)]
struct Backlog {
    time: LogTime,
    /// Whether the revision was in the history, where those keys are visible.
    is_in_history: bool,
}

impl PinTable {
    fn retained_from(&self) -> Option<u64> {
        self.history.map(|(floor, _)| floor).into_iter().chain(self.retained.keys().next().copied()).min()
    }

    /// Adds a pin for a client of `user`, within the actor's share of `max` revisions.
    fn pin_for_client(&mut self, revision: u64, user: UserId, actor: Actor, max: usize) -> coracle_kv::Result<()> {
        let held = self.by_user.get(&user);
        if !held.is_some_and(|held| held.contains_key(&revision)) {
            let others = self.clients.len() - usize::from(self.clients.contains_key(&revision));
            actor.check_quota("holds_max", max, others, |_| held.map_or(0, BTreeMap::len))?;
            *self.clients.entry(revision).or_default() += 1;
        }
        let count = self.by_user.entry(user).or_default().entry(revision).or_default();
        *count = count.saturating_add(1);
        Ok(())
    }

    /// Records that a user no longer holds a revision.
    fn release_client(&mut self, revision: u64) {
        if decrement(&mut self.clients, revision) {
            self.released = true;
            self.expired_at.remove(&revision);
        }
    }
}

impl Pins {
    /// Removes one client pin held by `user`, if there is one.
    pub(crate) fn unpin_for_client(&self, revision: u64, user: UserId) {
        let table = &mut *self.table.lock();
        if table.by_user.get_mut(&user).is_some_and(|held| decrement(held, revision)) {
            table.release_client(revision);
        }
    }

    /// Releases a user's replicated pins, and its client pins on this replica.
    pub(crate) fn release_all_of(&self, user: UserId, batch: &mut Batch) {
        let mut table = self.table.lock();
        for revision in table.by_user.remove(&user).unwrap_or_default().into_keys() {
            table.release_client(revision);
        }
        let owned: Vec<u64> = table.owners.iter().filter(|(_, owner)| **owner == user).map(|(id, _)| *id).collect();
        drop(table);
        owned.into_iter().for_each(|revision| self.unpin(revision, batch));
    }

    /// Publishes the history's floor and last changed revision, before that change is written.
    pub(crate) fn set_history(&self, span: Option<(u64, u64)>) {
        self.table.lock().history = span;
    }

    pub(crate) fn history(&self) -> Option<(u64, u64)> {
        self.table.lock().history
    }

    /// Returns the revision from which all changes and their replaced values must be kept.
    pub(crate) fn retained_from(&self) -> Option<u64> {
        self.table.lock().retained_from()
    }

    /// Returns whether clients can read the revision.
    pub(crate) fn is_readable(&self, revision: u64) -> bool {
        let table = self.table.lock();
        table.clients.contains_key(&revision) || table.replicated.contains_key(&revision)
    }

    /// Pins a revision for a snapshot reader, until the pin is dropped. The snapshot includes the old versions that
    /// replicated pins need, so their revisions are pinned too.
    pub(crate) fn pin_for_snapshot(self: &Arc<Pins>, revision: u64) -> SnapshotPin {
        let mut table = self.table.lock();
        let replicated = table.replicated.keys().copied().collect();
        self.pin(&mut table, revision, replicated)
    }

    fn pin(self: &Arc<Pins>, table: &mut PinTable, revision: u64, replicated: Vec<u64>) -> SnapshotPin {
        for pinned in replicated.iter().chain([&revision]) {
            *table.snapshots.entry(*pinned).or_default() += 1;
        }
        SnapshotPin { pins: self.clone(), revision, replicated, retained: None, generation: table.generation }
    }

    /// Pins a revision for a read, until the pin is dropped. The revision must be the latest, or already pinned.
    pub(crate) fn pin_for_read(self: &Arc<Pins>, revision: u64) -> SnapshotPin {
        self.pin(&mut self.table.lock(), revision, Vec::new())
    }

    /// Returns the time up to which procedures treat keys as expired at a pinned revision.
    pub(crate) fn expired_at(&self, revision: u64) -> Option<LogTime> {
        self.table.lock().expired_at.get(&revision).map(|backlog| backlog.time)
    }

    /// Returns the time up to which client reads omit due keys at a pinned revision. They omit none at a revision from
    /// the history, where each key is visible until it is deleted.
    pub(crate) fn omitted_until(&self, revision: u64) -> Option<LogTime> {
        self.table.lock().expired_at.get(&revision).filter(|backlog| !backlog.is_in_history).map(|backlog| backlog.time)
    }

    pub(crate) fn is_any_pinned(&self) -> bool {
        let table = self.table.lock();
        !table.clients.is_empty()
            || !table.snapshots.is_empty()
            || !table.replicated.is_empty()
            || table.history.is_some()
    }

    /// Returns whether the history or a pin needs a value that was current during `modified..replaced`.
    pub(crate) fn is_needed(&self, modified: u64, replaced: u64) -> bool {
        let table = self.table.lock();
        table.retained_from().is_some_and(|from| replaced >= from)
            || shows(&table.clients, modified, replaced)
            || shows(&table.snapshots, modified, replaced)
            || shows(&table.replicated, modified, replaced)
    }

    /// Adds a replicated pin, or renews an existing pin without changing its owner. Returns the client-facing error if
    /// a limit is reached.
    pub(crate) fn pin_until(
        &self,
        revision: u64,
        deadline: LogTime,
        actor: Actor,
        batch: &mut Batch,
    ) -> coracle_kv::Result<()> {
        let mut table = self.table.lock();
        if !table.replicated.contains_key(&revision) {
            let held = |user| table.owners.values().filter(|owner| **owner == user).count();
            actor.check_quota("pins_max", PINS_MAX, table.replicated.len(), held)?;
            table.owners.extend(actor.owner().map(|owner| (revision, owner)));
            owners::write_row(revision, actor.owner(), batch);
        }
        table.replicated.insert(revision, deadline);
        batch.put_table(|| encode(revision, deadline));
        Ok(())
    }

    pub(crate) fn is_replicated(&self, revision: u64) -> bool {
        self.table.lock().replicated.contains_key(&revision)
    }

    pub(crate) fn owner(&self, revision: u64) -> Option<UserId> {
        self.table.lock().owners.get(&revision).copied()
    }

    /// Sets an owner whose row already exists. Returns `false` if there is no such replicated pin.
    pub(crate) fn set_owner(&self, revision: u64, owner: UserId) -> bool {
        let mut table = self.table.lock();
        let exists = table.replicated.contains_key(&revision);
        if exists {
            table.owners.insert(revision, owner);
        }
        exists
    }

    /// Releases a replicated pin, if it exists.
    pub(crate) fn unpin(&self, revision: u64, batch: &mut Batch) {
        let mut table = self.table.lock();
        if table.replicated.remove(&revision).is_some() {
            table.released = true;
            batch.set_table(|| (row_key(revision), None));
            owners::delete_row(revision, table.owners.remove(&revision), batch);
        }
    }

    /// Releases the replicated pins whose deadline has passed.
    pub(crate) fn end_expired(&self, now: LogTime, batch: &mut Batch) {
        let expired = |(revision, deadline): (&u64, &LogTime)| (*deadline <= now).then_some(*revision);
        let expired: Vec<u64> = self.table.lock().replicated.iter().filter_map(expired).collect();
        expired.into_iter().for_each(|revision| self.unpin(revision, batch));
    }

    /// Returns the time at which the next replicated pin expires.
    pub(crate) fn next_deadline(&self) -> Option<LogTime> {
        self.table.lock().replicated.values().min().copied()
    }

    /// Returns whether a replicated pin needs a value that was current during `modified..replaced`.
    pub(crate) fn is_replicated_history(&self, modified: u64, replaced: u64) -> bool {
        shows(&self.table.lock().replicated, modified, replaced)
    }

    /// Returns whether a revision lost its last pin since the last call.
    pub(crate) fn take_released(&self) -> bool {
        std::mem::take(&mut self.table.lock().released)
    }

    /// Drops all pins, before an installed snapshot replaces the state.
    pub(crate) fn clear(&self) {
        let mut table = self.table.lock();
        let generation = table.generation + 1;
        *table = PinTable { generation, ..PinTable::default() };
    }

    /// Takes the batch write lock, which waits for any batch that is being written.
    pub(crate) fn lock_write(&self) -> MutexGuard<'_, ()> {
        self.write.lock()
    }
}

impl Table for SharedPins {
    const MIRRORED_KINDS: &[u8] = &[PIN];

    fn load(&mut self, kv: &dyn KvStore) -> Result<()> {
        let rows = RowScan::new(kv, layout::all(PIN)).map(|row| row.and_then(|(row, bytes)| parse(&row, &bytes)));
        self.table.lock().replicated = rows.collect::<Result<_>>()?;
        Ok(())
    }

    fn next_work(&self, _: LogTime, _: ClusterFormat) -> Option<LogTime> {
        self.next_deadline()
    }

    fn rows(&self, _: ClusterFormat) -> impl Iterator<Item = Row> + Send + use<> {
        let table = self.table.lock();
        let pins = table.replicated.iter().map(|(revision, deadline)| encode(*revision, *deadline));
        pins.chain(table.owners.iter().map(|(revision, owner)| owners::row(*revision, *owner)))
            .collect::<Page>()
            .into_iter()
    }

    fn check(row: &[u8], value: &Bytes, snapshot: SnapshotInfo) -> Result<Option<bool>> {
        Ok(Some(match row {
            [PIN, ..] => parse(row, value)?.0 <= snapshot.revision,
            _ => return Ok(None),
        }))
    }
}

/// Returns whether any pin lies in `modified..replaced`.
fn shows<T>(pins: &BTreeMap<u64, T>, modified: u64, replaced: u64) -> bool {
    modified < replaced && pins.range(modified..replaced).next().is_some()
}

fn row_key(revision: u64) -> Bytes {
    numbered_key(PIN, revision, &[])
}

pub(crate) fn encode(revision: u64, deadline: LogTime) -> (Bytes, Bytes) {
    (row_key(revision), numbered_key(VERSION, deadline.as_millis(), &[]))
}

/// Decodes a replicated pin's row into its revision and deadline.
pub(crate) fn parse(row: &[u8], bytes: &[u8]) -> Result<(u64, LogTime)> {
    let (revision, rest) = parse_numbered(row)?;
    match after_version(row, bytes, 8)?.try_into().map(u64::from_be_bytes) {
        Ok(deadline) if rest.is_empty() => Ok((revision, LogTime::from_millis(deadline))),
        _ => Err(damaged(row, "trailing bytes after the pin")),
    }
}

/// Removes one pin from a revision. Returns whether it was the last.
fn decrement(pins: &mut BTreeMap<u64, u32>, revision: u64) -> bool {
    let Some(count) = pins.get_mut(&revision) else { return false };
    *count -= 1;
    if *count == 0 {
        pins.remove(&revision);
        return true;
    }
    false
}

/// A snapshot reader's pin on a revision, released on drop.
#[derive(Debug)]
pub(crate) struct SnapshotPin {
    pub(crate) pins: Arc<Pins>,
    pub(crate) revision: u64,
    /// The revisions held by replicated pins, which the snapshot includes.
    replicated: Vec<u64>,
    /// The revision from which the reader needs all history.
    pub(crate) retained: Option<u64>,
    generation: u64,
}

impl SnapshotPin {
    /// Also retains the history starting at `from`, which must not have been compacted yet.
    pub(crate) fn retaining(mut self, from: Option<u64>) -> SnapshotPin {
        if let Some(from) = from {
            *self.pins.table.lock().retained.entry(from).or_default() += 1;
        }
        self.retained = from;
        self
    }

    /// Returns whether the store still holds the pinned state. If so, everything read before the check came from that
    /// state.
    pub(crate) fn is_valid(&self) -> bool {
        self.pins.table.lock().generation == self.generation
    }

    /// Fails unless the pin [is valid](SnapshotPin::is_valid).
    pub(crate) fn check(&self) -> Result<()> {
        if !probes::SNAPSHOT_STATE_REPLACED.finds(!self.is_valid()) {
            return Ok(());
        }
        Err(StorageError::Stopped("an installed snapshot replaced the state during this snapshot".to_owned()))
    }

    /// Pins the revision for a client of `user`, within the actor's share of `max` revisions.
    pub(crate) fn hold(
        &self,
        user: UserId,
        actor: Actor,
        max: usize,
        expired_at: Option<LogTime>,
    ) -> coracle_kv::Result<()> {
        let mut table = self.pins.table.lock();
        if table.generation != self.generation {
            return Err(Error::SnapshotGone(Revision(self.revision)));
        }
        table.pin_for_client(self.revision, user, actor, max)?;
        // A replicated pin must show the same keys on every replica.
        if let Some(time) = expired_at.filter(|_| !table.replicated.contains_key(&self.revision)) {
            let is_in_history = table.history.is_some();
            table.expired_at.insert(self.revision, Backlog { time, is_in_history });
        }
        Ok(())
    }

    /// Returns whether the snapshot has any history.
    pub(crate) fn has_history(&self) -> bool {
        !self.replicated.is_empty() || self.retained.is_some()
    }

    /// Returns whether the snapshot includes a value that was current during `modified..replaced`.
    pub(crate) fn contains(&self, modified: u64, replaced: u64) -> bool {
        let first = self.replicated.partition_point(|pinned| *pinned < modified);
        let is_pinned = self.replicated.get(first).is_some_and(|pinned| *pinned < replaced);
        replaced <= self.revision && (is_pinned || self.retained.is_some_and(|from| replaced >= from))
    }
}

impl Drop for SnapshotPin {
    fn drop(&mut self) {
        let mut table = self.pins.table.lock();
        if table.generation == self.generation {
            for pinned in self.replicated.iter().chain([&self.revision]) {
                table.released |= decrement(&mut table.snapshots, *pinned);
            }
            table.released |= self.retained.is_some_and(|from| decrement(&mut table.retained, from));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_needed_while_a_pinned_revision_shows_it() {
        let pins = Pins::default();
        assert!(!pins.is_needed(1, 9));
        pins.table.lock().pin_for_client(5, UserId::PROGRAM, Actor::Anyone, 8).unwrap();
        assert!(pins.is_needed(5, 6) && pins.is_needed(1, 9));
        assert!(!pins.is_needed(1, 5) && !pins.is_needed(6, 9) && !pins.is_needed(5, 5));
    }

    #[test]
    fn client_pins_are_counted_and_limited() {
        let pins = Pins::default();
        pins.table.lock().pin_for_client(1, UserId::PROGRAM, Actor::Anyone, 2).unwrap();
        pins.table.lock().pin_for_client(1, UserId::PROGRAM, Actor::Anyone, 2).unwrap();
        pins.table.lock().pin_for_client(2, UserId::PROGRAM, Actor::Anyone, 2).unwrap();
        assert!(pins.table.lock().pin_for_client(3, UserId::PROGRAM, Actor::Anyone, 2).is_err());
        pins.unpin_for_client(1, UserId::PROGRAM);
        assert!(pins.is_readable(1) && !pins.take_released());
        pins.unpin_for_client(1, UserId::PROGRAM);
        assert!(!pins.is_readable(1) && pins.take_released() && !pins.take_released());
    }

    #[test]
    fn replicated_pins_end_by_the_time_of_the_log() {
        let pins = Arc::new(Pins::default());
        let mut batch = Batch::new(true);
        let at = LogTime::from_millis;
        pins.pin_until(5, at(100), Actor::Anyone, &mut batch).unwrap();
        pins.pin_until(7, at(50), Actor::Anyone, &mut batch).unwrap();
        pins.pin_until(5, at(200), Actor::Anyone, &mut batch).unwrap();
        assert_eq!(pins.next_deadline(), Some(at(50)));
        let snapshot = pins.pin_for_snapshot(9);
        assert!(snapshot.contains(6, 8) && !snapshot.contains(8, 9) && !snapshot.contains(6, 10));
        pins.end_expired(at(199), &mut batch);
        assert!(pins.is_readable(5) && !pins.is_readable(7) && !pins.is_replicated_history(6, 8));
        assert!(pins.is_needed(6, 8), "the reader of the snapshot still needs the history");
        drop(snapshot);
        assert!(!pins.is_needed(6, 8));
        let (row, value) = encode(5, at(200));
        assert_eq!((&row[..], &value[..]), (&b"p\0\0\0\0\0\0\0\x05"[..], &b"\x02\0\0\0\0\0\0\0\xc8"[..]));
        assert_eq!(
            (Arc::new(pins).rows(ClusterFormat::V0_1_1).collect::<Page>(), parse(&row, &value).unwrap()),
            (vec![(row, value)], (5, at(200)))
        );
    }

    #[test]
    fn client_cannot_release_the_pin_of_a_snapshot() {
        let pins = Arc::new(Pins::default());
        let snapshot = pins.pin_for_snapshot(4);
        pins.unpin_for_client(4, UserId::PROGRAM);
        assert!(pins.is_needed(4, 5) && !pins.is_readable(4));
        drop(snapshot);
        assert!(!pins.is_needed(4, 5) && pins.take_released());
    }

    #[test]
    fn replaced_state_invalidates_old_pins_only() {
        let pins = Arc::new(Pins::default());
        let old = pins.pin_for_snapshot(4);
        pins.clear();
        let new = pins.pin_for_snapshot(4);
        assert!(!old.is_valid() && new.is_valid());
        drop(old);
        assert!(pins.is_needed(4, 5));
    }
}

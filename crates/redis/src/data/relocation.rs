//! Renames and range removals that change only a collection's [placement](super::placement), and the work that they
//! leave to the sweeper.
//!
//! While a collection is unsettled, each key that may hold its rows has a claim. A claim names the collection's current
//! key, keeps the store from garbage-collecting the rows, and tells the sweeper that there is work. Only users who may
//! write all keys can forge one, so a forged head gives no access to another key's rows.

use std::rc::Rc;

use bytes::Bytes;
use coracle_level::{
    Expiry, KeyRange,
    auth::User,
    internal::simulator::limit,
    procedure::{CollectionHead, Effect, Margin, claim_row, elements_prefix},
};

use super::{
    Collection, Db, Failure, Head, Kind, Placement, Result, Rows,
    placement::{ELEMENT, Extent},
    rows::{Proof, Storage},
    sorted_set,
};
use crate::{internal::probes, resp::Reply};

/// Size of the rows that one step deletes or moves, beyond its first row.
pub(super) const STEP_BYTES: usize = 256 << 10;

/// Returns the number of elements up to which a command deletes or copies them itself.
pub(crate) fn eager_len_max() -> u64 {
    limit(if cfg!(test) { 6 } else { 256 }, 2)
}

/// Returns the value of a claim by the collection under this store key.
pub(crate) fn claim(version: u64, key: &[u8]) -> Bytes {
    CollectionHead { version, body: key }.encode()
}

/// Decodes the placement in an unsettled collection's head, and checks its claims.
pub(super) fn load(db: &mut Db<'_>, key: &Bytes, head: &Head) -> Result<Placement> {
    let placement = Placement::of(key, head).ok_or_else(Failure::inconsistent)?;
    for former in placement.former_keys() {
        if db.read_row(&claim_row(&former, head.version))? != Some(claim(head.version, key)) {
            return Err(Failure::inconsistent());
        }
    }
    Ok(placement)
}

/// Checks the user's roles for the current owner, if a head's rows belong to a collection that was renamed away from
/// its key. A raw write can leave such a head.
pub(super) fn check_owner(db: &mut Db<'_>, key: &Bytes, version: u64) -> Result<()> {
    if db.settings.user.is_none_or(User::writes_everything) {
        return Ok(());
    }
    let row = claim_row(key, version);
    // The procedure writes a claim only for a collection that it has already opened.
    let claim = if db.writes.effect(&row).is_some() { None } else { db.fetch(&row)? };
    let is_stored = |db: &mut Db<'_>| -> Result<bool> {
        Ok(db.fetch(key)?.as_deref().and_then(CollectionHead::parse).is_some_and(|head| head.version == version))
    };
    match claim.as_deref().and_then(CollectionHead::parse) {
        // The rename may also have been applied since the head was read.
        Some(claim) if claim.body != key && !is_stored(db)? => Err(Failure::inconsistent()),
        Some(claim) if claim.body != key => db.check_access(claim.body, true),
        _ => Ok(()),
    }
}

impl Collection {
    /// Returns a copy of the placement, if the collection may be unsettled.
    fn movable_placement(&self, db: &Db<'_>) -> Option<Placement> {
        match self.placement() {
            Some(placement) => Some(placement.clone()),
            None if !db.settings.has_third_layout || self.has_marker || self.is_packed() => None,
            None => Placement::of(&self.key, &self.head),
        }
    }

    /// Replaces the placement. [`Rows`] that were obtained before are no longer valid.
    fn place(&mut self, placement: Placement) {
        (self.head.placement, self.head.is_in_place) = (placement.encode(), placement.uses_first_layout());
        let change = self.elements.storage.as_ref().and_then(|storage| storage.change.get());
        self.elements.prefix = [&elements_prefix(&self.key, self.head.version)[..], &[ELEMENT]].concat().into();
        self.elements.storage = Some(Rc::new(Storage::placed(placement, self.elements.prefix.len(), change)));
    }

    fn write_claim(&self, db: &mut Db<'_>, key: &[u8]) -> Result<()> {
        let claim = Effect::Put(claim(self.head.version, &self.key), Expiry::Never);
        db.write_row(claim_row(key, self.head.version), claim)
    }

    /// Removes the rows with a [tag](super::placement) and a range of suffixes in constant time, without changing the
    /// length. Returns `false` if the caller has to delete them itself.
    pub(crate) fn remove_range(&mut self, db: &mut Db<'_>, tag: u8, suffixes: impl Into<KeyRange>) -> Result<bool> {
        let Some(mut placement) = self.movable_placement(db) else { return Ok(false) };
        placement.remove(tag, &suffixes.into());
        if placement.is_oversized() {
            return Ok(false);
        }
        self.place(placement);
        if tag == ELEMENT {
            self.elements.record_change(false);
        }
        self.write_claim(db, &self.key)?;
        db.mark_removal()?;
        Ok(true)
    }

    /// Moves a large collection's head to another key in the selected database, and leaves its rows where they are.
    /// Returns `false` if the collection has to be copied instead.
    pub(crate) fn move_head(&mut self, db: &mut Db<'_>, name: &Bytes, expiry: Expiry) -> Result<bool> {
        let key = db.locate(name, true)?;
        let Some(mut placement) = self.movable_placement(db) else { return Ok(false) };
        let prefix = elements_prefix(&self.key, self.head.version);
        placement.rename(key.clone());
        // Nodes without format 19 apply the old key's roles to the rows, as does one that has yet to see the claims.
        if self.len(db)? <= eager_len_max() && !self.head.has_index
            || placement.uses_first_layout()
            || placement.is_oversized()
            || db.changes.created.iter().any(|created| created.starts_with(&prefix))
            || !placement.former_keys().iter().all(|former| (db.settings.has_same_roles)(former, &key))
        {
            return Ok(false);
        }
        db.check_access(&self.key, true)?;
        let shortest = placement.former_keys().iter().map(Bytes::len).fold(self.key.len(), usize::min);
        self.check_room(db, key.len().saturating_sub(shortest))?;
        // Unlike `Db::delete`, this keeps the rows that the procedure has written.
        db.write_row(std::mem::replace(&mut self.key, key), Effect::Delete)?;
        for key in placement.former_keys().iter().chain([&self.key]) {
            self.write_claim(db, key)?;
        }
        let head = Head { stamp: fastrand::u64(..), placement: placement.encode(), ..self.head.clone() };
        db.notify_change(head.kind, name, true);
        db.replace(self.key.clone(), Effect::Put(head.encode(), expiry))?;
        probes::UNSETTLED_HEAD_MOVED.reach_if(self.placement().is_some());
        probes::HEAD_MOVED.widen();
        Ok(true)
    }

    /// Fails if the rows would probably not fit under a longer key. The sweeper would fill the store, and then stall.
    fn check_room(&mut self, db: &mut Db<'_>, added_bytes: usize) -> Result<()> {
        let rows = self.len(db)?.saturating_mul(if self.kind() == Kind::SortedSet { 2 } else { 1 });
        let growth = rows.saturating_mul(added_bytes as u64);
        if growth > (db.settings.room)(Margin::Half) {
            let problem =
                format!("OOM the collection needs {growth} more bytes under the longer key, which do not fit");
            return Err(Reply::refusal(problem).into());
        }
        Ok(())
    }

    /// Starts moving the elements that are still in the first layout. Returns whether the collection must be saved.
    pub(crate) fn begin_conversion(&mut self, db: &mut Db<'_>) -> Result<bool> {
        let placement = self.movable_placement(db).filter(|_| self.head.is_in_place && self.placement().is_none());
        let Some(placement) = placement else { return Ok(false) };
        self.place(placement);
        self.write_claim(db, &self.key).map(|()| true)
    }

    /// Returns whether the collection still needs its claim on a store key.
    pub(crate) fn needs_claim(&self, key: &Bytes) -> bool {
        self.placement().is_some_and(|it| !it.is_settled() && (*key == self.key || it.former_keys().contains(key)))
    }

    /// Deletes up to `rows` dead rows, or if none are left, moves rows home. Returns whether there was any work.
    pub(crate) fn settle(&mut self, db: &mut Db<'_>, rows: u64) -> Result<bool> {
        let Some(mut placement) = self.placement().filter(|it| !it.is_settled()).cloned() else { return Ok(false) };
        // The rows may get a much longer key.
        let mut room = Room { rows: rows.min((STEP_BYTES / self.key.len().max(1)) as u64), bytes: STEP_BYTES };
        // Deletions get a step of their own, because a move may be refused for lack of space.
        let may_move = !placement.has_dead_rows();
        self.reclaim(db, &mut placement, &mut room)?;
        let home = elements_prefix(&self.key, self.head.version);
        while may_move
            && !room.is_empty()
            && let Some(extent) = placement.next_away().cloned()
        {
            let rest = drain(db, &placement, &extent, &mut room, |db, name, value| {
                // A row may grow with its key, and must not crowd out the clients that consume data (C30).
                db.limit_margin(Margin::Half);
                db.write_row([&home, &name[..]].concat().into(), Effect::Put(value, Expiry::Never))
            })?;
            placement.moved(extent, rest);
        }
        self.place(placement);
        Ok(true)
    }

    /// Deletes two dead rows for each row that a command has added, so that clients cannot outrun the sweeper.
    pub(super) fn repay(&mut self, db: &mut Db<'_>, elements: u64) -> Result<()> {
        if let Some(mut placement) = self.placement().filter(|it| elements > 0 && it.has_dead_rows()).cloned() {
            self.reclaim(db, &mut placement, &mut Room { rows: 2 * elements, bytes: STEP_BYTES })?;
            self.place(placement);
        }
        Ok(())
    }

    /// Deletes dead rows with a total size of at least `bytes`. Returns the bytes by which they fall short.
    pub(super) fn free(&mut self, db: &mut Db<'_>, bytes: usize) -> Result<usize> {
        let mut room = Room { rows: u64::MAX, bytes };
        if let Some(mut placement) = self.placement().cloned() {
            self.reclaim(db, &mut placement, &mut room)?;
            // An empty range needs no move, and its bounds can be as long as the removed names.
            while !placement.has_dead_rows()
                && let Some(extent) = placement.next_away().cloned()
                && drain(db, &placement, &extent, &mut Room { rows: 0, bytes: 0 }, |_, _, _| Ok(()))?.is_none()
            {
                placement.moved(extent, None);
            }
            self.place(placement);
        }
        Ok(room.bytes)
    }

    fn reclaim(&self, db: &mut Db<'_>, placement: &mut Placement, room: &mut Room) -> Result<()> {
        while !room.is_empty()
            && let Some(extent) = placement.next_dead().cloned()
        {
            let rest = drain(db, placement, &extent, room, |db, name, _| match name.split_first() {
                Some((&ELEMENT, row)) if self.kind() == Kind::SortedSet => {
                    sorted_set::forget(db, self, &name.slice_ref(row))
                }
                _ => Ok(()),
            })?;
            placement.reclaimed(rest);
        }
        Ok(())
    }
}

/// The work that a step may still do.
struct Room {
    rows: u64,
    bytes: usize,
}

impl Room {
    fn is_empty(&self) -> bool {
        self.rows == 0 || self.bytes == 0
    }
}

/// Deletes an extent's rows while there is room, and passes their names and values to `visit`. Returns the name of the
/// first row that remains.
fn drain(
    db: &mut Db<'_>,
    placement: &Placement,
    extent: &Extent,
    room: &mut Room,
    mut visit: impl FnMut(&mut Db<'_>, Bytes, Bytes) -> Result<()>,
) -> Result<Option<Bytes>> {
    let store = Rows { proof: Proof::Head, ..Rows::internal(Bytes::new()) };
    let mut scan = store.scan(placement.stretch(extent).keys, false).expecting(room.rows.min(127) as usize + 1);
    while let Some((key, value)) = scan.next(db)? {
        let name = placement.name_in(extent, &key).ok_or_else(Failure::inconsistent)?;
        if room.is_empty() {
            return Ok(Some(name));
        }
        (room.rows, room.bytes) = (room.rows - 1, room.bytes.saturating_sub(key.len() + value.len()));
        db.write_row(key, Effect::Delete)?;
        visit(db, name, value)?;
    }
    Ok(None)
}

//! Ordered map on the simulated disk.

use std::{collections::BTreeMap, mem, ops::Bound, sync::Arc};

use bytes::Bytes;
use coracle_core::{Index, Rng};
use coracle_storage::{KvBatch, KvOp, KvRepair, KvRoles, KvStore, MakeValue, Page, Result, ScanRange, StorageError};
use parking_lot::{Mutex, MutexGuard};

use super::injector::{DiskOp, FaultInjector};

/// Maximum number of batches that are not durable. Beyond that the oldest become durable by themselves, as in a real
/// store.
const JOURNAL_MAX: usize = 512;

/// Ordered map whose batches are durable after a flush. A crash keeps a prefix of the later ones. With `is_rebuilt` the
/// map is only in memory and a crash loses all of it. It is then rebuilt from a snapshot and the log, as in the file
/// store.
#[derive(Debug, Default)]
pub(super) struct SimKv {
    state: Mutex<State>,
    injector: Arc<FaultInjector>,
    is_rebuilt: bool,
    damage: Mutex<Option<KvDamage>>,
}

/// Damage to the map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KvDamage {
    /// A checksum fails, which stops the store until its data is set aside.
    Storage,
    /// The next access finds a wrong row, although the store considers itself healthy.
    Row,
}

#[derive(Clone, Debug)]
struct Map {
    rows: BTreeMap<Bytes, Bytes>,
    applied: Option<Index>,
}

#[derive(Debug)]
struct State {
    seen: Map,
    durable: Map,
    journal: Vec<(KvBatch, Index)>,
    /// Puts in `seen` that belong to the next batch.
    staged: KvBatch,
    /// Whether all data was replaced and that is not durable yet. A crash then keeps all of the new data, or leaves no
    /// usable data.
    is_replaced: bool,
    /// Last index of the latest installed snapshot.
    installed: Index,
}

impl Default for State {
    fn default() -> State {
        State::of(Map { rows: BTreeMap::new(), applied: Some(Index::ZERO) })
    }
}

impl Map {
    fn write(&mut self, batch: &KvBatch, applied: Index) {
        for op in batch {
            match op {
                KvOp::Put(key, value) => drop(self.rows.insert(key.clone(), value.clone())),
                KvOp::Delete(key) => drop(self.rows.remove(key)),
            }
        }
        self.applied = Some(applied);
    }
}

impl State {
    fn of(map: Map) -> State {
        State {
            seen: map.clone(),
            durable: map,
            journal: Vec::new(),
            staged: Vec::new(),
            is_replaced: false,
            installed: Index::ZERO,
        }
    }

    fn sync(&mut self, count: usize) {
        for (batch, applied) in self.journal.drain(..count) {
            self.durable.write(&batch, applied);
        }
    }
}

impl SimKv {
    pub(super) fn new(injector: Arc<FaultInjector>, is_rebuilt: bool) -> SimKv {
        SimKv { state: Mutex::default(), injector, is_rebuilt, damage: Mutex::default() }
    }

    pub(super) fn damage(&self, damage: KvDamage) {
        self.damage.lock().get_or_insert(damage);
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.damage.lock().is_some()
    }

    /// Returns the injected damage or error of an operation, if there is one.
    fn operate(&self, op: DiskOp) -> Result<()> {
        if self.damage.lock().take_if(|damage| *damage == KvDamage::Row).is_some() {
            return Err(StorageError::damaged("the simulated map", "a row is corrupt"));
        }
        self.check_health().and_then(|()| self.injector.operate(op))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Makes the data durable that has replaced all earlier data.
    pub(super) fn sync_replacement(&self) {
        self.state().is_replaced = false;
    }

    pub(super) fn crash(&self, rng: &mut Rng) {
        let mut state = self.state();
        // A start sets damaged data aside.
        if self.damage.lock().take() == Some(KvDamage::Storage) || self.is_rebuilt {
            *state = State::default();
            return;
        }
        if mem::take(&mut state.is_replaced) && rng.chance(0.5) {
            *state = State::of(Map { rows: BTreeMap::new(), applied: None });
        }
        let survive = rng.below(state.journal.len() as u64 + 1) as usize;
        state.sync(survive);
        state.journal.clear();
        state.staged.clear();
        state.seen = state.durable.clone();
    }
}

impl KvStore for SimKv {
    fn applied(&self) -> Result<Option<Index>> {
        Ok(self.state().seen.applied)
    }

    fn write(&self, batch: KvBatch, applied: Index) -> Result<()> {
        self.operate(DiskOp::MapWrite)?;
        let mut state = self.state();
        let Some(before) = state.seen.applied else {
            return Err(StorageError::Invalid("a write during a replacement".into()));
        };
        if applied < before {
            return Err(StorageError::Invalid(format!("the applied index decreases from {before} to {applied}")));
        }
        state.seen.write(&batch, applied);
        let mut whole = mem::take(&mut state.staged);
        whole.extend(batch);
        state.journal.push((whole, applied));
        if state.journal.len() > JOURNAL_MAX {
            state.sync(JOURNAL_MAX / 2);
        }
        Ok(())
    }

    fn update(&self, key: &[u8], applied: Index, make: &mut MakeValue<'_>) -> Result<bool> {
        let mut value = Vec::new();
        let is_made = self.is_rebuilt && make(self.get(key)?.as_deref(), &mut value);
        if is_made {
            self.write(vec![KvOp::Put(Bytes::copy_from_slice(key), value.into())], applied)?;
        }
        Ok(is_made)
    }

    fn stage(&self, key: &[u8], make: &mut MakeValue<'_>) -> Result<bool> {
        let mut value = Vec::new();
        let is_made = !self.is_rebuilt && make(self.get(key)?.as_deref(), &mut value);
        if is_made {
            let key = Bytes::copy_from_slice(key);
            let value = Bytes::from(value);
            let mut state = self.state();
            state.seen.rows.insert(key.clone(), value.clone());
            state.staged.push(KvOp::Put(key, value));
        }
        Ok(is_made)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.operate(DiskOp::MapRead)?;
        Ok(self.state().seen.rows.get(key).cloned())
    }

    fn scan(&self, range: &ScanRange, count_max: usize, bytes_max: usize) -> Result<Page> {
        self.operate(DiskOp::MapRead)?;
        let state = self.state();
        if is_empty(range) {
            return Ok(Page::new());
        }
        let rows = state.seen.rows.range::<Bytes, _>((range.from.as_ref(), range.to.as_ref()));
        let rows: &mut dyn Iterator<Item = (&Bytes, &Bytes)> =
            if range.reverse { &mut rows.rev() } else { &mut { rows } };
        let mut page = Page::new();
        let mut bytes = 0;
        for (key, value) in rows.take(count_max) {
            bytes += key.len() + value.len();
            page.push((key.clone(), value.clone()));
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(page)
    }

    fn flush(&self) -> Result<Index> {
        self.check_health()?;
        let mut state = self.state();
        let all = state.journal.len();
        state.sync(all);
        if self.is_rebuilt {
            return Ok(state.installed);
        }
        state.durable.applied.ok_or_else(|| StorageError::Invalid("a flush during a replacement".into()))
    }

    fn replace_begin(&self) -> Result<()> {
        *self.state() = State::of(Map { rows: BTreeMap::new(), applied: None });
        Ok(())
    }

    fn replace_add(&self, page: Page) -> Result<()> {
        let mut state = self.state();
        if state.seen.applied.is_some() {
            return Err(StorageError::Invalid("replace_add before replace_begin".into()));
        }
        state.seen.rows.extend(page);
        Ok(())
    }

    fn replace_end(&self, applied: Index) -> Result<()> {
        let mut state = self.state();
        if state.seen.applied.is_some() {
            return Err(StorageError::Invalid("replace_end before replace_begin".into()));
        }
        state.seen.applied = Some(applied);
        state.durable = state.seen.clone();
        (state.is_replaced, state.installed) = (true, applied);
        Ok(())
    }

    fn roles(&self) -> KvRoles<'_> {
        let mut roles = KvRoles::default();
        roles.is_volatile = self.is_rebuilt;
        roles.repair = Some(self);
        roles
    }
}

impl KvRepair for SimKv {
    fn check_health(&self) -> Result<()> {
        match *self.damage.lock() {
            Some(KvDamage::Storage) => Err(StorageError::damaged("the simulated map", "checksum mismatch")),
            _ => Ok(()),
        }
    }

    fn set_aside(&self, _: &str) -> Result<()> {
        (*self.state(), *self.damage.lock()) = (State::default(), None);
        Ok(())
    }
}

/// Returns whether the range is empty. The standard map panics for some empty ranges.
fn is_empty(range: &ScanRange) -> bool {
    match (&range.from, &range.to) {
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        (Bound::Included(from), Bound::Included(to)) => from > to,
        (Bound::Included(from) | Bound::Excluded(from), Bound::Included(to) | Bound::Excluded(to)) => from >= to,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: u8) -> KvBatch {
        vec![KvOp::Put(Bytes::copy_from_slice(&[key]), Bytes::from_static(b"v"))]
    }

    #[test]
    fn c07_h38_crash_keeps_a_prefix_of_the_batches_after_the_flush() {
        for seed in 0..50 {
            let kv = SimKv::default();
            for index in 1..=3 {
                kv.write(put(index), Index(u64::from(index))).unwrap();
            }
            assert_eq!(kv.flush().unwrap(), Index(3));
            kv.write(put(4), Index(4)).unwrap();
            kv.write(put(5), Index(5)).unwrap();
            kv.crash(&mut Rng::new(seed));
            let applied = kv.applied().unwrap().unwrap();
            assert!((3..=5).contains(&applied.0));
            assert_eq!(kv.state().seen.rows.len() as u64, applied.0);
        }
    }

    #[test]
    fn c07_map_in_memory_is_lost_in_a_crash_and_only_snapshots_count_as_flushed() {
        let kv = SimKv::new(Arc::default(), true);
        kv.replace_begin().unwrap();
        kv.replace_end(Index(2)).unwrap();
        let make = &mut |old: Option<&[u8]>, new: &mut Vec<u8>| {
            new.push(1 + old.map_or(0, |old| old[0]));
            true
        };
        assert!(kv.update(b"k", Index(3), make).unwrap() && kv.update(b"k", Index(4), make).unwrap());
        assert_eq!((kv.get(b"k").unwrap(), kv.flush().unwrap()), (Some(Bytes::from_static(&[2])), Index(2)));
        kv.crash(&mut Rng::new(1));
        assert_eq!((kv.get(b"k").unwrap(), kv.applied().unwrap()), (None, Some(Index::ZERO)));
    }

    #[test]
    fn crash_during_a_replacement_leaves_no_applied_index() {
        let kv = SimKv::default();
        kv.write(put(1), Index(1)).unwrap();
        kv.replace_begin().unwrap();
        kv.replace_add(vec![(Bytes::from_static(b"k"), Bytes::new())]).unwrap();
        kv.crash(&mut Rng::new(1));
        assert_eq!(kv.applied().unwrap(), None);
    }

    #[test]
    fn crash_after_a_replacement_keeps_all_of_it_or_leaves_no_applied_index() {
        let mut found = std::collections::BTreeSet::new();
        for seed in 0..20 {
            let kv = SimKv::default();
            kv.replace_begin().unwrap();
            kv.replace_end(Index(7)).unwrap();
            kv.crash(&mut Rng::new(seed));
            found.insert(kv.applied().unwrap());
        }
        assert_eq!(found, [None, Some(Index(7))].into());
        let kv = SimKv::default();
        kv.replace_begin().unwrap();
        kv.replace_end(Index(7)).unwrap();
        kv.sync_replacement();
        kv.crash(&mut Rng::new(1));
        assert_eq!(kv.applied().unwrap(), Some(Index(7)));
    }

    #[test]
    fn scans_run_in_both_directions_and_stop_at_their_limits() {
        let kv = SimKv::default();
        for key in 1..=5 {
            kv.write(put(key), Index(u64::from(key))).unwrap();
        }
        let keys = |from, to, reverse, count, bytes| {
            let page = kv.scan(&ScanRange { from, to, reverse }, count, bytes).unwrap();
            page.iter().map(|(key, _)| key[0]).collect::<Vec<_>>()
        };
        let bound = |key: u8| Bytes::copy_from_slice(&[key]);
        assert_eq!(keys(Bound::Unbounded, Bound::Unbounded, false, 3, 100), [1, 2, 3]);
        assert_eq!(keys(Bound::Unbounded, Bound::Excluded(bound(4)), true, 9, 100), [3, 2, 1]);
        assert_eq!(keys(Bound::Unbounded, Bound::Unbounded, true, 9, 1), [5]);
        assert!(keys(Bound::Excluded(bound(4)), Bound::Excluded(bound(4)), false, 9, 9).is_empty());
    }
}

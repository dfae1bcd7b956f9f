//! Random updates: conditional transactions, expiring keys, leases, pins, and the effects of procedures.

use std::time::Duration;

use bytes::Bytes;
use coracle_core::Rng;
use coracle_level::{
    Condition, Expiry, KeyRange, LeaseId, Revision, Step, Transaction,
    auth::UserId,
    procedure::{CollectionHead, Effect, Effects, Expected, GUARDS, Splice, elements_prefix, fingerprint},
    store::{WriteRequest, WriteResponse},
};

use super::model::Model;

/// Number of keys that updates use.
const KEYS: u64 = 6;
/// Maximum number of leases, and of pins, that clients remember. Most of them should still exist.
const REMEMBERED: usize = 3;

/// Leases and pins that the clients have received last.
#[derive(Debug, Default)]
pub(super) struct Updates {
    leases: Vec<LeaseId>,
    pins: Vec<Revision>,
    /// Whether some updates are edits.
    pub(super) has_edits: bool,
}

impl Updates {
    /// Remembers a new lease or pin.
    pub(super) fn remember(&mut self, updated: &WriteResponse) {
        match updated {
            WriteResponse::Granted(lease) => self.leases.push(*lease),
            WriteResponse::Pinned(revision) => self.pins.push(*revision),
            _ => return,
        }
        self.leases.drain(..self.leases.len().saturating_sub(REMEMBERED));
        self.pins.drain(..self.pins.len().saturating_sub(REMEMBERED));
    }

    /// Returns a pinned revision, which may have ended.
    pub(super) fn pinned(&self, rng: &mut Rng) -> Option<Revision> {
        self.pins.get(rng.below(REMEMBERED as u64) as usize).copied()
    }

    fn lease(&self, rng: &mut Rng) -> LeaseId {
        // No entry with this index grants a lease.
        self.leases.get(rng.below(REMEMBERED as u64) as usize).copied().unwrap_or(LeaseId(0))
    }

    /// Returns a random update. Its conditions often hold, because they come from the newest state in `model`.
    pub(super) fn draw(&self, model: &Model, rng: &mut Rng) -> WriteRequest {
        match rng.below(20) {
            0 => WriteRequest::Grant(duration(rng)),
            1 => WriteRequest::KeepAlive(vec![self.lease(rng), self.lease(rng)]),
            2 => WriteRequest::Revoke(self.lease(rng)),
            3 => WriteRequest::Pin { hold: duration(rng), revision: None },
            4 => WriteRequest::Pin { hold: duration(rng), revision: self.pinned(rng) },
            5 => WriteRequest::Unpin(self.pinned(rng).unwrap_or_default()),
            6 => WriteRequest::Signal(value(rng)),
            7..10 => WriteRequest::Effects(Box::new(effects(model, rng))),
            10..14 if self.has_edits => WriteRequest::Effects(Box::new(edit(model, rng))),
            _ => WriteRequest::Transaction(Transaction {
                conditions: (0..rng.below(3)).map(|_| condition(model, rng)).collect(),
                then: (0..=rng.below(3)).map(|_| self.step(rng)).collect(),
                otherwise: (0..rng.below(3)).map(|_| self.step(rng)).collect(),
            }),
        }
    }

    fn step(&self, rng: &mut Rng) -> Step {
        match rng.below(10) {
            0 | 1 => Step::Get(some_key(rng)),
            2 => Step::Delete(some_key(rng)),
            3 | 4 => Step::Increment(some_key(rng), 1),
            5 => Step::Clear {
                range: range(rng),
                limit: rng.chance(0.5).then(|| rng.below(3) as u32),
                reverse: rng.chance(0.5),
            },
            _ => Step::Put { key: some_key(rng), value: value(rng), expiry: self.expiry(rng) },
        }
    }

    fn expiry(&self, rng: &mut Rng) -> Expiry {
        match rng.below(4) {
            0 => Expiry::After(duration(rng)),
            1 if !self.leases.is_empty() => Expiry::Lease(self.lease(rng)),
            _ => Expiry::Never,
        }
    }
}

/// Returns effects on a collection. There are few versions, so heads often return while their elements are garbage.
fn effects(model: &Model, rng: &mut Rng) -> Effects {
    let key = some_key(rng);
    let version = rng.below(2);
    let holder: Bytes = if rng.chance(0.2) { [GUARDS, &key].concat().into() } else { key.clone() };
    let writes = match rng.below(6) {
        0 => vec![(holder.clone(), Effect::Delete)],
        1 => vec![(holder.clone(), Effect::Release)],
        _ => {
            let element = [elements_prefix(&key, version), vec![rng.below(3) as u8]].concat();
            let expiry = if rng.chance(0.3) { Expiry::After(duration(rng)) } else { Expiry::Never };
            let head = Effect::Put(CollectionHead { version, body: &value(rng) }.encode(), expiry);
            vec![(element.into(), Effect::Put(value(rng), Expiry::Never)), (holder.clone(), head)]
        }
    };
    let seen = model.value(&holder).map(|found| fingerprint(&found.value));
    Effects {
        author: UserId::PROGRAM,
        writes,
        conditions: rng.chance(0.2).then(|| condition(model, rng)).into_iter().collect(),
        expected: vec![Expected { key: holder, value: seen, expiry: None }],
        reply: value(rng),
        patches: Vec::new(),
        is_announced: false,
    }
}

/// Returns a put and an edit. Without an expected value, the edit may no longer fit, and must then discard the put.
fn edit(model: &Model, rng: &mut Rng) -> Effects {
    let number = rng.below(KEYS);
    let edited = key(number);
    let old = model.value(&edited).map(|found| &found.value);
    let mut bounds = [(); 4].map(|()| rng.below(old.map_or(0, Bytes::len) as u64 + 1) as usize);
    if rng.chance(0.9) {
        bounds.sort_unstable();
    }
    let splices = bounds.chunks(2).filter_map(|ends| Splice::new(ends[0]..ends[1], value(rng))).collect();
    let expiry = [Expiry::Keep, Expiry::Never, Expiry::After(duration(rng))][rng.below(3) as usize];
    let mut effects = Effects::put(key((number + 1) % KEYS), value(rng), Expiry::Never);
    effects.writes.push((edited.clone(), Effect::Edit(splices, expiry)));
    if rng.chance(0.5) {
        effects.expected.push(Expected { key: edited, value: old.map(|old| fingerprint(old)), expiry: None });
    }
    effects
}

/// Returns a random condition.
pub(super) fn condition(model: &Model, rng: &mut Rng) -> Condition {
    let key = some_key(rng);
    let now = model.value(&key);
    match rng.below(5) {
        0 => Condition::Exists(key),
        1 => Condition::Absent(key),
        2 => {
            let modified = now.map_or(Revision(1), |now| now.modified);
            Condition::RevisionIs(key, modified)
        }
        3 => {
            let expected = now.map_or_else(|| value(rng), |now| now.value.clone());
            Condition::ValueIs(key, expected)
        }
        _ => Condition::Unchanged(range(rng), Revision(model.newest().saturating_sub(rng.below(20)))),
    }
}

/// Returns the range of all keys that updates use, apart from elements and guards. They come before all others.
pub(super) fn some_keys() -> KeyRange {
    KeyRange::prefix("any ")
}

/// Returns all keys in that range that are ever written.
pub(super) fn keys() -> Vec<Bytes> {
    (0..KEYS).map(key).collect()
}

fn key(number: u64) -> Bytes {
    format!("any {number}").into()
}

fn some_key(rng: &mut Rng) -> Bytes {
    key(rng.below(KEYS))
}

pub(super) fn range(rng: &mut Rng) -> KeyRange {
    match rng.below(3) {
        0 => some_keys(),
        1 => KeyRange::key(some_key(rng)),
        _ => KeyRange::new(some_key(rng)..=some_key(rng)),
    }
}

/// Returns a value, which mostly is a number.
fn value(rng: &mut Rng) -> Bytes {
    match rng.below(4) {
        0 => "no number".into(),
        number => number.to_string().into(),
    }
}

/// Returns a time to live that ends during the run.
fn duration(rng: &mut Rng) -> Duration {
    Duration::from_millis(1 + rng.below(4000))
}

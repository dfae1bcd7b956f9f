//! Procedures: code that one node runs against its replica, and whose effects go through the log. They are available
//! only in the process that runs the replica.
//!
//! A procedure reads through a [`StateReader`], and commits [`Effects`] that are conditional on its read set. Safety
//! therefore does not depend on which node runs it, or on how stale that node's state is (C33).

use std::{ops::Range, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast;
use xxhash_rust::xxh3::xxh3_64;

use crate::{Condition, Expiry, IdempotencyKey, KeyRange, Result, Revision, ScanPage, UserId};

/// Maximum number of stored bytes that one entry reads. It is part of the cluster format.
pub const READ_BYTES_MAX: usize = 256 << 20;

/// A procedure's writes, and the state they depend on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Effects {
    /// The user whose roles and session apply, if the embedding application proposes the effects.
    #[serde(skip, default = "program")]
    pub author: UserId,
    /// The writes, at most one per key. They are smallest and fastest in key order, and cannot attach a key to a lease.
    #[serde(with = "super::packed")]
    pub writes: Vec<(Bytes, Effect)>,
    /// Preconditions other than `expected`.
    pub conditions: Vec<Condition>,
    /// The keys that the procedure has read.
    pub expected: Vec<Expected>,
    /// Partial updates to expected keys that are not in `writes`.
    pub patches: Vec<Patch>,
    /// The procedure's reply, which the session caches for retries.
    pub reply: Bytes,
    /// Whether every replica publishes the reply as a [`Notice::Completed`].
    pub is_announced: bool,
}

fn program() -> UserId {
    UserId::PROGRAM
}

/// The part of the margin above the quota that [`Effects`] may fill (C30).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Margin {
    /// The quota applies.
    #[default]
    None,
    /// For writes that store a client's data, such as a message. They cannot crowd out the next kind.
    Half,
    /// For the bookkeeping that consuming or removing data takes.
    Full,
}

impl Margin {
    /// The keys whose release names a margin. Nothing is stored under them, and the released encoding has no room for a
    /// field.
    const MARKS: [(Margin, &[u8]); 2] = [(Margin::Half, b"!redis!q1"), (Margin::Full, b"!redis!q2")];
}

impl Effects {
    /// Creates unconditional effects that set one key.
    pub fn put(key: Bytes, value: Bytes, expiry: Expiry) -> Effects {
        Effects {
            author: UserId::PROGRAM,
            writes: vec![(key, Effect::Put(value, expiry))],
            conditions: Vec::new(),
            expected: Vec::new(),
            patches: Vec::new(),
            reply: Bytes::new(),
            is_announced: false,
        }
    }

    /// Lets the effects fill a margin, by marking them with a last write. Requires [`StateReader::has_margin`].
    #[must_use]
    pub fn within(mut self, margin: Margin) -> Effects {
        if let Some((_, key)) = Margin::MARKS.into_iter().find(|(marked, _)| *marked == margin && self.has_puts()) {
            self.writes.push((Bytes::from_static(key), Effect::Release));
        }
        self
    }

    /// Returns the margin that the effects may fill, and the writes without its mark.
    pub fn split_margin(&self) -> (Margin, &[(Bytes, Effect)]) {
        if let Some(((last, Effect::Release), writes)) = self.writes.split_last()
            && let Some((margin, _)) = Margin::MARKS.into_iter().find(|(_, key)| last == key)
        {
            return (margin, writes);
        }
        (Margin::None, &self.writes)
    }

    /// Returns whether the effects store or patch a value.
    pub fn has_puts(&self) -> bool {
        !self.patches.is_empty()
            || self.writes.iter().any(|(_, effect)| matches!(effect, Effect::Put(..) | Effect::Edit(..)))
    }
}

/// Overwrites part of a value or extends it, keeping its expiry. An append then replicates only the new bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Patch {
    /// The key.
    pub key: Bytes,
    /// Offset of the first new byte, at most the value's length.
    pub at: u16,
    /// The new bytes.
    pub bytes: Bytes,
}

impl Patch {
    /// Value sizes that may be patched. A larger value would make a small entry slow to apply.
    const VALUE_BYTES: Range<usize> = 128..1 << 16;

    /// Returns the patch that turns `old` into `new`, if it is much smaller than `new`.
    pub fn between(key: &Bytes, old: &[u8], new: &Bytes) -> Option<Patch> {
        if !Patch::VALUE_BYTES.contains(&new.len()) || new.len() < old.len() {
            return None;
        }
        let is_same = |(one, other): &(&u8, &u8)| one == other;
        let start = if new.starts_with(old) { old.len() } else { old.iter().zip(new).take_while(is_same).count() };
        let kept = if new.len() == old.len() {
            old[start..].iter().zip(&new[start..]).rev().take_while(is_same).count()
        } else {
            0
        };
        let bytes = Some(new.slice(start..new.len() - kept)).filter(|bytes| bytes.len() <= new.len() / 2)?;
        Some(Patch { key: key.clone(), at: u16::try_from(start).ok()?, bytes })
    }

    /// Returns the patched value, or `None` if the patch does not fit.
    pub fn apply(&self, old: &[u8]) -> Option<Vec<u8>> {
        let start = usize::from(self.at);
        let end = self.end();
        let new = [old.get(..start)?, &self.bytes, old.get(end..).unwrap_or_default()];
        (end.max(old.len()) < Patch::VALUE_BYTES.end).then(|| new.concat())
    }

    /// Returns the offset after the last patched byte.
    pub fn end(&self) -> usize {
        usize::from(self.at) + self.bytes.len()
    }
}

/// Replaces part of a value with bytes of any length.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Splice {
    /// The part of the old value.
    pub replaced: Range<u16>,
    /// The new bytes.
    pub bytes: Bytes,
}

impl Splice {
    /// Returns `None` if the range is beyond the largest value that can be edited.
    pub fn new(replaced: Range<usize>, bytes: Bytes) -> Option<Splice> {
        Some(Splice { replaced: replaced.start.try_into().ok()?..replaced.end.try_into().ok()?, bytes })
    }

    /// Returns the edited value, or `None` if the splices are out of order or do not fit.
    pub fn apply_all(splices: &[Splice], old: &[u8]) -> Option<Vec<u8>> {
        let mut new = Vec::with_capacity(old.len());
        let mut next = 0;
        for Splice { replaced, bytes } in splices {
            new.extend_from_slice(old.get(next..replaced.start.into()).filter(|_| replaced.start <= replaced.end)?);
            new.extend_from_slice(bytes);
            next = replaced.end.into();
        }
        new.extend_from_slice(old.get(next..)?);
        (new.len() < Patch::VALUE_BYTES.end).then_some(new)
    }
}

/// A key's state as a procedure read it.
///
/// It is compared by content, because an uncommitted write has no revision yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expected {
    /// The key.
    pub key: Bytes,
    /// The value's [`fingerprint`], or `None` if the key was absent.
    pub value: Option<u64>,
    /// The key's expiry, if the procedure has read it. [`Expiry::After`] matches the deadline that it would set now.
    pub expiry: Option<Expiry>,
}

/// Returns the hash by which [`Expected`] identifies a value.
pub fn fingerprint(value: &[u8]) -> u64 {
    xxh3_64(value)
}

/// A procedure's write to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// Sets the value and the expiry.
    Put(Bytes, Expiry),
    /// Changes the expiry of an existing key.
    Expire(Expiry),
    /// Deletes the key.
    Delete,
    /// Deletes a collection's head or guard without garbage-collecting any elements.
    Release,
    /// Changes parts of an expected key's value, and sets its expiry. Requires [`StateReader::has_edits`].
    Edit(Vec<Splice>, Expiry),
}

/// A key in the replica's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredKey {
    /// The value.
    pub value: Bytes,
    /// The revision that last modified the key.
    pub modified: Revision,
    /// [`Expiry::Never`], [`Expiry::At`] or [`Expiry::Lease`].
    pub expiry: Expiry,
}

/// Number of keys in a key space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyCount {
    /// All keys.
    pub keys: u64,
    /// Keys with a deadline or a lease.
    pub expiring: u64,
}

/// An applied entry that concerns procedures.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A [`WriteRequest::Signal`](crate::WriteRequest::Signal).
    Signal {
        /// The user who proposed it.
        author: UserId,
        /// Its content.
        data: Bytes,
    },
    /// Announced [`Effects`] were applied, by this entry or by an earlier attempt.
    Completed {
        /// Their idempotency key.
        once: IdempotencyKey,
        /// The revision at which they were applied.
        revision: Revision,
        /// The procedure's reply.
        reply: Bytes,
    },
    /// [`Effects`] were rejected because this key differed from what they expected.
    Conflict(Bytes),
}

/// Synchronous reads of a replica's state from any thread, while entries continue to be applied.
///
/// Without a revision, each read sees the latest state, so two reads may see different revisions. Once a read has seen
/// one write from an entry, later reads see them all. After the first call to [`StateReader::subscribe`], they also see
/// all earlier entries. Reads are not checked against any user's roles.
pub trait StateReader: Send + Sync {
    /// Returns whether the replica has applied the switch to cluster format 9.
    fn is_supported(&self) -> bool;

    /// Returns whether the replica has applied the switch to cluster format 15, which adds the [`Margin`].
    fn has_margin(&self) -> bool {
        false
    }

    /// Returns whether the replica has applied the switch to cluster format 15, which adds the third collection
    /// layout.
    fn has_third_layout(&self) -> bool {
        false
    }

    /// Returns whether the replica has applied the switch to cluster format 19, which adds [`Effect::Edit`].
    fn has_edits(&self) -> bool {
        false
    }

    /// Returns whether the cluster format is below 26, where keyspace events are enabled until they are configured.
    fn has_default_events(&self) -> bool {
        false
    }

    /// Returns whether the store keeps history, so that a replaced value counts twice against [`READ_BYTES_MAX`].
    fn has_history(&self) -> bool {
        false
    }

    /// Returns whether each user may do exactly the same with both keys.
    fn has_same_roles(&self, _one: &[u8], _other: &[u8]) -> bool {
        false
    }

    /// Returns the number of bytes by which the data may still grow, within the quota and a margin.
    fn room(&self, _margin: Margin) -> u64 {
        u64::MAX
    }

    /// Returns a number that changes whenever the state is replaced, or `None` while it is incomplete. Reads are valid
    /// only if it is the same before and after them.
    fn epoch(&self) -> Option<u64>;

    /// Returns a number that changes with the latest state. Reads are mutually consistent if it is the same before and
    /// after them.
    fn generation(&self) -> u64;

    /// Returns a revision up to which later reads at the latest state see every entry.
    fn applied(&self) -> Revision {
        Revision(0)
    }

    /// Returns `true` if the next read will not block on I/O.
    fn is_quick(&self) -> bool;

    /// Reads a key, optionally at a pinned revision.
    ///
    /// # Errors
    /// Fails on a storage error, or if the revision is not pinned.
    fn get(&self, key: &[u8], at: Option<Revision>) -> Result<Option<StoredKey>>;

    /// Reads up to `limit` key-value pairs from a range, and at most about 1 MiB. A full page may report more entries
    /// even if there are none.
    ///
    /// # Errors
    /// Same as [`StateReader::get`].
    fn page(&self, range: &KeyRange, reverse: bool, limit: usize, at: Option<Revision>) -> Result<ScanPage>;

    /// Returns the number of keys in a key space, or `None` if they have not been counted yet. An expired key counts
    /// until it is deleted.
    fn key_count(&self, space: u32) -> Option<KeyCount>;

    /// Returns `true` only if it is certain that the cluster has deleted no key at or before a revision.
    fn has_no_deletions_through(&self, _revision: Revision) -> bool {
        false
    }

    /// Returns the log time as of the last time entry. Only this clock decides whether a deadline has passed (C27).
    fn log_time(&self) -> Duration;

    /// Returns an estimate of the current log time, since an idle group rarely writes time entries.
    fn probable_time(&self) -> Duration;

    /// Returns the earliest and the latest Unix time, in milliseconds, at which that clock can have read zero. Returns
    /// `None` until a majority of the voters has agreed on the time of day (C41). While none does, the latest is
    /// `i64::MAX`.
    fn unix_start(&self) -> Option<(i64, i64)> {
        None
    }

    /// Returns the time that the store adds to each TTL, because log time advances in steps. It only ever shrinks.
    fn time_resolution(&self) -> Duration {
        Duration::from_millis(100)
    }

    /// Subscribes to notices, which arrive once their entries are readable. Entries covered by an installed snapshot
    /// produce none.
    fn subscribe(&self) -> broadcast::Receiver<Arc<[Notice]>>;
}

/// A node's view of the current leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// The current term.
    pub term: u64,
    /// Whether this node is the leader in that term.
    pub is_leader: bool,
}

/// The replica behind a store that runs in this process. Returned by [`Kv::replica`](crate::Kv::replica).
#[async_trait]
pub trait LocalReplica: Send + Sync {
    /// Returns the replica's state.
    fn state(&self) -> Arc<dyn StateReader>;

    /// Returns the user on whose behalf the store acts.
    fn user(&self) -> UserId;

    /// Returns the term and this node's role in it.
    fn leadership(&self) -> Leadership;

    /// Returns the size of the largest value that this node accepts.
    fn value_bytes_max(&self) -> usize {
        crate::Limits::default().value_bytes_max
    }

    /// Opens a watch that fails with `Compacted` when it falls behind, instead of catching up from the history. It
    /// checks no permissions.
    fn live_watch(&self, _spec: crate::WatchSpec) -> Option<crate::ChangeStream> {
        None
    }

    /// Like [`live_watch`](LocalReplica::live_watch), but omits the keys of a large range delete instead of waiting for
    /// them, and continues without a leader.
    fn watch_without_large_deletes(&self, _spec: crate::WatchSpec) -> Option<crate::ChangeStream> {
        None
    }

    /// Returns a store whose snapshots are for a [`StateReader`] only. They need not wait until expired keys have been
    /// deleted, because it omits those. The store checks no permissions.
    fn procedure_snapshots(&self) -> Option<Arc<dyn crate::Kv>> {
        None
    }

    /// Waits until procedures are supported, if the cluster is new and about to switch its format.
    async fn wait_for_support(&self);
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn patch_reproduces_a_small_change(old in vec(0..3_u8, 128..300), at in 0..=300_usize, bytes in vec(0..3_u8, 0..40)) {
            let at = at.min(old.len());
            let mut new = old.clone();
            new.splice(at..old.len().min(at + bytes.len()), bytes.clone());
            let patch = Patch::between(&Bytes::new(), &old, &new.clone().into()).unwrap();
            prop_assert!(patch.bytes.len() <= bytes.len());
            prop_assert_eq!(patch.apply(&old), Some(new));
            prop_assert_eq!(Patch { at: 301, ..patch }.apply(&old), None);
        }
    }
}

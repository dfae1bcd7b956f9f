//! The ledger as rows, so that an external state writes only those that change. Integers are big-endian.
//!
//! | Key | Value |
//! |---|---|
//! | `C` | log time (u64), first index covered by the `K` rows (u64) |
//! | `D`, deadline (u64) | number of requests (u64), or empty if one came before cluster format 15 |
//! | `E` | the cluster that has last added to the random seed (u64), and the seed (32 bytes) |
//! | `F` | last index that has changed the application's state (u64); exists from cluster format 15 on |
//! | `G` | 0 and the members that offer the key-value store (u64 each), or 1 and that store's first membership |
//! | `I` | whether the log declares (1) or stores (2) the initial state, or else 0 (u8); exists from format 19 on |
//! | `K`, index (u64) at which a command had no effect | empty |
//! | `M`, member's ID (u64) | the commands that it has announced |
//! | `Q` | the quota on the tables' size (u64), if there is one |
//! | `R` | the table of replica comparisons |
//! | `S`, skipped entry's index (u64) | 1 if the log confirms the skip, or else 0 (u8) |
//! | `V` | state version (u32), then each member's ID (u64) and version (u32) |
//! | `W` | the voters' Unix time at log time zero, and the highest time so far (i64 each, in milliseconds) |
//! | `e` | empty; exists from format 26 on, in which the session table's replies expire |
//! | `z` | first and last index with data that 0.1.4 or older has skipped, until the loss is accepted (u64 each) |
//! | `zn` | the index in `F`, while a new group awaits its first migration; ignored if they differ (u64) |
//! | any other key that starts with a lowercase letter | a session table row |
//!
//! `z` and unconfirmed `S` rows are local, and excluded from snapshots. Version 0.1.2 ignores `z`, and refuses a state
//! with `S`.

use std::{collections::BTreeMap, sync::Arc};

use bytes::{Buf, BufMut, Bytes};
use coracle_core::{ClusterId, Index, LogTime, NodeId};
use coracle_storage::{KvBatch, KvOp, Result, StorageError};
use coracle_tables::{comparison::AlarmOnlyComparisons, session::SessionTable};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{Ledger, Wall, check_version};
use crate::{
    codec::Encoding,
    initial::{Origin, Recorded},
    link::Link,
    store_record::StoreRecord,
};

/// A ledger's rows, by key.
pub type Rows = BTreeMap<Bytes, Bytes>;

/// A row outside the session table.
#[derive(Clone, Copy)]
pub(super) enum Row {
    Clock,
    Deadline(u64),
    Seed,
    Described(NodeId),
    Wall,
    Format,
    Store,
    Initial,
    Ineffective(u64),
    Quota,
    Comparisons,
    Skip(Index),
    Versions,
    Lost,
    New,
}

impl Row {
    fn key(self) -> Bytes {
        let numbered = |kind: u8, number: u64| [&[kind][..], &number.to_be_bytes()].concat().into();
        match self {
            Row::Clock => "C".into(),
            Row::Deadline(at) => numbered(b'D', at),
            Row::Seed => "E".into(),
            Row::Described(node) => numbered(b'M', node.0),
            Row::Wall => "W".into(),
            Row::Format => "F".into(),
            Row::Store => "G".into(),
            Row::Initial => "I".into(),
            Row::Ineffective(index) => numbered(b'K', index),
            Row::Quota => "Q".into(),
            Row::Comparisons => "R".into(),
            Row::Skip(index) => numbered(b'S', index.0),
            Row::Versions => "V".into(),
            Row::Lost => "z".into(),
            Row::New => "zn".into(),
        }
    }
}

impl Ledger {
    /// Loads a ledger. With `tracks_changes`, it collects changed rows for [`Ledger::take_changes`].
    ///
    /// # Errors
    /// Fails if a row is corrupt, or the state's version is above this code's.
    pub fn load(link: Arc<Link>, rows: Rows, tracks_changes: bool) -> Result<Ledger> {
        let mut ledger = Ledger::new(link, tracks_changes);
        ledger.status.initial.origin = Origin::Loaded;
        for (key, value) in rows.iter().filter(|(key, _)| !matches!(key.first(), Some(b'a'..=b'y'))) {
            let place = || format!("the record \"{}\"", key[..key.len().min(64)].escape_ascii());
            ledger.load_row(key, value).ok_or_else(|| StorageError::damaged(place(), "it cannot be decoded"))?;
        }
        // An older release leaves the row behind when it applies a command.
        ledger.status.initial.is_new &= rows.is_empty() || rows.get(&Row::New.key()) == ledger.value(Row::New).as_ref();
        check_version("the state", ledger.version(), ledger.link.supported())?;
        ledger.sessions = SessionTable::load(rows, tracks_changes)?;
        ledger.release_accepted();
        Ok(ledger)
    }

    fn load_row(&mut self, key: &[u8], mut value: &[u8]) -> Option<()> {
        let (&kind, mut number) = key.split_first()?;
        match (kind, number.len(), value.len()) {
            (b'C', 0, 16) => {
                (self.time, self.ineffective_from) = (LogTime::from_millis(value.get_u64()), value.get_u64())
            }
            (b'D', 8, 0 | 8) => self.deadlines.extend([(number.get_u64(), value.try_get_u64().unwrap_or(0))]),
            (b'E', 0, 40) => {
                self.status.seeded_by = Some(ClusterId(value.get_u64()));
                value.copy_to_slice(&mut self.seed.0);
            }
            (b'M', 8, _) => self.status.described.extend([(NodeId(number.get_u64()), Bytes::copy_from_slice(value))]),
            (b'W', 0, 16) => self.wall = Some(Wall { origin: value.get_i64(), now: value.get_i64() }),
            (b'F', 0, 8) => (self.encoding, self.changed) = (Encoding::Lossless, Index(value.get_u64())),
            (b'G', 0, _) => self.status.store = StoreRecord::decode(value)?,
            (b'I', 0, 1) => {
                let known = [Recorded::Nothing, Recorded::Declared, Recorded::Stored];
                self.status.initial.recorded = Some(*known.get(usize::from(value[0]))?);
            }
            (b'K', 8, 0) => self.ineffective.extend([number.get_u64()]),
            (b'Q', 0, 8) => self.status.quota = Some(value.get_u64()),
            (b'R', 0, _) => self.comparisons = AlarmOnlyComparisons::decode(value)?,
            (b'S', 8, 1) if value == [0] => self.status.unconfirmed.extend([Index(number.get_u64())]),
            (b'S', 8, 1) => self.confirmed.extend([Index(number.get_u64())]),
            (b'V', 0, len) if len % 12 == 4 => {
                self.status.versions.state = value.get_u32();
                while value.has_remaining() {
                    self.status.versions.members.insert(NodeId(value.get_u64()), value.get_u32());
                }
            }
            (b'z', 0, 16) => self.lost = Some((Index(value.get_u64()), Index(value.get_u64()))),
            (b'z', 1.., _) => {}
            _ => return None,
        }
        Some(())
    }

    /// Returns a row's value, or `None` if the row does not exist.
    fn value(&self, row: Row) -> Option<Bytes> {
        let numbers = |numbers: &[u64]| numbers.iter().flat_map(|number| number.to_be_bytes()).collect();
        Some(match row {
            Row::Clock => numbers(&[self.time.as_millis(), self.ineffective_from]),
            Row::Deadline(at) => numbers(Some(*self.deadlines.get(&at)?).filter(|count| *count > 0).as_slice()),
            Row::Seed => [&self.status.seeded_by?.0.to_be_bytes()[..], &self.seed.0].concat().into(),
            Row::Described(node) => self.status.described.get(&node)?.clone(),
            Row::Wall => self.wall.map(|wall| numbers(&[wall.origin.cast_unsigned(), wall.now.cast_unsigned()]))?,
            Row::Format => (self.encoding == Encoding::Lossless).then(|| numbers(&[self.changed.0]))?,
            Row::Store => self.status.store.encode()?,
            Row::Initial => Bytes::from(vec![self.status.initial.recorded? as u8]),
            Row::Ineffective(index) => self.ineffective.contains(&index).then(Bytes::new)?,
            Row::Quota => numbers(&[self.status.quota?]),
            Row::Comparisons => self.comparisons.encode()?,
            Row::Skip(index) => Bytes::from(vec![u8::from(self.confirmed.contains(&index))]),
            Row::Versions => {
                let mut value = self.version().to_be_bytes().to_vec();
                for (node, version) in &self.status.versions.members {
                    value.put_u64(node.0);
                    value.put_u32(*version);
                }
                value.into()
            }
            Row::Lost => self.lost.map(|(first, last)| numbers(&[first.0, last.0]))?,
            Row::New => self.status.initial.is_new.then(|| numbers(&[self.changed.0]))?,
        })
    }

    /// Returns the rows that the log alone determines, except for the session table's.
    fn own_rows(&self) -> impl Iterator<Item = (Bytes, Bytes)> {
        let rows = [Row::Clock, Row::Versions, Row::Format, Row::Store, Row::Initial, Row::Comparisons].into_iter();
        let rows = rows
            .chain([Row::Seed, Row::Wall, Row::Quota])
            .chain(self.status.described.keys().copied().map(Row::Described));
        let rows = rows.chain(self.deadlines.keys().copied().map(Row::Deadline));
        let rows = rows.chain(self.ineffective.iter().copied().map(Row::Ineffective));
        let rows = rows.chain(self.confirmed.iter().copied().map(Row::Skip));
        rows.filter_map(|row| Some((row.key(), self.value(row)?)))
    }

    /// Returns the rows to include in a snapshot.
    pub(crate) fn rows(&self) -> Vec<(Bytes, Bytes)> {
        let new = self.value(Row::New).map(|value| (Row::New.key(), value));
        self.own_rows().chain(self.sessions.rows()).chain(new).collect()
    }

    /// Returns the hash that replicas compare. It omits the sessions, because a new release may word a reply
    /// differently when it replays the log.
    pub(crate) fn hash(&self) -> u64 {
        self.own_rows().fold(0, |hash, (key, value)| xxh3_64_with_seed(&value, xxh3_64_with_seed(&key, hash)))
    }

    /// Hashes the sessions' bytes in an order-independent way, because a reply may contain a `HashMap`.
    pub(crate) fn session_hash(&self) -> u64 {
        let bytes = self.sessions.rows().into_iter().flat_map(|(key, value)| key.into_iter().chain(value));
        bytes.fold(0, |hash, byte| xxh3_64(&[byte]).wrapping_add(hash))
    }

    /// Returns the rows that have changed since the last call.
    pub fn take_changes(&mut self) -> KvBatch {
        if self.encoding == Encoding::Lossless && !self.staged.is_empty() {
            self.note(Row::Format);
        }
        if self.status.initial.is_new {
            self.note(Row::New);
        }
        let own = self.changes.as_mut().map(std::mem::take).unwrap_or_default();
        let own = own.into_iter().map(|(key, value)| match value {
            Some(value) => KvOp::Put(key, value),
            None => KvOp::Delete(key),
        });
        own.chain(self.sessions.take_changes()).collect()
    }

    /// Records that a row has changed.
    #[inline]
    pub(super) fn note(&mut self, row: Row) {
        if let Some(value) = self.changes.is_some().then(|| self.value(row))
            && let Some(changes) = &mut self.changes
        {
            changes.insert(row.key(), value);
        }
    }

    /// Forgets the skipped data whose loss the application has accepted.
    pub(super) fn release_accepted(&mut self) {
        let accepted = self.options.accepted;
        if let Some((_, last)) = self.lost.filter(|(first, _)| *first <= accepted) {
            self.lost = (accepted < last).then(|| (accepted.next(), last));
            self.note(Row::Lost);
        }
    }
}

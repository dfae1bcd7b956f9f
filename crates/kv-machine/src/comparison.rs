//! The state machine's part in replica comparison (C29).
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | comparison table | `v` | version byte, encoded [`Rounds`] |
//! | state copy ID | `v`, `c` | version byte, ID |
//!
//! The second row is local: it is excluded from snapshots and hashes. A verdict names the copy that was hashed, so it
//! survives a restart with the same data, and has no effect when a rebuilt replica replays it.

use bytes::Bytes;
use coracle_core::ClusterFormat::{self, V0_1_2, V0_1_3};
use coracle_kv::Error;
use coracle_storage::{KvStore, Result, StorageError};
use coracle_tables::comparison::{self, ComparisonFeed, Hashing, Message, Rounds, Trigger, is_comparison};

use super::{
    LevelMachine, hash,
    layout::{VERSION, after_version, damaged, numbered_key},
};
use crate::{
    command::encode_reply,
    tables::{Row, SnapshotInfo, Table},
};

/// Row kind, and the table's row key.
pub(super) const COMPARISON: u8 = b'v';
const COPY: &[u8] = &[COMPARISON, b'c'];

/// The table in memory, and this replica's local state.
#[derive(Debug, Default)]
pub(super) struct Comparisons {
    table: Rounds,
    /// Identifies this copy of the state. Assigned when it is first hashed.
    copy: Option<u64>,
    pub(super) feed: ComparisonFeed,
}

impl Table for Comparisons {
    const MIRRORED_KINDS: &[u8] = &[COMPARISON];

    fn load(&mut self, kv: &dyn KvStore) -> Result<()> {
        self.table = kv.get(&[COMPARISON])?.map_or_else(|| Ok(Rounds::default()), |bytes| parse(&bytes))?;
        self.copy = kv.get(COPY)?.map(|bytes| parse_copy(&bytes)).transpose()?;
        self.feed.switch_round(&self.table, None);
        Ok(())
    }

    fn rows(&self, _: ClusterFormat) -> impl Iterator<Item = Row> + Send + use<> {
        (self.table.newest_round() > 0)
            .then(|| (Bytes::from_static(&[COMPARISON]), self.table.encode(VERSION)))
            .into_iter()
    }

    fn check(row: &[u8], value: &Bytes, snapshot: SnapshotInfo) -> Result<Option<bool>> {
        Ok(Some(match row {
            [COMPARISON] => snapshot.since(V0_1_2, row, parse(value)?.newest_round() <= snapshot.revision)?,
            _ => return Ok(None),
        }))
    }
}

impl Drop for Comparisons {
    fn drop(&mut self) {
        self.feed.forget_copy();
    }
}

impl LevelMachine {
    /// Returns the feed through which this replica takes part in replica comparisons.
    pub fn comparisons(&self) -> ComparisonFeed {
        self.comparisons.feed.clone()
    }

    /// Executes the entry at `index` if it belongs to a replica comparison, and returns its reply.
    pub(super) fn execute_comparison(&mut self, index: u64, data: &[u8]) -> Result<Option<Bytes>> {
        if self.format < V0_1_2 || !is_comparison(data) {
            self.comparisons.feed.set_written(index, self.expiry.time());
            return Ok(None);
        }
        if let Some(damage) = self.comparisons.feed.take_damage() {
            return Err(damage);
        }
        Ok(Some(match Message::decode(data) {
            Ok(Message::Claim { .. } | Message::Start(Trigger::Room { .. })) if self.format < V0_1_3 => {
                encode_reply(&Err(Error::Protocol("giving up a state requires cluster format 15".to_owned())))
            }
            Ok(Message::Claim { round, node }) => {
                comparison::encode_reply(self.comparisons.table.claim(round, node, self.expiry.time()))
            }
            Ok(message) => comparison::encode_reply(self.compare(index, message)?),
            Err(error) => encode_reply(&Err(Error::Protocol(error))),
        }))
    }

    /// Applies a message. Returns the newest round.
    fn compare(&mut self, index: u64, message: Message) -> Result<u64> {
        let feed = self.comparisons();
        let mut table = self.comparisons.table.clone();
        let condemned = table.apply(index, self.expiry.time(), message, self.format);
        let open = |table: &Rounds| table.open.as_ref().map(|round| round.index);
        if open(&table) == open(&self.comparisons.table) {
            feed.update(&table);
        } else {
            let copy = if table.open.is_some() { self.copy_id() } else { None };
            let job = copy.map(|copy| self.pin_for_hash().map(|job| (copy, job))).transpose()?;
            feed.switch_round(&table, job);
        }
        let round = table.newest_round();
        if condemned.is_some() && condemned == feed.node().map(|node| node.0).zip(self.comparisons.copy) {
            self.health.has_diverged = true;
            // With the copy's ID on disk, a crash before the rebuild leads back to this entry, with the same result.
            self.write()?;
            self.kv.flush()?;
            let what = format!("it differs from a majority of the replicas at revision {round}");
            return Err(StorageError::damaged("the key-value state", what));
        }
        if table != self.comparisons.table {
            self.batch.set_table(|| (Bytes::from_static(&[COMPARISON]), Some(table.encode(VERSION))));
            self.comparisons.table = table;
        }
        Ok(round)
    }

    /// Returns this state copy's ID, or `None` if the machine does not belong to a running node.
    fn copy_id(&mut self) -> Option<u64> {
        let new = self.comparisons.feed.new_copy_id()?;
        if self.comparisons.copy.is_none() {
            self.batch.set_table(|| (Bytes::from_static(COPY), Some(numbered_key(VERSION, new, &[]))));
        }
        Some(*self.comparisons.copy.get_or_insert(new))
    }

    /// Pins the state before the current entry.
    fn pin_for_hash(&mut self) -> Result<Hashing> {
        self.write_pending()?;
        self.past.is_any_pinned = true;
        Ok(hash::in_pieces(self.source()))
    }
}

pub(super) fn parse(bytes: &[u8]) -> Result<Rounds> {
    Rounds::decode(VERSION, bytes).map_err(|error| damaged(&[COMPARISON], &Error::Protocol(error).to_string()))
}

fn parse_copy(bytes: &[u8]) -> Result<u64> {
    let id = after_version(COPY, bytes, 8)?.try_into().map(u64::from_be_bytes);
    id.map_err(|_| damaged(COPY, "trailing bytes after the ID"))
}

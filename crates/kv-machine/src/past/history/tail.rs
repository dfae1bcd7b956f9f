//! The keys changed just before a restart, which let watches resume without history.
//!
//! | Row | Key | Value |
//! |---|---|---|
//! | tail | `i` | version byte, [`Tail`] |
//!
//! The row is local. A replica that has had watchers writes it on each flush, which includes shutdown.

use bytes::Bytes;
use coracle_core::ClusterFormat::V0_1_2;
use coracle_kv::KeyRange;
use coracle_storage::{KvOp, Result};
use serde::{Deserialize, Serialize};

use super::{decode, encode};
use crate::LevelMachine;

const TAIL: &[u8] = b"i";
/// Approximate row size limit.
const BYTES_MAX: usize = 256 << 10;

/// All changed keys after `after`, up to and including `last`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Tail {
    pub(crate) after: u64,
    pub(crate) last: u64,
    pub(crate) keys: Vec<(u64, Bytes)>,
}

impl LevelMachine {
    pub(crate) fn write_tail(&self) -> Result<()> {
        if self.format < V0_1_2 || self.past.history.is_enabled() || !self.kv.is_durable() {
            return Ok(());
        }
        let Some(tail) = self.past.changes.last_keys(BYTES_MAX) else { return Ok(()) };
        let row = KvOp::Put(Bytes::from_static(TAIL), encode(&tail));
        let _guard = self.past.pins.lock_write();
        self.kv.write(vec![row], self.applied)
    }

    /// Returns a later revision up to which the range is known not to have changed after `revision`.
    pub(super) fn unchanged_in_tail(&self, range: &KeyRange, revision: u64) -> Result<Option<u64>> {
        let Some(Tail { after, last, keys }) = self.kv.get(TAIL)?.map(|value| decode(TAIL, &value)).transpose()? else {
            return Ok(None);
        };
        let has_changed = keys.iter().any(|(changed, key)| *changed > revision && range.contains(key));
        Ok(((after..last).contains(&revision) && !has_changed).then_some(last))
    }
}

//! Values that are read ahead for a run of entries, a page per round trip.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use coracle_storage::{Prefetch, Result};
use parking_lot::Mutex;

use crate::{
    kv::{PAGE_BYTES, PAGE_ROWS},
    reply,
    script::Script,
    server::Server,
};

/// Maximum size of the values that are read ahead, apart from the last page.
const BYTES_MAX: usize = 8 << 20;

pub(crate) struct Prefetched {
    server: Arc<Server>,
    /// The sorted set and the hash.
    structures: [String; 2],
    rows: Mutex<Rows>,
}

#[derive(Default)]
struct Rows {
    /// `None` for a key that does not exist.
    values: HashMap<Bytes, Option<Bytes>>,
    /// Changes at the start and at the end of each write, so it is odd during one.
    version: u64,
}

impl Prefetched {
    pub(crate) fn new(server: Arc<Server>, structures: [String; 2]) -> Prefetched {
        Prefetched { server, structures, rows: Mutex::default() }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.rows.lock().values.get(key).cloned()
    }

    /// Runs a write that changes these keys, or any key if there is no list. Writes must not overlap.
    pub(crate) fn bypass(&self, changed: Option<&[Bytes]>, write: impl FnOnce() -> Result<()>) -> Result<()> {
        let mut rows = self.rows.lock();
        rows.version += 1;
        match changed {
            Some(keys) => keys.iter().for_each(|key| drop(rows.values.remove(key))),
            None => rows.values.clear(),
        }
        drop(rows);
        let written = write();
        self.rows.lock().version += 1;
        written
    }

    /// Reads the values of the first keys.
    fn page(&self, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>> {
        let mut key_bytes = 0;
        let fits = |key: &&Bytes| {
            key_bytes += key.len();
            key_bytes - key.len() < PAGE_BYTES
        };
        let keys = keys.iter().take(PAGE_ROWS).take_while(fits).map(|key| key.to_vec());
        let args = [PAGE_BYTES.to_string().into_bytes()].into_iter().chain(keys);
        let replies = self.server.query(Script::Values, self.structures.clone(), args)?;
        replies.into_iter().map(|value| reply::bytes(value).map_err(|what| self.server.malformed(&what))).collect()
    }
}

impl Prefetch for Prefetched {
    fn prefetch(&self, mut keys: &[Bytes]) -> Result<()> {
        let version = self.rows.lock().version;
        let mut values = HashMap::with_capacity(keys.len());
        let mut bytes = 0;
        while !keys.is_empty() && bytes < BYTES_MAX {
            let page = self.page(keys)?;
            let Some((read, rest)) = keys.split_at_checked(page.len()).filter(|_| !page.is_empty()) else { break };
            bytes += page.iter().flatten().map(Bytes::len).sum::<usize>();
            values.extend(read.iter().cloned().zip(page));
            keys = rest;
        }
        let mut rows = self.rows.lock();
        let is_current = rows.version == version && version.is_multiple_of(2);
        rows.values = if is_current { values } else { HashMap::new() };
        Ok(())
    }
}

//! The state that a procedure reads.

use std::{slice, time::Duration};

use bytes::Bytes;
use coracle_level::{
    Error, Expiry, KeyRange, ReadAt, Result, Revision,
    procedure::{KeyCount, StateReader},
    store::{Kv, KvExt, ReadRequest, ReadResponse, ScanPage, ScanSpec},
};

use super::clock::{AgreedStart, RESOLUTION_MIN};
use crate::blocker::Blocker;

/// Synchronous reads of the store's rows.
pub(crate) trait Source {
    /// Returns a key's value and modification revision. An uncommitted write has the highest possible revision.
    fn get(&self, key: &Bytes) -> Result<Option<(Bytes, Revision)>>;

    /// Returns whether a key has an uncommitted write that its value does not show.
    fn is_rewritten(&self, _key: &Bytes) -> Result<bool> {
        Ok(false)
    }

    /// Returns a key's expiry, or `None` if the key is absent.
    fn expiry(&self, key: &Bytes) -> Result<Option<Expiry>>;

    /// Returns the log time at which a key with a lease expires.
    fn lease_deadline(&self, key: &Bytes) -> Result<Option<Duration>>;

    /// Returns up to `limit` rows from a range, and at least one if it has any.
    fn page(&self, range: &KeyRange, reverse: bool, limit: usize) -> Result<ScanPage>;

    /// Returns the number of keys in a database, if the store has counted them.
    fn key_count(&self, database: u32) -> Result<Option<KeyCount>>;

    /// Returns the time in the log's last time entry, and an estimate of the current log time.
    fn times(&self) -> Result<(Duration, Duration)>;

    /// Returns [`StateReader::time_resolution`], or a lower bound on it, so that no TTL is reported too short.
    fn time_resolution(&self) -> Duration {
        RESOLUTION_MIN
    }

    /// Returns [`StateReader::unix_start`], which only a replica in this process knows.
    fn unix_start(&self) -> AgreedStart {
        None
    }
}

/// Reads through the asynchronous store API, and so blocks the thread.
pub(crate) struct RemoteSource<'a> {
    pub(crate) kv: &'a dyn Kv,
    pub(crate) at: ReadAt,
    pub(crate) blocker: &'a Blocker,
    /// The replica in this process, if there is one. It only tells about the clocks.
    pub(crate) state: Option<&'a dyn StateReader>,
}

impl RemoteSource<'_> {
    /// Returns the log time, and the first key's deadline if that key exists.
    fn deadlines(&self, keys: &[Bytes]) -> Result<(Duration, Option<Option<Duration>>)> {
        match self.blocker.block_on(self.kv.lookup(self.at, ReadRequest::Deadlines(keys.to_vec())))?.value {
            ReadResponse::Deadlines { now, keys } => Ok((now, keys.into_iter().next().flatten())),
            _ => Err(Error::Protocol("unexpected response type".to_owned())),
        }
    }
}

impl Source for RemoteSource<'_> {
    fn get(&self, key: &Bytes) -> Result<Option<(Bytes, Revision)>> {
        let mut read = self.blocker.block_on(self.kv.get_many(self.at, vec![key.clone()]))?;
        Ok(read.value.pop().flatten().map(|found| (found.value, found.modified)))
    }

    fn expiry(&self, key: &Bytes) -> Result<Option<Expiry>> {
        Ok(self.deadlines(slice::from_ref(key))?.1.map(|deadline| deadline.map_or(Expiry::Never, Expiry::At)))
    }

    fn lease_deadline(&self, key: &Bytes) -> Result<Option<Duration>> {
        Ok(self.deadlines(slice::from_ref(key))?.1.flatten())
    }

    fn page(&self, range: &KeyRange, reverse: bool, limit: usize) -> Result<ScanPage> {
        let (KeyRange { from, to }, limit) = (range.clone(), u32::try_from(limit).unwrap_or(u32::MAX));
        let scan = ScanSpec { from, to, reverse, limit, values: true };
        Ok(self.blocker.block_on(self.kv.page(self.at, scan))?.value)
    }

    fn key_count(&self, _: u32) -> Result<Option<KeyCount>> {
        Ok(None)
    }

    fn times(&self) -> Result<(Duration, Duration)> {
        self.deadlines(&[]).map(|(now, _)| (now, now))
    }

    fn time_resolution(&self) -> Duration {
        self.state.map_or(RESOLUTION_MIN, StateReader::time_resolution)
    }

    fn unix_start(&self) -> AgreedStart {
        self.state?.unix_start()
    }
}

/// Reads the replica in this process directly.
pub(crate) struct LocalSource<'a> {
    pub(crate) state: &'a dyn StateReader,
    /// A pinned revision, or `None` for the newest state.
    pub(crate) at: Option<Revision>,
    /// Looks up lease deadlines. `None` on a thread that must not block.
    pub(crate) remote: Option<RemoteSource<'a>>,
}

impl Source for LocalSource<'_> {
    fn get(&self, key: &Bytes) -> Result<Option<(Bytes, Revision)>> {
        Ok(self.state.get(key, self.at)?.map(|found| (found.value, found.modified)))
    }

    fn expiry(&self, key: &Bytes) -> Result<Option<Expiry>> {
        Ok(self.state.get(key, self.at)?.map(|found| found.expiry))
    }

    fn lease_deadline(&self, key: &Bytes) -> Result<Option<Duration>> {
        self.remote.as_ref().ok_or(Error::Conflict)?.lease_deadline(key)
    }

    fn page(&self, range: &KeyRange, reverse: bool, limit: usize) -> Result<ScanPage> {
        self.state.page(range, reverse, limit, self.at)
    }

    fn key_count(&self, database: u32) -> Result<Option<KeyCount>> {
        // Only the newest state is counted.
        let count = self.state.key_count(database);
        Ok(count.filter(|_| self.at.is_none_or(|at| at == self.state.applied())))
    }

    fn times(&self) -> Result<(Duration, Duration)> {
        Ok((self.state.log_time(), self.state.probable_time()))
    }

    fn time_resolution(&self) -> Duration {
        self.state.time_resolution()
    }

    fn unix_start(&self) -> AgreedStart {
        self.state.unix_start()
    }
}

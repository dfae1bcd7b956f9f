//! openraft's log: a queue in memory, which a thread may also sync to a preallocated file.
//!
//! The file favors openraft: it is a ring without checksums, and votes and snapshots stay in memory.

use std::{
    collections::VecDeque,
    fmt::Debug,
    fs::File,
    io,
    ops::{Bound, RangeBounds},
    os::unix::fs::FileExt,
    sync::{Arc, mpsc},
    thread,
};

use openraft::{
    LogState, OptionalSend, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};
use parking_lot::{Mutex, MutexGuard};

use super::{Entry, LogId, Types, Vote, network::put_frame};

const RING_BYTES: usize = 16 << 20;
/// Larger writes would fill the page cache with large folios, which make small syncs slower.
const PAGE_BYTES: usize = 4096;

/// Encoded entries, and the callback for their sync.
type Write = (Vec<u8>, IOFlushed<Types>);

/// The log of a node. Clones share the same log.
#[derive(Clone, Default)]
pub(super) struct Log {
    data: Arc<Mutex<LogData>>,
    disk: Option<mpsc::Sender<Write>>,
}

#[derive(Default)]
struct LogData {
    vote: Option<Vote>,
    purged: Option<LogId>,
    /// Entries after `purged`.
    entries: VecDeque<Entry>,
}

impl LogData {
    /// Returns the index of the first entry, or of the next one if the log is empty.
    fn first(&self) -> u64 {
        self.purged.map_or(0, |purged| purged.index + 1)
    }

    fn place(&self, index: u64) -> usize {
        (index.saturating_sub(self.first()) as usize).min(self.entries.len())
    }
}

impl Log {
    pub(super) fn on_disk() -> io::Result<Log> {
        let file = tempfile::tempfile()?;
        (0..RING_BYTES as u64).step_by(PAGE_BYTES).try_for_each(|at| file.write_all_at(&[0; PAGE_BYTES], at))?;
        file.sync_all()?;
        let (disk, writes) = mpsc::channel();
        thread::spawn(move || sync_writes(&file, &writes));
        Ok(Log { data: Arc::default(), disk: Some(disk) })
    }

    fn lock(&self) -> MutexGuard<'_, LogData> {
        self.data.lock()
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let data = self.lock();
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        let (start, end) = (data.place(start), data.place(end));
        Ok(data.entries.range(start..end.max(start)).cloned().collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.lock().vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let data = self.lock();
        let last_log_id = data.entries.back().map(|entry| entry.log_id).or(data.purged);
        Ok(LogState { last_purged_log_id: data.purged, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.lock().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let Some(disk) = &self.disk else {
            self.lock().entries.extend(entries);
            callback.io_completed(Ok(()));
            return Ok(());
        };
        let (mut data, mut bytes) = (self.lock(), Vec::new());
        for entry in entries {
            put_frame(&entry, &mut bytes)?;
            data.entries.push_back(entry);
        }
        disk.send((bytes, callback)).map_err(|_| io::Error::other("the log's thread has stopped"))
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let mut data = self.lock();
        let place = last.map_or(0, |last| data.place(last.index + 1));
        data.entries.truncate(place);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let mut data = self.lock();
        let place = data.place(log_id.index + 1);
        data.entries.drain(..place);
        data.purged = Some(log_id);
        Ok(())
    }
}

/// Syncs all waiting writes together, until the log is dropped.
fn sync_writes(file: &File, writes: &mpsc::Receiver<Write>) {
    let mut offset = 0;
    while let Ok((mut bytes, first)) = writes.recv() {
        let mut callbacks = vec![first];
        for (more, callback) in writes.try_iter() {
            bytes.extend(more);
            callbacks.push(callback);
        }
        if offset + bytes.len() > RING_BYTES {
            offset = 0;
        }
        let synced = file.write_all_at(&bytes, offset as u64).and_then(|()| file.sync_data()).map_err(|it| it.kind());
        offset += bytes.len();
        callbacks.into_iter().for_each(|callback| callback.io_completed(synced.map_err(io::Error::from)));
    }
}

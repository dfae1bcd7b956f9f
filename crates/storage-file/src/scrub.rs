//! The thread that verifies the parts of an open store that only a restart reads: the identity, the headers in the log
//! and older snapshots. It cannot repair them, but its error lets an operator act while the node is still running.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use coracle_storage::{Result, StorageError};
use parking_lot::{Condvar, Mutex};

use crate::inspect;

/// Pause before the first pass. Opening the store has just read most of these files.
pub(crate) const PASS_PAUSE_MIN: Duration = Duration::from_secs(3600);
/// The pause after a pass is this many times as long as the pass.
const PASS_PAUSE_FACTOR: u32 = 19;
const BYTES_PER_SECOND: f64 = (4 << 20) as f64;

/// Stops its thread when it is dropped.
pub(crate) struct Scrubber {
    stop: Arc<Stop>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Stop {
    is_requested: Mutex<bool>,
    changed: Condvar,
}

impl Stop {
    /// Returns `false` as soon as the store is closing.
    fn pause(&self, time: Duration) -> bool {
        let mut is_requested = self.is_requested.lock();
        self.changed.wait_while_for(&mut is_requested, |is_requested| !*is_requested, time);
        !*is_requested
    }
}

impl Scrubber {
    pub(crate) fn start(
        path: PathBuf,
        pause_min: Duration,
        report: impl Fn(&StorageError) + Send + 'static,
    ) -> Result<Scrubber> {
        let stop = Arc::new(Stop::default());
        let shared = stop.clone();
        let run = move || {
            let mut pause = pause_min;
            while shared.pause(pause) {
                let begun = Instant::now();
                match pass(&path, &shared) {
                    Ok(damaged) => damaged.iter().for_each(&report),
                    Err(error) => tracing::warn!(%error, "cannot verify the store's files"),
                }
                pause = pause_min.max(begun.elapsed() * PASS_PAUSE_FACTOR);
            }
        };
        let thread = thread::Builder::new().name("coracle-verify".to_owned()).spawn(run);
        let thread = thread.map_err(|error| StorageError::io("start the scrubber thread", error))?;
        Ok(Scrubber { stop, thread: Some(thread) })
    }
}

impl Drop for Scrubber {
    fn drop(&mut self) {
        *self.stop.is_requested.lock() = true;
        self.stop.changed.notify_all();
        // A panic on that thread has already been printed.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// A read can overlap a write, so damage counts only if it is found twice.
fn pass(path: &Path, stop: &Stop) -> Result<Vec<StorageError>> {
    let verify =
        || inspect::verify(path, &mut |bytes| stop.pause(Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND)));
    let mut damaged = verify()?;
    if !damaged.is_empty() {
        let again = Vec::from_iter(verify()?.iter().map(StorageError::to_string));
        damaged.retain(|error| again.contains(&error.to_string()));
    }
    Ok(damaged)
}

pub(crate) fn log_damage(error: &StorageError) {
    tracing::error!(%error, "found a damaged file that a restart may need; take a backup, then replace this node or run `coracle doctor`");
}

#[cfg(test)]
mod tests {
    use std::{fs, sync::mpsc};

    use coracle_storage_memory::MemoryStore;

    use super::*;
    use crate::{FileOptions, FileStore};

    #[test]
    fn damage_in_an_open_store_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let options = FileOptions { segment_bytes: 64 << 10 };
        let _store = FileStore::open(directory.path(), options, Arc::new(MemoryStore::new())).unwrap();
        assert!(pass(directory.path(), &Stop::default()).unwrap().is_empty());
        let segment = directory.path().join("log/0000000000000001.segment");
        let mut bytes = fs::read(&segment).unwrap();
        bytes[10] ^= 1;
        fs::write(&segment, bytes).unwrap();
        let (sender, reports) = mpsc::channel();
        let report = move |error: &StorageError| drop(sender.send(error.to_string()));
        let _scrubber = Scrubber::start(directory.path().to_owned(), Duration::ZERO, report).unwrap();
        assert!(reports.recv_timeout(Duration::from_secs(30)).unwrap().contains("segment header"));
    }
}

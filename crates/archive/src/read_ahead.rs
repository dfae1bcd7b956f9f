//! Reads objects in order, while the next few are downloaded and decrypted on other threads.

use std::{collections::VecDeque, iter, panic::resume_unwind, thread};

use crate::{Archive, ArchiveError, name::Name};

/// Maximum number of objects in progress. A day has thousands of small segments, and each takes a round trip.
const OBJECTS_MAX: usize = 4;

impl Archive {
    /// Dropping the iterator does not wait for the reads in progress, which may be retrying.
    pub(crate) fn read_ahead<T: Send + 'static>(
        &self,
        names: impl Iterator<Item = Name>,
        read: fn(&Archive, &Name) -> Result<T, ArchiveError>,
    ) -> impl Iterator<Item = Result<T, ArchiveError>> {
        let mut reads = names.map(move |name| {
            let archive = self.clone();
            thread::spawn(move || read(&archive, &name))
        });
        let mut started = VecDeque::new();
        iter::from_fn(move || {
            started.extend(reads.by_ref().take(OBJECTS_MAX - started.len()));
            Some(started.pop_front()?.join().unwrap_or_else(|panic| resume_unwind(panic)))
        })
    }
}

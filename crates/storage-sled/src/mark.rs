//! The durable marks: for each log, the last write that is known to be on disk, stored outside the log.
//!
//! Without its mark, a log that sled truncated after damage would look like a shorter log (C18). The marks are written
//! periodically and never synced, so they can lag but are never ahead.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    time::{Duration, Instant},
};

use coracle_core::{GroupId, Index, Term};
use coracle_storage::{
    Result, StorageError,
    files::{self, codec},
};
use serde::{Deserialize, Serialize};

const NAME: &[u8] = b"marks";

/// The last durable write to a group's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    /// Number of batches that were written. Truncations do not lower it.
    pub(crate) generation: u64,
    /// Last index after them.
    pub(crate) last_index: Index,
    /// The last entry's term.
    pub(crate) last_term: Term,
}

impl Mark {
    /// Returns an error if the log that was found is older than the mark.
    pub(crate) fn check(&self, place: &str, generation: u64, last_index: Index) -> Result<()> {
        if generation >= self.generation {
            return Ok(());
        }
        let Mark { generation: durable, last_index: index, last_term } = self;
        let what = format!(
            "the log ends at {last_index} (write {generation}), but entry {index} of term {last_term} (write {durable}) was durable"
        );
        Err(StorageError::damaged(place, what))
    }
}

#[derive(Debug)]
pub(crate) struct Marks {
    directory: files::Directory,
    path: PathBuf,
    marks: BTreeMap<GroupId, Mark>,
    interval: Duration,
    written_at: Instant,
    is_dirty: bool,
}

impl Marks {
    /// Reads the marks. A damaged file is ignored: it is never synced, so a power cut can damage it.
    pub(crate) fn open(directory: files::Directory, path: PathBuf, interval: Duration) -> Result<Marks> {
        let content = match directory.read(&path) {
            Err(StorageError::Damaged { what, .. }) => Some(Err(what)),
            content => content?.map(Ok),
        };
        let marks = match content.map(|content| codec::open(NAME, &content?)) {
            Some(Ok(marks)) => marks,
            Some(Err(what)) => {
                tracing::warn!(path = %path.display(), what, "ignoring damaged durability mark file");
                BTreeMap::new()
            }
            None => BTreeMap::new(),
        };
        Ok(Marks { directory, path, marks, interval, written_at: Instant::now(), is_dirty: false })
    }

    pub(crate) fn mark(&self, group: GroupId) -> Option<&Mark> {
        self.marks.get(&group)
    }

    /// Records durable writes. Writes the file if the interval has passed.
    pub(crate) fn update(&mut self, durable: impl IntoIterator<Item = (GroupId, Mark)>) {
        self.marks.extend(durable);
        self.is_dirty = true;
        if self.written_at.elapsed() >= self.interval {
            self.write();
        }
    }

    /// Durably removes a group's mark. Otherwise its deleted log would look as if it had lost writes.
    pub(crate) fn remove(&mut self, group: GroupId) -> Result<()> {
        self.marks.remove(&group);
        let mut content = Vec::new();
        codec::seal(NAME, &self.marks, &mut content)?;
        self.directory.replace(&self.path, &content)
    }

    fn write(&mut self) {
        let mut content = Vec::new();
        let written = codec::seal(NAME, &self.marks, &mut content)
            .and_then(|()| self.directory.replace_lazily(&self.path, &content));
        // Missing marks do no harm; they only make lost writes harder to notice.
        if let Err(error) = written {
            tracing::warn!(%error, "failed to write the durability marks");
        }
        self.written_at = Instant::now();
        self.is_dirty = false;
    }
}

impl Drop for Marks {
    fn drop(&mut self) {
        if self.is_dirty {
            self.write();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_are_stored_and_damaged_ones_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("marks");
        let mark = Mark { generation: 3, last_index: Index(9), last_term: Term(2) };
        let mut marks =
            Marks::open(files::Directory::open(dir.path()).unwrap(), path.clone(), Duration::from_secs(3600)).unwrap();
        marks.update([(GroupId(1), mark)]);
        assert!(!path.exists(), "the interval has not passed");
        drop(marks);
        let fields =
            ["0268f7e7fb", "0100000000000000", "0100000000000000", "030000000000000009000000000000000200000000000000"];
        assert_eq!(hex::encode(std::fs::read(&path).unwrap()), fields.concat());
        assert_eq!(
            Marks::open(files::Directory::open(dir.path()).unwrap(), path.clone(), Duration::ZERO)
                .unwrap()
                .mark(GroupId(1)),
            Some(&mark)
        );
        std::fs::write(&path, b"").unwrap();
        assert_eq!(
            Marks::open(files::Directory::open(dir.path()).unwrap(), path, Duration::ZERO).unwrap().mark(GroupId(1)),
            None
        );
    }

    #[test]
    fn log_with_fewer_writes_than_its_mark_is_damaged() {
        let mark = Mark { generation: 3, last_index: Index(9), last_term: Term(2) };
        assert!(mark.check("log", 3, Index(9)).is_ok());
        // A truncation counts as a write.
        assert!(mark.check("log", 4, Index(2)).is_ok());
        let error = mark.check("log", 2, Index(7)).unwrap_err().to_string();
        assert!(error.contains("ends at 7") && error.contains("9 of term 2"), "{error}");
    }
}

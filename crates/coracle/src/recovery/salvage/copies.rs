//! Finds the copies of the state in a data directory.

use std::{
    fs::{self, File},
    io::BufReader,
    ops::Bound,
    path::{Path, PathBuf},
    sync::Arc,
};

use coracle_core::Index;
use coracle_level::machine::{BackupCopy, internal::PartialState};
use coracle_storage::{KvOp, KvStore, ScanRange, StorageError, files};
use coracle_storage_redb::salvage::{IntactRows, LostValue, StoredCommit};

use crate::{overlay::Overlay, recovery::GROUP};

/// The state at one index.
pub(super) struct StateCopy {
    pub(super) path: PathBuf,
    pub(super) applied: Index,
    pub(super) source: Source,
}

pub(super) enum Source {
    Database(StoredCommit),
    Snapshot,
    /// The state before the first entry.
    Empty,
}

impl StateCopy {
    /// Returns whether the copy lacks changes to unknown keys.
    pub(super) fn is_outdated(&self) -> bool {
        matches!(&self.source, Source::Database(commit) if !commit.is_journal_complete())
    }

    /// Verifies the copy. Also returns the unknown rows whose checksums are known.
    pub(super) fn load(&self) -> Result<(PartialState, Vec<LostValue>), StorageError> {
        let empty = Arc::new(Overlay::empty());
        let state = match &self.source {
            Source::Database(commit) => return load_database(commit),
            Source::Snapshot => {
                let file = File::open(&self.path).map_err(files::io("open", &self.path))?;
                PartialState::from_snapshot(empty, self.applied, &mut BufReader::new(file))?
            }
            Source::Empty => PartialState::new(empty, &[], &[])?,
        };
        Ok((state, Vec::new()))
    }
}

fn load_database(commit: &StoredCommit) -> Result<(PartialState, Vec<LostValue>), StorageError> {
    let IntactRows { rows, mut lost_ranges, journal, lost_values } = commit.read();
    let changed = journal.iter().map(|(KvOp::Put(row, _) | KvOp::Delete(row))| row);
    let known =
        Vec::from_iter(changed.filter(|row| lost_values.binary_search_by_key(row, |it| &it.key).is_err()).cloned());
    let only = |lost: &LostValue| Bound::Included(lost.key.clone());
    lost_ranges.extend(lost_values.iter().map(|lost| ScanRange { from: only(lost), to: only(lost), reverse: false }));
    let kv = Overlay::new(rows)?;
    kv.write(journal, commit.applied())?;
    Ok((PartialState::new(Arc::new(kv), &lost_ranges, &known)?, lost_values))
}

/// Returns a directory's copies, and describes the unusable ones in `skipped`. Data that was set aside because it had
/// diverged is never used.
pub(super) fn find(
    directory: &Path,
    log_end: Option<Index>,
    skipped: &mut Vec<String>,
) -> Result<Vec<StateCopy>, StorageError> {
    let mut copies = Vec::new();
    let is_database = |name: &str| {
        matches!(name, "state.redb" | "state.redb.next" | "state.redb.damaged") || name.starts_with("state.aside")
    };
    for path in list(directory, is_database)?.into_iter().rev() {
        match StoredCommit::list(&path, GROUP) {
            Ok(commits) => {
                let is_current = path.ends_with("state.redb") || path.ends_with("state.redb.next");
                // Any other file is ahead of its log only if an earlier node left it in the directory.
                let is_foreign = |applied| !is_current && log_end.is_some_and(|end| applied > end);
                if commits.iter().any(|commit| is_foreign(commit.applied())) {
                    skipped.push(format!("{} is ahead of the log, and may belong to another cluster", path.display()));
                    continue;
                }
                let copy = |it: StoredCommit| StateCopy {
                    path: path.clone(),
                    applied: it.applied(),
                    source: Source::Database(it),
                };
                copies.extend(commits.into_iter().map(copy));
            }
            Err(error) => skipped.push(error.to_string()),
        }
    }
    let is_snapshot = |name: &str| name.trim_end_matches(".damaged").ends_with(".snapshot");
    for path in list(&directory.join("snapshots").join(GROUP.to_string()), is_snapshot)? {
        match snapshot_index(&path) {
            Some(applied) => copies.push(StateCopy { path, applied, source: Source::Snapshot }),
            None => skipped.push(format!("the index of {} is unreadable", path.display())),
        }
    }
    Ok(copies)
}

/// Reads a snapshot's index from its metadata, or else from its header.
fn snapshot_index(path: &Path) -> Option<Index> {
    let meta = path.with_file_name(path.file_name()?.to_str()?.replace(".snapshot", ".meta"));
    let from_header = || Some(Index(BackupCopy::open(&mut File::open(path).ok()?).ok()?.revision().0));
    files::read_snapshot_meta(&meta).ok().map(|meta| meta.last_included_index).or_else(from_header)
}

/// Returns the matching files in order. The directory need not exist.
fn list(directory: &Path, matches: impl Fn(&str) -> bool) -> Result<Vec<PathBuf>, StorageError> {
    if !files::exists(directory)? {
        return Ok(Vec::new());
    }
    let paths = fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = paths.map_err(files::io("list", directory))?;
    paths.retain(|path| !path.is_dir() && path.file_name().and_then(|name| name.to_str()).is_some_and(&matches));
    paths.sort();
    Ok(paths)
}

//! Decides whether a new backup may replace a file.

use std::{
    fs::{self, File},
    io::{self, BufReader, Read, Seek},
    path::Path,
};

use coracle_core::Index;
use coracle_level::machine::{BackupCopy, LevelMachine};
use coracle_storage::files::identity;

use super::{
    BackupError,
    format::{Decoder, is_library_backup},
};

/// Enough bytes to recognize either backup format.
const MAGIC_BYTES_MAX: u64 = 8;

/// An output path's existing contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// Nothing, or an empty file such as `mktemp` creates.
    Vacant,
    /// A backup, with its index unless its header is damaged or from a newer version.
    Backup(Option<Index>),
    /// Any other file in a node's data directory.
    NodeData,
    /// Anything else.
    Other,
}

impl Destination {
    /// Reads the start of the file at `path`. This blocks.
    ///
    /// # Errors
    /// Fails if there is a file that cannot be read.
    pub fn of(path: &Path) -> io::Result<Destination> {
        let metadata = match fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Destination::Vacant),
            metadata => metadata?,
        };
        // Opening a pipe would block.
        if !metadata.is_file() {
            return Ok(Destination::Other);
        }
        let mut file = File::open(path)?;
        let mut magic = Vec::new();
        file.by_ref().take(MAGIC_BYTES_MAX).read_to_end(&mut magic)?;
        file.rewind()?;
        let is_backup = is_library_backup(&magic) || LevelMachine::is_snapshot(&magic);
        // Some file systems, such as RAM disks on Windows, have no canonical paths.
        let path = fs::canonicalize(path).or_else(|_| std::path::absolute(path))?;
        // A node's snapshot reads like a backup.
        let may_be_data = !is_backup || path.extension().is_some_and(|it| it == "snapshot");
        Ok(if may_be_data && is_in_data_directory(&path) {
            Destination::NodeData
        } else if is_backup {
            Destination::Backup(index_of(file))
        } else if magic.is_empty() {
            Destination::Vacant
        } else {
            Destination::Other
        })
    }
}

/// Checks that a backup at `index` may be saved at `path`. This blocks.
///
/// A job that reaches a wiped node or the wrong cluster would otherwise destroy the backups that are needed next.
///
/// # Errors
/// Fails unless `path` is vacant, or holds a backup with at most that index.
pub fn check_replaceable(path: &Path, index: Index) -> Result<(), BackupError> {
    let reason = match Destination::of(path).map_err(BackupError::Write)? {
        Destination::Vacant => return Ok(()),
        Destination::Backup(Some(existing)) if existing <= index => return Ok(()),
        Destination::Backup(Some(existing)) => {
            format!("it holds a backup at revision {existing}, and the new one is only at revision {index}")
        }
        Destination::Backup(None) => "it holds a backup that is damaged or from a newer version".to_owned(),
        Destination::NodeData => "it is part of a node's data".to_owned(),
        Destination::Other => "it is not a backup".to_owned(),
    };
    Err(BackupError::Occupied { path: path.to_owned(), reason })
}

fn index_of(file: File) -> Option<Index> {
    let (mut decoder, header) = Decoder::open(BufReader::new(file)).ok()?;
    match header.and_then(|header| header.origin) {
        Some(origin) => Some(origin.index),
        None => BackupCopy::open(&mut decoder.rest).ok().map(|copy| Index(copy.revision().0)),
    }
}

fn is_in_data_directory(path: &Path) -> bool {
    // An unreadable identity may be an unrelated file, so it protects only its neighbors.
    let is_data = |folder: &Path| identity::read(folder).map_or(Some(folder) == path.parent(), |it| it.is_some());
    path.ancestors().skip(1).any(is_data)
}

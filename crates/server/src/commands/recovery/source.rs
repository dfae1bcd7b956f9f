//! Backup sources: files, standard input, and stopped nodes' data.

use std::{
    io::{BufRead, BufReader, Read},
    path::Path,
};

use coracle::{
    BuildError, RecoveryError, StoppedNode, StorageUrl,
    level::machine::{BackupKey, BackupSummary, read_backup},
    storage::{Result, StorageError},
};

use super::{LossArgs, PIECE_BYTES, open, warn_of_other_groups};
use crate::{
    commands::progress,
    common::{
        exit::{Code, Failure, Outcome},
        input::Input,
    },
};

pub(super) struct Source {
    pub(super) input: Input,
    /// Keeps the data open while it is read.
    _node: Option<StoppedNode>,
}

impl Source {
    /// Opens a file, `-` for standard input, or a stopped node's data, given as a directory or a storage URL.
    pub(super) fn open(place: &str, loss: LossArgs) -> Outcome<Source> {
        let path = Path::new(place);
        match place.parse::<StorageUrl>() {
            _ if path.is_dir() => Source::of_node(place, &directory(path)?, loss),
            Ok(url) if !path.exists() => Source::of_node(place, &url, loss),
            _ => Ok(Source { input: Input::open(path)?, _node: None }),
        }
    }

    fn of_node(name: &str, url: &StorageUrl, loss: LossArgs) -> Outcome<Source> {
        let node = open(url).map_err(|error| match &error {
            RecoveryError::Store(BuildError::Storage(StorageError::Locked { .. })) => {
                let failure = Failure::new(Code::Configuration, error.to_string());
                let text = "If this node is running, back up the cluster instead; there is no need to stop it:";
                failure.steps(text, ["coracle backup coracle.backup".to_owned()])
            }
            _ => error.into(),
        })?;
        warn_of_other_groups(&node);
        let mut node = loss.check(node, url)?;
        let input = Input { name: name.to_owned(), reader: Box::new(node.backup()?), bytes: None };
        Ok(Source { input, _node: Some(node) })
    }

    /// Reads the backup to its end, and checks it. Shows the progress, and calls `visit` with each key.
    pub(super) fn read(self, visit: impl FnMut(BackupKey) -> Result<()>) -> Outcome<BackupSummary> {
        let Input { name, reader, bytes } = self.input;
        read(reader, bytes, visit).map_err(|error| unreadable(&name, &error))
    }
}

/// Reads a backup to its end, and checks it. Shows the progress, and calls `visit` with each key.
pub(super) fn read(
    from: impl Read,
    bytes: Option<u64>,
    visit: impl FnMut(BackupKey) -> Result<()>,
) -> Result<BackupSummary> {
    let bar = progress::of_file(bytes);
    let mut from = BufReader::with_capacity(PIECE_BYTES, bar.wrap_read(from));
    let read = match from.fill_buf().map(coracle::is_library_backup) {
        Ok(false) => read_backup(&mut from, visit),
        Ok(true) => Err(StorageError::Engine {
            place: "the backup".to_owned(),
            found: "a custom or named state machine".to_owned(),
            expected: "the key-value store".to_owned(),
        }),
        Err(error) => Err(StorageError::io("read the backup", error)),
    };
    bar.finish_and_clear();
    read
}

/// Returns the storage URL of an existing directory.
pub(super) fn directory(path: &Path) -> Outcome<StorageUrl> {
    StorageUrl::of_directory(path).map_err(|error| RecoveryError::from(error).into())
}

/// Returns the failure for a backup that cannot be read.
pub(super) fn unreadable(name: &str, error: &StorageError) -> Failure {
    match error {
        StorageError::Damaged { what, .. } => {
            Failure::new(Code::Damaged, format!("{name} is not a complete backup: {what}"))
        }
        StorageError::Engine { .. } => Failure::new(Code::Configuration, format!("cannot read {name}: {error}"))
            .hint("Restore it from the application that wrote it, with coracle::Recovery::restore."),
        error => Failure::new(Code::Io, format!("could not read {name}: {error}")),
    }
}

//! Backup sources: files, standard input, and stopped nodes' data.

use std::{io::Read, path::Path};

use coracle::{
    BuildError, RecoveryError, StoppedNode, StorageUrl,
    internal::{BackupContents, read_backup},
    level::machine::{BackupKey, BackupSummary},
    storage::{Result, StorageError},
};

use super::{
    LossArgs,
    archive::is_archive,
    read_only::{Openable, openable},
    salvage,
    stopped::open_node,
    warn_of_other_groups,
};
use crate::{
    commands::progress,
    common::{
        exit::{Code, Failure, Outcome},
        input::Input,
        out, program,
    },
};

/// A backup that is being read.
pub struct Source {
    pub(super) input: Input,
    /// Keeps the data open while it is read.
    _node: Option<(StoppedNode, Openable)>,
}

impl Source {
    /// Opens a file, `-` for standard input, or a stopped node's data, given as a directory or a storage URL.
    pub fn open(place: &str, loss: LossArgs) -> Outcome<Source> {
        let path = Path::new(place);
        match place.parse::<StorageUrl>() {
            _ if is_archive(place) => Err(Failure::new(Code::Usage, "the source is an archive")
                .hint("Use `coracle restore` with --until TIME, or with --until latest.")),
            _ if path.is_dir() => Source::of_node(place, &directory(path)?, loss),
            Ok(url) if !path.exists() => Source::of_node(place, &url, loss),
            _ => Ok(Source { input: Input::open(path)?, _node: None }),
        }
    }

    /// Wraps a backup that is being streamed from elsewhere.
    pub fn of_reader(name: &str, reader: impl Read + Send + 'static) -> Source {
        Source { input: Input { name: name.to_owned(), reader: Box::new(reader), bytes: None }, _node: None }
    }

    fn of_node(name: &str, url: &StorageUrl, loss: LossArgs) -> Outcome<Source> {
        let directory = if let StorageUrl::File { path, .. } = url { Some(path.as_path()) } else { None };
        let data = openable(url)?;
        let node = open_node(&data.url).map_err(|error| match &error {
            RecoveryError::Store(BuildError::Storage(StorageError::Locked { .. })) => {
                let failure = Failure::new(Code::Configuration, error.to_string());
                let text = "If this node is running, back up the cluster instead; there is no need to stop it:";
                failure.steps(text, [program::backup_command()])
            }
            _ => salvage::suggest(error.into(), directory),
        })?;
        warn_of_other_groups(&node);
        let mut node = loss.check(node)?;
        if node.membership().is_some_and(|it| it.is_joint() || it.voters().any(|id| id != node.identity().node)) {
            let (_, end) = node.end();
            out::message(format_args!("warning: {name} ends at entry {end}; other members may have later writes"));
        }
        let input = Input { name: name.to_owned(), reader: Box::new(node.backup()?), bytes: None };
        Ok(Source { input, _node: Some((node, data)) })
    }

    /// Reads and verifies a key-value backup, and calls `visit` with each key.
    pub fn read_keys(self, visit: impl FnMut(BackupKey) -> Result<()>) -> Outcome<BackupSummary> {
        let Input { name, reader, bytes } = self.input;
        let contents = read(reader, bytes, visit).map_err(|error| unreadable(&name, &error))?;
        contents.key_values.or(contents.store).ok_or_else(|| {
            Failure::new(Code::Configuration, format!("{name} contains no keys: it belongs to {}", contents.machine))
                .hint("Omit --prefix and --only to restore it as a new cluster.")
        })
    }
}

/// Reads and verifies a backup of any state machine, with a progress bar.
pub(super) fn read(
    from: impl Read,
    bytes: Option<u64>,
    visit: impl FnMut(BackupKey) -> Result<()>,
) -> std::result::Result<BackupContents, RecoveryError> {
    let bar = progress::of_file(bytes);
    let read = read_backup(bar.wrap_read(from), visit);
    bar.finish_and_clear();
    read
}

/// Returns the storage URL of an existing directory.
pub(crate) fn directory(path: &Path) -> Outcome<StorageUrl> {
    StorageUrl::of_directory(path).map_err(|error| salvage::suggest(RecoveryError::from(error).into(), Some(path)))
}

/// Returns the failure for a backup that cannot be read.
pub(super) fn unreadable(name: &str, error: &RecoveryError) -> Failure {
    match error {
        RecoveryError::InvalidBackup { reason } => {
            Failure::new(Code::Damaged, format!("{name} is not a complete backup: {reason}"))
        }
        error => Failure::new(Code::Io, format!("could not read {name}: {error}")),
    }
}

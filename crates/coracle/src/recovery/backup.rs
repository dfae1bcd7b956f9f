//! Online backups of any state machine.

use std::{
    fmt, fs,
    future::poll_fn,
    io::{self, Write},
    path::{Path, PathBuf},
    pin::{Pin, pin},
};

use bytes::{Buf, Bytes};
use coracle_core::Index;
use coracle_level::{machine::BackupCopy, store::Kv};
use coracle_node::RequestError;
use coracle_replica::Consistency;
use coracle_storage::{MachineId, SnapshotSource, StorageError, files};
use tokio::{io::AsyncWrite, task};

use super::{
    PIECE_BYTES,
    destination::check_replaceable,
    format::{Encoder, Header},
    live_snapshot::LiveSnapshot,
    new_id,
};
use crate::Node;

/// Error from taking or writing a [`Backup`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The node cannot reach a quorum, has no space for a snapshot, or has stopped.
    #[error("cannot take a backup: {0}")]
    Request(#[from] RequestError),
    /// The key-value store cannot provide a backup.
    #[error("cannot take a backup: {0}")]
    KeyValue(#[from] coracle_level::Error),
    /// The node deleted the backup's snapshot before it had been read completely.
    #[error("newer snapshots replaced the one being backed up; retry, or write the backup to a faster destination")]
    Superseded,
    /// The node's state cannot be read.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The destination cannot be written.
    #[error("cannot write the backup: {0}")]
    Write(#[source] io::Error),
    /// The destination holds a backup with a higher index, or a file that is not a backup.
    #[error("refusing to replace {}: {reason}; choose another path", path.display())]
    Occupied {
        /// The destination.
        path: PathBuf,
        /// A description of its contents.
        reason: String,
    },
}

impl Node {
    /// Starts a backup of this group, for any state machine. It includes every command acknowledged before the call,
    /// and the node keeps applying commands while the backup is written. Works on any member that can reach a quorum.
    ///
    /// A custom state machine without tables is backed up through a new [snapshot](Node::snapshot), which needs space
    /// in the node's store and compacts its log.
    /// Restore the backup with [`Recovery::restore`](crate::Recovery::restore).
    ///
    /// The backup also holds the [key-value store](crate::Builder::key_value_store) beside a typed state machine, as of
    /// a slightly later moment.
    ///
    /// # Errors
    /// Fails if the node cannot catch up with a leader, or cannot take a snapshot.
    pub async fn backup(&self) -> Result<Backup, BackupError> {
        let applied = self.group().catch_up().await?;
        let machine = self.group().machine_id().clone();
        if let Some(local) = &self.parts.local {
            let source = Kv::backup(&**local).await?;
            return blocking(move || Backup::of_key_value_store(machine, source)).await;
        }
        let snapshot = LiveSnapshot::take(self, applied).await?;
        // This follows the snapshot, because one that records the store cannot be restored without it.
        let store = self.store_backup().await?;
        Ok(Backup::of_snapshot(machine, snapshot, store))
    }

    /// Starts a backup of the key-value store beside this group, if the cluster has one.
    async fn store_backup(&self) -> Result<Option<Box<dyn SnapshotSource>>, BackupError> {
        if let Some(store) = self.running_store() {
            store.group().catch_up().await?;
            return Ok(Some(store.kv().backup().await?));
        }
        if !self.typed_link().is_some_and(|link| link.knows_store()) {
            return Ok(None);
        }
        let why = "the cluster has a key-value store that this node does not run; use another node, or enable Builder::key_value_store";
        Err(coracle_level::Error::Unavailable(why.to_owned()).into())
    }

    /// Like [`Kv::backup`], but needs no quorum and includes only the writes that this node has applied.
    pub async fn stale_backup(&self) -> coracle_level::Result<Box<dyn SnapshotSource>> {
        match &self.parts.local {
            Some(local) => local.backup_at(Consistency::Stale).await,
            None => Err(coracle_level::Error::Unsupported(
                "a custom state machine is backed up through a snapshot of a current replica; without a quorum, copy the stopped node's storage, or save the state with a query if that storage was deleted".to_owned(),
            )),
        }
    }
}

/// A group's state at one log index, ready to be written out. Created by [`Node::backup`].
///
/// The data is streamed in chunks of about 1 MiB. A backup of keys or tables retains overwritten values and keeps the
/// store open, so write it promptly or drop it.
#[must_use = "a backup has to be saved or written"]
pub struct Backup {
    index: Index,
    /// Bytes that precede the rest of `source`.
    head: Bytes,
    /// `None` after the last chunk.
    source: Option<Source>,
    /// The key-value store that follows `source`.
    store: Option<Box<dyn SnapshotSource>>,
}

enum Source {
    KeyValue(Box<dyn SnapshotSource>),
    Snapshot(Box<LiveSnapshot>, Encoder),
}

impl Backup {
    fn of_key_value_store(machine: MachineId, mut source: Box<dyn SnapshotSource>) -> Result<Backup, BackupError> {
        // The revision can be read once the first frame is complete.
        let mut start = Vec::new();
        let revision = loop {
            let piece = source.read(PIECE_BYTES)?;
            start.extend_from_slice(piece.as_deref().unwrap_or_default());
            match BackupCopy::open(&mut &start[..]) {
                Ok(copy) => break copy.revision(),
                Err(error) if piece.is_none() => return Err(error.into()),
                Err(_) => {}
            }
        };
        let header = machine.name.is_some().then(|| Encoder::default().header(&Header { machine, origin: None }));
        let head = [header.unwrap_or_default(), start.into()].concat().into();
        Ok(Backup { index: Index(revision.0), head, source: Some(Source::KeyValue(source)), store: None })
    }

    fn of_snapshot(machine: MachineId, snapshot: LiveSnapshot, store: Option<Box<dyn SnapshotSource>>) -> Backup {
        let origin = snapshot.origin;
        let mut encoder = Encoder::default();
        let header = Header { machine, origin: Some(origin) };
        let head = if store.is_some() { encoder.header_with_store(&header) } else { encoder.header(&header) };
        Backup { index: origin.index, head, source: Some(Source::Snapshot(Box::new(snapshot), encoder)), store }
    }

    /// Returns the index of the last log entry that the backup includes. To follow later changes,
    /// [subscribe](coracle_node::Group::subscribe) from the next index.
    pub fn index(&self) -> Index {
        self.index
    }

    /// Writes the backup to a file that only its owner can read, and returns its size in bytes.
    /// The file is synced and then renamed into place, so a failed backup never replaces a good one.
    ///
    /// # Errors
    /// Fails if the state cannot be read or the file cannot be written. Fails with [`BackupError::Occupied`] rather
    /// than replace anything but an empty file or a backup with at most the same [index](Backup::index).
    pub async fn save(self, path: impl AsRef<Path>) -> Result<u64, BackupError> {
        let path = path.as_ref().to_owned();
        blocking(move || {
            let mut part = path.clone().into_os_string();
            part.push(format!(".{:016x}.part", new_id()?));
            let saved = self.save_through(Path::new(&part), &path);
            if saved.is_err() {
                // The caller gets the first error.
                let _ = fs::remove_file(&part);
            }
            saved.map_err(|error| match error {
                BackupError::Write(error) => {
                    BackupError::Write(io::Error::new(error.kind(), format!("{}: {error}", path.display())))
                }
                error => error,
            })
        })
        .await
    }

    fn save_through(self, part: &Path, path: &Path) -> Result<u64, BackupError> {
        let index = self.index;
        check_replaceable(path, index)?;
        let file = files::private_file().create_new(true).open(part).map_err(BackupError::Write)?;
        let size = self.blocking_write_to(&file)?;
        file.sync_all().map_err(BackupError::Write)?;
        // A later backup may have finished first.
        check_replaceable(path, index)?;
        files::retry_while_in_use(|| fs::rename(part, path)).map_err(BackupError::Write)?;
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
        files::sync_dir(folder.unwrap_or(Path::new(".")))?;
        Ok(size)
    }

    /// Writes the backup to `writer`, flushes it, and returns the size in bytes.
    ///
    /// # Errors
    /// Fails if the state cannot be read or `writer` fails. The partial output cannot be restored.
    pub async fn write_to(mut self, writer: impl AsyncWrite) -> Result<u64, BackupError> {
        let mut writer = pin!(writer);
        let mut size = 0;
        loop {
            let piece;
            (piece, self) = blocking(move || Ok((self.next_piece()?, self))).await?;
            let Some(piece) = piece else { break };
            size += piece.len() as u64;
            write_all(writer.as_mut(), piece).await.map_err(BackupError::Write)?;
        }
        poll_fn(|context| writer.as_mut().poll_flush(context)).await.map_err(BackupError::Write)?;
        Ok(size)
    }

    /// Like [`Backup::write_to`], for a synchronous writer. This blocks, so call it outside the async runtime.
    ///
    /// # Errors
    /// See [`Backup::write_to`].
    pub fn blocking_write_to(mut self, mut writer: impl Write) -> Result<u64, BackupError> {
        let mut size = 0;
        while let Some(piece) = self.next_piece()? {
            size += piece.len() as u64;
            writer.write_all(&piece).map_err(BackupError::Write)?;
        }
        writer.flush().map_err(BackupError::Write)?;
        Ok(size)
    }

    fn next_piece(&mut self) -> Result<Option<Bytes>, BackupError> {
        if !self.head.is_empty() {
            return Ok(Some(std::mem::take(&mut self.head)));
        }
        match &mut self.source {
            None => Ok(None),
            Some(Source::KeyValue(source)) => Ok(source.read(PIECE_BYTES)?),
            Some(Source::Snapshot(snapshot, encoder)) => {
                let payload = snapshot.next_chunk(PIECE_BYTES)?;
                let frame = encoder.frame(&payload);
                if payload.is_empty() {
                    self.source = self.store.take().map(Source::KeyValue);
                }
                Ok(Some(frame))
            }
        }
    }
}

/// Yields the same bytes as [`Backup::write_to`], in chunks of any size.
impl SnapshotSource for Backup {
    fn read(&mut self, _: usize) -> Result<Option<Bytes>, StorageError> {
        self.next_piece().map_err(|error| match error {
            BackupError::Storage(error) => error,
            error => StorageError::io("read the backup", io::Error::other(error)),
        })
    }
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backup").field("index", &self.index).finish_non_exhaustive()
    }
}

async fn write_all(mut writer: Pin<&mut impl AsyncWrite>, mut piece: Bytes) -> io::Result<()> {
    while !piece.is_empty() {
        match poll_fn(|context| writer.as_mut().poll_write(context, &piece)).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => piece.advance(written),
        }
    }
    Ok(())
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
) -> Result<T, BackupError> {
    let done = task::spawn_blocking(work).await;
    done.map_err(|error| StorageError::io("read the state", io::Error::other(error.to_string())))?
}

//! Calls to an external state: blocking on its futures, retrying them, and framing its snapshots.

use std::{
    any::Any,
    io::{self, Cursor, Read},
    ops::RangeInclusive,
    sync::Arc,
    time::Duration,
};

use bytes::{Buf, Bytes};
use coracle_core::{ClusterId, EntryBatch, EntryKind, Index, Membership, Term};
use coracle_storage::{Result, SnapshotReader, SnapshotSource, StatePosition, StorageError};
use tokio::runtime::Handle;

use super::{ExternalError, ExternalLink};
use crate::{clock::block_on, observe::event::StateFailure};

/// Default initial and maximum retry backoff.
const PAUSE: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(10);
/// Snapshot magic. It is followed by the cluster ID, the last entry's term (both little-endian u64) and the encoded
/// state.
const MARK: [u8; 8] = *b"external";
const HEAD_BYTES: usize = MARK.len() + 16;

type Attempt<T> = std::result::Result<T, ExternalError>;

/// Runs calls to an external state, and retries them when they fail.
pub struct ExternalDriver {
    /// Initial and maximum retry backoff.
    pub pause: RangeInclusive<Duration>,
    /// Number of attempts after which a call fails.
    pub attempts_max: u32,
    runtime: Handle,
    link: Arc<ExternalLink>,
    /// Number of failed attempts for the current call.
    failed: u32,
}

impl ExternalDriver {
    /// Creates a driver whose futures run in the current runtime's context.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub fn current() -> ExternalDriver {
        let runtime = Handle::current();
        ExternalDriver { pause: PAUSE, attempts_max: u32::MAX, runtime, link: Arc::default(), failed: 0 }
    }

    /// Returns the part that the state machine shares with its node.
    pub fn link(&self) -> Arc<dyn Any + Send + Sync> {
        self.link.clone()
    }

    /// Returns the position after applying `entries`.
    pub fn position_after(mut position: StatePosition, entries: &[EntryBatch]) -> StatePosition {
        for batch in entries {
            (position.term, position.index) = (batch.term(), batch.last());
            // Every log starts with a membership entry, so a new state learns the cluster ID.
            for entry in batch.entries().iter().filter(|entry| entry.kind == EntryKind::Membership) {
                let membership = Membership::decode(entry.data.clone());
                position.cluster = membership.map_or(position.cluster, |membership| membership.cluster);
            }
        }
        position
    }

    /// Makes a call that is not retried.
    ///
    /// # Errors
    /// Returns the call's error.
    pub fn once<T>(&self, operation: &str, call: impl Future<Output = Attempt<T>>) -> Result<T> {
        block_on(&self.runtime, call).map_err(|error| StorageError::io(operation, io::Error::other(error)))
    }

    /// Retries a call until it succeeds.
    ///
    /// # Errors
    /// Returns the last error if the node is not running, or the attempts are used up.
    pub fn retry<T>(
        &mut self,
        operation: &'static str,
        index: Index,
        mut call: impl AsyncFnMut() -> Attempt<T>,
    ) -> Result<T> {
        loop {
            let attempt = block_on(&self.runtime, call());
            if let Some(done) = self.conclude(operation, index, attempt)? {
                return Ok(done);
            }
        }
    }

    /// Returns a snapshot at `position`, with the contents that `save` provides.
    ///
    /// # Errors
    /// See [`ExternalDriver::retry`].
    pub fn snapshot(
        &mut self,
        position: StatePosition,
        save: impl AsyncFnMut() -> Attempt<Box<dyn Read + Send>>,
    ) -> Result<Box<dyn SnapshotSource>> {
        let state = self.retry("save", position.index, save)?;
        Ok(Box::new(Streamed(Read::chain(Cursor::new(encode_head(&position)), state))))
    }

    /// Reads the position from the header of the snapshot that ends at `index`.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read, or is not an external state's.
    pub fn read_head(index: Index, snapshot: &mut SnapshotReader<'_>) -> Result<StatePosition> {
        let mut head = Vec::new();
        snapshot.take(HEAD_BYTES as u64).read_to_end(&mut head).map_err(unreadable)?;
        let Some(mut fields) = head.strip_prefix(&MARK).filter(|_| head.len() == HEAD_BYTES) else {
            // The last read verifies the checksum, which tells damage from another owner.
            return Err(match io::copy(snapshot, &mut io::sink()) {
                Ok(_) if !head.starts_with(&MARK) => StorageError::Application(format!(
                    "cannot load the snapshot at index {index} into an external state: an in-memory state machine wrote it; nothing is lost: start that state machine again, and to move its data to a database, copy it to a new cluster with commands"
                )),
                _ => StorageError::damaged("the snapshot", "not an external state snapshot"),
            });
        };
        Ok(StatePosition { cluster: ClusterId(fields.get_u64_le()), term: Term(fields.get_u64_le()), index })
    }

    /// Makes one attempt to load the snapshot's body. To retry, the node restarts the installation.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read, or the attempt fails.
    pub fn install(
        &mut self,
        index: Index,
        snapshot: &mut SnapshotReader<'_>,
        load: impl AsyncFnOnce(&mut dyn Read) -> Attempt<()>,
    ) -> Result<()> {
        let mut snapshot = Watched { snapshot, error: None };
        let attempt = block_on(&self.runtime, load(&mut snapshot));
        if let Some(error) = snapshot.error {
            return Err(unreadable(error));
        }
        self.conclude("load", index, attempt)?.ok_or_else(|| {
            self.link.request_reinstall();
            StorageError::io(format!("external state load at index {index}"), io::ErrorKind::Interrupted.into())
        })
    }

    /// Reports an attempt's result. Backs off and returns `None` if it failed and should be retried.
    fn conclude<T>(&mut self, operation: &'static str, index: Index, attempt: Attempt<T>) -> Result<Option<T>> {
        let attempts = std::mem::take(&mut self.failed).saturating_add(1);
        let error = match attempt {
            Ok(done) => {
                if attempts > 1 {
                    self.link.set_failure(None);
                    tracing::info!(operation, %index, attempts, "external state recovered");
                }
                return Ok(Some(done));
            }
            Err(error) => error,
        };
        // Until the node is running, the error fails the startup instead.
        if self.link.is_attached() && attempts < self.attempts_max && !error.is::<super::NotImplemented>() {
            if attempts.is_power_of_two() {
                tracing::warn!(operation, %index, attempts, %error, "external state call failed; retrying before applying more entries");
            }
            self.link.set_failure(Some(StateFailure { operation, index, attempts, error: error.to_string() }));
            // This is not a `Backoff`, whose jitter would undercut the configured minimum.
            let (first, longest) = (*self.pause.start(), *self.pause.end());
            if self.link.pause(first.saturating_mul(2u32.saturating_pow(attempts - 1)).min(longest.max(first))) {
                self.failed = attempts;
                return Ok(None);
            }
        }
        let what = format!("external state {operation} at index {index}, attempt {attempts}");
        Err(StorageError::io(what, io::Error::other(error)))
    }
}

pub(super) fn encode_head(position: &StatePosition) -> Vec<u8> {
    [MARK, position.cluster.0.to_le_bytes(), position.term.0.to_le_bytes()].concat()
}

fn unreadable(error: io::Error) -> StorageError {
    StorageError::io("read the snapshot", error)
}

/// A snapshot that is read from the application in chunks.
struct Streamed<R>(R);

impl<R: Read + Send> SnapshotSource for Streamed<R> {
    fn read(&mut self, bytes_max: usize) -> Result<Option<Bytes>> {
        let mut piece = Vec::new();
        let read = (&mut self.0).take(bytes_max.max(1) as u64).read_to_end(&mut piece);
        read.map_err(|error| StorageError::io("read the external state", error))?;
        Ok((!piece.is_empty()).then(|| piece.into()))
    }
}

/// A stored snapshot that records its own errors. Unlike the application's errors, they are not retried.
struct Watched<'a, 'b> {
    snapshot: &'a mut SnapshotReader<'b>,
    error: Option<io::Error>,
}

impl Read for Watched<'_, '_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.snapshot.read(out).map_err(|error| {
            let copy = io::Error::new(error.kind(), error.to_string());
            if error.kind() != io::ErrorKind::Interrupted {
                self.error = Some(error);
            }
            copy
        })
    }
}

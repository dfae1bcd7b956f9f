//! Snapshots. Each is stored as a hash of pieces, and listed in a catalog.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use coracle_core::{GroupId, SnapshotMeta};
use coracle_storage::{Result, SnapshotStore, SnapshotWriter, StorageError};
use crc32fast::Hasher;
use parking_lot::Mutex;
use redis::Value;
use serde::{Deserialize, Serialize};

use crate::{
    codec, reply,
    script::{Commands, KeyType},
    server::{Lane, Server},
};

#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;

/// Size of each piece except the last one, in bytes.
const PIECE_BYTES: usize = 256 << 10;
const FIELD: &str = "catalog";
/// Size of each piece's checksum prefix.
const PIECE_HEADER: usize = 4;

/// Lists a group's snapshots. Pieces that it does not list belong to no snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
struct Catalog {
    /// The newest piece hash's ID.
    next: u64,
    complete: Vec<Complete>,
    partial: Option<Partial>,
    /// Piece hash IDs for unfinished, locally created snapshots.
    unfinished: Vec<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
/// A complete snapshot.
struct Complete {
    meta: SnapshotMeta,
    /// Identifies the hash that holds the pieces.
    pieces_id: u64,
}

/// A partly received snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Partial {
    content: u64,
    pieces_id: u64,
}

/// Snapshots of one group. Clones share the same data.
#[derive(Clone)]
pub(crate) struct RedisSnapshots {
    shared: Arc<Shared>,
}

struct Shared {
    server: Arc<Server>,
    lane: Lane,
    key: String,
    catalog: Mutex<Catalog>,
    /// Piece hashes for abandoned snapshots. They are deleted with the next catalog change.
    abandoned: Mutex<Vec<u64>>,
}

impl RedisSnapshots {
    /// Opens a group's snapshots, and deletes unfinished snapshots that were created locally.
    pub(crate) fn open(server: Arc<Server>, group: GroupId) -> Result<RedisSnapshots> {
        let (key, catalog) = read_catalog(&server, group)?;
        let shared = Shared {
            lane: Lane::new(format!("snapshots:{group}")),
            key,
            catalog: Mutex::new(catalog.unwrap_or_default()),
            abandoned: Mutex::default(),
            server,
        };
        let unfinished = shared.catalog.lock().unfinished.clone();
        if !unfinished.is_empty() {
            shared.change(unfinished, Commands::default(), |catalog| catalog.unfinished.clear())?;
        }
        Ok(RedisSnapshots { shared: Arc::new(shared) })
    }

    /// Returns whether a group has a catalog, which its first snapshot creates.
    pub(crate) fn has_catalog(server: &Server, group: GroupId) -> Result<bool> {
        Ok(read_catalog(server, group)?.1.is_some())
    }

    /// Adds the commands that delete all the group's snapshots, complete or not.
    pub(crate) fn push_deletion(server: &Server, group: GroupId, commands: &mut Commands) -> Result<()> {
        let (key, catalog) = read_catalog(server, group)?;
        let Catalog { complete, partial, unfinished, .. } = catalog.unwrap_or_default();
        let complete = complete.iter().map(|complete| complete.pieces_id);
        for pieces_id in complete.chain(partial.map(|partial| partial.pieces_id)).chain(unfinished) {
            commands.unlink(&format!("{key}:{pieces_id}"), KeyType::Hash);
        }
        commands.unlink(&key, KeyType::Hash);
        Ok(())
    }

    fn writer(&self, pieces_id: u64, content: Option<u64>) -> Writer {
        Writer {
            store: self.shared.clone(),
            pieces_id,
            content,
            count: 0,
            stored: 0,
            hasher: Hasher::new(),
            buffer: BytesMut::new(),
            is_done: false,
        }
    }
}

impl Shared {
    fn pieces_key(&self, pieces_id: u64) -> String {
        format!("{}:{pieces_id}", self.key)
    }

    /// Changes the catalog and runs `commands` in the same write. Also deletes the pieces in `delete`, and those that
    /// the new catalog does not have.
    fn change<T>(
        &self,
        mut delete: Vec<u64>,
        mut commands: Commands,
        change: impl FnOnce(&mut Catalog) -> T,
    ) -> Result<T> {
        let mut catalog = self.catalog.lock();
        let mut next = catalog.clone();
        delete.append(&mut self.abandoned.lock());
        delete.iter().for_each(|pieces_id| next.forget(*pieces_id));
        let changed = change(&mut next);
        let kept = |pieces_id: &u64| {
            next.complete.iter().any(|complete| complete.pieces_id == *pieces_id)
                || next.partial.is_some_and(|partial| partial.pieces_id == *pieces_id)
                || next.unfinished.contains(pieces_id)
        };
        let current = catalog.complete.iter().map(|complete| complete.pieces_id);
        let current = current.chain(catalog.partial.map(|partial| partial.pieces_id)).chain(delete);
        for pieces_id in current.filter(|pieces_id| !kept(pieces_id)) {
            commands.unlink(&self.pieces_key(pieces_id), KeyType::Hash);
        }
        commands.set(&self.key, FIELD, codec::seal(FIELD, &next)?);
        self.server.write(&self.lane, commands)?;
        *catalog = next;
        Ok(changed)
    }

    /// # Errors
    /// Fails with [`StorageError::Invalid`] if this snapshot was replaced by another one that is being received.
    fn check_unfinished(&self, pieces_id: u64) -> Result<()> {
        let catalog = self.catalog.lock();
        let is_partial = catalog.partial.is_some_and(|partial| partial.pieces_id == pieces_id);
        if is_partial || catalog.unfinished.contains(&pieces_id) {
            return Ok(());
        }
        Err(StorageError::Invalid("the snapshot was superseded by another incoming snapshot".into()))
    }

    /// Reads a piece and checks it.
    fn piece(&self, pieces_id: u64, number: u64) -> Result<Bytes> {
        let mut commands = Commands::default();
        commands.push("HGET", &self.pieces_key(pieces_id), KeyType::Hash, [number.to_string().into()]);
        let replies = self.server.read(commands)?.into_iter().next().unwrap_or_default();
        let piece = reply::bytes(replies).map_err(|what| self.server.malformed(&what))?.unwrap_or_default();
        match piece.split_at_checked(PIECE_HEADER) {
            Some((checksum, data)) if checksum == crc32fast::hash(data).to_le_bytes() => {
                Ok(piece.slice(PIECE_HEADER..))
            }
            _ => {
                let what = format!("snapshot chunk {number} in {} is missing or damaged", self.pieces_key(pieces_id));
                Err(StorageError::damaged(&self.server.place, what))
            }
        }
    }

    fn count(&self, pieces_id: u64) -> Result<u64> {
        let mut commands = Commands::default();
        commands.push("HLEN", &self.pieces_key(pieces_id), KeyType::Hash, []);
        match self.server.read(commands)?.first() {
            Some(Value::Int(count)) => Ok(u64::try_from(*count).unwrap_or(0)),
            _ => Err(self.server.malformed("the chunk count is missing")),
        }
    }
}

/// Returns a group's catalog key, and the catalog if it exists.
fn read_catalog(server: &Server, group: GroupId) -> Result<(String, Option<Catalog>)> {
    let key = server.key(&format!("snapshots:{group}"));
    let mut commands = Commands::default();
    commands.push("HGET", &key, KeyType::Hash, [FIELD.into()]);
    let replies = server.read(commands)?.into_iter().next().unwrap_or_default();
    let record = reply::bytes(replies).map_err(|what| server.malformed(&what))?;
    let opened = record.map(|record| codec::open::<Catalog>(FIELD, &record)).transpose();
    let catalog = opened.map_err(|what| {
        StorageError::damaged(&server.place, format!("the snapshot list for group {group} is damaged: {what}"))
    })?;
    Ok((key, catalog))
}

impl SnapshotStore for RedisSnapshots {
    fn latest(&self) -> Result<Option<SnapshotMeta>> {
        self.shared.server.check_open()?;
        let catalog = self.shared.catalog.lock();
        let newest = catalog.complete.iter().map(|complete| &complete.meta).max_by_key(|meta| position(meta));
        Ok(newest.cloned())
    }

    fn begin(&self) -> Result<Box<dyn SnapshotWriter>> {
        let begin = |catalog: &mut Catalog| {
            let pieces_id = catalog.next_pieces_id();
            catalog.unfinished.push(pieces_id);
            pieces_id
        };
        let pieces_id = self.shared.change(Vec::new(), Commands::default(), begin)?;
        Ok(Box::new(self.writer(pieces_id, None)))
    }

    fn resume(&self, meta: &SnapshotMeta) -> Result<Box<dyn SnapshotWriter>> {
        let current = self.shared.catalog.lock().partial.filter(|partial| partial.content == meta.content);
        if let Some(Partial { content, pieces_id }) = current {
            let mut writer = self.writer(pieces_id, Some(content));
            if writer.load_stored()? {
                return Ok(Box::new(writer));
            }
        }
        let content = meta.content;
        let begin = |catalog: &mut Catalog| {
            let pieces_id = catalog.next_pieces_id();
            catalog.partial = Some(Partial { content, pieces_id });
            pieces_id
        };
        let pieces_id = self.shared.change(Vec::new(), Commands::default(), begin)?;
        Ok(Box::new(self.writer(pieces_id, Some(content))))
    }

    fn read(&self, content: u64, offset: u64, len: usize) -> Result<Option<Bytes>> {
        self.shared.server.check_open()?;
        let complete =
            self.shared.catalog.lock().complete.iter().find(|complete| complete.meta.content == content).cloned();
        let Some(Complete { meta, pieces_id }) = complete else { return Ok(None) };
        let start = offset.min(meta.size);
        let end = start.saturating_add(len as u64).min(meta.size);
        let mut data = BytesMut::new();
        let mut at = start;
        while at < end {
            let piece = match self.shared.piece(pieces_id, at / PIECE_BYTES as u64) {
                // A newer snapshot has replaced this one.
                Err(StorageError::Damaged { .. }) if !self.has_complete(content, pieces_id) => return Ok(None),
                piece => piece?,
            };
            let from = (at % PIECE_BYTES as u64) as usize;
            let to = piece.len().min(from + (end - at) as usize);
            if from >= to {
                let what = format!("a {}-byte snapshot is truncated after {at} bytes", meta.size);
                return Err(StorageError::damaged(&self.shared.server.place, what));
            }
            data.extend_from_slice(&piece[from..to]);
            at += (to - from) as u64;
        }
        Ok(Some(data.freeze()))
    }

    fn keep_only(&self, content: u64) -> Result<()> {
        self.shared.change(Vec::new(), Commands::default(), |catalog| {
            catalog.complete.retain(|complete| complete.meta.content == content);
        })
    }

    fn discard(&self, content: u64) -> Result<()> {
        self.shared.change(Vec::new(), Commands::default(), |catalog| {
            catalog.complete.retain(|complete| complete.meta.content != content);
        })
    }

    fn place(&self, content: u64) -> String {
        format!("snapshot {content:016x} in {}", self.shared.server.place)
    }
}

impl RedisSnapshots {
    fn has_complete(&self, content: u64, pieces_id: u64) -> bool {
        let catalog = self.shared.catalog.lock();
        catalog.complete.iter().any(|complete| complete.meta.content == content && complete.pieces_id == pieces_id)
    }
}

impl Catalog {
    /// Returns the number for a new hash of pieces.
    fn next_pieces_id(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Adds a complete snapshot. Only the previous snapshot is kept too, because it may still be in transfer to a peer
    /// (C8).
    fn add(&mut self, complete: Complete) {
        self.complete.retain(|other| other.meta.content != complete.meta.content);
        let newest = self.complete.drain(..).max_by_key(|other| position(&other.meta));
        self.complete.extend(newest);
        self.forget(complete.pieces_id);
        self.complete.push(complete);
    }

    /// Removes an unfinished or partly received snapshot.
    fn forget(&mut self, pieces_id: u64) {
        self.unfinished.retain(|unfinished| *unfinished != pieces_id);
        self.partial = self.partial.filter(|partial| partial.pieces_id != pieces_id);
    }
}

/// Returns a value that is higher for newer snapshots.
fn position(meta: &SnapshotMeta) -> impl Ord + use<> {
    (meta.last_included_index, meta.last_included_term)
}

/// Writes one snapshot. Full pieces are on the server, and the rest is buffered here.
struct Writer {
    store: Arc<Shared>,
    pieces_id: u64,
    /// Content ID for a received snapshot, or `None` for a locally created snapshot.
    content: Option<u64>,
    /// Number of pieces on the server.
    count: u64,
    /// Number of bytes on the server.
    stored: u64,
    hasher: Hasher,
    buffer: BytesMut,
    /// Whether `commit` was called. If not, dropping the writer abandons the snapshot.
    is_done: bool,
}

impl Writer {
    /// Adds the pieces on the server to size and checksum. Returns `false` if one of them is damaged.
    fn load_stored(&mut self) -> Result<bool> {
        for number in 0..self.store.count(self.pieces_id)? {
            let piece = match self.store.piece(self.pieces_id, number) {
                Ok(piece) if piece.len() == PIECE_BYTES => piece,
                Ok(_) | Err(StorageError::Damaged { .. }) => return Ok(false),
                Err(error) => return Err(error),
            };
            self.add_stored(&piece);
        }
        Ok(true)
    }

    fn add_stored(&mut self, piece: &[u8]) {
        self.hasher.update(piece);
        self.count += 1;
        self.stored += piece.len() as u64;
    }

    /// Adds the command that stores the next piece.
    fn store(&self, commands: &mut Commands, piece: &[u8]) {
        let sealed = [&crc32fast::hash(piece).to_le_bytes(), piece].concat();
        commands.set(&self.store.pieces_key(self.pieces_id), &self.count.to_string(), sealed);
    }
}

impl SnapshotWriter for Writer {
    fn offset(&self) -> u64 {
        self.stored + self.buffer.len() as u64
    }

    fn write(&mut self, data: &[u8]) -> Result<()> {
        self.store.check_unfinished(self.pieces_id)?;
        self.buffer.extend_from_slice(data);
        while self.buffer.len() >= PIECE_BYTES {
            let piece = self.buffer.split_to(PIECE_BYTES);
            let mut commands = Commands::default();
            self.store(&mut commands, &piece);
            self.store.server.write(&self.store.lane, commands)?;
            self.add_stored(&piece);
        }
        Ok(())
    }

    fn commit(mut self: Box<Self>, meta: &SnapshotMeta) -> Result<()> {
        self.is_done = true;
        self.store.check_unfinished(self.pieces_id)?;
        let mut commands = Commands::default();
        let buffer = std::mem::take(&mut self.buffer);
        if !buffer.is_empty() {
            self.store(&mut commands, &buffer);
            self.add_stored(&buffer);
        }
        let size = self.stored;
        let checksum = self.hasher.clone().finalize();
        let pieces_id = self.pieces_id;
        if (size, checksum) != (meta.size, meta.checksum) {
            self.store.change(vec![pieces_id], Commands::default(), |catalog| catalog.forget(pieces_id))?;
            let what = format!(
                "found {size} bytes with checksum {checksum:08x}, expected {} bytes with checksum {:08x}",
                meta.size, meta.checksum
            );
            return Err(StorageError::damaged(format!("snapshot {:016x}", meta.content), what));
        }
        let complete = Complete { meta: meta.clone(), pieces_id };
        self.store.change(Vec::new(), commands, |catalog| catalog.add(complete))
    }
}

impl Drop for Writer {
    /// A received snapshot is kept, and can be resumed. A locally created snapshot is deleted on the next change or the
    /// next open, because `drop` must not wait for the server.
    fn drop(&mut self) {
        if self.content.is_none() && !self.is_done {
            self.store.abandoned.lock().push(self.pieces_id);
        }
    }
}

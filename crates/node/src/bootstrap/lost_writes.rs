//! Marks a store that has lost acknowledged writes (C36).
//!
//! Only the leader that received the acknowledgements detects the loss. A node that its supervisor restarts could
//! otherwise vote for a candidate that lacks them too. The mark covers all groups, because they share the disk.

use std::{io::Write, path::Path};

use bytes::Bytes;
use coracle_core::{Entry, EntryKind, GroupId, Index};
use coracle_storage::{
    StorageError, Store,
    files::{self, Access, Directory},
};

use super::side_log::{read_entry, replacing_batch};
use crate::error::StartError;

/// The mark in a store's directory, which holds its note. Older servers refuse to start while it exists, too.
pub const FILE: &str = "lost-writes";
/// The log that holds the mark in a store without a directory. Older versions ignore it.
const LOG: GroupId = GroupId(u64::MAX - 1);
/// Precedes the note in that log's first entry. No side log entry starts like this.
const PREFIX: &[u8] = b"lost-writes:";

/// The record of a loss.
#[derive(Clone, Debug)]
pub struct Mark {
    /// The mark's location.
    pub place: String,
    /// A description for the operator. A full disk can leave it empty.
    pub note: String,
}

impl From<Mark> for StartError {
    fn from(Mark { place, note }: Mark) -> StartError {
        StartError::LostWrites { place, note }
    }
}

/// Returns the store's mark, if it has one.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn find(store: &dyn Store) -> Result<Option<Mark>, StorageError> {
    if let Some(directory) = store.directory() {
        return find_in(directory);
    }
    let log = store.log();
    if log.recover(LOG, 0)?.last_index == Index::ZERO {
        return Ok(None);
    }
    let entry = read_entry(&*log, LOG, Index(1))?;
    let note = entry.as_ref().and_then(|entry| entry.data.strip_prefix(PREFIX));
    Ok(note.map(|note| Mark { place: place_of(store), note: String::from_utf8_lossy(note).into_owned() }))
}

/// Like [`find`], for a directory whose store is not open.
///
/// # Errors
/// Fails if the mark cannot be read.
pub fn find_in(directory: &Path) -> Result<Option<Mark>, StorageError> {
    let path = directory.join(FILE);
    let note = files::read(&path)?;
    Ok(note.map(|note| Mark { place: path.display().to_string(), note: String::from_utf8_lossy(&note).into_owned() }))
}

pub(crate) fn place_of(store: &dyn Store) -> String {
    let file = store.directory().map(|directory| directory.join(FILE).display().to_string());
    file.unwrap_or_else(|| format!("its {} store", store.engine()))
}

pub(crate) fn record(store: &dyn Store, note: &str) -> Result<(), StorageError> {
    match store.directory() {
        Some(directory) => record_in(directory, note),
        None => write_entry(store, [PREFIX, note.as_bytes()].concat().into()),
    }
}

/// Marks a directory whose store this process has used last, or replaces its mark's note.
///
/// # Errors
/// Fails if the mark cannot be written.
pub fn record_in(directory: &Path, note: &str) -> Result<(), StorageError> {
    // Written in place, because even an empty file on a full disk must keep the node from starting.
    let path = directory.join(FILE);
    let open = Directory::reopen(directory)?;
    let file = open.open_file(&path, Access::Truncate);
    let written = file.and_then(|mut file| file.write_all(note.as_bytes()).and_then(|()| file.sync_all()));
    open.sync_dir(directory)?;
    written.map_err(files::io("write", &path))
}

/// Removes the mark from a store whose groups no longer share a cluster with other nodes.
///
/// # Errors
/// Fails if the store cannot be written.
pub fn clear(store: &dyn Store) -> Result<(), StorageError> {
    match store.directory() {
        Some(directory) => files::remove(&directory.join(FILE)).and_then(|()| files::sync_dir(directory)),
        None => write_entry(store, Bytes::new()),
    }
}

fn write_entry(store: &dyn Store, data: Bytes) -> Result<(), StorageError> {
    store.log().write(&[replacing_batch(LOG, vec![Entry { kind: EntryKind::Noop, data }])])
}

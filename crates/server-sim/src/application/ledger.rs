//! A state machine that appends each command to a list, in a file outside the node's store.

use std::{collections::BTreeMap, path::PathBuf};

use anyhow::Result;
use bytes::Bytes;
use coracle::{
    External, ExternalError, ExternalState,
    core::Index,
    storage::{LoadedState, StatePosition, files},
};
use parking_lot::Mutex;

/// The latest backup of each group, in a place that every host reaches.
static BACKUPS: Mutex<BTreeMap<u64, LoadedState>> = Mutex::new(BTreeMap::new());
/// The number of log entries between two backups. Some backups are therefore too old to be used.
const BACKUP_INTERVAL: u64 = 5;

pub(super) struct Ledger {
    group: u64,
    path: PathBuf,
    /// All commands, one per line.
    text: String,
}

impl Ledger {
    pub(super) fn open(group: u64, path: PathBuf) -> Result<External<Ledger>> {
        // The previous process may have crashed just before this sync.
        path.parent().map(files::sync_dir).transpose()?;
        let stored = files::read(&path)?.map(|bytes| serde_json::from_slice(&bytes)).transpose()?;
        let (position, text) = stored.unwrap_or_default();
        Ok(External::new(Ledger { group, path, text }, position))
    }

    fn store(&mut self, text: String, position: &StatePosition) -> Result<(), ExternalError> {
        files::replace(&self.path, &serde_json::to_vec(&(position, &text))?)?;
        self.text = text;
        Ok(())
    }
}

impl ExternalState for Ledger {
    /// Replies to each command with the ledger that ends with it.
    async fn apply(
        &mut self,
        commands: &[(Index, Bytes)],
        position: &StatePosition,
    ) -> Result<Vec<Bytes>, ExternalError> {
        let mut text = self.text.clone();
        let mut replies = Vec::new();
        for (_, command) in commands {
            text.extend([str::from_utf8(command)?, "\n"]);
            replies.push(text.clone().into());
        }
        self.store(text, position).map(|()| replies)
    }

    async fn query(&mut self, _: &[u8]) -> Result<Bytes, ExternalError> {
        self.save().await
    }

    async fn save(&mut self) -> Result<Bytes, ExternalError> {
        Ok(self.text.clone().into())
    }

    async fn load(&mut self, state: &[u8], position: &StatePosition) -> Result<(), ExternalError> {
        self.store(str::from_utf8(state)?.to_owned(), position)
    }

    async fn refresh(&mut self) -> Result<Option<LoadedState>, ExternalError> {
        Ok(BACKUPS.lock().get(&self.group).cloned())
    }

    fn updated(&mut self, position: &StatePosition) {
        if position.index.0.is_multiple_of(BACKUP_INTERVAL) {
            BACKUPS.lock().insert(self.group, LoadedState { position: *position, state: self.text.clone().into() });
        }
    }
}

//! Keeps either release's journal in a file outside the node's store.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    io::{Cursor, Read},
    path::PathBuf,
};

use coracle::{
    ExternalError,
    storage::files,
    typed::{ApplyContext, Record, RecordChange, TypedExternalState},
};

use crate::application::journal::Journal;

/// The file holds a checksum, and the journal and Coracle's records as one JSON text.
pub(super) struct StoredJournal<J> {
    path: PathBuf,
    journal: J,
    records: BTreeMap<Vec<u8>, Vec<u8>>,
}

fn checksum(text: &[u8]) -> [u8; 8] {
    let mut hasher = DefaultHasher::new();
    text.hash(&mut hasher);
    hasher.finish().to_be_bytes()
}

impl<J: Journal> StoredJournal<J> {
    pub(super) fn new(path: PathBuf) -> StoredJournal<J> {
        StoredJournal { path, journal: J::default(), records: BTreeMap::new() }
    }

    fn store(&self) -> Result<(), ExternalError> {
        let text = serde_json::to_vec(&(&self.journal, Vec::from_iter(&self.records)))?;
        Ok(files::replace(&self.path, &[&checksum(&text)[..], &text].concat())?)
    }
}

impl<J: Journal> TypedExternalState for StoredJournal<J> {
    type Command = J::Command;
    type Reply = J::Reply;
    type Query = J::Query;
    type Answer = J::Answer;

    const VERSION: u32 = J::VERSION;

    async fn recover(&mut self) -> Result<Vec<Record>, ExternalError> {
        // The previous process may have crashed just before this sync.
        self.path.parent().map(files::sync_dir).transpose()?;
        let Some(stored) = files::read(&self.path)? else { return Ok(Vec::new()) };
        let intact = stored.split_first_chunk().filter(|(expected, text)| **expected == checksum(text));
        let (journal, records): (J, Vec<_>) = serde_json::from_slice(intact.ok_or("the journal's file is damaged")?.1)?;
        self.journal = journal;
        self.records = records.into_iter().collect();
        Ok(self.records.clone().into_iter().map(|(key, value)| (key.into(), value.into())).collect())
    }

    async fn apply(&mut self, command: J::Command, context: &mut ApplyContext) -> Result<J::Reply, ExternalError> {
        Ok(self.journal.apply(command, context))
    }

    async fn commit(&mut self, records: &[RecordChange]) -> Result<(), ExternalError> {
        for (key, value) in records {
            match value {
                Some(value) => self.records.insert(key.to_vec(), value.to_vec()),
                None => self.records.remove(&key[..]),
            };
        }
        self.store()
    }

    async fn query(&mut self, query: J::Query) -> Result<J::Answer, ExternalError> {
        Ok(self.journal.query(query))
    }

    async fn save(&mut self) -> Result<Box<dyn Read + Send>, ExternalError> {
        Ok(Box::new(Cursor::new(serde_json::to_vec(&self.journal)?)))
    }

    async fn load(&mut self, snapshot: &mut dyn Read, records: &[Record]) -> Result<(), ExternalError> {
        self.journal = serde_json::from_reader(snapshot)?;
        self.records = records.iter().map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
        self.store()
    }

    async fn wake(&mut self, context: &mut ApplyContext) -> Result<(), ExternalError> {
        self.journal.wake(context);
        Ok(())
    }

    fn command_version(command: &J::Command) -> u32 {
        J::command_version(command)
    }

    async fn migrate(&mut self, version: u32) -> Result<(), ExternalError> {
        self.journal.migrate(version);
        Ok(())
    }
}

//! An external state: a sum in a file.

use std::{
    collections::BTreeMap,
    fs,
    io::{Cursor, Read},
    path::PathBuf,
    process::ExitCode,
};

use coracle::{
    ExternalError,
    storage::files,
    typed::{ApplyContext, Record, RecordChange, TypedExternal, TypedExternalState},
};
use coracle_app::App;

struct Tally {
    directory: PathBuf,
    sum: u64,
    records: BTreeMap<Vec<u8>, Vec<u8>>,
}

const FILE: &str = "tally.json";

impl TypedExternalState for Tally {
    type Command = u64;
    type Reply = u64;
    type Query = ();
    type Answer = u64;

    const NAME: &'static str = "tally";

    async fn recover(&mut self) -> Result<Vec<Record>, ExternalError> {
        let path = self.directory.join(FILE);
        let (sum, records): (u64, Vec<_>) =
            if path.exists() { serde_json::from_slice(&fs::read(path)?)? } else { Default::default() };
        self.sum = sum;
        self.records = records.into_iter().collect();
        Ok(self.records.clone().into_iter().map(|(key, value)| (key.into(), value.into())).collect())
    }

    async fn apply(&mut self, amount: u64, _: &mut ApplyContext) -> Result<u64, ExternalError> {
        self.sum += amount;
        Ok(self.sum)
    }

    async fn commit(&mut self, changes: &[RecordChange]) -> Result<(), ExternalError> {
        for (key, value) in changes {
            match value {
                Some(value) => self.records.insert(key.to_vec(), value.to_vec()),
                None => self.records.remove(&key[..]),
            };
        }
        let temporary = self.directory.join("tally.new");
        fs::write(&temporary, serde_json::to_vec(&(self.sum, Vec::from_iter(&self.records)))?)?;
        Ok(files::rename(&temporary, &self.directory.join(FILE))?)
    }

    async fn query(&mut self, (): ()) -> Result<u64, ExternalError> {
        Ok(self.sum)
    }

    async fn save(&mut self) -> Result<Box<dyn Read + Send>, ExternalError> {
        Ok(Box::new(Cursor::new(self.sum.to_string())))
    }

    async fn load(&mut self, snapshot: &mut dyn Read, records: &[Record]) -> Result<(), ExternalError> {
        self.sum = serde_json::from_reader(snapshot)?;
        self.records = records.iter().map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
        self.commit(&[]).await
    }
}

pub(crate) fn run() -> ExitCode {
    App::with(async |directory| {
        Ok(TypedExternal::new(Tally { directory: directory.to_owned(), sum: 0, records: BTreeMap::new() }).await?)
    })
    .run()
}

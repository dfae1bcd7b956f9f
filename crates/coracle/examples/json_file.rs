//! External state: three nodes that each keep a vote count in their own human-readable JSON file.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use coracle::{
    External, ExternalError, ExternalState,
    core::Index,
    prelude::*,
    storage::{LoadedState, StatePosition, files},
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Contents {
    /// The last vote's log position. Storing it with the votes makes each vote count exactly once, even after a crash.
    position: StatePosition,
    votes: BTreeMap<String, u64>,
}

struct JsonFile {
    folder: PathBuf,
    contents: Contents,
}

fn read(path: &Path) -> Result<Option<Contents>, ExternalError> {
    match fs::read(path) {
        Ok(json) => Ok(Some(serde_json::from_slice(&json)?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.into()),
    }
}

impl JsonFile {
    /// Replaces the file atomically, so a crash leaves either the old or the new contents.
    fn write(&mut self, contents: Contents) -> Result<(), ExternalError> {
        let new = self.folder.join("votes.json.new");
        let mut file = File::create(&new)?;
        serde_json::to_writer_pretty(&mut file, &contents)?;
        file.sync_all()?;
        fs::rename(new, self.folder.join("votes.json"))?;
        files::sync_dir(&self.folder)?;
        self.contents = contents;
        Ok(())
    }
}

impl ExternalState for JsonFile {
    /// A failed call is retried with the same votes, so it must leave `self.contents` unchanged.
    async fn apply(&mut self, votes: &[(Index, Bytes)], position: &StatePosition) -> Result<Vec<Bytes>, ExternalError> {
        let mut contents = Contents { position: *position, ..self.contents.clone() };
        let mut replies = Vec::new();
        for (_, name) in votes {
            let count = contents.votes.entry(String::from_utf8_lossy(name).into_owned()).or_default();
            *count += 1;
            replies.push(count.to_string().into());
        }
        self.write(contents)?;
        Ok(replies)
    }

    async fn query(&mut self, name: &[u8]) -> Result<Bytes, ExternalError> {
        let count = self.contents.votes.get(&*String::from_utf8_lossy(name));
        Ok(count.copied().unwrap_or(0).to_string().into())
    }

    async fn save(&mut self) -> Result<Bytes, ExternalError> {
        Ok(serde_json::to_vec(&self.contents.votes)?.into())
    }

    async fn load(&mut self, votes: &[u8], position: &StatePosition) -> Result<(), ExternalError> {
        self.write(Contents { position: *position, votes: serde_json::from_slice(votes)? })
    }

    /// If the file is too old, continues from a copy of another node's file.
    async fn refresh(&mut self) -> Result<Option<LoadedState>, ExternalError> {
        let Some(Contents { position, votes }) = read(&self.folder.join("backup.json"))? else { return Ok(None) };
        Ok(Some(LoadedState { position, state: serde_json::to_vec(&votes)?.into() }))
    }
}

async fn start(folder: &Path, number: u64) -> Result<Node, ExternalError> {
    let folder = folder.join(number.to_string());
    fs::create_dir_all(&folder)?;
    let contents = read(&folder.join("votes.json"))?.unwrap_or_default();
    let (position, log) = (contents.position, folder.join("log"));
    let builder =
        Node::builder().address(format!("/memory/{number}")).peers(["/memory/51", "/memory/52", "/memory/53"]);
    let builder = builder.storage(format!("file:{}", log.display()));
    Ok(builder.state_machine(External::new(JsonFile { folder, contents }, position)).build().await?)
}

#[tokio::main]
async fn main() -> Result<(), ExternalError> {
    let folder = tempfile::tempdir()?;
    let path = folder.path();
    // The second round restarts the nodes on the files from the first.
    for total in ["2", "4"] {
        let (first, second, third) = tokio::try_join!(start(path, 51), start(path, 52), start(path, 53))?;
        first.wait_for_leader(Duration::from_secs(60)).await.ok_or("there is no leader")?;
        first.propose("coracle").await?;
        assert_eq!(second.propose("coracle").await?.data, total);
        assert_eq!(third.query("coracle", Consistency::Linearizable).await?.data, total);
        tokio::join!(first.shutdown(), second.shutdown(), third.shutdown());
    }
    assert!(fs::read_to_string(path.join("53/votes.json"))?.contains("\"coracle\": 4"));
    Ok(())
}

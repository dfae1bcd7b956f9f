//! Member names, their public token keys, and the last backup time.
//!
//! These are not in the Raft log, so they need neither a quorum nor a cluster format. Followers exchange them with the
//! leader, and each node caches them in a file. That file is not synced: a lost copy is fetched again.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufReader, Read},
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use coracle::storage::files::Directory;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, task::spawn_blocking, time::sleep};

use super::{name, token_keys::TokenKey};

const FILE: &str = "members.json";
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Retry delay after a failed write, for example on a full disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Clock skew allowed for a backup time. A time further in the future comes from a wrong clock, and would silence the
/// backup alert.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(3600);

#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
pub(super) struct Notes {
    /// Names by node ID.
    #[prost(btree_map = "fixed64, string", tag = "1")]
    pub(super) names: BTreeMap<u64, String>,
    #[prost(uint64, optional, tag = "2")]
    pub(super) last_backup_ms: Option<u64>,
    /// Ordered by member, with the newest key first.
    #[prost(message, repeated, tag = "3")]
    #[serde(default)]
    pub(super) token_keys: Vec<TokenKey>,
}

impl Notes {
    /// Reads the cache in a data directory. Returns no notes if it is missing or corrupt.
    pub(super) fn load(directory: &Path) -> Notes {
        let file = File::open(directory.join(FILE)).ok();
        file.and_then(|file| serde_json::from_reader(BufReader::new(file.take(FILE_BYTES_MAX))).ok())
            .unwrap_or_default()
    }

    /// Merges in the valid parts of `other`, and drops former members.
    pub(super) fn merge(&mut self, other: Notes, is_member: impl Fn(u64) -> bool) {
        self.names.extend(other.names.into_iter().filter(|(_, name)| name::is_valid(name)));
        self.names.retain(|id, _| is_member(*id));
        self.merge_keys(other.token_keys, is_member);
        let latest = unix_ms(SystemTime::now() + CLOCK_SKEW_MAX);
        self.last_backup_ms =
            self.last_backup_ms.into_iter().chain(other.last_backup_ms).filter(|time| *time <= latest).max();
    }

    fn save(&self, directory: &Path) -> io::Result<()> {
        let content = serde_json::to_vec(self)?;
        let written =
            Directory::reopen(directory).and_then(|open| open.replace_lazily(&directory.join(FILE), &content));
        written.map_err(io::Error::other)
    }
}

/// Writes the notes to a data directory whenever they change.
pub(super) async fn keep_saved(mut notes: watch::Receiver<Notes>, directory: PathBuf) {
    while notes.changed().await.is_ok() {
        let (latest, directory) = (notes.borrow_and_update().clone(), directory.clone());
        if let Ok(Err(error)) = spawn_blocking(move || latest.save(&directory)).await {
            tracing::debug!(%error, "failed to write {FILE}");
            sleep(RETRY_INTERVAL).await;
            notes.mark_changed();
        }
    }
}

pub(super) fn unix_ms(time: SystemTime) -> u64 {
    u64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notes(names: &[(u64, &str)], last_backup_ms: u64) -> Notes {
        let names = names.iter().map(|(id, name)| (*id, (*name).to_owned())).collect();
        Notes { names, last_backup_ms: Some(last_backup_ms), ..Notes::default() }
    }

    #[test]
    fn merge_keeps_valid_member_names_and_the_latest_plausible_backup() {
        let mut known = notes(&[(1, "old"), (2, "kept"), (3, "left")], 20);
        known.merge(notes(&[(1, "new"), (2, "a\nb"), (4, "stranger")], 10), |id| id < 3);
        assert_eq!(known, notes(&[(1, "new"), (2, "kept")], 20));
        for time in [30, u64::MAX] {
            known.merge(notes(&[], time), |_| true);
            assert_eq!(known.last_backup_ms, Some(30));
        }
    }

    #[test]
    fn saved_notes_load_and_a_corrupt_file_is_ignored() {
        let folder = tempfile::tempdir().unwrap();
        let saved = notes(&[(u64::MAX, "oak")], 7);
        saved.save(folder.path()).unwrap();
        assert_eq!(Notes::load(folder.path()), saved);
        std::fs::write(folder.path().join(FILE), "{\"names\":").unwrap();
        assert_eq!(Notes::load(folder.path()), Notes::default());
    }
}

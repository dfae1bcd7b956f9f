//! Whole clusters that archive to memory, on tokio's paused clock.

mod checks;
mod choice;
mod clocks;
mod clones;
mod damage;
mod handover;
mod keys;
mod record;
mod restores;
mod retention;
mod stores;
mod typed;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read},
    sync::{Arc, LazyLock},
    time::{Duration, SystemTime},
};

use age::{pq, secrecy::ExposeSecret};
use coracle::{
    Builder, MemoryNetwork, Node, ProblemKind, Recovery, internal::read_backup, open_store, storage::Store,
    testing::TestCluster,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{Archive, ArchiveError, ColdObject, ObjectStore, Parent, Replay, StoredObject, Until};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

/// A wall clock that follows tokio's, as the nodes' does.
fn now() -> SystemTime {
    static START: LazyLock<(std::time::Instant, SystemTime)> =
        LazyLock::new(|| (std::time::Instant::now(), SystemTime::now()));
    // Another test may have set the start after this one's clock was paused.
    START.1 - HOUR + (Instant::now() + HOUR).duration_since(Instant::from_std(START.0))
}

#[derive(Clone, Debug, Default)]
struct Bucket(Arc<Mutex<Contents>>);

#[derive(Debug, Default)]
struct Contents {
    objects: BTreeMap<String, (Vec<u8>, SystemTime)>,
    is_down: bool,
    is_read_only: bool,
    /// The extension of objects that cannot be uploaded.
    refused: Option<&'static str>,
    uploads: usize,
    /// Errors for the next requests, last first.
    failures: Vec<io::ErrorKind>,
    cold: BTreeSet<String>,
    /// The size of each batch of deletions.
    batches: Vec<usize>,
    /// Whether batches are deleted, but time out.
    loses_delete_responses: bool,
    /// The uploads that have failed, and may still arrive.
    delayed: BTreeMap<String, Vec<u8>>,
}

impl Bucket {
    fn archive(&self) -> Archive {
        Archive { clock: now, ..Archive::plaintext(self.clone()) }
    }

    fn encrypted(&self, keys: &str) -> Archive {
        Archive { keys: Some(keys.parse().unwrap()), ..self.archive() }
    }

    fn set_down(&self, is_down: bool) {
        self.0.lock().is_down = is_down;
    }

    fn deliver_delayed(&self) {
        let mut contents = self.0.lock();
        let delayed = std::mem::take(&mut contents.delayed);
        assert!(!delayed.is_empty());
        contents.objects.extend(delayed.into_iter().map(|(name, content)| (name, (content, now()))));
    }

    fn names(&self, extension: &str) -> Vec<String> {
        self.0.lock().objects.keys().filter(|name| name.ends_with(extension)).cloned().collect()
    }

    fn reach<T>(&self, work: impl FnOnce(&mut Contents) -> T) -> io::Result<T> {
        let mut contents = self.0.lock();
        if let Some(kind) = contents.failures.pop() {
            return Err(kind.into());
        }
        if contents.is_down { Err(io::Error::other("the bucket is down")) } else { Ok(work(&mut contents)) }
    }
}

impl ObjectStore for Bucket {
    fn put(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let Contents { is_read_only, refused, .. } = *self.0.lock();
        if is_read_only || refused.is_some_and(|extension| name.ends_with(extension)) {
            return Err(io::Error::other("the bucket is read-only"));
        }
        self.0.lock().uploads += 1;
        let stored = self.reach(|contents| drop(contents.objects.insert(name.to_owned(), (content.to_vec(), now()))));
        stored.inspect_err(|_| drop(self.0.lock().delayed.insert(name.to_owned(), content.to_vec())))
    }

    fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        let object = self.reach(|contents| contents.objects.get(name).cloned())?;
        if self.0.lock().cold.contains(name) {
            return Err(io::Error::other(ColdObject));
        }
        Ok(object.ok_or(io::ErrorKind::NotFound)?.0)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<StoredObject>> {
        self.reach(|contents| {
            let objects = contents.objects.iter().filter(|(name, _)| name.starts_with(folder));
            objects
                .map(|(name, (content, time))| StoredObject::new(name.clone(), content.len() as u64, *time))
                .collect()
        })
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.reach(|contents| drop(contents.objects.remove(name)))
    }

    fn delete_many(&self, names: &[String]) -> io::Result<()> {
        self.0.lock().batches.push(names.len());
        names.iter().try_for_each(|name| self.delete(name))?;
        if self.0.lock().loses_delete_responses { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) }
    }
}

async fn start(nodes: usize, archive: Archive) -> TestCluster {
    TestCluster::start_with(nodes, move |_, builder| builder.archive(archive.clone())).await
}

fn new_key() -> String {
    pq::Identity::generate().to_string().expose_secret().to_owned()
}

fn memory_store() -> Arc<dyn Store> {
    open_store(&"memory:".parse().unwrap()).unwrap()
}

/// Returns a builder for a single node, whose rare heartbeats let days pass quickly.
fn single(store: &Arc<dyn Store>) -> Builder {
    let builder = Node::builder().address("/memory/1").network(&MemoryNetwork::new()).store(store.clone());
    builder.heartbeat_interval(10 * SECOND).election_timeout(50 * SECOND..=MINUTE).verify_interval(None)
}

fn short_log(builder: Builder) -> Builder {
    builder.options(|options| (options.replica.log_entries_max, options.replica.log_entries_kept) = (8, 1))
}

fn restored_store(backup: impl Read) -> Arc<dyn Store> {
    let store = memory_store();
    Recovery::from_store(store.clone()).unwrap().restore(1, backup).unwrap();
    store
}

/// Increments the key `count` once a second. Returns each new value with a time at which it was current.
async fn count(node: &Node, times: usize) -> Vec<(SystemTime, i64)> {
    let mut record = Vec::new();
    for _ in 0..times {
        let count = node.db().increment("count", 1).await.unwrap();
        sleep(SECOND).await;
        record.push((now() - Duration::from_millis(2), count));
    }
    record
}

/// Returns the value of `count` after a replay.
fn replayed_count(replay: Replay) -> Result<i64, ArchiveError> {
    let mut count = 0;
    let contents = read_backup(replay.key_values()?, |key| {
        if key.key == "count" {
            count = str::from_utf8(&key.value).unwrap().parse().unwrap();
        }
        Ok(())
    });
    Ok(contents.map(|_| count).unwrap())
}

/// Checks that a restore to a recorded time has at most the last second's write missing, and no later one.
#[track_caller]
fn expect_restorable(archive: &Archive, (time, count): (SystemTime, i64)) {
    let found = replayed_count(archive.replay(Until::Time(time))).unwrap();
    assert!((count - 1..=count).contains(&found), "{found} instead of {count}");
}

fn warnings(node: &Node) -> String {
    let problems = node.last_diagnosis().problems.into_iter().filter(|problem| problem.kind == ProblemKind::Archive);
    Vec::from_iter(problems.map(|problem| problem.cause)).join("; ")
}

/// Like [`warnings`], after asking the other members.
async fn diagnosed(node: &Node) -> String {
    node.diagnose().await;
    warnings(node)
}

//! Writers whose data shows lost, wrong and repeated writes, on any node and at any time.
//!
//! The nth transaction of a writer puts the writer's nth key, whose value is a function of its number, and adds one to
//! the writer's counter.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use coracle::{client::Client, level::Level};
use tokio::{task::JoinHandle, time::Instant};

use crate::{
    cluster::Cluster,
    scope::quick_or_full,
    state::{self, State},
    wait::{TIMEOUT, eventually},
};

const WRITERS: usize = 2;
/// Number of further acknowledged writes of each writer that count as progress.
const PROGRESS: usize = 10;
/// Pause of a writer after each write. Without it, the state grows so fast that reading it takes most of a test's time.
const PAUSE: Duration = Duration::from_millis(5);
const QUICK_PAUSE: Duration = Duration::from_millis(50);

/// Number of acknowledged transactions of each writer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acknowledged(Vec<usize>);

/// Writers that run until [`Ledger::stop`].
#[derive(Debug)]
pub struct Ledger {
    acknowledged: Vec<Arc<AtomicUsize>>,
    is_over: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

/// Returns the value of a writer's key. Its text can be found in the files that contain it.
pub fn value(writer: usize, number: usize) -> String {
    let mut text = format!("<{writer} wrote {number}>");
    let size = [0, 400, 3_000][number % 3];
    while text.len() < size {
        text.push_str(&number.to_string());
    }
    text
}

fn key(writer: usize, number: usize) -> Bytes {
    format!("key/{writer}/{number:06}").into()
}

fn counter(writer: usize) -> Bytes {
    format!("count/{writer}").into()
}

async fn write(level: Level, writer: usize, acknowledged: Arc<AtomicUsize>, is_over: Arc<AtomicBool>) {
    while !is_over.load(Ordering::SeqCst) {
        let number = acknowledged.load(Ordering::SeqCst);
        let mut batch = level.batch();
        batch.put(key(writer, number), value(writer, number)).increment(counter(writer), 1);
        let committed = level.write(batch).await.unwrap();
        let expected = i64::try_from(number + 1).unwrap();
        assert_eq!(committed.integers, [expected], "a write of writer {writer} was lost or took effect twice");
        acknowledged.store(number + 1, Ordering::SeqCst);
        tokio::time::sleep(quick_or_full(QUICK_PAUSE, PAUSE)).await;
    }
}

impl Ledger {
    /// Starts writers on an empty cluster, each with a session of its own. Has to be called within a tokio runtime.
    ///
    /// # Panics
    /// The writers' tasks, and so [`Ledger::stop`], panic if a write fails or does not take effect exactly once.
    pub fn start(cluster: &Cluster) -> Ledger {
        let is_over = Arc::new(AtomicBool::new(false));
        let acknowledged: Vec<Arc<AtomicUsize>> = (0..WRITERS).map(|_| Arc::default()).collect();
        let start = |(writer, acknowledged): (usize, &Arc<AtomicUsize>)| {
            tokio::spawn(write(cluster.level(), writer, acknowledged.clone(), is_over.clone()))
        };
        let tasks = acknowledged.iter().enumerate().map(start).collect();
        Ledger { acknowledged, is_over, tasks }
    }

    /// Returns the transactions that are acknowledged at this moment.
    pub fn acknowledged(&self) -> Acknowledged {
        Acknowledged(self.acknowledged.iter().map(|count| count.load(Ordering::SeqCst)).collect())
    }

    /// Waits until each writer has further acknowledged writes.
    ///
    /// # Panics
    /// Panics if this does not happen in time, or if a writer has ended.
    #[track_caller]
    pub fn wait_for_progress(&self) {
        let Acknowledged(goals) = self.acknowledged();
        eventually("all writers make progress", || {
            assert!(!self.tasks.iter().any(JoinHandle::is_finished), "a writer has ended");
            let Acknowledged(counts) = self.acknowledged();
            let has_progress = counts.iter().zip(&goals).all(|(count, goal)| *count >= goal + PROGRESS);
            if has_progress { Ok(()) } else { Err(format!("{counts:?} writes, {goals:?} at the beginning")) }
        });
    }

    /// Stops the writers, and returns their acknowledged transactions.
    ///
    /// # Panics
    /// Panics if a write failed.
    pub async fn stop(self) -> Acknowledged {
        self.is_over.store(true, Ordering::SeqCst);
        for task in self.tasks {
            task.await.unwrap();
        }
        Acknowledged(self.acknowledged.iter().map(|count| count.load(Ordering::SeqCst)).collect())
    }
}

impl Acknowledged {
    /// Returns the number of transactions of all writers.
    pub fn total(&self) -> usize {
        self.0.iter().sum()
    }

    /// Returns the number of transactions of one writer.
    pub fn count(&self, writer: usize) -> usize {
        self.0[writer]
    }

    /// Checks the state of a node, which has to be the result of a prefix of each writer's transactions.
    ///
    /// # Errors
    /// Returns an error if acknowledged transactions are missing.
    ///
    /// # Panics
    /// Panics if the state has a key that was never written, a wrong value, or a gap between keys.
    pub fn check(&self, state: &State) -> Result<(), String> {
        let mut rest = state.clone();
        for (writer, acknowledged) in self.0.iter().enumerate() {
            let mut keys = 0;
            while let Some(found) = rest.remove(&key(writer, keys)) {
                assert!(found == value(writer, keys), "key {keys} of writer {writer} has the wrong value {found:?}");
                keys += 1;
            }
            let count =
                rest.remove(&counter(writer)).map_or(0, |bytes| String::from_utf8_lossy(&bytes).parse().unwrap());
            // Writers may add keys while the state is read. The counters are read first.
            assert!(count <= keys, "the counter of writer {writer} is {count}, but it has {keys} keys");
            if count < *acknowledged {
                return Err(format!("{count} writes of writer {writer} are present, {acknowledged} were acknowledged"));
            }
        }
        let wrong: BTreeMap<_, _> = rest.into_iter().take(3).collect();
        assert!(wrong.is_empty(), "keys that were never written: {wrong:?}");
        Ok(())
    }

    /// Reads the whole state from the cluster, linearizably, and checks it.
    ///
    /// # Panics
    /// Panics if acknowledged transactions are missing, or anything is wrong.
    pub async fn check_cluster(&self, cluster: &Cluster) {
        let found = cluster.level().prefix("").collect_all().await.unwrap();
        self.check(&found.into_iter().collect()).unwrap();
    }

    /// Reads the whole state of one node until it has all of these transactions.
    ///
    /// # Panics
    /// Panics if this does not happen in time, or if the state is wrong at any time.
    pub async fn wait_for_node(&self, client: &Client) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let result = match state::read_node(client).await {
                Ok(state) => self.check(&state),
                Err(error) => Err(error.to_string()),
            };
            let Err(reason) = result else { return };
            assert!(Instant::now() < deadline, "{client:?}: {reason}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(count: usize, keys: usize) -> State {
        let mut state: State = (0..keys).map(|number| (key(0, number), value(0, number).into())).collect();
        state.insert(counter(0), count.to_string().into());
        state
    }

    #[test]
    fn prefix_of_writes_passes_unless_acknowledged_ones_are_missing() {
        assert_eq!(Acknowledged(vec![5]).check(&state(5, 6)), Ok(()));
        assert!(Acknowledged(vec![5]).check(&state(4, 4)).unwrap_err().contains("4 writes of writer 0"));
    }

    #[test]
    #[should_panic(expected = "key 2 of writer 0 has")]
    fn wrong_value_is_detected() {
        let mut state = state(5, 5);
        state.insert(key(0, 2), "x".into());
        let _ = Acknowledged(vec![0]).check(&state);
    }

    #[test]
    #[should_panic(expected = "it has 2 keys")]
    fn missing_key_is_detected() {
        let mut state = state(5, 5);
        state.remove(&key(0, 2));
        let _ = Acknowledged(vec![0]).check(&state);
    }
}

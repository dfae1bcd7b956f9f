//! Writer that runs while nodes fail, and records the time of each acknowledgement.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use coracle::level::Level;
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinHandle;

use crate::{scope::is_full_run, wait::eventually};

/// Number of further acknowledged writes that count as progress.
const PROGRESS: usize = 20;
/// Pause before each write in a quick run, so that a test that waits for a timeout does not keep a core busy.
const QUICK_PAUSE: Duration = Duration::from_millis(25);

/// Increments a counter in a session until it is stopped. Each reply has to be one more than the last, so that each
/// increment takes effect exactly once.
#[derive(Debug)]
pub struct Load {
    key: String,
    /// Time of each acknowledgement.
    acknowledged: Arc<Mutex<Vec<Instant>>>,
    is_over: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Load {
    /// Starts to increment `key`, which must have no other writer. Has to be called within a tokio runtime.
    ///
    /// # Panics
    /// The writer's task, and so [`Load::stop`], panics if a write fails or does not take effect exactly once.
    pub fn start(level: Level, key: &str) -> Load {
        let (acknowledged, is_over) = (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicBool::new(false)));
        let load = (acknowledged.clone(), is_over.clone(), key.to_owned());
        let task = tokio::spawn(async move {
            let (acknowledged, is_over, key) = load;
            while !is_over.load(Ordering::SeqCst) {
                if !is_full_run() {
                    tokio::time::sleep(QUICK_PAUSE).await;
                }
                let sum = level.increment(&key, 1).await.unwrap();
                let mut times = lock(&acknowledged);
                times.push(Instant::now());
                assert_eq!(sum, i64::try_from(times.len()).unwrap(), "an increment was lost or took effect twice");
            }
        });
        Load { key: key.to_owned(), acknowledged, is_over, task }
    }

    /// Returns the key of the counter.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the number of acknowledged writes.
    pub fn count(&self) -> usize {
        lock(&self.acknowledged).len()
    }

    /// Waits until there are further acknowledged writes.
    ///
    /// # Panics
    /// Panics if this does not happen in time.
    #[track_caller]
    pub fn wait_for_progress(&self) {
        let goal = self.count() + PROGRESS;
        eventually("the writer makes progress", || {
            assert!(!self.task.is_finished(), "the writer has ended");
            let count = self.count();
            if count >= goal { Ok(()) } else { Err(format!("{count} of {goal}")) }
        });
    }

    /// Returns the longest time between two acknowledgements, of which the second was after `since`.
    pub fn longest_gap(&self, since: Instant) -> Duration {
        let times = lock(&self.acknowledged);
        let first = times.partition_point(|time| *time < since).saturating_sub(1);
        times[first..].windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    }

    /// Returns the longest time between two acknowledgements. The time of the given outages, each from its beginning to
    /// its end, does not count.
    pub fn longest_gap_outside(&self, outages: &[(Instant, Instant)]) -> Duration {
        let times = lock(&self.acknowledged);
        let gap = |pair: &[Instant]| {
            let overlap = |(from, to): &(Instant, Instant)| {
                let (begin, end) = ((*from).max(pair[0]), (*to).min(pair[1]));
                end.saturating_duration_since(begin)
            };
            (pair[1] - pair[0]).saturating_sub(outages.iter().map(overlap).sum())
        };
        times.windows(2).map(gap).max().unwrap_or_default()
    }

    /// Returns the median time between two acknowledgements after `since`.
    pub fn median_gap(&self, since: Instant) -> Duration {
        let times = lock(&self.acknowledged);
        let first = times.partition_point(|time| *time < since);
        let gaps = times[first..].windows(2).map(|pair| pair[1] - pair[0]).collect();
        median(gaps)
    }

    /// Stops the writer, and returns the number of acknowledged writes.
    ///
    /// # Panics
    /// Panics if a write failed.
    pub async fn stop(self) -> usize {
        self.is_over.store(true, Ordering::SeqCst);
        self.task.await.unwrap();
        lock(&self.acknowledged).len()
    }
}

/// Returns the median, or zero for an empty list.
pub fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times.get(times.len() / 2).copied().unwrap_or_default()
}

fn lock(times: &Mutex<Vec<Instant>>) -> MutexGuard<'_, Vec<Instant>> {
    times.lock()
}

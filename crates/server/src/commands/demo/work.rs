//! The demo's increments, distributed over its clients.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use coracle::level::{Error, Level, internal::Backoff};
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tokio::time;

use crate::{commands::latency, common::exit::Outcome};

/// The demo fails if no client's increment is acknowledged for this long.
pub(crate) const GAP_MAX: Duration = Duration::from_secs(60);
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(10);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(50);

/// Words to count, and the progress of all clients.
pub(crate) struct Work {
    prefix: String,
    words: Vec<String>,
    next_word: AtomicUsize,
    done: AtomicUsize,
    acknowledgements: Mutex<Acknowledgements>,
}

/// Times of acknowledged increments.
struct Acknowledgements {
    last: Instant,
    longest_gap: Duration,
}

/// Measurements of one client.
pub(crate) struct Measured {
    pub(crate) latency: Histogram<u64>,
    /// Number of increments with an unknown outcome.
    pub(crate) unknown: usize,
}

impl Measured {
    pub(crate) fn new() -> Outcome<Measured> {
        Ok(Measured { latency: latency::histogram()?, unknown: 0 })
    }

    pub(crate) fn add(&mut self, other: &Measured) {
        // Histograms with equal bounds can always be added.
        let _ = self.latency.add(&other.latency);
        self.unknown += other.unknown;
    }
}

impl Work {
    pub(crate) fn new(prefix: String, words: Vec<String>) -> Work {
        let acknowledgements = Mutex::new(Acknowledgements { last: Instant::now(), longest_gap: Duration::ZERO });
        Work { prefix, words, next_word: AtomicUsize::new(0), done: AtomicUsize::new(0), acknowledgements }
    }

    pub(crate) fn total(&self) -> usize {
        self.words.len()
    }

    pub(crate) fn done(&self) -> usize {
        self.done.load(Ordering::Relaxed)
    }

    pub(crate) fn words(&self) -> &[String] {
        &self.words
    }

    /// Returns the longest time without an acknowledged increment, including the time since the last one while there
    /// are words left.
    pub(crate) fn longest_gap(&self) -> Duration {
        let times = self.acknowledgements.lock();
        if self.done() < self.total() { times.longest_gap.max(times.last.elapsed()) } else { times.longest_gap }
    }

    /// Runs one client, which counts words until there are none left.
    pub(crate) async fn client(&self, level: Level) -> Outcome<Measured> {
        let mut measured = Measured::new()?;
        while let Some(word) = self.words.get(self.next_word.fetch_add(1, Ordering::Relaxed)) {
            let start = Instant::now();
            match self.increment(&level, word).await {
                Ok(()) => latency::record(&mut measured.latency, start),
                Err(Error::Unknown(_) | Error::SessionExpired(_)) => measured.unknown += 1,
                Err(error) => return Err(error.into()),
            }
            self.done.fetch_add(1, Ordering::Relaxed);
        }
        crate::common::connect::close(level).await;
        Ok(measured)
    }

    /// Increments a word's count. Retries attempts that had no effect, until nothing has been acknowledged for
    /// [`GAP_MAX`].
    async fn increment(&self, level: &Level, word: &str) -> Result<(), Error> {
        let key = format!("{}{word}", self.prefix);
        let mut backoff = Backoff::new(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX);
        loop {
            let error = match level.increment(key.clone(), 1).await {
                Ok(_) => {
                    self.record_acknowledgement();
                    return Ok(());
                }
                Err(error) => error,
            };
            let had_no_effect = matches!(
                error,
                Error::NotLeader { .. } | Error::Unavailable(_) | Error::Busy { .. } | Error::NoSpace(_)
            );
            if !had_no_effect || self.acknowledgements.lock().last.elapsed() > GAP_MAX {
                return Err(error);
            }
            time::sleep(backoff.next_pause()).await;
        }
    }

    fn record_acknowledgement(&self) {
        let mut times = self.acknowledgements.lock();
        let now = Instant::now();
        times.longest_gap = times.longest_gap.max(now - times.last);
        times.last = now;
    }
}

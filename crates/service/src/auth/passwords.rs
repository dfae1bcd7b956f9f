//! Checks passwords without blocking other requests.

use std::{collections::HashMap, io, sync::Arc, thread, time::Duration};

use coracle::level::{Error, Result};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::secret;

/// Maximum number of queued password checks. Further attempts are rejected.
const WAITING_MAX: usize = 64;
/// Time after which a client should retry a rejected attempt.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// Maximum number of cached results.
const KNOWN_MAX: usize = 10_000;

/// Runs password checks. Each takes about 100 ms of CPU, so they are limited to half the cores, and results are cached.
/// A client that times out therefore finds its first attempt's result when it retries.
pub(super) struct PasswordChecks {
    /// A per-process random salt for the cache keys.
    key: String,
    /// Cached results, keyed by a digest of user name, stored hash and password.
    known: Arc<Mutex<HashMap<String, bool>>>,
    running: Arc<Semaphore>,
    waiting: Semaphore,
}

impl PasswordChecks {
    pub(super) fn new() -> io::Result<PasswordChecks> {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        Ok(PasswordChecks {
            key: secret::new_token("")?,
            known: Arc::default(),
            running: Arc::new(Semaphore::new((cores / 2).max(1))),
            waiting: Semaphore::new(WAITING_MAX),
        })
    }

    /// Returns whether a user's password matches the stored hash.
    ///
    /// # Errors
    /// [`Error::Busy`] if too many checks are queued.
    pub(super) async fn is_valid(&self, user: &str, password: &str, stored: &str) -> Result<bool> {
        // Without the name, all unknown users would share a cache key, and response times would reveal which users
        // exist.
        let mark = secret::hash_token(&format!("{}:{user}:{stored}:{password}", self.key));
        if let Some(is_valid) = self.known(&mark) {
            return Ok(is_valid);
        }
        let permit = self.permit().await?;
        // Many clients connect at the same time after a restart.
        if let Some(is_valid) = self.known(&mark) {
            return Ok(is_valid);
        }
        let known = Arc::clone(&self.known);
        let password = password.to_owned();
        let stored = stored.to_owned();
        // The permit belongs to the check, which continues if the client gives up.
        let check = tokio::task::spawn_blocking(move || {
            let is_valid = secret::is_password(&password, &stored);
            let mut known = known.lock();
            if known.len() >= KNOWN_MAX {
                known.clear();
            }
            known.insert(mark, is_valid);
            drop(permit);
            is_valid
        });
        check.await.map_err(|error| Error::Unavailable(format!("password check failed: {error}")))
    }

    pub(super) async fn hash(&self, password: String) -> Result<String> {
        let permit = self.permit().await?;
        let hashed = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            secret::hash_password(&password)
        });
        let hashed = hashed.await.unwrap_or_else(|error| Err(error.into()));
        hashed.map_err(|error| Error::Unavailable(format!("cannot hash the password: {error}")))
    }

    async fn permit(&self) -> Result<OwnedSemaphorePermit> {
        let _place = self.waiting.try_acquire().map_err(|_| Error::Busy { retry_after: RETRY_AFTER })?;
        // The semaphore is never closed.
        Arc::clone(&self.running).acquire_owned().await.map_err(|_| Error::Closed)
    }

    fn known(&self, mark: &str) -> Option<bool> {
        self.known.lock().get(mark).copied()
    }
}

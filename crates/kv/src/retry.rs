//! Retries with backoff, up to a deadline.

use std::{
    future::{Future, poll_fn},
    pin::pin,
    task::Poll,
    time::Duration,
};

use futures_util::FutureExt;
use tokio::time::{Instant, sleep, timeout_at};

use super::failure::{AttemptError, Failure};
use crate::Backoff;

/// Timeouts, retry backoff and page size for a `Level`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandleOptions {
    /// Timeout for an operation, including retries. Default: 10 s.
    pub deadline: Duration,
    /// Upper bound on the first retry delay. The bound doubles with each attempt. Default: 20 ms.
    pub backoff_min: Duration,
    /// Upper bound on any retry delay, unless a busy node asks for longer. Default: 1 s.
    pub backoff_max: Duration,
    /// Time that a snapshot or multi-page scan outlives a client that disappears without releasing it, up to one hour.
    /// Default: 60 s.
    pub hold: Duration,
    /// Maximum number of entries that a scan fetches per request. Default: 1,000.
    pub page_len: u32,
}

impl Default for HandleOptions {
    fn default() -> HandleOptions {
        HandleOptions {
            deadline: Duration::from_secs(10),
            backoff_min: Duration::from_millis(20),
            backoff_max: Duration::from_secs(1),
            hold: Duration::from_secs(60),
            page_len: 1000,
        }
    }
}

tokio::task_local! {
    /// Set while a request is polled for the last time, after its operation's deadline.
    static TIMED_OUT: ();
}

/// Waits for `future`, unless the operation that polls it times out first.
///
/// A store that retries on its own uses this while it has nothing in flight. It can then fail with what it knows, where
/// a plain timeout would leave the outcome unknown.
pub async fn unless_timed_out<T>(future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    poll_fn(|cx| if TIMED_OUT.try_get().is_ok() { Poll::Ready(None) } else { future.as_mut().poll(cx).map(Some) }).await
}

/// Retry state for one operation.
pub struct Attempts {
    /// The time after which no attempt starts.
    pub deadline: Instant,
    backoff: Backoff,
    /// The previous attempt's error, which is more informative than a timeout on the current attempt.
    previous: Option<String>,
}

impl Attempts {
    /// Starts the deadline now.
    pub fn new(options: &HandleOptions) -> Attempts {
        Attempts::starting_at(Instant::now(), options)
    }

    /// Starts the deadline at `now`.
    #[inline]
    pub fn starting_at(now: Instant, options: &HandleOptions) -> Attempts {
        // A deadline that overflows the clock is capped at one year.
        let deadline = now.checked_add(options.deadline).unwrap_or_else(|| now + Duration::from_secs(86_400 * 365));
        Attempts { deadline, backoff: Backoff::new(options.backoff_min, options.backoff_max), previous: None }
    }

    /// Waits for the response to one request. Returns `Unknown` if it is still in flight at the deadline.
    pub async fn call<T, E: AttemptError>(&self, request: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let mut request = pin!(request);
        if let Ok(result) = timeout_at(self.deadline, &mut request).await {
            return result;
        }
        TIMED_OUT.sync_scope((), || request.now_or_never()).unwrap_or_else(|| {
            let previous = self.previous.as_ref().map(|error| format!("; the previous attempt failed: {error}"));
            Err(E::unknown(format!("request timed out{}", previous.unwrap_or_default())))
        })
    }

    /// Backs off before the next attempt. Returns `false` immediately if `error` is permanent, or too little time
    /// remains.
    ///
    /// The request must be idempotent, because an unknown outcome is also retried.
    pub async fn pause(&mut self, error: &impl AttemptError) -> bool {
        let pause = match error.failure() {
            Failure::Temporary(retry_after) => self.backoff.next_pause().max(retry_after),
            Failure::Unknown => self.backoff.next_pause(),
            _ => return false,
        };
        if self.deadline.saturating_duration_since(Instant::now()) <= pause {
            return false;
        }
        self.previous = Some(error.to_string());
        sleep(pause).await;
        true
    }

    /// Retries a request that writes no keys until it succeeds, fails permanently or times out.
    pub async fn retry<T, E: AttemptError, F>(&mut self, mut request: impl FnMut() -> F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
    {
        loop {
            let error = match self.call(request()).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            if !self.pause(&error).await {
                return Err(error.ignoring_effect());
            }
        }
    }
}

/// Retries an idempotent request, which needs no session.
///
/// # Errors
/// Returns a permanent error, or the last temporary error at the deadline.
pub async fn retry<T, E: AttemptError, F: Future<Output = Result<T, E>>>(
    options: &HandleOptions,
    request: impl FnMut() -> F,
) -> Result<T, E> {
    Attempts::new(options).retry(request).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Error, Result};

    #[tokio::test]
    async fn timeout_reports_the_error_of_the_previous_attempt() {
        let options = HandleOptions { deadline: Duration::from_secs(1), ..HandleOptions::default() };
        let mut attempts = Attempts::new(&options);
        assert!(attempts.pause(&Error::Unavailable("the cluster is not bootstrapped".to_owned())).await);
        let error = attempts.call(std::future::pending::<Result<()>>()).await.unwrap_err();
        assert!(matches!(&error, Error::Unknown(why) if why.contains("the cluster is not bootstrapped")), "{error:?}");
    }

    #[tokio::test]
    async fn expired_session_is_not_retried() {
        let mut attempts = Attempts::new(&HandleOptions::default());
        assert!(!attempts.pause(&Error::SessionExpired(crate::SessionId(1))).await);
    }
}

//! Drops cancelled requests before they reach the store.

use std::{
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::task::yield_now;

/// Whether the client of a connection has cancelled its latest request. Clones share this.
///
/// The HTTP/2 layer drops a cancelled request only when the request waits, which it usually does for the store.
/// A client often cancels many requests together, for example at a common deadline. After a cancelled request, the next one therefore waits once before it begins.
#[derive(Clone, Default)]
pub(super) struct CancelledRequests(Arc<AtomicBool>);

impl CancelledRequests {
    /// Returns the result of a request.
    pub(super) async fn run<T>(self, request: impl Future<Output = T>) -> T {
        if self.0.load(Ordering::Relaxed) {
            yield_now().await;
            self.0.store(false, Ordering::Relaxed);
        }
        let unfinished = Unfinished(&self.0);
        let result = request.await;
        mem::forget(unfinished);
        result
    }
}

/// Request in progress. Dropping this records that the request was cancelled.
struct Unfinished<'a>(&'a AtomicBool);

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn only_the_request_after_a_cancelled_one_waits() {
        let requests = CancelledRequests::default();
        assert_eq!(requests.clone().run(ready(1)).now_or_never(), Some(1));
        assert_eq!(requests.clone().run(pending::<()>()).now_or_never(), None);
        // This one is cancelled before it begins.
        let has_begun = AtomicBool::new(false);
        let request = async { has_begun.store(true, Ordering::Relaxed) };
        assert_eq!(requests.clone().run(request).now_or_never(), None);
        assert!(!has_begun.load(Ordering::Relaxed));
        assert_eq!(requests.clone().run(ready(2)).await, 2);
        assert_eq!(requests.run(ready(3)).now_or_never(), Some(3));
    }
}

//! Checks a node that has failed before sending it another request.
//!
//! A request that times out while it waits for a connection looks like one whose response was lost. Connecting with a
//! status request first tells the two apart, so that a write that was never sent has no unknown outcome.

use std::sync::Arc;

use coracle_level::internal::unless_timed_out;
use tokio::time::Instant;

use super::{DURATION_MAX, Inner, discovery::status};
use crate::connection::{
    Endpoint,
    failure::{AttemptResult, Failure, RequestKind},
};

impl Inner {
    /// Like [`Inner::attempt`], but starts `request` only once the node is known to respond.
    pub(super) async fn checked_attempt<T, F: Future<Output = AttemptResult<T>>>(
        self: &Arc<Self>,
        kind: RequestKind,
        may_move: bool,
        deadline: Instant,
        endpoint: &Arc<Endpoint>,
        request: impl FnOnce(Arc<Endpoint>) -> F,
    ) -> AttemptResult<T> {
        if endpoint.contact.needs_check() {
            // Boxed, so that the check's state does not enlarge every call's future.
            let checking = Box::pin(self.attempt(RequestKind::Read, may_move, deadline, endpoint, check(endpoint)));
            let checked = unless_timed_out(checking).await.ok_or_else(|| Failure::NotSent("no connection".to_owned()));
            checked?.map_err(|failure| Failure::NotSent(failure.reason()))?;
        }
        let result = self.attempt(kind, may_move, deadline, endpoint, request(Arc::clone(endpoint))).await;
        if let Err(Failure::NotSent(_) | Failure::NoResponse(_)) = &result {
            endpoint.contact.request_check();
        }
        result
    }
}

/// Succeeds once the node has responded, even with an error. Concurrent calls share one successful status request.
async fn check(endpoint: &Endpoint) -> AttemptResult<()> {
    let _turn = endpoint.contact.checking.lock().await;
    if !endpoint.contact.needs_check() {
        return Ok(());
    }
    match status(endpoint, DURATION_MAX).await.map_err(Failure::from) {
        Ok(_) | Err(Failure::Error(_)) => Ok(()),
        Err(failure) => Err(failure),
    }
}
